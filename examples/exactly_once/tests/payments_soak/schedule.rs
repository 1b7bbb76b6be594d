//! Sets up the service, and injects the faults in a seeded order.

use std::time::{Duration, Instant};

use fastrand::Rng;
use test_support::{DelayingProxy, Delays, PgBouncer, PostgresServer};
use tokio::time::sleep;

use crate::{
    LIMIT,
    clients::Clients,
    database::Database,
    instance::Instance,
    judge::{Payments, Verdict},
    network::Network,
};

/// Long enough for a lease to survive a failover, and short enough to pause an instance for longer.
const TTL: Duration = Duration::from_secs(3);

/// Longer than [`TTL`], with time for the other instance to pay into the stalled account. Shorter
/// than the TTL of a payment in `service.rs`, after which the server would end the stalled transaction.
const STALL: Duration = Duration::from_millis(5500);

/// Widens the window between a payment's grant and its commit. It also limits the soak's CPU time.
const POOL_ROUND_TRIP: Duration = Duration::from_millis(30);
/// Widens the window between a payment's commit and the manager's next request.
const MANAGER_ROUND_TRIP: Duration = Duration::from_millis(60);

/// The code that handles a payment.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Form {
    Example,
    /// The example, with `IdempotencyLayer` around the handler.
    ExampleWithLayer,
    /// `service.rs`, where a callee locks the account and commits with the payment's guard.
    CalleesLock,
    /// `service.rs`, where a callee locks the account and calls `check` in the payment's transaction.
    CallersTransaction,
    /// `service.rs`, where the payment commits in `account.run(payment.run(..))`.
    TwoGuards,
}

impl Form {
    fn has_accounts(self) -> bool {
        matches!(self, Self::CalleesLock | Self::CallersTransaction | Self::TwoGuards)
    }

    fn start_instance(self, network: &Network) -> Instance {
        let pool = ("DATABASE_URL", PostgresServer::url_at(network.pool_port()));
        let manager_url = PostgresServer::url_at(network.manager_port());
        let manager = ("LOCKS_URL", format!("{manager_url}?ttl={}s", TTL.as_secs()));
        match self {
            Self::Example => Instance::start(&[pool, manager]),
            Self::ExampleWithLayer => {
                Instance::start(&[pool, manager, ("IDEMPOTENCY_LAYER", "1".to_owned())])
            }
            Self::CalleesLock | Self::CallersTransaction | Self::TwoGuards => Instance::start_program(
                env!("CARGO_BIN_EXE_payments_soak_service"),
                &[pool, manager, ("FORM", format!("{self:?}"))],
            ),
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Setup {
    pub(crate) form: Form,
    /// Whether the managers connect through `PgBouncer`, which can hide a new server from them. The pools always
    /// bypass it, because sqlx's prepared statements need version 1.21.
    pub(crate) has_pooler: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    /// A lagging standby replaces the primary.
    Failover,
    /// The server is killed with commits in memory.
    Crash,
    /// An instance is killed and replaced.
    Kill,
    /// An instance is paused until its leases have expired.
    Pause,
    /// An instance is paused on one primary, and continues on the next.
    FailoverDuringPause,
    /// An instance's network stalls at a `COMMIT` until the lease of its account has expired.
    StalledCommit,
}

pub(crate) struct Soak {
    rng: Rng,
    clients: Clients,
    instances: [Instance; 2],
    form: Form,
    networks: [Network; 2],
    _shared_network: ([DelayingProxy; 2], Option<PgBouncer>),
    database: Database,
    lost: Payments,
}

impl Soak {
    pub(crate) async fn start(seed: u64, setup: Setup) -> Self {
        let mut rng = Rng::with_seed(seed);
        let database = Database::start().await;
        let form = setup.form;
        if form.has_accounts() {
            database.create_accounts().await;
        }
        let pooler = setup.has_pooler.then(|| PgBouncer::start_before(database.port(), 4));
        let delay = |port, round_trip| DelayingProxy::to(port, Delays { round_trip, ..Delays::default() });
        let for_pools = delay(database.port(), POOL_ROUND_TRIP).await;
        let for_managers =
            delay(pooler.as_ref().map_or(database.port(), PgBouncer::port), MANAGER_ROUND_TRIP).await;
        let network = || Network::to(for_pools.port(), for_managers.port());
        let networks = [network().await, network().await];
        let instances = networks.each_ref().map(|network| form.start_instance(network));
        let addresses = instances.iter().map(|instance| instance.address.clone()).collect();
        let clients = Clients::start(addresses, &mut rng);
        let shared = ([for_pools, for_managers], pooler);
        Self {
            rng,
            clients,
            instances,
            form,
            networks,
            _shared_network: shared,
            database,
            lost: Payments::new(),
        }
    }

    /// Injects each of the faults, in a random order.
    pub(crate) async fn run_round(&mut self, faults: &[Fault]) {
        let mut faults = faults.to_vec();
        self.rng.shuffle(&mut faults);
        for fault in faults {
            let (victim, commits) = (self.rng.usize(..self.instances.len()), self.rng.i64(1..=3));
            let start = Instant::now();
            // A server fault that has lost no commit proves nothing, and is repeated.
            while !self.inject(fault, victim, commits).await {
                assert!(start.elapsed() < LIMIT, "no {fault:?} has lost a commit");
            }
        }
    }

    /// Returns `false` if the fault was meant to lose commits, and has lost none.
    async fn inject(&mut self, fault: Fault, victim: usize, commits: i64) -> bool {
        self.clients.wait_for_progress().await;
        println!("{fault:?}");
        let instance = &mut self.instances[victim];
        let lost = match fault {
            Fault::Failover => self.database.fail_over(commits).await,
            Fault::Crash => self.database.crash(commits).await,
            Fault::FailoverDuringPause => {
                instance.pause().await;
                let lost = self.database.fail_over(commits).await;
                instance.signal("-CONT");
                lost
            }
            Fault::Kill => {
                // The clients get the new address first, because another test can take the old port.
                let replacement = self.form.start_instance(&self.networks[victim]);
                self.clients.set_address(victim, &replacement.address);
                instance.kill();
                *instance = replacement;
                return true;
            }
            Fault::Pause => {
                instance.pause().await;
                sleep(TTL + Duration::from_millis(500)).await;
                instance.signal("-CONT");
                return true;
            }
            Fault::StalledCommit => {
                self.networks[victim].stall_at_commit(STALL).await;
                return true;
            }
        };
        println!("{} commits were lost", lost.len());
        let has_lost_commits = !lost.is_empty();
        self.lost.extend(lost);
        has_lost_commits
    }

    /// Lets the clients retry every key, and compares their receipts, the rows and the balances.
    pub(crate) async fn finish(self) -> Verdict {
        let receipts = self.clients.finish().await;
        let accounts = if self.form.has_accounts() { self.database.accounts().await } else { Vec::new() };
        Verdict::new(&receipts, &self.database.rows().await, &self.lost, accounts)
    }
}
