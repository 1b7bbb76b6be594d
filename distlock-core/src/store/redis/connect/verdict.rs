//! Decides whether a primary is safe from a failover, from what its *voters* report. The voters are the sentinels, or the
//! primaries of a cluster.
//!
//! A failover needs a majority of the voters. So if half of them have just heard from the primary, none is imminent.

use std::{collections::HashMap, time::Duration};

use super::{super::script::millis, endpoint::HostPort};

/// How recently a voter must have heard from the primary. Sentinels send a ping every second.
pub(super) const HEARD_WITHIN: Duration = Duration::from_secs(2);

pub(super) struct Verdict {
    /// How many replicas the voters know, or `None` if no voter has responded.
    pub(super) replicas: Option<usize>,
    /// Why the primary may be replaced soon, if it may.
    pub(super) doubt: Option<String>,
}

/// A sentinel's reply to `SENTINEL MASTER`.
pub(super) type SentinelView = HashMap<String, String>;

/// Returns how many sentinels there are, if the URL lists `listed` of them.
///
/// A sentinel never forgets a peer that was replaced, so the lowest count is the most recent one. A count below three is
/// ignored, because that sentinel may not have found its peers yet, and a single voter would then be enough.
pub(super) fn count_sentinels(views: &[SentinelView], listed: usize) -> usize {
    let others = views.iter().filter_map(|view| view.get("num-other-sentinels")?.parse::<usize>().ok());
    others.map(|others| others + 1).filter(|known| *known >= 3).min().unwrap_or(0).max(listed)
}

/// Returns the time after which a cluster's pongs count, on the clock of a node that reports `now_ms` and `uptime`.
///
/// A node dates the pongs in its configuration file to its own start, so those must not count.
pub(super) fn oldest_valid_pong(now_ms: u64, uptime: Option<Duration>, max_age: Duration) -> u64 {
    // The uptime can be a second too high, and the node reads that file a moment after its start.
    let since_start = uptime.map_or(max_age, |uptime| uptime.saturating_sub(Duration::from_secs(2)));
    now_ms.saturating_sub(millis(max_age.min(since_start)))
}

impl Verdict {
    /// The verdict on a server that has no voters.
    pub(super) const UNOPPOSED: Self = Self { replicas: None, doubt: None };

    /// Combines the `views` of those of the `sentinels` that have responded.
    ///
    /// That they name the primary proves nothing, because they do so until `down-after-milliseconds` has passed. At first,
    /// only one sentinel knows about a failover, so one report is enough.
    pub(super) fn of_sentinels(
        views: &[SentinelView],
        sentinels: usize,
        primary: &HostPort,
        run_id: &str,
    ) -> Self {
        let text = |view: &SentinelView, name: &str| view.get(name).cloned().unwrap_or_default();
        let number = |view: &SentinelView, name: &str| view.get(name)?.parse::<u64>().ok();
        // A sentinel may use another address for the primary, and knows no run ID right after a failover.
        let names_primary = |view: &&SentinelView| {
            !run_id.is_empty() && text(view, "runid") == run_id
                || text(view, "ip") == primary.0 && number(view, "port") == Some(primary.1.into())
        };
        let naming = || views.iter().filter(names_primary);
        let has_heard = |view: &&SentinelView| {
            // A sentinel that starts, switches or is reset dates both a ping and a reply to that moment. A real reply sets
            // `last-ping-sent` to zero, and the next ping follows much later.
            let is_real = |ms| number(view, "last-ping-sent").is_none_or(|sent| sent == 0 || sent + 10 < ms);
            text(view, "flags") == "master"
                && number(view, "last-ok-ping-reply")
                    .is_some_and(|ms| ms < millis(HEARD_WITHIN) && is_real(ms))
        };
        let is_failing_over = |view: &SentinelView| {
            text(view, "flags").split(',').any(|flag| ["o_down", "failover_in_progress"].contains(&flag))
        };
        let epoch = |view: &SentinelView| number(view, "config-epoch");
        let has_newer_primary = views.iter().map(epoch).max() > naming().map(epoch).max();
        let heard = naming().filter(has_heard).count();
        let doubt = if has_newer_primary || naming().any(is_failing_over) {
            Some("the sentinels report a failover".to_owned())
        } else {
            (heard * 2 < sentinels).then(|| {
                format!("only {heard} of the {sentinels} sentinels have just heard from the primary")
            })
        };
        Self { replicas: views.iter().filter_map(|view| view.get("num-slaves")?.parse().ok()).max(), doubt }
    }

    /// Reads a primary's own `CLUSTER NODES` and `CLUSTER INFO`. A voter counts if its latest pong has arrived after
    /// `since_ms` on the primary's clock. Returns `None` if the list lacks the primary itself.
    pub(super) fn of_cluster(nodes: &str, info: &str, since_ms: u64) -> Option<Self> {
        let nodes: Vec<_> = nodes.lines().filter_map(Node::parse).collect();
        let myself = nodes.iter().find(|node| node.has_flag("myself"))?;
        let voters: Vec<_> = nodes.iter().filter(|node| node.has_flag("master") && node.has_slots).collect();
        // Dragonfly's nodes never ping each other, and do not vote. A Redis node without pongs has pending pings.
        let has_pings = nodes.iter().any(|node| node.has_pending_ping || node.pong_ms > 0);
        let has_heard = |node: &Node<'_>| {
            node.id == myself.id || node.is_connected && (node.pong_ms > since_ms || !has_pings)
        };
        let heard = voters.iter().filter(|node| has_heard(node)).count();
        // After a partition, pongs can arrive before the news of a failover. The state stays down for long enough.
        let doubt = if !myself.has_flag("master") || !info.contains("cluster_state:ok") {
            Some("the cluster is down or failing over".to_owned())
        } else {
            (heard * 2 < voters.len()).then(|| {
                format!(
                    "only {heard} of the cluster's {} primaries have just heard from the primary",
                    voters.len()
                )
            })
        };
        // Only a majority can flag a node as `fail`. A primary that is cut off flags the others as `fail?`.
        let replicas = nodes.iter().filter(|node| node.primary_id == myself.id && !node.has_flag("fail"));
        Some(Self { replicas: Some(replicas.count()), doubt })
    }
}

