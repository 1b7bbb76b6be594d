//! Functions that return a future, with `#[instrument]` below the lock. Each has compiled in a release.
#![allow(clippy::needless_pass_by_value, reason = "only the span uses some arguments")]
#![allow(impl_trait_overcaptures, reason = "rustc says it of the same functions without the attribute, too")]

use std::{future::Future, pin::Pin, rc::Rc};

use distlock::{LockError, distributed_lock};
use tracing::{Span, instrument};

type Outcome = Result<u64, LockError>;

pub struct Service {
    pub tenant: String,
    pub span: Span,
}

/// These futures cannot hold what their spans use.
impl Service {
    #[distributed_lock(key = "{id}")]
    #[instrument(skip(self), fields(tenant = %self.tenant))]
    pub fn call(&mut self, id: u64) -> Pin<Box<dyn Future<Output = Outcome> + Send>> {
        Box::pin(async move { Ok(id) })
    }

    #[distributed_lock(key = "{self.tenant}:{id}")]
    #[instrument(parent = &self.span, skip_all)]
    pub fn with_parent(&self, id: u64) -> impl Future<Output = Outcome> + 'static {
        async move { Ok(id) }
    }

    #[distributed_lock(key = "{name}")]
    #[instrument]
    pub fn borrowed(name: &str) -> impl Future<Output = Outcome> + 'static {
        async move { Ok(1) }
    }

    #[distributed_lock(key = "k")]
    #[instrument(skip_all, fields(?user, again = ?user))]
    pub fn not_send(user: Rc<str>) -> impl Future<Output = Outcome> + Send {
        async move { Ok(1) }
    }

    #[distributed_lock(key = "{order.0}")]
    #[instrument(skip_all)]
    pub fn part_in_key(order: (u64, Rc<str>)) -> impl Future<Output = Outcome> + Send {
        async move { Ok(1) }
    }

    #[distributed_lock(key = "k")]
    #[instrument(skip_all, follows_from = [&cause])]
    pub fn follows(cause: Span) -> impl Future<Output = Outcome> {
        async move { Ok(cause.is_none().into()) }
    }
}

/// These spans only compile inside the future.
impl Service {
    #[distributed_lock(key = "{id}")]
    #[instrument(err)]
    pub fn logs_errors(id: u64) -> impl Future<Output = Outcome> {
        async move { Ok(1) }
    }

    #[distributed_lock(key = "k")]
    #[instrument(skip(self), fields(tenant = %self.tenant), ret(level = "debug"))]
    pub fn logs_results(&self) -> Pin<Box<dyn Future<Output = Outcome> + Send + '_>> {
        Box::pin(async move { Ok(1) })
    }

    #[distributed_lock(key = "k")]
    #[instrument(skip_all, fields(id = id?))]
    pub fn tries(id: Outcome) -> impl Future<Output = Outcome> {
        async move { Ok(1) }
    }
}
