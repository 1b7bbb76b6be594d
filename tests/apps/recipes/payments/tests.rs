use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    Extension, Json, Router,
    extract::State,
    http::{HeaderMap, StatusCode},
    routing::post,
};
use distlock::{LockError, LockManager};
use futures_util::future::join_all;
use serde_json::{Value, json};
use sqlx::PgPool;
use test_support::{PostgresServer, eventually};
use tokio::{net::TcpListener, sync::RwLock};

use super::example::{App, Customer, TABLES, start};

const SOON: Duration = Duration::from_secs(30);
const DECLINED_CENTS: u32 = 13;
const REJECTED_CENTS: u32 = 66;

/// The payment provider and the receiver of the events.
#[derive(Default)]
struct Partners {
    /// The idempotency key of each request to the provider.
    charge_requests: Mutex<Vec<String>>,
    /// The provider does not respond while a test holds this.
    gate: RwLock<()>,
    deliveries: Mutex<Vec<Value>>,
}

/// Like a real provider, this returns the same charge for the same idempotency key.
async fn charge(
    State(partners): State<Arc<Partners>>,
    headers: HeaderMap,
    Json(request): Json<Value>,
) -> Result<String, StatusCode> {
    let key = headers["idempotency-key"].to_str().unwrap();
    partners.charge_requests.lock().unwrap().push(key.to_owned());
    let _open = partners.gate.read().await;
    if request["cents"] == DECLINED_CENTS {
        Err(StatusCode::PAYMENT_REQUIRED)
    } else {
        Ok(format!("ch_{key}"))
    }
}

/// Rejects the first delivery, and every event with `REJECTED_CENTS`.
async fn receive(State(partners): State<Arc<Partners>>, event: String) -> StatusCode {
    let mut deliveries = partners.deliveries.lock().unwrap();
    let event: Value = serde_json::from_str(&event).unwrap();
    let is_rejected = deliveries.is_empty() || event["cents"] == REJECTED_CENTS;
    deliveries.push(event);
    if is_rejected { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK }
}

/// Serves the routes on a free port, and returns their base URL.
async fn serve(router: Router) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, router).into_future());
    url
}

struct Service {
    app: App,
    url: String,
    partners: Arc<Partners>,
    server: PostgresServer,
}

impl Service {
    async fn start() -> Self {
        let server = PostgresServer::start();
        server.execute(&format!("{TABLES} INSERT INTO accounts VALUES (7, 0)")).await;
        let partners = Arc::<Partners>::default();
        let routes = Router::new().route("/charges", post(charge)).route("/events", post(receive));
        let partners_url = serve(routes.with_state(Arc::clone(&partners))).await;
        let builder = LockManager::builder().url(server.url()).connect_timeout(SOON).response_timeout(SOON);
        let app = App {
            locks: builder.connect().await.unwrap(),
            pool: PgPool::connect(&server.url()).await.unwrap(),
            http: reqwest::Client::builder().no_proxy().timeout(SOON).build().unwrap(),
            provider_url: format!("{partners_url}/charges"),
            events_url: format!("{partners_url}/events"),
        };
        let url = serve(start(app.clone()).await.unwrap().layer(Extension(Customer(7)))).await;
        Self { app, url, partners, server }
    }

    async fn pay(&self, key: &str, cents: u32) -> (StatusCode, String) {
        let request = self.app.http.post(format!("{}/payments", self.url)).header("idempotency-key", key);
        let response = request.json(&json!({ "cents": cents })).send().await.unwrap();
        (response.status(), response.text().await.unwrap())
    }

    async fn receipt(&self, key: &str, cents: u32) -> Value {
        let (status, body) = self.pay(key, cents).await;
        assert_eq!(status, StatusCode::CREATED, "{body}");
        serde_json::from_str(&body).unwrap()
    }

    fn charge_requests(&self) -> Vec<String> {
        self.partners.charge_requests.lock().unwrap().clone()
    }

    async fn assert_totals(&self, payments: i64, balance: i64) {
        assert_eq!(self.server.value::<i64>("SELECT count(*) FROM payments").await, payments);
        assert_eq!(self.server.value::<i64>("SELECT balance FROM accounts").await, balance);
    }

