//! Measures what it costs to wait for one replica, against `replicas=0` on the same servers.

use std::time::Instant;

use distlock::LockManager;
use test_support::RedisServer;
use tokio::{runtime::Builder, task::JoinSet};

use crate::{Outcome, free_key::as_if_remote, measure::quantile};

/// Prints the locks per second of one task and of 64, each on its own key.
pub fn run(rounds: usize) -> Outcome<()> {
    let primary = RedisServer::start();
    Builder::new_multi_thread().enable_all().build()?.block_on(async {
        let _replica = primary.start_replica_at(primary.port()).await;
        let (local, remote) = (primary.url(), as_if_remote(&primary.url()));
        for (label, url, tasks, cycles) in [
            ("one task", &local, 1, 1000),
            ("64 tasks", &local, 64, 200),
            ("TCP_NODELAY, 64 tasks", &remote, 64, 200),
        ] {
            let connect = |query| LockManager::connect(format!("{url}{query}"));
            let managers = [connect("").await?, connect("?replicas=0").await?];
            let mut rates = [Vec::new(), Vec::new()];
            for round in 0..rounds {
                for which in [round % 2, 1 - round % 2] {
                    rates[which].push(locks_per_second(&managers[which], tasks, cycles).await?);
                }
            }
            let ratios: Vec<_> =
                rates[0].iter().zip(&rates[1]).map(|(waiting, plain)| waiting / plain).collect();
            let [low, median, high] = [0.25, 0.5, 0.75].map(|of| quantile(ratios.clone(), of));
            let [waiting, plain] = rates.map(|rates| quantile(rates, 0.5));
            println!(
                "{label}: {waiting:.0} against {plain:.0} per second, or {median:.2} ({low:.2} to {high:.2})"
            );
        }
        Ok(())
    })
}

async fn locks_per_second(manager: &LockManager, tasks: u32, cycles: u32) -> Outcome<f64> {
    let (start, mut all) = (Instant::now(), JoinSet::new());
    for task in 0..tasks {
        let (manager, key) = (manager.clone(), format!("own:{task}"));
        all.spawn(async move {
            for _ in 0..cycles {
                manager.lock(&key).acquire().await?.release().await?;
            }
            Outcome::Ok(())
        });
    }
    all.join_all().await.into_iter().collect::<Outcome<()>>()?;
    Ok(f64::from(tasks * cycles) / start.elapsed().as_secs_f64())
}
