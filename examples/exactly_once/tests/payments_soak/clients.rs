//! HTTP clients that retry each payment, on any instance, until they have its receipt.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use fastrand::Rng;
use reqwest::StatusCode;
use serde_json::{Value, json};
use test_support::eventually;
use tokio::{task::JoinSet, time::sleep};

use crate::{
    LIMIT,
    judge::{Payment, Receipts},
};

const CLIENTS: usize = 16;

/// The number of cards, which determine the accounts in `service.rs`. The example ignores a payment's card.
pub(crate) const CARDS: usize = 16;

/// Shorter than a pause, so that a retry meets the request that it repeats.
const FIRST_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Clients {
    shared: Arc<Shared>,
    tasks: JoinSet<Receipts>,
}

struct Shared {
    addresses: Mutex<Vec<String>>,
    receipts: AtomicUsize,
    faults_have_ended: AtomicBool,
}

impl Clients {
    pub(crate) fn start(addresses: Vec<String>, rng: &mut Rng) -> Self {
        let shared = Arc::new(Shared {
            addresses: Mutex::new(addresses),
            receipts: AtomicUsize::new(0),
            faults_have_ended: AtomicBool::new(false),
        });
        let http = reqwest::Client::builder().no_proxy().build().unwrap();
        let mut tasks = JoinSet::new();
        for number in 0..CLIENTS {
            tasks.spawn(
                Client { number, http: http.clone(), shared: Arc::clone(&shared), rng: rng.fork() }.run(),
            );
        }
        Self { shared, tasks }
    }

    pub(crate) fn set_address(&self, instance: usize, address: &str) {
        address.clone_into(&mut self.shared.addresses.lock().unwrap()[instance]);
    }

    /// Waits until the clients have received about one more receipt each.
    pub(crate) async fn wait_for_progress(&self) {
        let target = self.shared.receipts.load(Relaxed) + CLIENTS;
        eventually(LIMIT, || async { self.shared.receipts.load(Relaxed) >= target }).await;
    }

    /// Lets every client retry all of its keys, and returns the receipts.
    pub(crate) async fn finish(self) -> Receipts {
        self.shared.faults_have_ended.store(true, Relaxed);
        let mut all = Receipts::default();
        for receipts in self.tasks.join_all().await {
            all.earlier.extend(receipts.earlier);
            all.last.extend(receipts.last);
        }
        all
    }
}

struct Client {
    number: usize,
    http: reqwest::Client,
    shared: Arc<Shared>,
    rng: Rng,
}

impl Client {
    async fn run(mut self) -> Receipts {
        let mut receipts = Receipts::default();
        let mut payments = 0;
        while !self.shared.faults_have_ended.load(Relaxed) {
            // Keeps the clients from sending in lockstep.
            sleep(Duration::from_millis(self.rng.u64(..100))).await;
            receipts.earlier.insert(self.pay(payments).await);
            payments += 1;
            if self.rng.u8(..4) == 0 {
                let repeated = self.rng.u32(..payments);
                receipts.earlier.insert(self.pay(repeated).await);
            }
        }
        for payment in 0..payments {
            receipts.last.insert(self.pay(payment).await);
        }
        receipts
    }

    /// Sends this client's payment with the given number until it gets a receipt.
    async fn pay(&mut self, payment: u32) -> Payment {
        // Each key is used by both customers.
        let customer = if self.number.is_multiple_of(2) { 7 } else { 8 };
        let key = format!("{}-{payment}", self.number / 2);
        let cents = 100 + payment;
        // A client moves from account to account. That keeps the queues short, and leads it to any account that is stalled.
        let card = (self.number + usize::try_from(payment).unwrap()) % CARDS;
        let body = json!({ "cents": cents, "card": card });
        let (start, mut timeout) = (Instant::now(), FIRST_TIMEOUT);
        loop {
            let address = self.rng.choice(self.shared.addresses.lock().unwrap().clone()).unwrap();
            let request =
                self.http.post(format!("{address}/payments")).bearer_auth(format!("token-{customer}"));
            let request = request.header("idempotency-key", &key).json(&body);
            let reply = send(request.timeout(timeout)).await;
            match &reply {
                Ok((StatusCode::CREATED, body)) => {
                    let receipt: Value = serde_json::from_str(body).unwrap();
                    assert_eq!(receipt["cents"], cents, "{key}");
                    self.shared.receipts.fetch_add(1, Relaxed);
                    let id = receipt["payment"].as_i64().unwrap();
                    return Payment { customer, key, cents: cents.into(), id };
                }
                Ok((status, body)) => {
                    assert!(
                        *status == StatusCode::CONFLICT || status.is_server_error(),
                        "{key}: {status}: {body}"
                    );
                }
                // On a loaded machine, even a healthy instance can be slower than the first timeout.
                Err(error) if error.is_timeout() => timeout += FIRST_TIMEOUT / 2,
                Err(_) => {}
            }
            assert!(start.elapsed() < LIMIT, "{key} got no receipt: {reply:?}");
            sleep(Duration::from_millis(self.rng.u64(50..150))).await;
        }
    }
}

async fn send(request: reqwest::RequestBuilder) -> reqwest::Result<(StatusCode, String)> {
    let response = request.send().await?;
    Ok((response.status(), response.text().await?))
}
