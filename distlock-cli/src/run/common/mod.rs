//! The code that more than one process of a run uses.
//!
//! - [`descendants`] and [`ps`] find the processes that the command has started.
//! - [`helper`] spawns a process, [`inherited`] reads what a process was started with, and [`link`] connects two processes.
//! - [`arguments`] passes the command line from the wrapper to the supervisor.
//! - [`signals`] has the signal handlers.

pub(super) mod arguments;
pub(super) mod descendants;
pub(super) mod helper;
pub(super) mod inherited;
pub(super) mod link;
mod ps;
pub(super) mod signals;
