//! The loop around `Election::campaign` compiles as people write it, and survives a failing leader or store.

use std::{
    future::pending,
    io,
    sync::{Arc, Mutex, mpsc},
    task::{Context, Wake, Waker},
    thread,
    time::Duration,
};

use distlock::{LockError, LockManager, LostReason, StoreErrorKind, TermEnd};
use test_support::in_time;
use tokio::{
    runtime::Builder,
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use super::A_DAY;
use crate::staged_store::{Fate, StagedStore};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

struct Scheduler {
    locks: LockManager,
    jobs: Vec<u32>,
}

impl Scheduler {
    /// Borrows `self`, an argument and a local variable, uses `?` on two error types, and has no annotations.
    async fn run(&mut self, inputs: &[&str], stop: impl Future<Output = ()>) -> Result<(), LockError> {
        let mut election = self.locks.lock("scheduler").election();
        let mut inputs = inputs.iter();
        let terms = async {
            loop {
                let term = match election.campaign().await {
                    Ok(term) => term,
                    Err(error) => return error,
                };
                term.run(async |lease| {
                    assert!(lease.fencing_token().is_some());
                    for input in inputs.by_ref() {
                        let job = input.parse()?;
                        self.schedule(job).await?;
                    }
                    pending().await
                })
                .await;
            }
        };
        tokio::select! {
            error = terms => Err(error),
            () = stop => Ok(()),
        }
    }

    async fn schedule(&mut self, job: u32) -> io::Result<()> {
        sleep(SECOND).await;
        if job == 0 {
            return Err(io::Error::other("no such job"));
        }
        self.jobs.push(job);
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn borrowed_state_outlives_failed_terms_inside_select_and_spawn() {
    let locks = LockManager::in_memory();
    let mut scheduler = Scheduler { locks: locks.clone(), jobs: Vec::new() };
    let task = tokio::spawn(async move {
        scheduler.run(&["1", "x", "2", "0", "3"], sleep(MINUTE)).await.unwrap();
        scheduler.jobs
    });
    assert_eq!(task.await.unwrap(), [1, 2, 3]);
    locks.lock("scheduler").wait(SECOND).run(async {}).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_endless_body_keeps_its_state_across_max_hold_and_the_loop_ends_at_shutdown() {
    let locks = LockManager::in_memory();
    let mut election = locks.lock("scheduler").max_hold(SECOND * 25).election();
    let task = tokio::spawn(async move {
        let (mut ticks, mut ends) = (0, Vec::new());
        while let Ok(term) = election.campaign().await {
            let end = term.run(async |_| {
                loop {
                    ticks += "1".parse::<u32>()?;
                    tokio::select! {
                        () = sleep(SECOND * 10) => {}
                        () = pending() => return Ok(()),
                    }
                }
            });
            ends.push(end.await);
        }
        (ticks, ends)
    });
    sleep(SECOND * 55).await;
    locks.shutdown().await;
    let (ticks, ends) = in_time(A_DAY, task).await.unwrap();
    assert_eq!(ticks, 7);
    assert!(
        matches!(ends[..], [TermEnd::MaxHold, TermEnd::MaxHold, TermEnd::Lost(LostReason::Shutdown)]),
        "{ends:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn an_error_is_returned_and_the_next_candidate_takes_over() {
    let locks = LockManager::in_memory();
    let mut election = locks.lock("scheduler").election();
    let term = election.campaign().await.unwrap();
    let mut rival = locks.lock("scheduler").election();
    let rival = tokio::spawn(async move { rival.campaign().await.unwrap().run(async |_| Ok(())).await });
    sleep(MINUTE).await;
    assert!(!rival.is_finished());
    let end = term.run(async |_| Err(io::Error::other("the database is down").into())).await;
    assert!(matches!(&end, TermEnd::Failed(error) if error.is::<io::Error>()), "{end:?}");
    assert!(matches!(in_time(SECOND, rival).await.unwrap(), TermEnd::Finished));
}

#[tokio::test(start_paused = true)]
async fn dropped_terms_and_cancelled_campaigns_still_back_off() {
    let locks = LockManager::in_memory();
    let mut election = locks.lock("scheduler").election();
    let (began, mut terms) = (Instant::now(), 0);
    while began.elapsed() < MINUTE && terms <= 40 {
        terms += u32::from(timeout(SECOND / 20, election.campaign()).await.is_ok());
    }
    assert!((12..=40).contains(&terms), "{terms} terms in a minute");
}

#[tokio::test(start_paused = true)]
async fn a_long_term_resets_the_backoff() {
    let mut election = LockManager::in_memory().lock("scheduler").election();
    for _ in 0..10 {
        drop(election.campaign().await.unwrap());
    }
    let term = election.campaign().await.unwrap();
    sleep(5 * SECOND).await;
    drop(term);
    drop(in_time(SECOND / 5, election.campaign()).await.unwrap());
}

/// Runs a function when it is first woken.
struct OnWake(Mutex<Option<Box<dyn FnOnce() + Send>>>);

impl Wake for OnWake {
    fn wake(self: Arc<Self>) {
        let function = self.0.lock().unwrap().take();
        if let Some(function) = function {
            thread::spawn(function).join().unwrap();
        }
    }
}

/// A drain notifies one runtime after another. The waker of a call on the first runtime blocks the drain, and
/// runs the standby meanwhile.
#[test]
fn a_standby_returns_ok_if_a_drain_rejects_its_request_before_it_has_notified_the_standby() {
    let runtime = || Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let (locks, first, second) = (LockManager::in_memory(), runtime(), runtime());
    let held = first.block_on(locks.lock_all(["other", "scheduler"]).ttl(A_DAY).acquire()).unwrap();
    let election = locks.lock("scheduler").election();
    let standby = second.spawn(election.run(|_, _| pending::<io::Result<()>>()));
    second.block_on(async { sleep(SECOND).await });

    let (sender, ended) = mpsc::channel();
    let run_standby = move || sender.send(second.block_on(standby).unwrap()).unwrap();
    let waker = Waker::from(Arc::new(OnWake(Mutex::new(Some(Box::new(run_standby))))));
    first.block_on(async {
        let mut waiter = Box::pin(locks.lock("other").wait_forever().acquire());
        assert!(waiter.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        locks.drain(Duration::ZERO).await;
    });
    let ended = ended.try_recv().unwrap();
    assert!(ended.is_ok(), "{ended:?}");
    drop(held);
}

#[tokio::test(start_paused = true)]
async fn a_conflicting_setting_is_reported_with_the_name_of_the_method() {
    let mut election = LockManager::in_memory().lock("scheduler").renew(false).election();
    let error = election.campaign().await.unwrap_err();
    assert!(error.to_string().contains("`election` cannot be combined with `renew(false)`"), "{error}");
}

/// Fails every request for this time.
async fn outage(store: &StagedStore, kind: StoreErrorKind, time: Duration) {
    store.rule(move |_| Some(Fate::FailsAtOnce(kind)));
    sleep(time).await;
    store.recover();
}

fn spawn_candidate(locks: &LockManager) -> JoinHandle<LockError> {
    let mut election = locks.lock("scheduler").election();
    tokio::spawn(async move {
        loop {
            match election.campaign().await {
                Ok(term) => _ = term.run(|_| pending()).await,
                Err(error) => return error,
            }
        }
    })
}

#[tokio::test(start_paused = true)]
async fn an_accepted_candidate_outlasts_short_refusals_but_not_a_long_one() {
    let store = StagedStore::polling();
    let locks = store.manager();
    let candidate = spawn_candidate(&locks);
    for _ in 0..3 {
        sleep(MINUTE).await;
        assert!(locks.inspect("scheduler").await.unwrap().is_some());
        outage(&store, StoreErrorKind::Refused, MINUTE * 4).await;
    }
    // Time spent in another outage does not count.
    outage(&store, StoreErrorKind::Unreachable, MINUTE * 10).await;
    outage(&store, StoreErrorKind::Refused, MINUTE * 4).await;
    assert!(!candidate.is_finished());
    outage(&store, StoreErrorKind::Refused, MINUTE * 2).await;
    let error = in_time(SECOND, candidate).await.unwrap();
    assert!(matches!(&error, LockError::Store { source, .. } if source.kind() == StoreErrorKind::Refused));
}

#[tokio::test(start_paused = true)]
async fn a_candidate_that_was_never_accepted_fails_at_the_first_refusal() {
    let store = StagedStore::polling();
    let candidate = spawn_candidate(&store.manager());
    outage(&store, StoreErrorKind::Refused, SECOND / 100).await;
    assert!(candidate.is_finished());
}
