//! A drain stops a background job and a long method of a tonic server between two steps.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use distlock::{DetachLayer, LockError, LockManager, distributed_lock, fail_if_draining};
use test_support::{RedisServer, eventually, in_time};
use tonic::{
    Code, Request, Response, Status,
    transport::{Server, server::TcpIncoming},
};

use crate::{
    SOON, fulfil,
    proto::{
        Order, Receipt,
        orders_client::OrdersClient,
        orders_server::{Orders, OrdersServer},
    },
};

struct Shop {
    locks: LockManager,
    /// The work whose step has started, but not finished.
    in_step: Mutex<Vec<&'static str>>,
}

impl Shop {
    async fn work_forever(&self, name: &'static str) -> Result<(), LockError> {
        loop {
            fail_if_draining()?;
            self.in_step.lock().unwrap().push(name);
            tokio::time::sleep(Duration::from_millis(50)).await;
            self.in_step.lock().unwrap().retain(|other| *other != name);
        }
    }

    #[distributed_lock(key = "restock", on_busy = skip, locks = self.locks)]
    async fn restock(&self) -> Result<(), LockError> {
        self.work_forever("job").await
    }
}

#[tonic::async_trait]
impl Orders for Shop {
    #[distributed_lock(key = "order:{order.get_ref().id}", locks = self.locks)]
    async fn fulfil(&self, order: Request<Order>) -> Result<Response<Receipt>, Status> {
        self.work_forever("method").await?;
        Ok(Response::new(Receipt { order_id: order.into_inner().id, status: "fulfilled".to_owned() }))
    }

    async fn refund(&self, _order: Request<Order>) -> Result<Response<Receipt>, Status> {
        Err(Status::unimplemented("no test calls this"))
    }
}

#[tokio::test]
async fn a_drain_stops_a_job_and_a_method_between_their_steps() {
    let redis = RedisServer::start();
    let locks = LockManager::connect(redis.url_with_long_timeouts()).await.unwrap();
    let shop = Arc::new(Shop { locks: locks.clone(), in_step: Mutex::default() });
    let state = Arc::clone(&shop);
    locks.spawn_loop(SOON, move || {
        let shop = Arc::clone(&state);
        async move { shop.restock().await }
    });
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = format!("http://{}", incoming.local_addr().unwrap());
    let mut server = Server::builder().layer(DetachLayer::new(locks.clone()));
    tokio::spawn(server.add_service(OrdersServer::from_arc(Arc::clone(&shop))).serve_with_incoming(incoming));

    let client = OrdersClient::connect(address).await.unwrap();
    let (response, ()) = tokio::join!(fulfil(&client, 42), async {
        eventually(SOON, async || shop.in_step.lock().unwrap().len() == 2).await;
        in_time(SOON, locks.drain(10 * SOON)).await;
    });
    assert_eq!(response.unwrap_err().code(), Code::Unavailable);
    assert_eq!(*shop.in_step.lock().unwrap(), [""; 0]);
    assert_eq!(redis.keys().await, [""; 0]);
}
