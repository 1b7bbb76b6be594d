//! `detach` on actix-web handlers that are not `Send`, which stay on their worker's thread.

use std::{
    panic::AssertUnwindSafe,
    rc::Rc,
    thread::{self, ThreadId},
    time::Duration,
};

use actix_web::{HttpRequest, HttpResponse, Responder, http::StatusCode, test::TestRequest};
use distlock::{LockError, LockManager, LostReason, distributed_lock};
use futures_util::FutureExt;
use tokio::{
    sync::oneshot,
    time::{pause, sleep},
};

use super::{
    detach::{SECOND, Work, abandon, is_held, reentrant},
    with_fresh_manager,
};

const MINUTE: Duration = Duration::from_secs(60);

async fn on_paused_clock(test: impl AsyncFnOnce(LockManager, Rc<Work>)) {
    pause();
    with_fresh_manager(|locks| test(locks, Rc::default())).await;
}

#[distributed_lock(key = "work", ttl = "3s", respond, detach, max_hold = limit, guard = lock)]
async fn ship(work: Rc<Work>, limit: Duration) -> HttpResponse {
    work.run().await;
    HttpResponse::Ok().insert_header(("key", lock.key())).finish()
}

#[actix_web::test]
async fn a_handler_outlives_its_caller_and_keeps_the_lock_until_it_returns() {
    on_paused_clock(async |locks, work| {
        abandon(ship(work.clone(), MINUTE)).await;
        sleep(8 * SECOND).await;
        assert!(is_held(&locks, "work").await);
        sleep(2 * SECOND).await;
        assert_eq!((work.counts(), is_held(&locks, "work").await), ((1, 1), false));
        assert_eq!(ship(work, MINUTE).await.unwrap().headers().get("key").unwrap(), "work");
    })
    .await;
}

#[actix_web::test]
async fn max_hold_cancels_a_handler() {
    on_paused_clock(async |_, work| {
        let error = ship(work.clone(), 5 * SECOND).await.unwrap_err();
        assert!(matches!(error, LockError::Lost { reason: LostReason::MaxHold, .. }), "{error}");
        sleep(MINUTE).await;
        assert_eq!(work.counts(), (1, 0));
    })
    .await;
}

#[actix_web::test]
async fn drain_waits_for_a_handler_until_its_grace_period_ends() {
    pause();
    for (grace_period, finished) in [(20 * SECOND, 1), (2 * SECOND, 0)] {
        with_fresh_manager(|locks| async move {
            let work = Rc::new(Work::default());
            abandon(ship(work.clone(), MINUTE)).await;
            locks.drain(grace_period).await;
            assert_eq!(work.counts(), (1, finished));
            sleep(MINUTE).await;
            assert_eq!(work.counts(), (1, finished));
        })
        .await;
    }
}

#[distributed_lock(key = "work", wait = "1m", once = "1d", respond, detach)]
async fn ship_once(work: Rc<Work>, status: StatusCode) -> impl Responder {
    work.run().await;
    HttpResponse::new(status)
}

#[actix_web::test]
async fn once_records_only_a_success_although_the_caller_is_gone() {
    on_paused_clock(async |_, work| {
        for status in [StatusCode::BAD_GATEWAY, StatusCode::OK] {
            abandon(ship_once(work.clone(), status)).await;
            sleep(MINUTE).await;
        }
        let retry = ship_once(work.clone(), StatusCode::OK).await;
        assert!(matches!(retry, Err(LockError::AlreadyDone { .. })));
        assert_eq!(work.counts(), (2, 2));
    })
    .await;
}

impl Work {
    /// Only the receiver is not `Send`.
    #[distributed_lock(key = "work", wait = "1m", once = "1d", replay, fingerprint = none, detach)]
    async fn receipt(self: Rc<Self>) -> Result<String, LockError> {
        Ok(self.run().await.to_string())
    }
}

#[actix_web::test]
async fn a_retry_gets_the_result_of_a_method_that_the_dropped_caller_missed() {
    on_paused_clock(async |_, work| {
        abandon(work.clone().receipt()).await;
        assert_eq!(work.clone().receipt().await.unwrap(), "1");
        assert_eq!(work.counts(), (1, 1));
    })
    .await;
}

#[distributed_lock(key = "panic", once = "1d", detach)]
async fn panics() -> actix_web::Result<HttpResponse> {
    sleep(2 * SECOND).await;
    std::panic::panic_any(42_u8)
}

#[actix_web::test]
async fn a_panic_reaches_the_caller_and_releases_the_lock_even_without_a_caller() {
    on_paused_clock(async |_, _| {
        abandon(panics()).await;
        sleep(2 * SECOND).await;
        let panic = AssertUnwindSafe(panics()).catch_unwind().await.unwrap_err();
        assert_eq!(panic.downcast_ref(), Some(&42_u8));
    })
    .await;
}

#[distributed_lock(key = "inner", detach)]
async fn inner(report: oneshot::Sender<[[bool; 3]; 2]>) -> actix_web::Result<HttpResponse> {
    let early = reentrant().await;
    sleep(2 * SECOND).await;
    report.send([early, reentrant().await]).unwrap();
    Ok(HttpResponse::Ok().finish())
}

#[actix_web::test]
async fn the_task_inherits_the_manager_and_the_keys_that_its_callers_still_hold() {
    on_paused_clock(async |locks, _| {
        let (report, reported) = oneshot::channel();
        abandon(locks.lock("outer").lock_delay(std::time::Duration::ZERO).run(inner(report))).await;
        assert_eq!(reported.await.unwrap(), [[true, true, false], [false, true, false]]);
    })
    .await;
}

#[tokio::test]
async fn outside_a_local_set_the_call_panics_before_the_body_and_frees_the_key() {
    on_paused_clock(async |locks, work| {
        let panic = AssertUnwindSafe(ship(work.clone(), MINUTE)).catch_unwind().await.unwrap_err();
        let message = panic.downcast_ref::<String>().unwrap();
        assert!(message.contains("#[actix_web::test]"), "{message}");
        sleep(SECOND).await;
        assert_eq!((work.counts(), is_held(&locks, "work").await), ((0, 0), false));
    })
    .await;
}

/// Only the key uses the request, so the task is `Send`.
#[distributed_lock(key = "{request.path()}", respond, detach)]
async fn has_left(request: HttpRequest, caller: ThreadId) -> String {
    (thread::current().id() != caller).to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_whose_task_is_send_runs_on_any_thread_without_a_local_set() {
    let call = has_left(TestRequest::default().to_http_request(), thread::current().id());
    assert_eq!(with_fresh_manager(|_| call).await.unwrap(), "true");
}

#[distributed_lock(key = "send", respond, detach)]
async fn spawns_with_a_send_signature() -> &'static str {
    actix_web::rt::spawn(async { "shipped" }).await.unwrap()
}

/// `tests/ui/mistakes/detach.rs` has the error for a body that is not `Send`.
#[distributed_lock(key = "local", respond, detach)]
async fn spawns_and_is_not_send() -> HttpResponse {
    let status = Rc::new(StatusCode::CREATED);
    let body = actix_web::rt::spawn(async { "shipped" }).await.unwrap();
    HttpResponse::build(*status).body(body)
}

#[actix_web::test]
async fn returning_http_response_allows_a_local_spawn_and_a_body_that_is_not_send() {
    with_fresh_manager(|_| async {
        assert!(AssertUnwindSafe(spawns_with_a_send_signature()).catch_unwind().await.is_err());
        assert_eq!(spawns_and_is_not_send().await.unwrap().status(), StatusCode::CREATED);
    })
    .await;
}
