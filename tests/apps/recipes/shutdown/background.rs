//! The jobs of `docs/jobs.md` run in each shutdown recipe, and get a signal or panic during their work.

use std::{env, error::Error, future::ready, time::Duration};

use distlock::{LockGuard, LockManager};
use test_support::{RedisServer, eventually};
use tokio::sync::Semaphore;

use super::{EVENTUALLY, INSTANCE, Instance, start, until_draining};

include!("../all_jobs.rs");

const ALL_WORK: [&str; 3] = ["step", "job", "reminders"];

/// The test holds this key to hold up the work.
const GATE: &str = "gate";

// The names of the instances that do not just run the page's `run_jobs`.
/// All of its work panics.
const BAD_ROW: &str = "bad-row";
/// Its `jobs` future returns an error while the work is running.
const FAILING: &str = "failing";
/// Its `jobs` future panics while the work is running, as a loop without `restart_on_panic` can.
const PANICKING: &str = "panicking";
/// It spawns its leader, so only the drain signals that leader.
const SPAWNING: &str = "spawning";

/// Has one permit for each piece of work that this process has started.
static STARTED: Semaphore = Semaphore::const_new(0);

fn name() -> String {
    env::var(INSTANCE).unwrap()
}

async fn connect() -> LockManager {
    LockManager::connect(env::var("DISTLOCK_URL").unwrap()).await.unwrap()
}

async fn work(what: &str) {
    println!("{} starts the {what}", name());
    assert_ne!(name(), BAD_ROW);
    STARTED.add_permits(1);
    let observer = connect().await;
    eventually(EVENTUALLY, async || observer.inspect(GATE).await.unwrap().is_none()).await;
    println!("{} finishes the {what}", name());
}

async fn background_jobs(locks: LockManager) -> Result<(), Box<dyn Error + Send + Sync>> {
    match &*name() {
        SPAWNING => {
            tokio::spawn(leader::start(locks));
            tokio::join!(nightly::start(), interval::start()).0
        }
        name @ (FAILING | PANICKING) => tokio::select! {
            result = jobs::start(locks) => result,
            _ = STARTED.acquire_many(3) => {
                assert_ne!(name, PANICKING);
                Err("invalid schedule".into())
            }
        },
        _ => jobs::start(locks).await,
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

async fn close_gate(server: &RedisServer) -> LockGuard {
    let locks = LockManager::connect(server.url_with_long_timeouts()).await.unwrap();
    locks.lock(GATE).ttl(Duration::from_secs(600)).acquire().await.unwrap()
}

#[track_caller]
fn assert_all_work_finished(output: &str, name: &str) {
    for what in ALL_WORK {
        assert!(output.contains(&format!("{name} finishes the {what}")), "{output}");
    }
    assert!(!output.contains("lock lost"), "{output}");
}

/// Replaces an instance in the middle of all its work.
async fn deploy(test: &str, name: &str, signal: &str) {
    let server = RedisServer::start();
    let gate = close_gate(&server).await;
    let old = start(&server, test, name);
    eventually(EVENTUALLY, || ready(old.count("starts the") == ALL_WORK.len())).await;
    let new = start(&server, test, "new");
    eventually(EVENTUALLY, async || server.waiters_of("lock:relay").await == 1).await;

    let (output, ()) = tokio::join!(old.stop_with(signal), async {
        new.wait_for(&format!("{name} drains")).await;
        assert_eq!(new.count("new starts"), 0);
        gate.release().await.unwrap();
    });
    assert_all_work_finished(&output, name);
    assert!(output.contains(&format!("{name} returns Ok")), "{output}");
    new.wait_for("new finishes the step").await;
    new.wait_for("already completed").await;
    let output = new.terminate().await;
    assert!(
        output.find(&format!("{name} finishes the step")) < output.find("new starts the step"),
        "{output}"
    );
    assert_eq!(output.matches("starts the job").count(), 1, "{output}");
}

async fn a_signal_lets_all_work_finish_once(test: &str) {
    deploy(test, "old", "-TERM").await;
    deploy(test, "old", "-INT").await;
    deploy(test, SPAWNING, "-TERM").await;
}

async fn an_error_or_a_panic_in_jobs_still_drains(test: &str) {
    for (name, error) in [(FAILING, "invalid schedule"), (PANICKING, "a job panicked")] {
        let server = RedisServer::start();
        let gate = close_gate(&server).await;
        let instance = start(&server, test, name);
        instance.wait_for(&format!("{name} drains")).await;
        gate.release().await.unwrap();
        let output = instance.finish().await;
        assert_all_work_finished(&output, name);
        assert!(output.contains(&format!("returns Err({error:?})")), "{output}");
        assert!(!server.has("lock:relay").await);
    }
}

async fn the_service_keeps_running_while_every_job_panics(test: &str) {
    let server = RedisServer::start();
    let instance = start(&server, test, BAD_ROW);
    eventually(EVENTUALLY, || {
        ready(errors(&instance, "job panicked") >= 2 && errors(&instance, "leader panicked") >= 4)
    })
    .await;
    if !test.contains("in_a_worker") {
        let client = reqwest::Client::builder().no_proxy().build().unwrap();
        let response = client.get(format!("http://{}/", super::address_of(&instance))).send().await.unwrap();
        assert_eq!(response.text().await.unwrap(), "up");
    }
    assert_eq!(instance.count("drains"), 0);
    assert!(instance.terminate().await.contains("returns Ok"));
}

fn errors(instance: &Instance, message: &str) -> usize {
    instance.output().lines().filter(|line| line.contains("ERROR") && line.contains(message)).count()
}

/// Generates each test above for the `service` of the current module. A test starts itself as the instances.
macro_rules! tests {
    (#[$runtime:meta]) => {
        tests!(
            #[$runtime]
            a_signal_lets_all_work_finish_once
        );
        tests!(
            #[$runtime]
            an_error_or_a_panic_in_jobs_still_drains
        );
        tests!(
            #[$runtime]
            the_service_keeps_running_while_every_job_panics
        );
    };
    (#[$runtime:meta] $test:ident) => {
        #[$runtime]
        async fn $test() {
            if std::env::var(super::INSTANCE).is_ok() {
                return Box::pin(super::run_instance(service)).await;
            }
            super::$test(concat!(module_path!(), "::", stringify!($test)).trim_start_matches("apps::")).await;
        }
    };
}

mod on_axum {
    include!("recipe.rs");

    async fn service(locks: LockManager) -> Result<(), Box<dyn Error>> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        println!("listens on {}", listener.local_addr()?);
        let router = axum::Router::new().fallback(async || "up");
        serve(listener, router, locks.clone(), super::background_jobs(locks)).await
    }

    tests!(#[tokio::test(flavor = "multi_thread")]);
}

mod on_actix_web {
    include!("actix_recipe.rs");

    async fn service(locks: LockManager) -> Result<(), Box<dyn Error>> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        println!("listens on {}", listener.local_addr()?);
        let routes = |app: &mut ServiceConfig| _ = app.route("/", actix_web::web::to(async || "up"));
        serve(listener, routes, locks.clone(), super::background_jobs(locks)).await
    }

    tests!(#[actix_web::test]);
}

mod in_a_worker {
    include!("../short/worker.rs");

    async fn service(locks: LockManager) -> Result<(), Box<dyn Error>> {
        run_worker(locks.clone(), super::background_jobs(locks)).await
    }

    tests!(#[tokio::test]);
}
