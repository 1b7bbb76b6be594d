//! The webhook receiver of `docs/deduplication.md`, with a sender that only retries after a 5xx, as Amazon SNS does.
//! `web::webhooks` tests the example.

use std::{env, future::pending, net::SocketAddr};

use distlock::{LockManager, distributed_lock};
use test_support::{RedisServer, eventually};

use crate::recipes::{
    framework::{Framework, post},
    instance::{EVENTUALLY, INSTANCE, Instance, start},
};

const EVENT: &str = r#"{"id": "evt_1", "order_id": 42}"#;

/// The keys that a delivery holds during its work, from the outermost lock to the innermost.
const KEYS: [&str; 3] = ["lock:webhook:evt_1", "lock:order:42", "lock:parcel:42"];

// The names of the instances whose work does not succeed.
const HUNG: &str = "hung";
const FAILING: &str = "failing";
const PANICKING: &str = "panicking";

/// The work, which takes a nested lock.
#[distributed_lock(key = "parcel:{order_id}")]
async fn ship(order_id: u64) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let name = env::var(INSTANCE)?;
    println!("{name} starts to ship");
    match &*name {
        HUNG => pending().await,
        FAILING => return Err("the warehouse is down".into()),
        PANICKING => panic!("a bad row"),
        _ => println!("{name} has shipped order {order_id}"),
    }
    Ok(())
}

mod recipe {
    use super::ship;

    include!("../short/webhook.rs");

    pub(super) async fn respond(body: String) -> StatusCode {
        receive(Json::from_bytes(body.as_bytes()).unwrap()).await
    }
}

async fn run_instance(framework: Framework, name: &str) {
    distlock::set_default(LockManager::connect(env::var("DISTLOCK_URL").unwrap()).await.unwrap());
    println!("{name} listens on {}.", framework.serve(recipe::respond));
    pending::<()>().await;
}

async fn start_receiver(server: &RedisServer, test: &str, name: &str) -> (Instance, SocketAddr) {
    let (instance, listens) = (start(server, test, name), format!("{name} listens on "));
    instance.wait_for(&listens).await;
    let address =
        instance.output().split_once(&listens).unwrap().1.split_once(".\n").unwrap().0.parse().unwrap();
    (instance, address)
}

/// Delivers the event, and returns whether the sender will deliver it again.
async fn sender_retries(receiver: SocketAddr) -> bool {
    let Ok(status) = post(receiver, EVENT).await else { return true };
    assert!(status.is_success() || status.is_server_error(), "the sender drops the event after {status}");
    status.is_server_error()
}

async fn deliver_through_faults(framework: Framework, test: &str) {
    if let Ok(name) = env::var(INSTANCE) {
        return run_instance(framework, &name).await;
    }
    let mut server = RedisServer::start();
    let (healthy, receiver) = start_receiver(&server, test, "healthy").await;
    for name in [FAILING, PANICKING] {
        let (_instance, address) = start_receiver(&server, test, name).await;
        assert!(sender_retries(address).await, "{name}");
        assert_eq!(healthy.count(&format!("{name} starts to ship")), 1);
        // A panic releases its keys in the background.
        for key in KEYS {
            eventually(EVENTUALLY, async || !server.has(key).await).await;
        }
    }

    let (hung, address) = start_receiver(&server, test, HUNG).await;
    let delivery = tokio::spawn(sender_retries(address));
    healthy.wait_for("hung starts to ship").await;
    assert!(sender_retries(receiver).await, "while the first delivery is in progress");
    drop(hung);
    assert!(delivery.await.unwrap());
    for key in KEYS {
        assert!(sender_retries(receiver).await, "while the killed instance has {key}");
        server.expire(key).await;
    }

    for _ in 0..2 {
        assert!(!sender_retries(receiver).await);
        assert_eq!(healthy.count("has shipped"), 1);
    }
    server.stop();
    assert!(sender_retries(receiver).await, "while the lock server is down");
}

#[tokio::test]
async fn on_axum_the_sender_retries_until_the_event_has_been_handled_once() {
    let test = "recipes::retries::webhook::on_axum_the_sender_retries_until_the_event_has_been_handled_once";
    deliver_through_faults(Framework::Axum, test).await;
}

#[tokio::test]
async fn on_actix_web_the_sender_retries_until_the_event_has_been_handled_once() {
    let test =
        "recipes::retries::webhook::on_actix_web_the_sender_retries_until_the_event_has_been_handled_once";
    deliver_through_faults(Framework::ActixWeb, test).await;
}
