//! The page, the dashboard and the alerts have the metrics of the source.

use std::collections::BTreeSet;

use crate::{files, none, text};

const DASHBOARD: &str = "docs/grafana-dashboard.json";
const ALERTS: &str = "docs/alerts.yml";

/// The names of metrics in a text, without what an exporter appends to those of histograms.
fn names(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|word| {
        let name = word.strip_prefix("distlock_").unwrap_or_default();
        matches!(name, "held" | "waiting" | "overdue")
            || name.ends_with("_total")
            || name.contains("_seconds")
    });
    words.map(|word| word.split_inclusive("_seconds").take(1).collect()).collect()
}

#[test]
fn the_pages_the_dashboard_and_the_alerts_name_the_metrics_of_the_source() {
    let source = names(&files("distlock-core/src/telemetry", ".rs").into_values().collect::<String>());
    assert!(source.len() >= 12, "the metrics are found: {source:?}");
    assert_eq!(names(&text("docs/monitoring.md")), source, "the table in docs/monitoring.md");
    assert_eq!(names(&text(DASHBOARD)), source, "{DASHBOARD}");
    assert_eq!(names(&text(ALERTS)).difference(&source).next(), None, "{ALERTS}");
}

/// An exporter shows a counter from its first event on, and `increase` of Prometheus compares with an earlier
/// value, which there is not.
#[test]
fn the_alerts_and_the_dashboard_see_the_first_event_of_each_counter() {
    for file in [DASHBOARD, ALERTS] {
        let text = text(file);
        let counters = text.split("increase(").skip(1).filter_map(|rest| rest.split(['{', '[']).next());
        let unseen = counters.filter(|counter| !text.contains(&format!("unless {counter} offset ")));
        none(unseen.map(|counter| format!("{file}: add `({counter} unless {counter} offset ..) or`")));
        for counter in ["lost", "store_errors", "releases_failed"] {
            assert!(
                !text.contains(&format!("rate(distlock_{counter}_total")),
                "{file}: `rate` misses it: {counter}"
            );
        }
    }
    // A service that begins in an outage has errors, and no template with a grant.
    let dashboard = text(DASHBOARD).split_whitespace().collect::<String>();
    assert!(dashboard.contains(r#""allValue":".*""#), "Grafana would take the values that the query finds");
    assert!(dashboard.contains(r#"label_values({__name__=~\"distlock.+\"},template)"#), "{DASHBOARD}");
}

#[test]
fn an_alert_selects_each_kind_of_error() {
    let quoted = |text: &str, before: &str| -> BTreeSet<String> {
        let quotes = text.split(before).skip(1).filter_map(|rest| rest.split('"').next());
        quotes.flat_map(|quote| quote.split('|')).map(str::to_owned).collect()
    };
    let source = text("distlock-core/src/telemetry/metrics.rs");
    let kinds: String = source.lines().filter(|line| line.contains("StoreErrorKind::")).collect();
    let kinds = quoted(&kinds, "=> \"");
    assert!(kinds.len() >= 12, "the kinds are found: {kinds:?}");
    assert_eq!(kinds, quoted(&text(ALERTS), "kind=~\""));
}
