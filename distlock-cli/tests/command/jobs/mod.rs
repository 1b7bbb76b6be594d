//! `distlock jobs`, and what the other subcommands say about a scheduled job's records.

mod cost;
mod records;
mod service;
mod states;
mod table;
