//! Runs the measurements on one server, and prints one table in Markdown.

use std::time::Instant;

use crate::{Outcome, contended, free_key, key_sets, many_keys, memory, table};

/// Prints the table. Each ratio is the median of `rounds` fresh processes, with quartiles. What takes longer
/// is measured in fewer rounds.
pub fn run(rounds: usize) -> Outcome<()> {
    table::print_head();
    for rows in ["free", "hand-over", "contended-keys", "far", "memory"] {
        let start = Instant::now();
        part(rows, if rows == "free" { rounds } else { rounds.div_ceil(2) })?;
        eprintln!("{rows}: {:.0} s", start.elapsed().as_secs_f64());
    }
    Ok(())
}

/// Prints some rows of the table.
pub fn only(rows: &str, rounds: usize) -> Outcome<()> {
    table::print_head();
    part(rows, rounds)
}

fn part(rows: &str, rounds: usize) -> Outcome<()> {
    match rows {
        "free" => free_key::rows(rounds),
        "kinds" => free_key::kinds(rounds),
        "hand-over" => contended::rows(rounds),
        "contended-keys" => many_keys::rows(rounds),
        "key-sets" => key_sets::rows(rounds),
        "far" => free_key::far(rounds),
        "memory" => memory::rows(),
        _ => Err(format!("no rows {rows}").into()),
    }
}
