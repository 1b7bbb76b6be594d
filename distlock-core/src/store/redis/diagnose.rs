//! The on-demand check behind `LockManager::diagnose` and `distlock doctor`.
//!
//! A proxy may close the connection on some probes. Each of those is sent in a separate round trip, and the
//! next probe gets a new connection.

use std::sync::{Arc, atomic::Ordering};

use super::{
    check::{
        Preflight, findings,
        probes::{self, Probe, ProbeResults},
    },
    errors::Rejection,
    key_op::Inner,
    script::SET_COMMANDS,
    subscriptions::{CheckError, MAX_HANG_UPS},
};
use crate::{
    store::{Check, CheckState, CheckSubject, Right, ServerDiagnosis, retry::wait_for_lookups},
    types::error::{Denial, StoreError, StoreErrorKind},
};

impl Preflight {
    /// Checks the server, including whether waiters can be notified.
    pub(super) async fn diagnose(&self, store: &Arc<Inner>) -> ServerDiagnosis {
        let mut results = match self.run_probes(store).await {
            Ok(results) => results,
            Err(error) => return self.without_connection(&error),
        };
        if !self.server.is_quorum_node() && !results.is_garnet() && results.failure().is_none() {
            results.subscribed = self.probe_subscription(store).await;
        }
        let mut diagnosis = findings::diagnosis(&results);
        // `connect` does not log this check, because it cannot know whether the program uses `once`, or
        // whether the operator pauses writes.
        diagnosis.checks.extend(findings::failover(&results));
        // This condition is transient, so `connect` ignores it and only a diagnosis reports it.
        if let Some(refusal) = results.error(Probe::Set)
            && refusal.kind() == StoreErrorKind::Unavailable
            && let Some(role) = diagnosis.checks.iter_mut().find(|check| check.subject == CheckSubject::Role)
        {
            role.state = CheckState::Broken;
            role.finding = format!("locks cannot be acquired right now: {refusal}");
        }
        if !self.server.is_quorum_node() {
            diagnosis.unused_rights = self.probe_unused_rights(store).await;
            let large_semaphores = large_semaphores(&diagnosis);
            diagnosis.checks.extend(large_semaphores);
        }
        diagnosis
    }

    /// Probes the commands that only large semaphores or older distlock versions need on this kind of server.
    /// Unknown results are omitted.
    async fn probe_unused_rights(&self, store: &Arc<Inner>) -> Vec<Right> {
        let right = |command, is_allowed| Right::new(command, CheckSubject::Waiters, is_allowed);
        let mut rights = Vec::new();
        let Ok(connection) = store.connection().await else { return rights };
        if let Ok(results) = probes::send(&mut &*connection, &self.server, &[Probe::EvalUnused]).await
            && let Some(errors) = results.read::<Vec<String>>(Probe::EvalUnused)
        {
            let is_allowed = errors.iter().map(|error| Denial::of(error) != Some(Denial::Command));
            rights.extend(
                probes::unused_commands().zip(is_allowed).map(|(name, is_allowed)| right(name, is_allowed)),
            );
        }
        // A proxy that hangs up on the check would hang up on CLIENT too.
        if !self.is_bypassed.load(Ordering::Relaxed)
            && let Ok(results) = probes::send(&mut &*connection, &self.server, &[Probe::Tracking]).await
        {
            // A syntax error proves that the command exists and is allowed, because only then are its
            // arguments parsed.
            let error = results.error(Probe::Tracking);
            rights.push(right(
                "CLIENT TRACKING",
                error.and_then(StoreError::cause) == Some(&Rejection::Syntax),
            ));
        }
        rights
    }

    /// Sends the same probes as for a first connection, or as many of them as a proxy allows.
    async fn run_probes(&self, store: &Arc<Inner>) -> Result<ProbeResults<'_>, StoreError> {
        let connection = wait_for_lookups(|| store.connection()).await?;
        let mut results = if self.is_bypassed.load(Ordering::Relaxed) {
            probes::send_keyed(&mut &*connection, &self.server).await?
        } else {
            probes::send_all(&mut &*connection, &self.server).await?
        };
        results.uses_resp2 = connection.channel.is_none() && !self.server.is_custom_connection;
        Ok(results)
    }

    /// Checks the connection's channel as a waiter would. Returns `None` if there is no channel.
    async fn probe_subscription(&self, store: &Arc<Inner>) -> Option<Result<(), CheckError>> {
        let response_timeout = self.server.settings.common.response_timeout;
        let mut checked = None;
        for _ in 0..MAX_HANG_UPS {
            let Ok(connection) = store.connection().await else { break };
            let (channel, key) = (connection.channel.as_ref()?, self.server.probe_key().into_bytes());
            checked = Some(channel.check(Arc::clone(&connection), key, response_timeout).await);
            let is_broken = matches!(checked, Some(Err(CheckError::Connection(_))));
            if is_broken {
                (connection.discard)();
            }
            if let Err(paused) = channel.subscriptions.require_working() {
                return Some(Err(CheckError::Unusable(paused)));
            }
            if !is_broken {
                break;
            }
        }
        checked
    }
}

/// Reports whether semaphores can have more than 64 permits. Returns `None` if that is unknown.
///
/// The check passes either way, because most programs have no such semaphore.
fn large_semaphores(diagnosis: &ServerDiagnosis) -> Option<Check> {
    let others =
        diagnosis.rights.iter().filter(|right| right.command.starts_with('Z') || right.command == "TIME");
    let own = diagnosis.unused_rights.iter().filter(|right| SET_COMMANDS.contains(&&*right.command));
    let is_known = own.clone().next().is_some();
    let needed: Vec<_> = others.chain(own).collect();
    let denied = needed.iter().filter(|right| !right.is_allowed).map(|right| right.command.clone());
    let denied: Vec<_> = denied.collect();
    let finding = if denied.is_empty() {
        "the commands for semaphores with more than 64 permits are allowed".to_owned()
    } else {
        findings::forbids(&denied, "semaphores with more than 64 permits fail")
    };
    is_known.then(|| Check::new(CheckSubject::LargeSemaphores, CheckState::Ok, finding))
}
