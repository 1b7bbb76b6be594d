//! Tests the metrics through a real exporter.

mod gauges;
mod leaders;
mod replay;
mod scrape;
mod store_errors;
mod text;
