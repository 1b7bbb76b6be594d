//! Several keys for one call: all or none.
//!
//! The call asks for all keys at once. If one is held, it keeps those below that one, gives back those above
//! it, and waits for it in its queue. So a call waits only for a key above all that it holds, and two calls
//! cannot wait for each other.

use futures_util::future::{OptionFuture, join_all};
use tokio::time::Instant;

use super::Call;
use crate::{
    clock::Moment,
    error::LockError,
    guard::LockGuard,
    key::Key,
    options::{Options, Wait},
};

impl Call<'_> {
    /// Acquires these keys in place of the call's own. They are sorted and differ, and there is one at least.
    ///
    /// # Cancel safety
    /// As [`Call`], for each key. A key that was granted has a guard, whose drop releases it.
    pub(crate) async fn acquire_all(&self, keys: Vec<Key>) -> Result<LockGuard, LockError> {
        loop {
            let mut held = None;
            let has_all = self.take_in_order(&keys, &mut held).await;
            if let Some(guard) = held {
                if let Ok(true) = has_all {
                    return Ok(guard);
                }
                guard.let_go();
            }
            has_all?;
        }
    }

    /// Adds the keys to what is `held`. Returns false if one was lost while the call waited for another.
    async fn take_in_order(&self, keys: &[Key], held: &mut Option<LockGuard>) -> Result<bool, LockError> {
        // The last key is granted last. If time is to end the lock, it ends that lease, and counts from its grant.
        let lower = &Options { renew: true, max_hold: None, ..*self.options };
        let acquire = |at: usize, wait| async move {
            let options = if at + 1 == keys.len() { self.options } else { lower };
            Call { key: &keys[at], options, reached_key: Moment::now(), ..*self }.acquire(wait).await
        };
        let (wait, mut next) = (self.options.wait, 0);
        loop {
            let mut refusal = None;
            for answer in join_all((next..keys.len()).map(|at| acquire(at, Wait::No))).await {
                match answer {
                    Ok(guard) if refusal.is_none() => {
                        guard.add_to(held);
                        next += 1;
                    }
                    Ok(guard) => guard.let_go(),
                    Err(error) => refusal = refusal.or(Some(error)),
                }
            }
            let Some(refusal) = refusal else { return Ok(true) };
            if wait.deadline(self.began).is_some_and(|end| Instant::now() >= end) {
                return Err(refusal);
            }
            let guard = tokio::select! {
                biased;
                Some(_) = OptionFuture::from(held.as_ref().map(LockGuard::lost)) => return Ok(false),
                guard = acquire(next, wait) => guard?,
            };
            // Nobody was told of a loss if the host or the runtime stood still.
            if !guard.add_to(held).is_held() {
                return Ok(false);
            }
            next += 1;
        }
    }
}
