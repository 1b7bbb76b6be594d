//! Every kind of lock, between managers that share only the directory.

use std::{
    cell::{Cell, RefCell},
    convert::Infallible,
    time::Duration,
};

use distlock::{LockError, LockManager, LockRequest, LostReason, distributed_lock};
use tokio::{join, time::timeout};

use super::{Directory, LONG, TIMEOUT, holder_of, until_queued};

async fn two_managers() -> (Directory, LockManager, LockManager) {
    let directory = Directory::new();
    let (one, other) = join!(directory.connect(), directory.connect());
    (directory, one, other)
}

async fn is_busy(request: LockRequest) -> bool {
    let Some(guard) = request.acquire_or_none().await.unwrap() else { return true };
    guard.release().await.unwrap();
    false
}

#[tokio::test]
async fn a_locked_function_holds_its_key_while_it_runs() {
    #[distributed_lock(key = "order:{id}", locks = locks)]
    async fn ship(locks: &LockManager, other: &LockManager, id: u64) -> Result<bool, LockError> {
        Ok(is_busy(other.lock(format!("order:{id}"))).await)
    }
    let (_directory, one, other) = two_managers().await;
    assert!(ship(&one, &other, 42).await.unwrap());
    assert!(!is_busy(other.lock("order:42")).await);
}

#[tokio::test]
async fn keys_may_differ_only_in_case_and_be_invalid_file_names() {
    let (_directory, one, other) = two_managers().await;
    let mut guards = Vec::new();
    for key in ["report", "REPORT", "NUL", r"C:\a/..\b", "a*?<>|."] {
        guards.push(one.lock(key).acquire().await.unwrap());
        assert!(is_busy(other.lock(key)).await, "{key}");
    }
}

#[tokio::test]
async fn waiters_get_the_lock_in_the_order_of_their_arrival() {
    let (directory, one, _) = two_managers().await;
    let (guard, order) = (one.lock("k").acquire().await.unwrap(), RefCell::new(Vec::new()));
    let wait = async |position| {
        let locks = directory.connect().await;
        until_queued(&locks, "k", position).await;
        locks.lock("k").wait(TIMEOUT).run(async { order.borrow_mut().push(position) }).await.unwrap();
    };
    let release = async {
        until_queued(&one, "k", 3).await;
        guard.release().await.unwrap();
    };
    join!(wait(2), wait(0), wait(1), release);
    assert_eq!(order.into_inner(), [0, 1, 2]);
}

#[tokio::test]
async fn a_lease_that_is_not_renewed_expires() {
    let (_directory, one, other) = two_managers().await;
    let guard = one.lock("k").ttl(Duration::from_secs(2)).renew(false).acquire().await.unwrap();
    let _next = other.lock("k").wait(TIMEOUT).acquire().await.unwrap();
    assert!(!guard.is_held());
}

#[tokio::test]
async fn a_renewal_notices_a_force_unlock() {
    let (_directory, one, other) = two_managers().await;
    let guard = one.lock("k").acquire().await.unwrap();
    guard.renew().await.unwrap();
    assert!(other.break_lock(&holder_of(&other, "k").await).await.unwrap());
    guard.renew().await.unwrap_err();
    assert_eq!(timeout(TIMEOUT, guard.lost()).await.unwrap(), LostReason::NotOwner);
}

#[tokio::test]
async fn a_semaphore_admits_as_many_holders_as_it_has_permits() {
    let (_directory, one, other) = two_managers().await;
    let first = one.lock("k").permits(2).acquire().await.unwrap();
    let _second = other.lock("k").permits(2).acquire().await.unwrap();
    assert!(is_busy(other.lock("k").permits(2)).await);
    first.release().await.unwrap();
    assert!(!is_busy(other.lock("k").permits(2)).await);
}

#[tokio::test]
async fn readers_share_a_key_and_exclude_a_writer() {
    let (_directory, one, other) = two_managers().await;
    let reader = one.lock("k").shared().acquire().await.unwrap();
    assert!(!is_busy(other.lock("k").shared()).await);
    assert!(is_busy(other.lock("k")).await);
    reader.release().await.unwrap();
    let _writer = other.lock("k").acquire().await.unwrap();
    assert!(is_busy(one.lock("k").shared()).await);
}

#[tokio::test]
async fn a_lock_on_several_keys_holds_each_of_them() {
    let (_directory, one, other) = two_managers().await;
    let guard = one.lock_all(["a", "b"]).acquire().await.unwrap();
    assert!(is_busy(other.lock("a")).await && is_busy(other.lock("b")).await);
    guard.release().await.unwrap();
    assert!(!is_busy(other.lock_all(["b", "a"])).await);
}

#[tokio::test]
async fn fencing_tokens_increase_across_managers() {
    let (_directory, one, other) = two_managers().await;
    let mut tokens = Vec::new();
    for locks in [&one, &other, &one, &other] {
        let guard = locks.lock("k").fenced().acquire().await.unwrap();
        tokens.push(guard.fencing_token().unwrap());
        guard.release().await.unwrap();
    }
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
}

#[tokio::test]
async fn at_least_keeps_the_key_after_the_work() {
    let (_directory, one, other) = two_managers().await;
    one.lock("k").at_least(LONG).run(async {}).await.unwrap();
    assert!(is_busy(other.lock("k")).await);
}

#[tokio::test]
async fn a_job_runs_once_until_its_record_is_deleted() {
    let (_directory, one, other) = two_managers().await;
    let job = async |locks: &LockManager| {
        locks.lock("k").once(LONG).run_once(async { Ok::<_, Infallible>(()) }).await
    };
    job(&one).await.unwrap();
    assert!(matches!(job(&other).await, Err(LockError::AlreadyDone { .. })));
    assert!(one.forget("k").await.unwrap());
    job(&other).await.unwrap();
}

#[tokio::test]
async fn a_repeated_call_gets_the_first_result() {
    let (_directory, one, other) = two_managers().await;
    let runs = Cell::new(0);
    for locks in [one, other] {
        let work = async { Ok::<_, Infallible>(runs.replace(runs.get() + 1)) };
        let outcome =
            locks.lock("k").once(LONG).replay().without_fingerprint().run_once(work).await.unwrap().unwrap();
        assert_eq!(outcome.value, 0);
    }
    assert_eq!(runs.get(), 1);
}

#[tokio::test]
async fn a_candidate_leads_once_the_leader_has_stepped_down() {
    let (_directory, one, other) = two_managers().await;
    let [mut leader, mut candidate] = [&one, &other].map(|locks| locks.lock("k").election());
    let has_finished = Cell::new(false);
    let lead = leader.campaign().await.unwrap().run(async |_| {
        until_queued(&one, "k", 1).await;
        has_finished.set(true);
        Ok(())
    });
    let follow = async {
        let _term = timeout(TIMEOUT, candidate.campaign()).await.unwrap().unwrap();
        assert!(has_finished.get());
    };
    join!(lead, follow);
}

#[test]
fn synchronous_code_can_take_a_lock() {
    let directory = Directory::new();
    let [one, other] =
        [(); 2].map(|()| LockManager::builder().url(directory.url()).ttl(LONG).build().unwrap());
    let guard = one.lock("k").blocking_acquire().unwrap();
    assert!(matches!(other.lock("k").blocking_acquire(), Err(LockError::Busy { .. })));
    drop(guard);
    let _next = other.lock("k").wait(TIMEOUT).blocking_acquire().unwrap();
}
