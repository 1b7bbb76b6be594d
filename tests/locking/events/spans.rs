//! The two spans of a call.

use std::{rc::Rc, time::Duration};

use distlock::{LockError, LockManager, distributed_lock};
use futures_util::{FutureExt, future::BoxFuture};
use tokio::time::{sleep, timeout};
use tracing::{Instrument, info_span};

use super::{recorder::Recorder, run_paused};

#[distributed_lock(key = "order:{id}", wait = "2s", locks = locks)]
async fn fulfil(locks: &LockManager, id: u64) -> Result<(), LockError> {
    tracing::info!(target: "distlock", "in the body");
    async { tokio::task::yield_now().await }.instrument(info_span!("work")).await;
    Ok(())
}

#[test]
fn both_spans_belong_to_the_span_around_the_call() {
    let (recorder, _guard) = Recorder::start();
    run_paused(async {
        let locks = LockManager::in_memory();
        let request = info_span!("request");
        fulfil(&locks, 42).instrument(request).await.unwrap();
    });
    let [acquire] = &recorder.spans("distlock.acquire")[..] else { panic!("one span") };
    assert_eq!(acquire.parent.as_deref(), Some("request"));
    assert_eq!((acquire.field("key"), acquire.field("template")), ("order:42", "order:{id}"));
    assert_eq!((acquire.field("wait"), acquire.field("outcome")), ("2.0", "granted"));
    let [hold] = &recorder.spans("distlock.hold")[..] else { panic!("one span") };
    assert_eq!(hold.parent.as_deref(), Some("request"));
    assert_eq!((hold.field("key"), hold.field("template")), ("order:42", "order:{id}"));
    assert_eq!((hold.field("waited"), hold.field("outcome"), hold.field("held")), ("0.0", "released", "0.0"));
    assert!((29.0..30.0).contains(&hold.seconds("margin")), "{hold:?}");
}

#[test]
fn the_body_runs_inside_of_the_span_of_the_hold() {
    let (recorder, _guard) = Recorder::start();
    run_paused(async { fulfil(&LockManager::in_memory(), 42).await.unwrap() });
    assert_eq!(recorder.events("in the body")[0].parent.as_deref(), Some("distlock.hold"));
    assert_eq!(recorder.spans("work")[0].parent.as_deref(), Some("distlock.hold"));
}

#[test]
fn the_events_of_a_call_belong_to_its_spans() {
    let (recorder, _guard) = Recorder::start();
    run_paused(async {
        let locks = LockManager::in_memory();
        let _held = locks.lock("k").acquire().await.unwrap();
        locks.lock("k").acquire().await.unwrap_err();
    });
    let parent = |message: &str| recorder.events(message)[0].parent.clone();
    assert_eq!(parent("lock granted").as_deref(), Some("distlock.acquire"));
    assert_eq!(parent("lock busy").as_deref(), Some("distlock.acquire"));
    assert_eq!(parent("lock released").as_deref(), Some("distlock.hold"));
}

#[test]
fn a_call_that_is_dropped_says_so_in_its_span() {
    let (recorder, _guard) = Recorder::start();
    run_paused(async {
        let locks = LockManager::in_memory();
        let _held = locks.lock("k").acquire().await.unwrap();
        let waits = locks.lock("k").wait_forever().acquire();
        timeout(Duration::from_secs(1), waits).await.unwrap_err();
        sleep(Duration::from_secs(1)).await;
    });
    let spans = recorder.spans("distlock.acquire");
    let outcomes: Vec<_> = spans.iter().map(|span| span.field("outcome")).collect();
    assert_eq!(outcomes, ["granted", "dropped"]);
}

#[distributed_lock(key = "k", locks = locks)]
#[tracing::instrument(skip_all)]
async fn instrumented_below(locks: &LockManager) -> Result<(), LockError> {
    Ok(())
}

#[tracing::instrument(skip_all)]
#[distributed_lock(key = "k", locks = locks)]
async fn instrumented_above(locks: &LockManager) -> Result<(), LockError> {
    Ok(())
}

#[test]
fn an_instrument_below_the_attribute_has_the_wait_in_its_span_and_one_above_has_the_body_alone() {
    let (recorder, _guard) = Recorder::start();
    run_paused(async {
        let locks = LockManager::in_memory();
        instrumented_below(&locks).await.unwrap();
        instrumented_above(&locks).await.unwrap();
    });
    let waits = recorder.spans("distlock.acquire");
    assert_eq!(waits[0].parent.as_deref(), Some("instrumented_below"));
    assert_eq!(waits[1].parent, None);
    assert_eq!(recorder.spans("instrumented_above")[0].parent.as_deref(), Some("distlock.hold"));
}

#[async_trait::async_trait]
trait Orders {
    async fn in_async_trait(&self, id: u64) -> Result<(), LockError>;
}

#[async_trait::async_trait]
impl Orders for LockManager {
    #[distributed_lock(key = "order:{id}", locks = self)]
    #[tracing::instrument(skip(self), err)]
    async fn in_async_trait(&self, id: u64) -> Result<(), LockError> {
        tracing::info!(id, "shipping");
        Ok(())
    }
}

