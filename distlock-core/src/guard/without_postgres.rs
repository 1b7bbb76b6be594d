//! Stand-ins for the guard's PostgreSQL methods, for builds without the `postgres` feature. A call is a compile
//! error that names the feature, where rustc would only report that there is no such method.

use std::future::Ready;

use super::{LockError, LockGuard};

/// The bound of each stand-in. No type implements it, and other crates cannot name it.
#[diagnostic::on_unimplemented(
    message = "this method of `LockGuard` requires distlock's `postgres` feature",
    label = "requires the `postgres` feature",
    note = "run `cargo add distlock --features postgres`, and connect the manager to a `postgres://` URL"
)]
pub trait PostgresFeature {
    /// Supplies the return value of a method that nobody can call.
    fn unreachable<T>(self) -> T;
}

// Without `for<'a>`, rustc would reject the false bounds here instead of at the call.
impl LockGuard {
    #[doc(hidden)]
    pub fn ticket(&self) -> String
    where
        for<'a> &'a Self: PostgresFeature,
    {
        self.unreachable()
    }

    #[doc(hidden)]
    pub fn done_ticket(&self) -> String
    where
        for<'a> &'a Self: PostgresFeature,
    {
        self.unreachable()
    }

    #[doc(hidden)]
    pub fn check<T>(&self, _transaction: &mut T) -> Ready<Result<(), LockError>>
    where
        for<'a> &'a Self: PostgresFeature,
    {
        self.unreachable()
    }

    #[doc(hidden)]
    pub fn commit<T>(&self, _transaction: T) -> Ready<Result<(), LockError>>
    where
        for<'a> &'a Self: PostgresFeature,
    {
        self.unreachable()
    }

    #[doc(hidden)]
    pub fn commit_done<T, V>(&self, _transaction: T, _value: V) -> Ready<Result<V, LockError>>
    where
        for<'a> &'a Self: PostgresFeature,
    {
        self.unreachable()
    }
}