    /// Waits until the outbox is empty, and returns all deliveries, including the rejected one.
    async fn deliveries(&self) -> Vec<Value> {
        eventually(SOON, || self.server.value::<bool>("SELECT NOT EXISTS (SELECT FROM outbox)")).await;
        self.partners.deliveries.lock().unwrap().clone()
    }
}

#[tokio::test]
async fn concurrent_payments_and_their_retries_are_each_charged_and_credited_once() {
    let service = Service::start().await;
    let keys = ["a", "b", "c", "d"];
    let receipts = join_all(keys.repeat(2).into_iter().map(|key| service.receipt(key, 100))).await;
    assert_eq!(receipts[..4], receipts[4..]);
    assert_eq!(service.pay("a", 5).await.0, StatusCode::UNPROCESSABLE_ENTITY);
    assert_eq!(service.pay("", 100).await.0, StatusCode::BAD_REQUEST);
    assert_eq!(service.charge_requests().len(), 4);
    service.assert_totals(4, 400).await;
}

#[tokio::test]
async fn a_repeated_quoted_or_missing_key_is_not_a_new_payment() {
    let service = Service::start().await;
    let receipt = service.receipt("k", 100).await;
    for key in ["k, k", "k, k, k", "undefined"] {
        assert_eq!(service.pay(key, 100).await.0, StatusCode::BAD_REQUEST, "{key}");
    }
    assert_eq!(service.receipt(r#""k""#, 100).await, receipt);
    assert_eq!(service.charge_requests().len(), 1);
    service.assert_totals(1, 100).await;
}

#[tokio::test]
async fn the_relay_repeats_a_rejected_event() {
    let service = Service::start().await;
    let receipt = service.receipt("a", 100).await;
    let event = json!({ "charge": receipt["charge"], "customer": 7, "cents": 100 });
    assert_eq!(service.deliveries().await, [event.clone(), event]);
}

#[tokio::test]
async fn an_event_that_is_always_rejected_stops_the_outbox_until_it_is_removed() {
    let service = Service::start().await;
    service.receipt("a", REJECTED_CENTS).await;
    service.receipt("b", 100).await;
    let attempts = || service.partners.deliveries.lock().unwrap().clone();
    let earlier = attempts().len();
    eventually(SOON, || async { attempts().len() >= earlier + 2 }).await;
    assert!(attempts().iter().all(|event| event["cents"] == REJECTED_CENTS), "{:?}", attempts());

    service.server.execute("DELETE FROM outbox WHERE id = (SELECT min(id) FROM outbox)").await;
    assert_eq!(service.deliveries().await.last().unwrap()["cents"], 100);
}

#[tokio::test]
async fn after_the_loss_of_either_lock_nothing_commits_and_the_retry_reuses_the_charge() {
    for key in ["payment:7:a", "account:7"] {
        let service = Service::start().await;
        let closed = service.partners.gate.write().await;
        let break_lock = async {
            eventually(SOON, || async { !service.charge_requests().is_empty() }).await;
            let holder = service.app.locks.inspect(key).await.unwrap().unwrap();
            assert!(service.app.locks.break_lock(&holder).await.unwrap());
            drop(closed);
        };
        let ((status, body), ()) = tokio::join!(service.pay("a", 100), break_lock);
        assert_eq!(status, StatusCode::INTERNAL_SERVER_ERROR, "{key}: {body}");
        service.assert_totals(0, 0).await;
        assert!(service.deliveries().await.is_empty(), "{key}");

        assert_eq!(service.receipt("a", 100).await["balance"], 100);
        let requests = service.charge_requests();
        assert_eq!(requests, [requests[0].as_str(); 2]);
        service.assert_totals(1, 100).await;
    }
}

#[tokio::test]
async fn a_declined_card_is_not_recorded() {
    let service = Service::start().await;
    for _ in 0..2 {
        assert_eq!(service.pay("a", DECLINED_CENTS).await.0, StatusCode::PAYMENT_REQUIRED);
    }
    assert_eq!(service.charge_requests().len(), 2);
    service.assert_totals(0, 0).await;
}

#[tokio::test]
async fn the_service_does_not_start_with_its_locks_in_another_store() {
    let service = Service::start().await;
    let locks = LockManager::connect("memory://").await.unwrap();
    let error = start(App { locks, ..service.app.clone() }).await.unwrap_err();
    assert!(matches!(error, LockError::Config { .. }), "{error}");
}
