//! The `billing` example as real processes, on real servers. Each test ends by comparing the books with the log of a
//! mock provider.

mod failures;
mod provider;
mod provider_failures;
mod requests;
mod service;
mod startup;
