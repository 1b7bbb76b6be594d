//! Tests the metrics through a real exporter.

mod alerts;
mod gauges;
mod leaders;
mod replay;
mod scrape;
mod store_errors;
mod text;
