//! Functions that have other attributes above or below ours.

use distlock::{LockError, distributed_lock};
use tracing::instrument;

/// Takes two locks, with the attribute of another crate between them.
#[distributed_lock(key = "first", wait = "5s")]
#[instrument(skip(text), err)]
#[distributed_lock(key = "second", wait = "5s")]
pub async fn instrument_between(text: &str) -> Result<usize, LockError> {
    tokio::task::yield_now().await;
    Ok(text.len())
}

/// Takes two locks below an attribute that removes `async`.
#[distributed_lock(key = "outer-main")]
#[tokio::main(flavor = "current_thread")]
#[distributed_lock(key = "inner-main")]
pub async fn main_between() -> Result<u8, LockError> {
    tokio::task::yield_now().await;
    Ok(1)
}

/// An unsafe function.
///
/// # Safety
/// `text` must be UTF-8.
#[distributed_lock(key = "unsafe:{name}")]
pub async unsafe fn trusting<'a>(name: &str, text: &'a [u8]) -> Result<&'a str, LockError> {
    tokio::task::yield_now().await;
    // SAFETY: the caller promises that `text` is UTF-8.
    Ok(unsafe { std::str::from_utf8_unchecked(text) })
}

/// The attribute and an argument depend on conditions.
#[cfg_attr(all(), distributed_lock(key = "cfg:{id}"))]
#[cfg_attr(any(), deprecated)]
#[must_use = "it says whether it was done"]
#[inline]
pub async fn conditional(
    #[cfg(not(target_os = "none"))] id: u64,
    #[cfg(target_os = "none")] absent: u64,
) -> Result<bool, LockError> {
    tokio::task::yield_now().await;
    Ok(id > 0)
}

/// Only the keys use the arguments, which causes no "unused variable" warning.
#[async_trait::async_trait]
pub trait OnlyInKeys {
    #[distributed_lock(key = "{id}:{name.len()}")]
    async fn template(&self, id: u64, #[cfg(not(target_os = "none"))] name: String) -> Result<(), LockError> {
        Ok(())
    }

    #[distributed_lock(keys = names)]
    #[distributed_lock(key = "{id}")]
    async fn stacked(&self, names: Vec<String>, id: u64) -> Result<(), LockError> {
        Ok(())
    }

    #[instrument(skip_all, err)]
    #[distributed_lock(key = "{id}")]
    async fn below_instrument(&self, id: u64) -> Result<(), LockError> {
        Ok(())
    }
}
