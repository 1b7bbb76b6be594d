//! A small gRPC order service with tonic. Calls for the same order run one at a time, and calls for different
//! orders run concurrently.
//!
//! ```sh
//! cargo run -p tonic_orders
//! cd examples/tonic_orders
//! grpcurl -plaintext -proto orders.proto -d '{"id": 42}' localhost:3000 orders.Orders/Fulfil
//! ```
//!
//! Environment variables: `DISTLOCK_URL` selects the store (default: in memory), `PORT` sets the port
//! (default: 3000), and `WORK_MS` sets how long each request takes, in milliseconds (default: 1000).

use std::{env, error::Error, time::Duration};

use distlock::{LockManager, distributed_lock};
use tonic::{
    Request, Response, Status,
    transport::{Server, server::TcpIncoming},
};

mod proto;

use proto::{
    Order, Receipt,
    orders_server::{Orders, OrdersServer},
};

#[derive(Clone)]
struct Shop {
    locks: LockManager,
    work: Duration,
}

// `detach` needs owned arguments, and these methods borrow `self`. So the locks are on the functions below.
#[tonic::async_trait]
impl Orders for Shop {
    async fn fulfil(&self, order: Request<Order>) -> Result<Response<Receipt>, Status> {
        fulfil_order(self.clone(), order.into_inner()).await.map(Response::new)
    }

    async fn refund(&self, order: Request<Order>) -> Result<Response<Receipt>, Status> {
        refund_order(self.clone(), order.into_inner()).await.map(Response::new)
    }
}

/// While an order is being fulfilled, a second call for it fails with `ABORTED` and a retry delay.
///
/// With `detach`, the order stays locked until the write has finished, even if the client disconnects.
/// Otherwise a retry could start while the write is still in flight. A later retry still runs this function, so a
/// real write must first check whether the order has been fulfilled.
#[distributed_lock(key = "order:{order.id}", ttl = 30, detach, max_hold = "1m", locks = shop.locks)]
async fn fulfil_order(shop: Shop, order: Order) -> Result<Receipt, Status> {
    println!("fulfilling order {}", order.id);
    tokio::time::sleep(shop.work).await; // Simulates a database write.
    Ok(Receipt { order_id: order.id, status: "fulfilled".to_owned() })
}

/// Takes the same lock as `fulfil_order`. Waits up to 5 s if the lock is held.
///
/// The lock does not stop a retry from refunding again, so a real refund needs an idempotency key, as in the
/// `outbox_payments` example.
#[distributed_lock(key = "order:{order.id}", wait = "5s", detach, max_hold = "1m", locks = shop.locks)]
async fn refund_order(shop: Shop, order: Order) -> Result<Receipt, Status> {
    println!("refunding order {}", order.id);
    tokio::time::sleep(shop.work).await; // Simulates a database write.
    Ok(Receipt { order_id: order.id, status: "refunded".to_owned() })
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let url = env::var("DISTLOCK_URL").unwrap_or_else(|_| "memory://".to_owned());
    let port: u16 = env::var("PORT").map_or(Ok(3000), |port| port.parse())?;
    let work = Duration::from_millis(env::var("WORK_MS").map_or(Ok(1000), |ms| ms.parse())?);
    let locks = LockManager::connect(url).await?;
    let shop = Shop { locks: locks.clone(), work };
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], port).into())?;
    println!("listening on http://{}", incoming.local_addr()?);

    let server = Server::builder()
        .add_service(OrdersServer::new(shop))
        .serve_with_incoming_shutdown(incoming, termination());
    let deadline = async {
        termination().await;
        tokio::time::sleep(Duration::from_secs(15)).await;
    };
    // Limit the wait for open requests, because a stream or a stalled client may never finish.
    tokio::select! {
        result = server => result?,
        () = deadline => eprintln!("shutting down with requests still open"),
    }
    // Lets locked work finish and releases the locks. `distlock::drain` would only drain the default manager.
    locks.drain(Duration::from_secs(10)).await;
    Ok(())
}

/// Completes on Ctrl-C, or on SIGTERM, which Kubernetes sends.
async fn termination() {
    let interrupt = tokio::signal::ctrl_c();
    #[cfg(unix)]
    {
        use tokio::signal::unix::{SignalKind, signal};
        let mut terminate = signal(SignalKind::terminate()).expect("a handler for SIGTERM");
        tokio::select! {
            _ = interrupt => {}
            _ = terminate.recv() => {}
        }
    }
    #[cfg(not(unix))]
    let _ = interrupt.await;
}
