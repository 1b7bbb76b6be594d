//! Every subcommand on Redis Cluster, Redlock and Sentinel.

use serde_json::Value;
use test_support::{RedisCluster, RedisServer, Watched};

use crate::{
    process::{Running, distlock_at, outcome},
    terminal::Screen,
    ui::Ui,
};

/// URL parameters that leave it to the tests' own deadline to decide that a server is too slow.
const TIMEOUTS: &str = "connect_timeout=20s&response_timeout=20s";

/// Holds a key, and checks that the other subcommands can show it, wait for it and break it. Returns the former
/// holder, which has yet to notice.
async fn shows_and_breaks(url: &str, key: &str) -> Running {
    let labelled = format!("{url}&owner=pod-7");
    // With this TTL, a renewal is due within `SOON`, and may be late by most of `SOON`.
    let arguments = ["run", key, "--ttl", "30s", "--fenced", "--", "sh", "-c", "echo ready; exec sleep 1000"];
    let held = Running::start(&mut distlock_at(&labelled, &arguments)).await;
    let outcome_of = async |arguments: &[&str]| outcome(&mut distlock_at(url, arguments)).await;
    let listed = outcome_of(&["ls", "order:", "--json"]).await;
    assert_eq!(listed.status, 0, "{}", listed.stderr);
    let objects: Vec<Value> = listed.stdout.lines().map(parse).collect();
    assert_eq!(objects.len(), 1, "{}", listed.stdout);
    let who = outcome_of(&["who", key, "--json"]).await;
    assert_eq!(who.status, 0, "{}", who.stderr);
    for holder in [&objects[0], &parse(&who.stdout)] {
        let named = (&holder["key"], &holder["label"], &holder["kind"]);
        assert_eq!(named, (&key.into(), &"pod-7".into(), &"exclusive".into()));
        assert!(holder["remaining_ms"].as_u64().is_some_and(|ms| ms <= 30_000), "{holder}");
    }
    assert_shown_live(url, key).await;
    let busy = outcome_of(&["run", key, "--", "true"]).await;
    assert_eq!(busy.status, 75, "{}", busy.stderr);
    let over = outcome_of(&["wait", key, "--timeout", "100ms", "--json"]).await;
    assert_eq!((over.status, &parse(&over.stdout)["free"]), (75, &false.into()), "{}", over.stderr);
    let second = ["run", key, "--wait", "forever", "--", "echo", "second"];
    let mut second = Running::start_without_waiting(&mut distlock_at(url, &second));
    let mut free = Running::start_without_waiting(&mut distlock_at(url, &["wait", key, "--json"]));
    let broken = outcome_of(&["break", key, "--yes", "--json"]).await;
    assert_eq!((broken.status, &parse(&broken.stdout)["label"]), (0, &"pod-7".into()), "{}", broken.stderr);
    assert_eq!(second.rest().await, ["second"], "the first waiter gets the key");
    assert_eq!(second.exited().await.0, 0);
    assert_eq!(parse(&free.rest().await.concat())["free"], true);
    assert_eq!(free.exited().await.0, 0);
    let nobody = outcome_of(&["who", key, "--json"]).await;
    assert_eq!((nobody.status, &*nobody.stdout), (1, "null\n"));
    held
}

/// Asserts that the holder of a broken lock terminates its command at the next renewal.
async fn assert_lost(mut holder: Running) {
    let (status, messages) = holder.exited().await;
    assert_eq!(status, 74, "{messages}");
}

/// Starts servers whose sentinels do not mistake a slow primary for a failed one, and returns their URL too.
async fn start_sentinels() -> (Watched, String) {
    let watched = Watched::start_with_gates(&[]).await;
    for sentinel in &watched.sentinels {
        let set = ["SENTINEL", "SET", Watched::SERVICE, "down-after-milliseconds", "600000"];
        sentinel.command::<()>(&set).await;
    }
    watched.settled().await;
    let url = format!("{}?{TIMEOUTS}", watched.url());
    (watched, url)
}

/// Asserts that `top` and `ui` show the holder.
async fn assert_shown_live(url: &str, key: &str) {
    let mut screen = Screen::distlock(&["top", "order:"], url, 24, 100);
    screen.wait_for(|text| text.contains(key) && text.contains("pod-7")).await;
    screen.press("q").await;
    assert_eq!(screen.exited().await, 0, "{}", screen.text());
    let page = Ui::start(url, &["order:"]).await;
    let view = page.first_view().await;
    assert_eq!((&view["holders"], &view["error"]), (&1.into(), &Value::Null), "{view}");
    assert_eq!((&view["rows"][0]["key"], &view["rows"][0]["label"]), (&key.into(), &"pod-7".into()));
}

fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// Asserts that `doctor` has rows for each of these servers, and finds nothing broken.
async fn assert_healthy(url: &str, servers: &[String]) {
    let report = outcome(&mut distlock_at(url, &["doctor", "--json"])).await;
    assert_eq!(report.status, 0, "{}{}", report.stdout, report.stderr);
    let report: Value = serde_json::from_str(&report.stdout).expect("JSON");
    let checks = report["checks"].as_array().expect("checks");
    for server in servers {
        for name in ["kind", "version", "role", "rights: locks", "round trip"] {
            let is_it = |check: &Value| check["server"] == **server && check["check"] == name;
            let row =
                checks.iter().find(|check| is_it(check)).unwrap_or_else(|| panic!("{name}: {checks:?}"));
            // A busy host can make the round trip slow.
            assert!(row["state"] == "ok" || name == "round trip", "{row}");
        }
    }
    assert!(checks.iter().all(|check| check["check"] != "other"), "{checks:?}");
}

fn addresses<'a>(servers: impl IntoIterator<Item = &'a RedisServer>) -> Vec<String> {
    servers.into_iter().map(|server| format!("127.0.0.1:{}", server.port())).collect()
}

#[tokio::test]
async fn a_cluster_shows_and_breaks_a_lock_of_each_primary() {
    // The cluster is down as soon as it mistakes a slow primary for a failed one.
    let start = || RedisCluster::start_with(&["--cluster-node-timeout", "600000"], false);
    let cluster = tokio::task::spawn_blocking(start).await.expect("a cluster");
    let url = format!("{}?{TIMEOUTS}", cluster.url());
    let mut holders = Vec::new();
    for primary in 0..3 {
        let key = cluster.name_at("order:", primary).await;
        holders.push(shows_and_breaks(&url, &key).await);
    }
    assert_healthy(&url, &addresses(cluster.primaries())).await;
    for holder in holders {
        assert_lost(holder).await;
    }
}

#[tokio::test]
async fn a_quorum_shows_and_breaks_the_lock_of_a_majority() {
    let mut servers = [(); 3].map(|()| RedisServer::start());
    let hosts = addresses(&servers);
    let url = format!("redlock://{}/?restart_delay=0&{TIMEOUTS}", hosts.join(","));
    assert_healthy(&url, &hosts).await;
    assert_lost(shows_and_breaks(&url, "order:1").await).await;
    servers[2].stop();
    assert_lost(shows_and_breaks(&url, "order:2").await).await;
}

#[tokio::test]
async fn the_primary_that_sentinels_name_shows_and_breaks_a_lock() {
    let (watched, url) = start_sentinels().await;
    assert_lost(shows_and_breaks(&url, "order:1").await).await;
    let (sentinels, service) = (addresses(&watched.sentinels).join(","), Watched::SERVICE);
    assert_healthy(&url, &[format!("{service} of {sentinels}")]).await;
}

#[tokio::test]
async fn doctor_warns_that_a_sentinel_failover_can_lose_completion_records() {
    let (watched, url) = start_sentinels().await;
    watched.servers[0].wait_for_replicas(2).await;
    let report = outcome(&mut distlock_at(&format!("{url}&replicas=1"), &["doctor", "--json"])).await;
    assert_eq!(report.status, 0, "{}{}", report.stdout, report.stderr);
    let report = parse(&report.stdout);
    let row = report["checks"].as_array().expect("checks").iter().find(|row| row["check"] == "failover");
    assert_eq!(row.map(|row| &row["state"]), Some(&"weak".into()), "{report}");
}

#[tokio::test]
async fn ls_needs_no_right_to_wait_for_replicas_but_doctor_reports_it() {
    let primary = RedisServer::start();
    let _replica = primary.start_replica_at(primary.port()).await;
    primary.command::<()>(&["ACL", "SETUSER", "default", "-wait"]).await;
    let url = format!("{}?{TIMEOUTS}", primary.url());
    let listed = outcome(&mut distlock_at(&url, &["ls"])).await;
    assert_eq!(listed.status, 0, "{}", listed.stderr);
    let report = outcome(&mut distlock_at(&url, &["doctor"])).await;
    assert!(report.status == 1 && report.stdout.contains("+wait"), "{}{}", report.stdout, report.stderr);
}

#[tokio::test]
async fn top_and_ui_follow_a_failover() {
    let (watched, url) = start_sentinels().await;
    let mut screen = Screen::distlock(&["top"], &url, 24, 100);
    screen.wait_for(|text| text.contains("holders 0")).await;
    let page = Ui::start(&url, &[]).await;
    page.first_view().await;
    watched.fail_over().await;
    let url = format!("{url}&owner=pod-7");
    let arguments = ["run", "order:1", "--", "sh", "-c", "echo ready; exec sleep 1000"];
    let _held = Running::start(&mut distlock_at(&url, &arguments)).await;
    screen.wait_for(|text| text.contains("order:1") && text.contains("pod-7")).await;
    let view = page.view(|view| view["holders"] == 1).await;
    assert_eq!(view["rows"][0]["label"], "pod-7");
}
