//! tonic's client retries a call behind `IdempotencyLayer`. prost encodes a `HashMap` in a random order.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
};

use axum::{Router, routing::post};
use distlock::{IdempotencyLayer, LockManager};
use test_support::in_time;
use tokio::net::TcpListener;
use tonic::{
    Code, Request, Response, client, codegen::http::uri::PathAndQuery, server::Grpc, transport::Channel,
};
use tonic_prost::ProstCodec;
use tower::service_fn;

use crate::SOON;

const PAY: &str = "/Payments/Pay";

#[derive(Clone, PartialEq, prost::Message)]
struct Payment {
    #[prost(uint64, tag = "1")]
    cents: u64,
    #[prost(map = "string, string", tag = "2")]
    labels: HashMap<String, String>,
}

/// Starts a service that responds with the number of payments so far.
async fn serve(payments: Arc<AtomicU64>) -> Channel {
    let method = service_fn(move |_: Request<Payment>| {
        std::future::ready(Ok(Response::new(payments.fetch_add(1, SeqCst) + 1)))
    });
    let handler = move |request: axum::extract::Request| async move {
        Grpc::new(ProstCodec::default()).unary(method, request).await
    };
    let layer = IdempotencyLayer::new(LockManager::in_memory(), |_| Some("customer".to_owned()));
    let router = Router::new().route(PAY, post(handler)).layer(layer);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async { axum::serve(listener, router).await });
    Channel::from_shared(address).unwrap().connect().await.unwrap()
}

async fn pay(channel: &Channel, cents: u64) -> Result<u64, Code> {
    let labels = [("team", "sales"), ("region", "eu"), ("plan", "pro")];
    let labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let mut request = Request::new(Payment { cents, labels });
    request.metadata_mut().insert("idempotency-key", "a".parse().unwrap());
    let mut client = client::Grpc::new(channel.clone());
    client.ready().await.unwrap();
    let call = client.unary(request, PathAndQuery::from_static(PAY), ProstCodec::default());
    in_time(SOON, call).await.map(Response::into_inner).map_err(|status| status.code())
}

#[tokio::test]
async fn an_equal_retry_is_never_told_to_use_a_new_key() {
    let payments = Arc::new(AtomicU64::new(0));
    let channel = serve(Arc::clone(&payments)).await;
    assert_eq!(pay(&channel, 500).await, Ok(1));
    for _ in 0..20 {
        let retry = pay(&channel, 500).await;
        assert!(matches!(retry, Ok(1) | Err(Code::AlreadyExists)), "{retry:?}");
        assert_eq!(pay(&channel, 900).await, Err(Code::InvalidArgument));
    }
    assert_eq!(payments.load(SeqCst), 1);
}
