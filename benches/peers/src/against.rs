//! Compares an uncontended lock with that of an earlier commit, which has its own build of this program.

use std::{env, path::Path};

use test_support::RedisServer;

use crate::{Outcome, free_key::as_if_remote, instructions, measure::quantile, turns::fresh_of};

/// The numbers of [`free_key::work`](crate::free_key::work) to compare: the tasks, the number's position, and
/// its meaning. Each is already relative to plain redis-rs in the same process.
const ROWS: [(&str, usize, &str); 4] = [
    ("1", 0, "one task: latency (lower is better)"),
    ("64", 1, "64 tasks: locks per second (higher is better)"),
    ("64", 2, "64 tasks: client CPU time (lower is better)"),
    ("64", 3, "64 tasks: server CPU time (lower is better)"),
];

/// Prints this build's figures relative to those of the `earlier` program.
pub fn run(earlier: &Path, rounds: usize) -> Outcome<()> {
    let (server, current) = (RedisServer::start(), env::current_exe()?);
    let programs = [&*current, earlier];
    for (label, url) in [("", server.url()), ("TCP_NODELAY, ", as_if_remote(&server.url()))] {
        let mut ratios = [const { Vec::new() }; ROWS.len()];
        for round in 0..rounds {
            for tasks in ["1", "64"] {
                let mut numbers = [Vec::new(), Vec::new()];
                for which in [round % 2, 1 - round % 2] {
                    numbers[which] = fresh_of(programs[which], &["free", tasks, "distlock", &url])?;
                }
                for ((_, at, _), ratios) in ROWS.iter().zip(&mut ratios).filter(|(row, _)| row.0 == tasks) {
                    ratios.push(numbers[0][*at] / numbers[1][*at]);
                }
            }
        }
        for ((_, _, meaning), ratios) in ROWS.iter().zip(ratios) {
            let [low, median, high] = [0.25, 0.5, 0.75].map(|of| quantile(ratios.clone(), of));
            println!("{label}{meaning}: {median:.2} ({low:.2} to {high:.2})");
        }
    }
    let [now, before] = programs.map(|program| instructions::of_client_cycle(program, "distlock"));
    let (now, before) = (now?, before?);
    println!("client instructions per lock: {now:.0} against {before:.0}, or {:.3}", now / before);
    Ok(())
}
