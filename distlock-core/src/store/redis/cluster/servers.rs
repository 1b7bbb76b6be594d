//! The servers of a cluster: the slot map, and how it is brought up to date.
//!
//! The map is asked for anew when a server says that a slot has moved, and when a server cannot be reached.
//! The tasks of one runtime share one question. Runtimes do not wait for each other's.

use std::{collections::HashSet, sync::Arc, time::Duration};

use tokio::{
    sync::Mutex as AsyncMutex,
    time::{Instant, sleep, timeout},
};

use super::{
    super::{
        RedisStore,
        connect::endpoint::{Endpoint, Place},
    },
    slots::{Node, SlotMap},
    topology,
};
use crate::{
    error::{StoreError, StoreErrorKind},
    runtime::PerRuntime,
    seam,
    store::{
        CheckSubject, ServerDiagnosis,
        settings::{Role, Settings},
    },
    sync::Mutex,
};

/// An answer that came this short a time ago is as good as another one.
const FRESH: Duration = Duration::from_millis(50);
/// How often the map is asked for while a server cannot be reached, and for how long.
const LOOK_EVERY: Duration = Duration::from_millis(100);
const LOOK_FOR: Duration = Duration::from_secs(20);

/// The servers of a cluster.
pub(super) struct Servers {
    pub(super) slots: SlotMap,
    /// The servers that the caller named. At least one.
    seeds: Vec<Endpoint>,
    pub(super) settings: Settings,
    questions: Arc<PerRuntime<Arc<Question>>>,
}

/// How one runtime brings the map up to date.
#[derive(Default)]
struct Question {
    /// When the latest question was answered. Held while one is asked.
    answered: AsyncMutex<Option<Instant>>,
    /// The addresses of the servers that a task waits for. Set and cleared by that task.
    watched: Mutex<HashSet<String>>,
}

impl Servers {
    pub(super) fn new(seeds: Vec<Endpoint>, settings: Settings) -> Self {
        Self { slots: SlotMap::default(), seeds, settings, questions: Arc::default() }
    }

    /// The server at an address of a redirect, `host:port`. A host that is not said is that of the server
    /// that has answered. One that the cluster does not know is found by its port, if no other has that port.
    pub(super) fn node_at(&self, address: &str, answered: &Node, slot: u16) -> Option<Arc<Node>> {
        let (host, port) = address.rsplit_once(':')?;
        let port = port.parse().ok()?;
        if host == topology::UNKNOWN_HOST {
            let mut others = self.slots.nodes();
            others.retain(|node| node.place.1 == port && node.place != answered.place);
            return others.pop().filter(|_| others.is_empty());
        }
        let host = if host.is_empty() { &answered.place.0 } else { host };
        let place = (host.to_owned(), port);
        Some(self.slots.find_or_add(&place, || self.make_node(&place, slot)))
    }

    /// Only settings can be refused, and those were checked with the cluster.
    fn make_node(&self, place: &Place, slot: u16) -> Arc<Node> {
        let endpoint = self.seeds[0].of_node(place);
        let settings = self.settings.of(Role::ClusterNode { slot });
        let store = RedisStore::with_waiters(endpoint, settings, Arc::clone(&self.slots.waiters));
        Arc::new(Node { store, place: place.clone() })
    }

    /// Asks for the map, unless the answer to another task's question comes first or came just now. A server
    /// that is suspected to be down is asked last.
    pub(super) async fn refresh(&self, suspect: Option<&Node>) -> Result<(), StoreError> {
        let question = self.question()?;
        let asked_at = Instant::now();
        let patience = self.settings.connect_timeout + self.settings.response_timeout;
        let asked = timeout(patience, async {
            let mut answered = question.answered.lock().await;
            if answered.is_some_and(|at| at + FRESH > asked_at) {
                return Ok(());
            }
            let ranges = topology::ask_one_of(self.candidates(suspect), &self.settings).await?;
            self.slots.replace(ranges, |place, slot| self.make_node(place, slot));
            *answered = Some(Instant::now());
            Ok(())
        });
        asked.await.unwrap_or_else(|_| Err(StoreError::timed_out().before_sending()))
    }

    /// The servers that may tell the map: in random order the known ones, then those that the caller named.
    fn candidates(&self, suspect: Option<&Node>) -> Vec<Endpoint> {
        let mut known = Vec::from_iter(self.slots.servers());
        known.sort_by_cached_key(|place| {
            (suspect.is_some_and(|node| node.place == *place), seam::fraction().to_bits())
        });
        let known = known.iter().map(|place| self.seeds[0].of_node(place));
        known.chain(self.seeds.iter().cloned()).collect()
    }

    /// What is known if no server tells the map.
    pub(super) fn without_map(&self, error: &StoreError) -> Vec<ServerDiagnosis> {
        let is_unfit = error.kind() == StoreErrorKind::Unfit;
        let subject = if is_unfit { CheckSubject::Kind } else { CheckSubject::Reachable };
        self.seeds
            .iter()
            .map(|seed| ServerDiagnosis::broken(&seed.address, subject, error.to_string()))
            .collect()
    }

    fn question(&self) -> Result<Arc<Question>, StoreError> {
        self.questions.get_or_make(|| Ok(Arc::default()))
    }
}

/// Asks for the map in the background: a slot has moved, and others may have moved with it.
pub(super) fn refresh_soon(servers: &Arc<Servers>) {
    let servers = Arc::clone(servers);
    seam::spawn_here(async move {
        // Each slot whose entry is out of date says so again.
        let _ = servers.refresh(None).await;
    });
}

/// Asks for the map again and again while the server cannot be reached and has slots, so that waiters of
/// its keys hear of a failover when it happens.
pub(super) fn look_for_failover(servers: &Arc<Servers>, node: &Arc<Node>) {
    let Ok(question) = servers.question() else { return };
    let address = node.store.address().to_owned();
    if !question.watched.lock().insert(address.clone()) {
        return;
    }
    let (servers, node) = (Arc::downgrade(servers), Arc::downgrade(node));
    let reachable_or_replaced = async move {
        loop {
            sleep(LOOK_EVERY.mul_f64(0.5 + seam::fraction())).await;
            let (Some(servers), Some(node)) = (servers.upgrade(), node.upgrade()) else { return };
            let _ = servers.refresh(Some(&node)).await;
            let has_slots = servers.slots.nodes().iter().any(|known| Arc::ptr_eq(known, &node));
            if !has_slots || node.store.probe().await.is_ok() {
                return;
            }
        }
    };
    seam::spawn_here(async move {
        let _ = timeout(LOOK_FOR, reachable_or_replaced).await;
        question.watched.lock().remove(&address);
    });
}
