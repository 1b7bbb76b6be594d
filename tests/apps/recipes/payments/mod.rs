//! The payment recipe, with a real PostgreSQL server and a provider that is reached over HTTP.

// The page's code, verbatim. `include!` keeps its items private and its layout unchanged.
include!("recipe.rs");

mod tests;
