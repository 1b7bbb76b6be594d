//! Random nestings of attributes, `run`, `detach`, `join!` and spawned tasks. At each check, the leases that the
//! transaction has locked are compared with a model of the contract.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use distlock::{LockError, LockGuard, distributed_lock};
use fastrand::Rng;
use futures_util::future::BoxFuture;
use tokio::sync::Mutex;
use tokio_postgres::Client;

use super::database::Database;

const SEEDS: u64 = 150;
const DEPTH: u32 = 4;

struct World {
    db: Database,
    /// The application's connection.
    client: Mutex<Client>,
    locks_created: AtomicUsize,
    /// How many checks have expected a lock besides their guard's.
    checks_of_several_locks: AtomicUsize,
}

/// The model of a lock.
struct Lock {
    keys: Vec<String>,
    acquired_under: Vec<Arc<Lock>>,
    /// How many functions and `run`s are running under the lock.
    bodies: AtomicUsize,
}

/// Counts as one of a lock's bodies until it is dropped.
struct Running(Arc<Lock>);

impl Running {
    fn under(lock: &Arc<Lock>) -> Self {
        lock.bodies.fetch_add(1, Relaxed);
        Self(Arc::clone(lock))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.bodies.fetch_sub(1, Relaxed);
    }
}

/// A guard that was acquired by hand. Tasks can share it, and it outlives the code that has acquired it.
type ByHand = (Arc<LockGuard>, Arc<Lock>);

/// What some code can use, and where the model says that it runs.
#[derive(Clone)]
struct Scope<'a> {
    world: Arc<World>,
    seed: u64,
    depth: u32,
    by_hand: Vec<ByHand>,
    of_attributes: Vec<(&'a LockGuard, Arc<Lock>)>,
    /// The locks whose futures are polling the code in this task.
    polling: Vec<Arc<Lock>>,
    /// The locks of the callers on the other side of a `detach`.
    detached_from: Vec<Arc<Lock>>,
}

impl<'a> Scope<'a> {
    fn new_lock(&self, key_count: usize) -> Arc<Lock> {
        let number = self.world.locks_created.fetch_add(1, Relaxed);
        let keys = (0..key_count).map(|key| format!("{number}:{key}")).collect();
        Arc::new(Lock { keys, acquired_under: self.polling.clone(), bodies: AtomicUsize::new(0) })
    }

    fn nested(&self) -> Self {
        Self { depth: self.depth + 1, ..self.clone() }
    }

    fn polled_by(mut self, lock: &Arc<Lock>) -> Self {
        self.polling.push(Arc::clone(lock));
        self
    }

    fn with_guard(mut self, guard: &'a LockGuard, lock: &Arc<Lock>) -> Self {
        self.of_attributes.push((guard, Arc::clone(lock)));
        self
    }

    fn spawned(&self) -> Scope<'static> {
        Scope {
            world: Arc::clone(&self.world),
            seed: self.seed,
            depth: self.depth + 1,
            by_hand: self.by_hand.clone(),
            of_attributes: Vec::new(),
            polling: Vec::new(),
            detached_from: Vec::new(),
        }
    }

    fn detached(&self) -> Scope<'static> {
        Scope { detached_from: [&self.detached_from[..], &self.polling].concat(), ..self.spawned() }
    }

    fn any_guard(&self, rng: &mut Rng) -> (&LockGuard, &Arc<Lock>) {
        let by_hand = self.by_hand.iter().map(|(guard, lock)| (&**guard, lock));
        let of_attributes = self.of_attributes.iter().map(|(guard, lock)| (*guard, lock));
        rng.choice(by_hand.chain(of_attributes).collect::<Vec<_>>()).unwrap()
    }

    /// The contract: returns the keys that a check through the guard of `lock` covers here.
    fn expected_keys(&self, lock: &Arc<Lock>) -> BTreeSet<String> {
        let has = |locks: &[Arc<Lock>], lock: &Arc<Lock>| locks.iter().any(|other| Arc::ptr_eq(other, lock));
        // A body that runs in a detached function does not depend on that function's callers.
        let is_detached = |caller: &Arc<Lock>| has(&self.polling, lock) && has(&self.detached_from, caller);
        let callers = lock.acquired_under.iter();
        let callers = callers.filter(|caller| caller.bodies.load(Relaxed) > 0 && !is_detached(caller));
        callers.chain([lock]).chain(&self.polling).flat_map(|lock| lock.keys.clone()).collect()
    }

    async fn check(&self, rng: &mut Rng) {
        let (guard, lock) = self.any_guard(rng);
        let mut client = self.world.client.lock().await;
        let mut transaction = client.transaction().await.unwrap();
        let expected = self.expected_keys(lock);
        if rng.bool() {
            guard.check(&mut transaction).await.unwrap();
        } else {
            transaction.execute("SELECT distlock.check($1)", &[&guard.ticket()]).await.unwrap();
        }
        // A check leaves its transaction's ID in each row that it locks.
        let locked = "SELECT ARRAY(
            SELECT substr(encode(key, 'escape'), 6) FROM distlock.leases WHERE xmax = pg_current_xact_id()::xid
        )";
        let locked: Vec<String> = transaction.query_one(locked, &[]).await.unwrap().get(0);
        transaction.rollback().await.unwrap();
        assert_eq!(BTreeSet::from_iter(locked), expected, "seed {}, guard {:?}", self.seed, lock.keys);
        self.world.checks_of_several_locks.fetch_add(usize::from(expected.len() > lock.keys.len()), Relaxed);
    }
}

