//! A client cancels its call while the method's `COMMIT` is in flight, and then retries.

use std::{future::pending, sync::Arc, time::Duration};

use distlock::{DetachLayer, LockLayer, LockManager, distributed_lock, key};
use futures_util::future::join_all;
use test_support::{RedisServer, Shipments, Warehouse};
use tokio::sync::Notify;
use tonic::{
    Code, Request, Response, Status,
    body::Body,
    codegen::http,
    transport::{Channel, Server, server::TcpIncoming},
};
use tower::{ServiceBuilder, util::MapFutureLayer};

use crate::proto::{
    Order, Receipt,
    orders_client::OrdersClient,
    orders_server::{Orders, OrdersServer},
};

#[derive(Debug, Clone, Copy, PartialEq)]
enum Form {
    Method,
    MethodWithOnce,
    Run,
    LockLayer,
    Detached,
}

#[derive(Clone)]
struct Shop {
    locks: LockManager,
    warehouse: Warehouse,
    form: Form,
}

impl Shop {
    #[distributed_lock(key = "order:{id}", locks = self.locks)]
    async fn method(&self, id: i64) -> Result<(), Status> {
        self.warehouse.ship_if_needed(id).await;
        Ok(())
    }

    #[distributed_lock(key = "order:{id}", once = "1h", on_done = skip, detach = false, locks = self.locks)]
    async fn method_with_once(&self, id: i64) -> Result<(), Status> {
        self.warehouse.ship(id).await;
        Ok(())
    }

    #[distributed_lock(key = "order:{id}", detach, max_hold = "5m", locks = self.locks)]
    async fn detached(self, id: i64) -> Result<(), Status> {
        self.warehouse.ship_if_needed(id).await;
        Ok(())
    }
}

#[tonic::async_trait]
impl Orders for Shop {
    async fn fulfil(&self, order: Request<Order>) -> Result<Response<Receipt>, Status> {
        let id = order.into_inner().id.cast_signed();
        match self.form {
            Form::Method => self.method(id).await?,
            Form::MethodWithOnce => self.method_with_once(id).await?,
            Form::Run => self.locks.lock(key!("order:{id}")).run(self.warehouse.ship_if_needed(id)).await?,
            Form::LockLayer => self.warehouse.ship_if_needed(id).await,
            Form::Detached => self.clone().detached(id).await?,
        }
        Ok(Response::new(Receipt::default()))
    }

    async fn refund(&self, _: Request<Order>) -> Result<Response<Receipt>, Status> {
        pending().await
    }
}

pub(crate) struct NotifyOnDrop(pub(crate) Arc<Notify>);

impl Drop for NotifyOnDrop {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

/// Serves one order. Returns a client, and a signal for the end of a request's future.
async fn serve(shop: Shop, order: i64, detach: Option<DetachLayer>) -> (OrdersClient<Channel>, Arc<Notify>) {
    let (locks, form, dropped) = (shop.locks.clone(), shop.form, Arc::new(Notify::new()));
    let lock = move |_: &http::Request<Body>| locks.lock(key!("order:{order}"));
    let lock = LockLayer::new(lock, |error| Ok(Status::from(error).into_http()));
    let lock = lock.only_if(move |_| form == Form::LockLayer);
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = format!("http://{}", incoming.local_addr().unwrap());
    // Each stack of layers is another type.
    macro_rules! serve_with {
        ($layers:expr) => {{
            let dropped = Arc::clone(&dropped);
            let report = MapFutureLayer::new(move |request| {
                let notify = NotifyOnDrop(Arc::clone(&dropped));
                async move {
                    let _notify = notify;
                    request.await
                }
            });
            let server = Server::builder().layer(report).layer($layers).add_service(OrdersServer::new(shop));
            tokio::spawn(server.serve_with_incoming(incoming));
        }};
    }
    if let Some(detach) = detach {
        serve_with!(ServiceBuilder::new().layer(detach).layer(lock));
    } else {
        serve_with!(lock);
    }
    (OrdersClient::connect(address).await.unwrap(), dropped)
}

/// Runs each form with each commit time side by side, and checks that every order ships once.
async fn assert_ships_once(forms: &[Form], has_detach_layer: bool, commits_ms: &[u64]) {
    let (redis, shipments) = (RedisServer::start(), Shipments::start().await);
    let locks = LockManager::connect(redis.url_with_long_timeouts()).await.unwrap();
    let run = async |(order, (form, commit)): (i64, (Form, Duration))| {
        let shop = Shop { locks: locks.clone(), warehouse: shipments.warehouse(), form };
        let (client, dropped) =
            serve(shop, order, has_detach_layer.then(|| DetachLayer::new(locks.clone()))).await;
        let call = || {
            let mut client = client.clone();
            async move { client.fulfil(Order { id: order.cast_unsigned() }).await }
        };
        let send = async { tokio::spawn(call()).abort_handle() };
        let hang_up = async |first: tokio::task::AbortHandle| {
            first.abort();
            dropped.notified().await;
        };
        let retry = async || call().await.map_err(|status| assert_eq!(status.code(), Code::Aborted)).is_ok();
        (form, commit, shipments.after_hang_up((order, commit), send, hang_up, retry).await)
    };
    let cases =
        forms.iter().flat_map(|&form| commits_ms.iter().map(move |&ms| (form, Duration::from_millis(ms))));
    let results = join_all((1..).zip(cases).map(run)).await;
    assert!(results.iter().all(|(.., shipped)| *shipped == 1), "{results:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn by_default_a_retry_ships_once() {
    assert_ships_once(&[Form::Method, Form::Run, Form::LockLayer], false, &[50, 500, 3000]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_detached_function_ships_once_however_slow_its_commit_is() {
    assert_ships_once(&[Form::Detached], false, &[50, 500, 3000, 8000]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn behind_the_detach_layer_a_retry_ships_once_however_slow_its_commit_is() {
    assert_ships_once(&[Form::Method, Form::MethodWithOnce, Form::LockLayer], true, &[50, 500, 3000, 8000])
        .await;
}

#[tokio::test]
async fn a_call_that_exceeds_the_time_limit_of_the_detach_layer_fails_with_internal() {
    let (locks, shipments) = (LockManager::in_memory(), Shipments::start().await);
    let layer = DetachLayer::new(locks.clone()).handler_timeout(Duration::from_millis(10));
    let shop = Shop { locks, warehouse: shipments.warehouse(), form: Form::Method };
    let status = serve(shop, 1, Some(layer)).await.0.refund(Order { id: 1 }).await.unwrap_err();
    assert_eq!(status.code(), Code::Internal);
    assert!(status.message().contains("cancelled before it finished"), "{status}");
}
