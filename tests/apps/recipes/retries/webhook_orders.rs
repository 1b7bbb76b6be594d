//! The webhook receiver of `docs/deduplication.md` gets several events for one order, or an event before its order, with or
//! without event IDs.
//!
//! The tests share one warehouse, so each has separate orders.

use std::{collections::BTreeMap, future::pending, sync::Mutex, time::Duration};

use axum::http::StatusCode;
use distlock::{LockManager, distributed_lock, with_manager};
use futures_util::future::join_all;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::{MINUTE, SECOND, instances};
use crate::recipes::framework::{Framework, post};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const WORK: Duration = Duration::from_millis(200);

#[derive(Default)]
struct Order {
    checkout: Checkout,
    /// Whether the work returns `Ok` before the order is paid. That is right for a "pending" event, and wrong for "paid".
    skips_until_paid: bool,
    shipments: usize,
    /// What happens to the next attempt to ship.
    fault: Option<Fault>,
}

/// What the shop's checkout has written so far.
#[derive(Clone, Copy, Debug, Default)]
enum Checkout {
    #[default]
    NotStored,
    Unpaid,
    Paid,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Slow,
    Hangs,
    Panics,
}

fn with_order<T>(order_id: u64, access: impl FnOnce(&mut Order) -> T) -> T {
    static ORDERS: Mutex<BTreeMap<u64, Order>> = Mutex::new(BTreeMap::new());
    access(ORDERS.lock().unwrap().entry(order_id).or_default())
}

fn pay(order_id: u64) {
    with_order(order_id, |order| order.checkout = Checkout::Paid);
}

fn shipments(order_id: u64) -> usize {
    with_order(order_id, |order| order.shipments)
}

/// The work, as the recipe's comment describes it.
async fn ship(order_id: u64) -> Result<(), BoxError> {
    match with_order(order_id, |order| order.checkout) {
        Checkout::Paid => {}
        _ if with_order(order_id, |order| order.skips_until_paid) => return Ok(()),
        Checkout::NotStored => return Err("the order is not stored yet".into()),
        Checkout::Unpaid => return Err("the order is not marked as paid yet".into()),
    }
    if shipments(order_id) > 0 {
        return Ok(());
    }
    match with_order(order_id, |order| order.fault.take()) {
        None => sleep(WORK).await,
        Some(Fault::Slow) => sleep(40 * SECOND).await,
        Some(Fault::Hangs) => pending().await,
        Some(Fault::Panics) => panic!("a bad row"),
    }
    with_order(order_id, |order| order.shipments += 1);
    Ok(())
}

mod recipe {
    use super::ship;

    include!("../short/webhook.rs");

    pub(super) async fn respond(body: String) -> StatusCode {
        receive(Json::from_bytes(body.as_bytes()).unwrap()).await
    }
}

/// The page's advice for a sender without event IDs.
#[distributed_lock(key = "order:{order_id}", wait = "5s", detach, max_hold = "1m")]
async fn handle_without_event_id(order_id: u64) -> Result<(), BoxError> {
    ship(order_id).await
}

#[derive(Clone, Copy, Debug)]
enum Receiver {
    Recipe,
    OrderOnly,
}

impl Receiver {
    const BOTH: [Self; 2] = [Self::Recipe, Self::OrderOnly];

    async fn deliver(self, locks: LockManager, id: String, order_id: u64) -> StatusCode {
        let respond = async {
            match self {
                Self::Recipe => recipe::respond(json!({ "id": id, "order_id": order_id }).to_string()).await,
                Self::OrderOnly => handle_without_event_id(order_id)
                    .await
                    .map_or(StatusCode::SERVICE_UNAVAILABLE, |()| StatusCode::OK),
            }
        };
        with_manager(locks, respond).await
    }

    /// Delivers an event until it is acknowledged, and disconnects from each delivery after 10 s.
    async fn deliver_with_retries(self, locks: LockManager, id: &str, order_id: u64) {
        // As in a server, a panic only ends the request's task.
        let delivery =
            || tokio::spawn(timeout(10 * SECOND, self.deliver(locks.clone(), id.to_owned(), order_id)));
        while !matches!(delivery().await, Ok(Ok(StatusCode::OK))) {
            sleep(SECOND).await;
        }
    }
}

