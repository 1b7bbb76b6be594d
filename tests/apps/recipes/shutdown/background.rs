//! The leader and the nightly job of `docs/jobs.md` run in both shutdown recipes, and get SIGTERM during their work.

use std::{env, error::Error};

use distlock::LockManager;
use test_support::{RedisServer, eventually};

use super::{EVENTUALLY, INSTANCE, start, until_draining};

/// The test holds this key to hold up the work.
const GATE: &str = "gate";

/// The loop of the instance with this name fails.
const BROKEN: &str = "broken";

fn name() -> String {
    env::var(INSTANCE).unwrap()
}

async fn connect() -> LockManager {
    LockManager::connect(env::var("DISTLOCK_URL").unwrap()).await.unwrap()
}

async fn work(what: &str) {
    println!("{} starts the {what}", name());
    let observer = connect().await;
    eventually(EVENTUALLY, async || observer.inspect(GATE).await.unwrap().is_none()).await;
    println!("{} finishes the {what}", name());
}

#[expect(dead_code, reason = "a web service omits the recipe's `serve`")]
mod leader {
    use std::future::pending;

    include!("../short/leader.rs");

    async fn schedule_jobs(_token: Option<FencingToken>) -> io::Result<u64> {
        super::work("step").await;
        Ok(1)
    }

    async fn wait_for_work() {
        pending::<()>().await;
    }

    pub(super) async fn election(locks: LockManager) -> Result<(), LockError> {
        lead(locks).await
    }
}

mod job {
    use crate::recipes::fake_chrono as chrono;

    include!("../short/nightly_job.rs");

    async fn delete_old_rows(_due: DateTime<Utc>) -> Result<(), BoxError> {
        super::work("job").await;
        Ok(())
    }

    pub(super) async fn run_or_fail() -> Result<(), BoxError> {
        if super::name() == super::BROKEN { Err("invalid schedule".into()) } else { run_schedule().await }
    }
}

/// Replaces `tokio` in a shutdown recipe, to add the branch that the recipe's comment shows.
mod tokio_with_job {
    pub(super) use tokio::{net, signal, spawn, sync, time};

    macro_rules! select {
        ($($branches:tt)*) => {
            ::tokio::select! {
                result = run_schedule() => result,
                $($branches)*
            }
        };
    }
    pub(super) use select;
}

mod on_axum {
    use super::{job::run_or_fail as run_schedule, leader::election, tokio_with_job as tokio};

    include!("recipe.rs");

    pub(super) async fn run(locks: LockManager) -> Result<(), Box<dyn Error>> {
        serve(TcpListener::bind("127.0.0.1:0").await?, axum::Router::new(), locks.clone(), election(locks))
            .await
    }
}

mod on_actix {
    use super::{job::run_or_fail as run_schedule, leader::election, tokio_with_job as tokio};

    include!("actix_recipe.rs");

    pub(super) async fn run(locks: LockManager) -> Result<(), Box<dyn Error>> {
        serve(TcpListener::bind("127.0.0.1:0")?, |_| {}, locks.clone(), election(locks)).await
    }
}

async fn run_instance(service: impl AsyncFn(LockManager) -> Result<(), Box<dyn Error>>) {
    tracing_subscriber::fmt().init();
    let locks = connect().await;
    distlock::set_default(locks.clone());
    let (result, ()) = tokio::join!(service(locks.clone()), async {
        until_draining(&locks).await;
        println!("{} drains", name());
    });
    println!("{} returns {result:?}", name());
}

async fn deploy(test: &str, service: impl AsyncFn(LockManager) -> Result<(), Box<dyn Error>>) {
    if env::var(INSTANCE).is_ok() {
        return run_instance(service).await;
    }
    let test = format!("recipes::shutdown::background::{test}");
    let server = RedisServer::start();
    let locks = LockManager::connect(server.url_with_long_timeouts()).await.unwrap();
    let gate = locks.lock(GATE).acquire().await.unwrap();
    let old = start(&server, &test, "old");
    old.wait_for("old starts the step").await;
    old.wait_for("old starts the job").await;
    let new = start(&server, &test, "new");
    eventually(EVENTUALLY, async || server.waiters_of("lock:scheduler").await == 1).await;

    let (output, ()) = tokio::join!(old.terminate(), async {
        new.wait_for("old drains").await;
        assert_eq!(new.count("new starts"), 0);
        gate.release().await.unwrap();
    });
    for line in ["old finishes the step", "old finishes the job", "old returns Ok"] {
        assert!(output.contains(line), "no `{line}`");
    }
    new.wait_for("new finishes the step").await;
    new.wait_for("already completed").await;
    let output = new.terminate().await;
    assert!(output.find("old finishes the step") < output.find("new starts the step"), "{output}");
    assert_eq!(output.matches("starts the job").count(), 1, "{output}");

    let output = start(&server, &test, BROKEN).finish().await;
    assert!(output.contains("broken returns Err(\"invalid schedule\")"), "{output}");
}

#[tokio::test]
async fn on_axum_the_step_and_the_job_finish_once() {
    deploy("on_axum_the_step_and_the_job_finish_once", on_axum::run).await;
}

#[actix_web::test]
async fn on_actix_web_the_step_and_the_job_finish_once() {
    deploy("on_actix_web_the_step_and_the_job_finish_once", on_actix::run).await;
}
