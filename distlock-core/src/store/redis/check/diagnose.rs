//! The check on demand, for `LockManager::diagnose` and `distlock doctor`.
//!
//! A proxy may close the connection on a probe. Each such probe has its own round trip, and the next probe gets
//! a new connection.

use std::sync::{Arc, atomic::Ordering};

use super::{
    super::{link::Inner, subscriptions::MAX_HANG_UPS},
    Gate, findings,
    questions::{self, Answers, Question},
};
use crate::{
    error::{Denial, StoreError, StoreErrorKind},
    store::{CheckState, CheckSubject, Right, ServerDiagnosis},
};

impl Gate {
    /// Checks the server, including whether waiters can be notified.
    pub(in super::super) async fn diagnose(&self, store: &Arc<Inner>) -> ServerDiagnosis {
        let mut answers = match self.probe(store).await {
            Ok(answers) => answers,
            Err(error) => return self.without_connection(&error),
        };
        if !self.server.is_quorum_node() && !answers.is_garnet() && answers.failure().is_none() {
            answers.subscribed = self.probe_subscription(store).await;
        }
        let mut diagnosis = findings::diagnosis(&answers);
        // It may pass, so `connect` does not ask for it.
        if let Some(refusal) = answers.error(Question::Set)
            && refusal.kind() == StoreErrorKind::Unavailable
            && let Some(role) = diagnosis.checks.iter_mut().find(|check| check.subject == CheckSubject::Role)
        {
            role.state = CheckState::Broken;
            role.finding = format!("no lock can be taken at the moment: {refusal}");
        }
        if !self.server.is_quorum_node() {
            diagnosis.unused_rights = self.probe_unused_rights(store).await;
        }
        diagnosis
    }

    /// Probes the commands that only earlier releases need on this kind of server. Unknown results are left out.
    async fn probe_unused_rights(&self, store: &Arc<Inner>) -> Vec<Right> {
        let right = |command, is_allowed| Right::new(command, CheckSubject::Waiters, is_allowed);
        let mut rights = Vec::new();
        let Ok(connection) = store.connection().await else { return rights };
        if let Ok(answers) = questions::send(&mut &*connection, &self.server, &[Question::EvalUnused]).await
            && let Some(errors) = answers.read::<Vec<String>>(Question::EvalUnused)
        {
            let is_allowed = errors.iter().map(|error| Denial::of(error) != Some(Denial::Command));
            rights.extend(
                questions::unused_commands()
                    .zip(is_allowed)
                    .map(|(name, is_allowed)| right(name, is_allowed)),
            );
        }
        // A proxy that hangs up on the check would hang up on CLIENT too.
        if !self.asks_nothing.load(Ordering::Relaxed)
            && let Ok(answers) = questions::send(&mut &*connection, &self.server, &[Question::Tracking]).await
        {
            // A server parses the arguments only of a command that it has and allows.
            let error = answers.error(Question::Tracking);
            rights.push(right(
                "CLIENT TRACKING",
                error.is_some_and(|error| error.to_string().contains("syntax error")),
            ));
        }
        rights
    }

    /// Sends the probes of the first connection, or as many of them as a proxy lets through.
    async fn probe(&self, store: &Arc<Inner>) -> Result<Answers<'_>, StoreError> {
        let connection = store.connection().await?;
        let mut answers = if self.asks_nothing.load(Ordering::Relaxed) {
            questions::ask_with_keys(&mut &*connection, &self.server).await?
        } else {
            questions::ask_everything(&mut &*connection, &self.server).await?
        };
        answers.uses_resp2 = connection.channel.is_none() && !self.server.is_callers_own;
        Ok(answers)
    }

    /// Subscribes as a waiter would. Returns `None` if the result is unknown.
    async fn probe_subscription(&self, store: &Arc<Inner>) -> Option<Result<(), StoreError>> {
        for _ in 0..MAX_HANG_UPS {
            let connection = store.connection().await.ok()?;
            let channel = connection.channel.as_ref()?;
            let mut subscribed = channel.subscriptions.require_working();
            if subscribed.is_ok() {
                subscribed = channel.subscribe(&mut &*connection, self.server.probe_key()).await;
            }
            match subscribed {
                Err(error) if error.is_transient() => (connection.give_up)(),
                subscribed => return Some(subscribed),
            }
        }
        None
    }
}
