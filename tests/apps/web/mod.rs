//! Locked handlers through real HTTP, with both web frameworks and the layers.

mod abandoned_requests;
mod actix;
mod axum;
mod detach_layer;
mod disconnects;
mod examples;
mod extractors;
mod idempotency;
mod layer;
mod readme;
mod respond;
mod shop;
mod streams;
#[cfg(unix)]
mod termination;
mod transactions;
#[cfg(unix)]
mod webhooks;
