//! Prints the library's warnings about an unsafe lock directory.
//!
//! The warnings about a Redis server are left to `distlock doctor`: the default configuration has one, and cron would
//! email it after every run.

use std::fmt::Debug;

use tracing::{
    Event, Level, Metadata, Subscriber,
    field::{Field, Visit},
    span::{Attributes, Id, Record},
};

use crate::{failure::print_stderr, text::printable};

/// Starts printing the warnings. Call this before connecting.
pub(super) fn print_warnings() {
    // This only fails if a subscriber is already set.
    let _ = tracing::subscriber::set_global_default(Printer);
}

struct Printer;

impl Subscriber for Printer {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() == Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        let Fields { directory, finding } = fields;
        if !directory.is_empty() && !finding.is_empty() {
            print_stderr(&printable(&format!("unsafe lock directory `{directory}`: {finding}")));
        }
    }

    // No span is enabled.
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

/// The fields of the `unsafe lock directory` event.
#[derive(Default)]
struct Fields {
    directory: String,
    finding: String,
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "directory" => value.clone_into(&mut self.directory),
            "finding" => value.clone_into(&mut self.finding),
            _ => {}
        }
    }

    fn record_debug(&mut self, _: &Field, _: &dyn Debug) {}
}
