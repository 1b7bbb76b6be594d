//! The values that `commit_done` can store in a completion record.

/// A value that [`LockGuard::commit_done`](crate::LockGuard::commit_done) can store: `()`, and with the `replay` feature any type that implements
/// serde's `Serialize` and `Deserialize`.
#[diagnostic::on_unimplemented(
    message = "`commit_done` cannot store `{Self}`",
    note = "pass `()`, or enable the `replay` feature of distlock and derive `Serialize` and `Deserialize`"
)]
pub trait CommitValue: sealed::ToJson + Send {}

#[cfg(not(feature = "replay"))]
impl CommitValue for () {}

#[cfg(feature = "replay")]
#[diagnostic::do_not_recommend]
impl<T: serde::Serialize + serde::de::DeserializeOwned + Send> CommitValue for T {}

mod sealed {
    pub trait ToJson {
        /// Returns `None` if the value cannot be replayed. The reason is logged when the function returns the value.
        fn to_json(&self, max_bytes: usize) -> Option<String>;
    }

    #[cfg(not(feature = "replay"))]
    impl ToJson for () {
        fn to_json(&self, _: usize) -> Option<String> {
            None
        }
    }

    #[cfg(feature = "replay")]
    impl<T: serde::Serialize + serde::de::DeserializeOwned> ToJson for T {
        fn to_json(&self, max_bytes: usize) -> Option<String> {
            crate::util::json::to_stored(self, max_bytes).ok().map(|stored| stored.json)
        }
    }
}