#[tokio::test]
async fn two_events_for_one_order_ship_it_once_on_both_frameworks() {
    let mut order_id = 100;
    for framework in Framework::BOTH {
        for receiver in Receiver::BOTH {
            order_id += 1;
            pay(order_id);
            let deliveries = instances().into_iter().zip(["evt_1", "evt_2"]).map(async |(locks, id)| {
                let server = framework.serve(move |id| receiver.deliver(locks.clone(), id, order_id));
                post(server, id).await.unwrap()
            });
            assert_eq!(join_all(deliveries).await, [StatusCode::OK; 2], "{framework:?}, {receiver:?}");
            assert_eq!(shipments(order_id), 1, "{framework:?}, {receiver:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn two_events_for_one_order_ship_it_once_although_the_work_is_slow_or_hangs_or_panics() {
    let mut order_id = 200;
    for fault in [None, Some(Fault::Slow), Some(Fault::Hangs), Some(Fault::Panics)] {
        for receiver in Receiver::BOTH {
            order_id += 1;
            pay(order_id);
            with_order(order_id, |order| order.fault = fault);
            let [one, other, _] = instances();
            let first = receiver.deliver_with_retries(one, "evt_1", order_id);
            let second = async {
                sleep(WORK / 4).await;
                receiver.deliver_with_retries(other, "evt_2", order_id).await;
            };
            timeout(2 * MINUTE, async { tokio::join!(first, second) }).await.unwrap();
            // Detached work could still ship the order again.
            sleep(2 * MINUTE).await;
            assert_eq!(shipments(order_id), 1, "{fault:?}, {receiver:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn if_each_status_has_the_same_id_the_order_only_ships_without_once() {
    for (receiver, order_id, expected) in [(Receiver::Recipe, 301, 0), (Receiver::OrderOnly, 302, 1)] {
        with_order(order_id, |order| order.skips_until_paid = true);
        let instances = instances();
        let deliver = |locks: &LockManager| receiver.deliver(locks.clone(), "payment_1".to_owned(), order_id);
        assert_eq!(deliver(&instances[0]).await, StatusCode::OK, "while the payment is pending");
        pay(order_id);
        assert_eq!(join_all(instances.iter().map(deliver)).await, [StatusCode::OK; 3]);
        assert_eq!(shipments(order_id), expected, "{receiver:?}");
    }
}

/// Delivers one event at each stage of the checkout, and then once more. Returns the statuses.
async fn deliver_during_checkout(framework: Framework, receiver: Receiver, order_id: u64) -> Vec<StatusCode> {
    let locks = LockManager::in_memory();
    let server = framework.serve(move |id| receiver.deliver(locks.clone(), id, order_id));
    let mut statuses = Vec::new();
    for checkout in [Checkout::NotStored, Checkout::Unpaid, Checkout::Paid, Checkout::Paid] {
        with_order(order_id, |order| order.checkout = checkout);
        statuses.push(post(server, "evt_1").await.unwrap());
    }
    statuses
}

#[tokio::test]
async fn an_early_event_fails_until_its_order_is_paid_and_then_ships_it_once() {
    let mut order_id = 500;
    for framework in Framework::BOTH {
        for receiver in Receiver::BOTH {
            order_id += 1;
            let statuses = deliver_during_checkout(framework, receiver, order_id).await;
            assert_eq!(shipments(order_id), 1, "{framework:?}, {receiver:?}");
            assert_eq!(statuses, [503, 503, 200, 200], "{framework:?}, {receiver:?}");
        }
    }
}

/// The mistake that the page warns about.
#[tokio::test]
async fn an_early_event_that_returns_ok_never_ships_its_order() {
    for (framework, order_id) in Framework::BOTH.into_iter().zip(601..) {
        with_order(order_id, |order| order.skips_until_paid = true);
        let statuses = deliver_during_checkout(framework, Receiver::Recipe, order_id).await;
        assert_eq!(shipments(order_id), 0, "{framework:?}");
        assert_eq!(statuses, [200; 4], "{framework:?}");
    }
}

/// The queue consumer's advice for messages that change one order.
#[distributed_lock(key = "message:{id}", once = "4d", wait = "1m", on_done = skip, detach, max_hold = "2m")]
#[distributed_lock(key = "order:{order_id}", wait = "1m")]
async fn handle_message(id: usize, order_id: u64) -> Result<(), BoxError> {
    // The third message waits and works for over a minute in total.
    sleep(25 * SECOND).await;
    ship(order_id).await
}

#[tokio::test(start_paused = true)]
async fn several_messages_for_one_order_ship_it_once_without_a_redelivery() {
    let order_id = 401;
    pay(order_id);
    let consume = |(id, locks)| with_manager(locks, handle_message(id, order_id));
    for result in join_all(instances().into_iter().enumerate().map(consume)).await {
        result.unwrap();
    }
    assert_eq!(shipments(order_id), 1);
}
