//! The cheap paths of a semaphore, which avoid reading all of its permits.
//!
//! Permits 0 to 63 are separate keys, and `lua/queue.lua` reads each of them. So an owner's first request *guesses*
//! a free permit, and a release touches only the permit that the owner holds. The queue script is the fallback
//! for both. Higher permits are in a sorted set: see [`set`]. [`hints`] picks the permits to guess.
//!
//! A guess is a `SET NX` for permit 0. If the key was recently seen held, it is a script that tries several permits
//! unless somebody waits. A call does not guess while other calls of its runtime wait for the key, because a miss
//! could change their order.
//!
//! A guess that is delayed in the network until after its retry can take a second permit. That permit stays unused
//! until the call has ended, or for one TTL at most.

pub(super) mod hints;
pub(super) mod set;

use redis::ToRedisArgs;

use super::{
    commands::AcquireArgs,
    errors::nonsense,
    key_op::{KeyOp, Result},
    keys::{KEY_PERMITS, RedisKey},
    script::{OwnerArg, Script, millis},
};
use crate::store::Acquired;

impl KeyOp {
    /// Tries to acquire a permit that is probably free. Returns `None` if the queue script has to decide.
    ///
    /// The owner must not have sent a request before, because it could then hold another permit.
    pub(super) async fn guess_permit(&self, args: AcquireArgs) -> Result<Option<Acquired>> {
        let permit = if self.was_held() {
            self.take_one_of(&self.store.seen.permits.guesses(&self.key), args).await?
        } else {
            self.take_if_free(args).await?.map(|_| 0)
        };
        let Some(permit) = permit else {
            self.record_held();
            return Ok(None);
        };
        // The other permits were not read. Assume that they are free, so that a burst of waiters is admitted at once.
        Ok(Some(Acquired::granted_permit(permit).with_free_permits(self.key.permits() - 1)))
    }

    async fn take_one_of(&self, guesses: &[usize], args: AcquireArgs) -> Result<Option<usize>> {
        let mut keys = vec![RedisKey::poll_marker(&self.key), RedisKey::waiters(&self.key)];
        keys.extend(guesses.iter().map(|permit| RedisKey::permit(&self.key, *permit)));
        let position: usize =
            self.script(Script::GuessPermit, &keys, (OwnerArg(args.owner), millis(args.ttl))).await?;
        let Some(index) = position.checked_sub(1) else { return Ok(None) };
        let permit = guesses.get(index).ok_or_else(|| nonsense("expected the position of a permit"))?;
        Ok(Some(*permit))
    }

    /// Releases the permit that the key specifies, and hands it to the first waiter. `owner` is the owner token
    /// or its ID.
    ///
    /// Returns `false` and changes nothing if the owner does not hold this permit.
    pub(super) async fn release_permit(&self, owner: impl ToRedisArgs, entries: &[String]) -> Result<bool> {
        if self.key.permit() >= KEY_PERMITS {
            return self.release_from_set(owner, entries).await;
        }
        let keys = RedisKey::release_permit_keys(&self.key);
        self.script(Script::ReleasePermit, &keys, (owner, self.key.permit(), entries)).await
    }
}