/// Runs some random steps, and returns the guards that they have acquired by hand.
fn steps(mut scope: Scope<'_>, mut rng: Rng) -> BoxFuture<'_, Vec<ByHand>> {
    Box::pin(async move {
        let inherited = scope.by_hand.len();
        for _ in 0..rng.u32(1..=3) {
            let acquired = step(&scope, &mut rng).await.unwrap();
            scope.by_hand.extend(acquired);
        }
        scope.by_hand.split_off(inherited)
    })
}

async fn step(scope: &Scope<'_>, rng: &mut Rng) -> Result<Vec<ByHand>, LockError> {
    let (inner, world) = (scope.nested(), &*scope.world);
    match rng.u32(0..if scope.depth < DEPTH { 12 } else { 4 }) {
        0..=2 => {
            scope.check(rng).await;
            Ok(Vec::new())
        }
        3 => Ok(vec![acquire(scope, rng).await]),
        4 => attribute(inner, &scope.new_lock(rng.usize(1..=2)), rng.fork()).await,
        5 => {
            let outer = scope.new_lock(1);
            let below = inner.clone().polled_by(&outer).new_lock(2);
            stacked(inner, &outer, &below, rng.fork()).await
        }
        6 => {
            let inner = scope.detached();
            detached(inner.new_lock(1), inner, rng.fork()).await
        }
        7 => Ok(tokio::spawn(steps(scope.spawned(), rng.fork())).await.unwrap()),
        8 => {
            let (left, right) = tokio::join!(steps(inner.clone(), rng.fork()), steps(inner, rng.fork()));
            Ok([left, right].concat())
        }
        9 => {
            let (guard, lock) = scope.any_guard(rng);
            guard.run(counted(lock, steps(inner.polled_by(lock), rng.fork()))).await
        }
        // In the last two forms, a `run` is created before the future that polls it.
        10 => {
            let [(a, a_lock), (b, b_lock)] = [(); 2].map(|()| scope.any_guard(rng));
            let work = steps(inner.polled_by(a_lock).polled_by(b_lock), rng.fork());
            a.run(counted(a_lock, b.run(counted(b_lock, work)))).await?
        }
        _ => {
            let ((guard, lock), around) = (scope.any_guard(rng), scope.new_lock(1));
            let work = steps(inner.polled_by(&around).polled_by(lock), rng.fork());
            awaiting(world, &around, Box::pin(guard.run(counted(lock, work)))).await
        }
    }
}

fn counted<F: Future>(lock: &Arc<Lock>, body: F) -> impl Future<Output = F::Output> + use<F> {
    let running = Running::under(lock);
    async move {
        let _running = running;
        body.await
    }
}

async fn acquire(scope: &Scope<'_>, rng: &mut Rng) -> ByHand {
    let lock = scope.new_lock(rng.usize(1..=2));
    (Arc::new(scope.world.db.locks.lock_all(&lock.keys).acquire().await.unwrap()), lock)
}

#[distributed_lock(keys = lock.keys.clone(), locks = scope.world.db.locks, guard = guard)]
async fn attribute(scope: Scope<'_>, lock: &Arc<Lock>, rng: Rng) -> Result<Vec<ByHand>, LockError> {
    Ok(counted(lock, steps(scope.polled_by(lock).with_guard(guard, lock), rng)).await)
}

/// The model only knows the inner attribute's guard, which was acquired under the outer one. `cover.rs` has the other.
#[distributed_lock(keys = outer.keys.clone(), locks = scope.world.db.locks)]
#[distributed_lock(keys = inner.keys.clone(), locks = scope.world.db.locks, guard = guard)]
async fn stacked(
    scope: Scope<'_>,
    outer: &Arc<Lock>,
    inner: &Arc<Lock>,
    rng: Rng,
) -> Result<Vec<ByHand>, LockError> {
    let scope = scope.polled_by(outer).polled_by(inner).with_guard(guard, inner);
    Ok(counted(outer, counted(inner, steps(scope, rng))).await)
}

#[distributed_lock(keys = lock.keys.clone(), locks = scope.world.db.locks, detach, guard = guard)]
async fn detached(lock: Arc<Lock>, scope: Scope<'static>, rng: Rng) -> Result<Vec<ByHand>, LockError> {
    Ok(counted(&lock, steps(scope.polled_by(&lock).with_guard(guard, &lock), rng)).await)
}

#[distributed_lock(keys = lock.keys.clone(), locks = world.db.locks)]
async fn awaiting(
    world: &World,
    lock: &Arc<Lock>,
    work: BoxFuture<'_, Result<Vec<ByHand>, LockError>>,
) -> Result<Vec<ByHand>, LockError> {
    counted(lock, work).await
}

#[tokio::test]
async fn every_check_locks_the_leases_that_the_contract_names() {
    let db = Database::start().await;
    let world = Arc::new(World {
        client: Mutex::new(db.server.client().await),
        db,
        locks_created: AtomicUsize::new(0),
        checks_of_several_locks: AtomicUsize::new(0),
    });
    for seed in 0..SEEDS {
        let mut rng = Rng::with_seed(seed);
        let mut scope = Scope {
            world: Arc::clone(&world),
            seed,
            depth: 0,
            by_hand: Vec::new(),
            of_attributes: Vec::new(),
            polling: Vec::new(),
            detached_from: Vec::new(),
        };
        scope.by_hand = vec![acquire(&scope, &mut rng).await, acquire(&scope, &mut rng).await];
        steps(scope, rng).await;
    }
    assert!(world.checks_of_several_locks.load(Relaxed) > 300, "the programs are too shallow");
}
