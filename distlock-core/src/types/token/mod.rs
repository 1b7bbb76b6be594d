//! Owner tokens and fencing tokens.
//!
//! - [`owner`] has the secret that proves ownership, and [`label`] its public part.
//! - [`stored_value`] reads an owner from a stored lock.
//! - [`fencing`] has the number that a protected resource checks.

mod fencing;
mod label;
mod owner;
mod stored_value;

pub use fencing::FencingToken;
pub(crate) use label::Label;
pub use label::default_label;
pub use owner::OwnerToken;
pub(crate) use stored_value::{owner_of, split_waiter_mark};