#[distributed_lock(key = "order:{id}", locks = locks)]
#[tracing::instrument(skip(locks))]
fn opaque_future(locks: &LockManager, id: u64) -> impl Future<Output = Result<(), LockError>> {
    async move { Ok(()) }
}

#[distributed_lock(key = "order:{id}", locks = locks)]
#[tracing::instrument(skip(locks), err)]
fn boxed_future(locks: &LockManager, id: u64) -> BoxFuture<'static, Result<(), LockError>> {
    Box::pin(async move { Ok(()) })
}

#[test]
fn an_instrument_below_the_attribute_covers_the_future_that_a_function_returns() {
    let (recorder, _guard) = Recorder::start();
    run_paused(async {
        let locks = LockManager::in_memory();
        locks.in_async_trait(7).await.unwrap();
        opaque_future(&locks, 7).await.unwrap();
        boxed_future(&locks, 7).await.unwrap();
    });
    for name in ["distlock.acquire", "distlock.hold"] {
        let spans = recorder.spans(name);
        let parents: Vec<_> = spans.iter().map(|span| span.parent.as_deref()).collect();
        assert_eq!(parents, ["in_async_trait", "opaque_future", "boxed_future"].map(Some), "{name}");
    }
}

struct Tenant {
    name: Rc<str>,
    locks: LockManager,
}

impl Tenant {
    #[distributed_lock(key = "k", locks = self.locks)]
    #[tracing::instrument(skip(self), fields(tenant = %self.name))]
    fn call(&mut self) -> BoxFuture<'static, Result<(), LockError>> {
        Box::pin(async move { Ok(()) })
    }

    #[distributed_lock(key = "k", locks = self.locks)]
    #[tracing::instrument(skip(self))]
    fn ends_with_boxed(&self) -> BoxFuture<'static, Result<(), LockError>> {
        async move { Ok(()) }.boxed()
    }

    #[distributed_lock(key = "{id}", locks = self.locks)]
    #[tracing::instrument(skip_all)]
    fn skips_all(&self, id: u64) -> BoxFuture<'static, Result<(), LockError>> {
        Box::pin(async move { Ok(()) })
    }

    #[distributed_lock(key = "{name}", locks = self.locks)]
    #[tracing::instrument(name = "skips_some", skip(self, name))]
    fn skips_some(&self, name: &str, id: u64) -> BoxFuture<'static, Result<u64, LockError>> {
        Box::pin(async move { Ok(id) })
    }
}

#[test]
fn a_span_that_is_created_during_the_call_covers_the_future() {
    let (recorder, _guard) = Recorder::start();
    run_paused(async {
        let mut tenant = Tenant { name: "acme".into(), locks: LockManager::in_memory() };
        tenant.call().await.unwrap();
        tenant.ends_with_boxed().await.unwrap();
    });
    assert_eq!(recorder.spans("call")[0].field("tenant"), "acme");
    for name in ["distlock.acquire", "distlock.hold"] {
        let spans = recorder.spans(name);
        let parents: Vec<_> = spans.iter().map(|span| span.parent.as_deref()).collect();
        assert_eq!(parents, ["call", "ends_with_boxed"].map(Some), "{name}");
    }
}

#[test]
fn a_skipped_argument_that_only_the_key_uses_does_not_change_the_parent() {
    let (recorder, _guard) = Recorder::start();
    run_paused(async {
        let tenant = Tenant { name: "acme".into(), locks: LockManager::in_memory() };
        tenant.skips_all(7).instrument(info_span!("parent")).await.unwrap();
        tenant.skips_some("a", 7).instrument(info_span!("parent")).await.unwrap();
    });
    for name in ["skips_all", "skips_some"] {
        assert_eq!(recorder.spans(name)[0].parent.as_deref(), Some("parent"), "{name}");
    }
}

#[distributed_lock(key = "detached", detach, locks = locks)]
async fn detached(locks: LockManager) -> Result<(), LockError> {
    tracing::info!(target: "distlock", "in the body");
    Ok(())
}

#[test]
fn a_detached_function_inherits_the_span_and_the_subscriber_of_its_caller() {
    let (recorder, _guard) = Recorder::start();
    // Without the span of the hold, the caller's span is the innermost.
    recorder.limit_to(tracing::Level::INFO);
    // The task runs on a worker thread, which does not have this thread's subscriber.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.block_on(detached(LockManager::in_memory()).instrument(info_span!("request"))).unwrap();
    assert_eq!(recorder.events("in the body")[0].parent.as_deref(), Some("request"));
}

#[distributed_lock(key = "detached", respond, detach, locks = locks)]
async fn detached_handler(locks: LockManager) -> actix_web::HttpResponse {
    tracing::info!(target: "distlock", "in the body");
    actix_web::HttpResponse::Ok().finish()
}

#[actix_web::test]
async fn a_detached_handler_that_is_not_send_inherits_the_span_of_its_caller() {
    let (recorder, _guard) = Recorder::start();
    recorder.limit_to(tracing::Level::INFO);
    detached_handler(LockManager::in_memory()).instrument(info_span!("request")).await.unwrap();
    assert_eq!(recorder.events("in the body")[0].parent.as_deref(), Some("request"));
}
