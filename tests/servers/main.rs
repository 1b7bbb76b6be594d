//! What depends on the server: connecting, Redis Cluster, Sentinel, Redlock and PostgreSQL.
//!
//! Each topic is a folder next to this file. `payments` and `wrapped_store` are helpers for several of them.

#[cfg(feature = "cluster")]
mod cluster;
#[cfg(all(feature = "cluster", feature = "credentials", feature = "sentinel", feature = "tls"))]
mod connecting;
#[path = "../support/long_timeouts.rs"]
mod long_timeouts;
#[cfg(any(feature = "cluster", feature = "sentinel"))]
mod payments;
#[cfg(feature = "sqlx")]
mod postgres;
#[cfg(feature = "postgres")]
mod postgres_connecting;
#[cfg(feature = "postgres")]
mod postgres_soak;
mod quorum;
#[cfg(feature = "sentinel")]
mod sentinel;
mod wrapped_store;