/// A line of `CLUSTER NODES`.
struct Node<'a> {
    id: &'a str,
    flags: &'a str,
    primary_id: &'a str,
    has_pending_ping: bool,
    pong_ms: u64,
    is_connected: bool,
    has_slots: bool,
}

impl<'a> Node<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let words: Vec<_> = line.split_whitespace().collect();
        let [id, _address, flags, primary_id, ping, pong, _epoch, link, ref slots @ ..] = words[..] else {
            return None;
        };
        let (is_connected, has_slots) = (link == "connected", !slots.is_empty());
        let (has_pending_ping, pong_ms) = (ping != "0", pong.parse().ok()?);
        Some(Self { id, flags, primary_id, has_pending_ping, pong_ms, is_connected, has_slots })
    }

    fn has_flag(&self, flag: &str) -> bool {
        self.flags.split(',').any(|other| other == flag)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the doubt of three sentinels, whose views differ from a healthy one in these fields.
    fn doubt_of(changes: &[&str]) -> Option<String> {
        let healthy = "ip=a port=1 runid=r flags=master last-ok-ping-reply=900 config-epoch=4 num-slaves=2";
        let view = |changes: &&str| {
            let fields =
                healthy.split(' ').chain(changes.split(' ')).filter_map(|field| field.split_once('='));
            fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
        };
        Verdict::of_sentinels(&changes.iter().map(view).collect::<Vec<_>>(), 3, &("a".to_owned(), 1), "r")
            .doubt
    }

    #[test]
    fn half_of_the_sentinels_must_have_just_heard_from_the_primary() {
        assert_eq!(doubt_of(&["", "ip=alias", "flags=s_down,master"]), None);
        assert_eq!(doubt_of(&["", "runid="]), None);
        for other in ["last-ok-ping-reply=2500", "flags=master,disconnected", "ip=b runid=s config-epoch=3"] {
            let doubt = doubt_of(&["", other]).expect(other);
            assert!(doubt.starts_with("only 1 of the 3 sentinels"), "{other}: {doubt}");
        }
    }

    #[test]
    fn one_sentinel_that_reports_a_failover_is_enough() {
        for third in
            ["flags=master,failover_in_progress", "flags=s_down,o_down,master", "ip=b runid=s config-epoch=5"]
        {
            assert_eq!(
                doubt_of(&["", "", third]).as_deref(),
                Some("the sentinels report a failover"),
                "{third}"
            );
        }
    }

    #[test]
    fn half_of_a_clusters_primaries_must_have_sent_a_recent_pong() {
        let nodes = "a :1@2 myself,master - 0 0 1 connected 0-9\n\
                     b :3@4 master - 0 5000 2 connected 10-19\n\
                     c :5@6 master,fail? - 0 9000 3 disconnected 20-29\n\
                     d :7@8 slave,fail? a 0 9000 1 connected\n\
                     e :9@10 slave,fail a 0 0 1 disconnected\n\
                     f :11@12 master - 0 9000 0 connected\n";
        let verdict = |state, since_ms| Verdict::of_cluster(nodes, state, since_ms).unwrap();
        assert_eq!(verdict("cluster_state:ok", 4000).replicas, Some(1));
        assert_eq!(verdict("cluster_state:ok", 4000).doubt, None);
        assert!(verdict("cluster_state:ok", 6000).doubt.is_some());
        assert!(verdict("cluster_state:fail", 4000).doubt.is_some());
    }

    #[test]
    fn only_a_cluster_without_pings_needs_no_pongs() {
        let has_doubt = |ping| {
            let nodes = format!(
                "a :1@2 myself,master - 0 0 1 connected 0-9\n\
                 b :3@4 master - {ping} 0 2 connected 10-19\n\
                 c :5@6 master - 0 0 3 connected 20-29\n"
            );
            Verdict::of_cluster(&nodes, "cluster_state:ok", 4000).unwrap().doubt.is_some()
        };
        assert_eq!([0, 5000].map(has_doubt), [false, true]);
    }

    #[test]
    fn the_lowest_count_of_at_least_three_sentinels_is_believed_unless_the_url_lists_more() {
        let view = |others: &u8| [("num-other-sentinels".to_owned(), others.to_string())].into();
        let count =
            |others: &[u8], listed| count_sentinels(&others.iter().map(view).collect::<Vec<_>>(), listed);
        assert_eq!(
            [count(&[6, 3, 2], 1), count(&[4, 1], 1), count(&[1, 0], 1), count(&[2], 5)],
            [3, 5, 1, 5]
        );
    }
}
