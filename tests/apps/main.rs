//! Applications on real servers: web frameworks, the examples and the manual's recipes.

mod recipes;
#[cfg(feature = "actix-web")]
mod web;
