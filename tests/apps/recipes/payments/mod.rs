//! The `outbox_payments` example, with a real PostgreSQL server and a provider that is reached over HTTP.

#[allow(dead_code, reason = "only the example's own binary calls `main`")]
#[path = "../../../../examples/outbox_payments.rs"]
mod example;
mod tests;
