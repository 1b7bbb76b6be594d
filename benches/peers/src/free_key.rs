//! Measures free keys on a multi-thread runtime, each time in a fresh process, beside a baseline in the
//! same process.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use test_support::RedisServer;
use tokio::{runtime::Builder, task::JoinSet};

use crate::{
    Outcome,
    client::Client,
    delay,
    measure::{ServerCpu, cpu_time, quantile},
    table::{print_head, print_row},
    turns::in_turns,
};

/// How often the two clients take turns in a process.
const TURNS: usize = 6;

/// What a number of cycles took.
#[derive(Default)]
struct Taken {
    cycles: f64,
    wall: f64,
    client_cpu: f64,
    server_cpu: f64,
    /// Of each cycle, in seconds.
    latencies: Vec<f64>,
}

/// Measures one library in this process, and prints seven numbers.
///
/// The first four are ratios to the `baseline`: median latency, cycles per second, client CPU time and server CPU
/// time. The others are absolute: server CPU time per cycle in us, median latency in us, and cycles per second.
pub fn work(tasks: usize, name: &str, baseline: &str, url: &str) -> Outcome<()> {
    let cycles = if tasks == 1 { 300 } else { 100 };
    Builder::new_multi_thread().enable_all().build()?.block_on(async {
        let clients = [Client::named(baseline, url).await?, Client::named(name, url).await?];
        let mut server = ServerCpu::of(url).await?;
        for client in &clients {
            run(client, tasks, 20).await?;
        }
        let mut taken = [Taken::default(), Taken::default()];
        for turn in 0..TURNS {
            for which in [turn % 2, 1 - turn % 2] {
                let (cpu, server_cpu) = (cpu_time(), server.read().await?);
                let (start, taken) = (Instant::now(), &mut taken[which]);
                taken.latencies.extend(run(&clients[which], tasks, cycles).await?);
                taken.wall += start.elapsed().as_secs_f64();
                taken.client_cpu += cpu_time() - cpu;
                taken.server_cpu += server.read().await? - server_cpu;
                taken.cycles += (tasks * cycles) as f64;
            }
        }
        let [base, other] = taken;
        let latency = |taken: &Taken| quantile(taken.latencies.clone(), 0.5);
        println!(
            "{} {} {} {} {} {} {}",
            latency(&other) / latency(&base),
            base.wall / other.wall,
            other.client_cpu / base.client_cpu,
            other.server_cpu / base.server_cpu,
            other.server_cpu / other.cycles * 1e6,
            latency(&other) * 1e6,
            other.cycles / other.wall,
        );
        Ok(())
    })
}

/// Runs `cycles` cycles in each of `tasks` tasks, each on its own key. Returns the latency of each cycle.
async fn run(client: &Client, tasks: usize, cycles: usize) -> Outcome<Vec<f64>> {
    let latencies = Arc::new(Mutex::new(Vec::with_capacity(tasks * cycles)));
    let mut all = JoinSet::new();
    for task in 0..tasks {
        let (client, latencies) = (client.clone(), Arc::clone(&latencies));
        all.spawn(async move {
            let (key, mut mine) = (format!("own:{task}"), Vec::with_capacity(cycles));
            for _ in 0..cycles {
                let start = Instant::now();
                client.locked(&key, || async {}).await;
                mine.push(start.elapsed().as_secs_f64());
            }
            latencies.lock().expect("no panic").append(&mut mine);
        });
    }
    all.join_all().await;
    Ok(std::mem::take(&mut *latencies.lock().expect("no panic")))
}

/// Spells the loopback address so that distlock takes the server for a remote one, sets `TCP_NODELAY`, and batches its
/// writes. redis-rs and rslock keep their default, which is Nagle's algorithm.
pub fn as_if_remote(url: &str) -> String {
    url.replace("127.0.0.1", "127.1")
}

/// Prints the rows of free keys.
pub fn rows(rounds: usize) -> Outcome<()> {
    let server = RedisServer::start();
    let url = &server.url();
    let one = in_turns(rounds, &[&["free", "1", "distlock", url], &["free", "1", "rslock", url]])?;
    let of = |what| format!("{what}, of redis-rs");
    print_row("one task: latency, us", &one[0][5], &one[1][5]);
    print_row(&of("one task: latency"), &one[0][0], &one[1][0]);
    let many = in_turns(rounds, &[&["free", "64", "distlock", url], &["free", "64", "rslock", url]])?;
    let (ours, rslock) = (&many[0], &many[1]);
    print_row("64 tasks: cycles per second", &ours[6], &rslock[6]);
    print_row(&of("64 tasks: cycles per second"), &ours[1], &rslock[1]);
    print_row(&of("64 tasks: CPU time of the client"), &ours[2], &rslock[2]);
    Ok(())
}

/// Prints the figures of free keys on the server at `url`, relative to rslock in the same process.
pub fn remote(url: &str, rounds: usize) -> Outcome<()> {
    print_head();
    for tasks in ["1", "8", "64"] {
        let taken = &in_turns(rounds, &[&["free", tasks, "distlock", url, "rslock"]])?[0];
        for (what, numbers) in [
            ("latency, us", &taken[5]),
            ("cycles per second", &taken[6]),
            ("cycles per second, of rslock", &taken[1]),
            ("CPU time of the client, of rslock", &taken[2]),
            ("CPU time of the server, of rslock", &taken[3]),
        ] {
            print_row(&format!("{tasks} at a time: {what}"), numbers, &[]);
        }
    }
    Ok(())
}

/// Prints the throughput on free keys with a round-trip time of 1 ms.
pub fn far(rounds: usize) -> Outcome<()> {
    let server = RedisServer::start();
    let url = delay::proxy(server.port(), Duration::from_millis(1))?;
    let many = in_turns(rounds, &[&["free", "64", "distlock", &url]])?;
    print_row("1 ms away, 64 tasks: cycles per second, of redis-rs", &many[0][1], &[]);
    Ok(())
}

/// Prints what each kind of lock costs on a free key.
pub fn kinds(rounds: usize) -> Outcome<()> {
    let server = RedisServer::start();
    let url = &server.url();
    for kind in [
        "distlock",
        "distlock, background",
        "distlock, fenced",
        "distlock, shared",
        "distlock, 5 permits",
        "distlock, 64 permits",
    ] {
        let taken = in_turns(rounds, &[&["free", "1", kind, url], &["free", "64", kind, url]])?;
        for (what, numbers) in [
            ("latency of one task, us", &taken[0][5]),
            ("latency of one task, of redis-rs", &taken[0][0]),
            ("cycles per second of 64 tasks", &taken[1][6]),
            ("cycles per second of 64 tasks, of redis-rs", &taken[1][1]),
            ("CPU time of the server, us a cycle", &taken[1][4]),
        ] {
            print_row(&format!("{kind}: {what}"), numbers, &[]);
        }
    }
    Ok(())
}
