//! Finds violations. It reads only the workers' tables and reports, and none of distlock's tables.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use test_support::PostgresServer;
use tokio_postgres::{Client, types::ToSql};

use super::worker::{LEVELS, TABLES};

/// Two writes of the same balance: one holder read the balance, and another wrote before that holder
/// committed.
const STALE_WRITES: &str = "
    SELECT format('account %s, balance %s', account, balance) FROM ledger
    GROUP BY account, balance HAVING count(*) > 1";

/// A write whose token is not above the tokens of all earlier writes. Two writes of the same balance have no
/// order, so they are not compared.
const MISORDERED_TOKENS: &str = "
    SELECT format('account %s, balance %s', account, balance) FROM (
        SELECT *, max(token) OVER (
            PARTITION BY account ORDER BY balance RANGE BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING
        ) AS earlier FROM ledger
    ) AS writes WHERE token <= earlier";

/// A reader that committed although a writer changed the balance under it.
const TORN_READS: &str = "
    SELECT format('account %s, balance %s', account, first_balance) FROM reads WHERE first_balance <> second_balance";

const REPEATED_JOBS: &str = "SELECT format('job %s', job) FROM runs GROUP BY job HAVING count(*) > 1";

/// The jobs in `$1` that have not run.
const LOST_JOBS: &str = "
    SELECT format('job %s', job) FROM (SELECT unnest($1::bigint[]) EXCEPT SELECT job FROM runs) AS lost (job)";

/// The events that count each version's commits.
pub(crate) const OLD_COMMITS: &str = "commits of old workers";
pub(crate) const NEW_COMMITS: &str = "commits of new workers";

/// The events that the workers and the schedule have reported.
#[derive(Default)]
pub(crate) struct History {
    counts: BTreeMap<String, u32>,
    /// The jobs that a worker has committed, or has skipped because of `LockError::AlreadyDone`.
    finished_jobs: BTreeSet<i64>,
}

impl History {
    pub(crate) fn record(&mut self, event: &str) {
        if let Some(job) = event.strip_prefix("finished ") {
            self.finished_jobs.insert(job.parse().unwrap());
        } else {
            *self.counts.entry(event.to_owned()).or_default() += 1;
        }
    }
}

pub(crate) struct Verdict {
    pub(crate) stale_writes: Vec<String>,
    misordered_tokens: Vec<String>,
    torn_reads: Vec<String>,
    pub(crate) repeated_jobs: Vec<String>,
    lost_jobs: Vec<String>,
    counts: BTreeMap<String, u32>,
}

impl Verdict {
    pub(crate) async fn new(history: &History, database: &Client) -> Self {
        let finished: Vec<_> = history.finished_jobs.iter().copied().collect();
        let find = async |query: &str, parameters: &[&(dyn ToSql + Sync)]| {
            let rows = database.query(query, parameters).await.unwrap();
            rows.iter().map(|row| row.get(0)).collect::<Vec<String>>()
        };
        Self {
            stale_writes: find(STALE_WRITES, &[]).await,
            misordered_tokens: find(MISORDERED_TOKENS, &[]).await,
            torn_reads: find(TORN_READS, &[]).await,
            repeated_jobs: find(REPEATED_JOBS, &[]).await,
            lost_jobs: find(LOST_JOBS, &[&finished]).await,
            counts: history.counts.clone(),
        }
    }

    fn violations(&self) -> [(&str, &[String]); 5] {
        [
            ("stale writes", &self.stale_writes),
            ("fencing tokens out of order", &self.misordered_tokens),
            ("torn reads", &self.torn_reads),
            ("repeated jobs", &self.repeated_jobs),
            ("lost jobs", &self.lost_jobs),
        ]
    }

    pub(crate) fn is_clean(&self) -> bool {
        self.violations().iter().all(|(_, found)| found.is_empty())
    }

    pub(crate) fn has_commits_of_both_versions(&self) -> bool {
        [OLD_COMMITS, NEW_COMMITS]
            .iter()
            .all(|&event| self.counts.get(event).is_some_and(|&count| count >= 30))
    }

    /// Returns whether enough writes and jobs were committed and rejected, with some in every isolation
    /// level, and whether readers and both ranges of permits took part.
    pub(crate) fn is_meaningful(&self) -> bool {
        let count = |event: String| self.counts.get(&event).copied().unwrap_or(0);
        let has_readers =
            count("reads: committed".to_owned()) >= 10 && count("reads: rejected".to_owned()) > 0;
        let has_permits =
            ["low", "high"].iter().all(|range| count(format!("{range} permits: committed")) >= 10);
        has_readers
            && has_permits
            && ["writes", "jobs"].iter().all(|kind| {
                [("committed", 30), ("rejected", 10)].iter().all(|(outcome, minimum)| {
                    let counts = LEVELS.map(|level| count(format!("{kind}, {level}: {outcome}")));
                    !counts.contains(&0) && counts.iter().sum::<u32>() >= *minimum
                })
            })
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, found) in self.violations() {
            write!(f, "\n{:>6} {name}", found.len())?;
            if let Some(example) = found.first() {
                write!(f, ", such as {example}")?;
            }
        }
        self.counts.iter().try_for_each(|(event, count)| write!(f, "\n{count:>6} {event}"))
    }
}

#[tokio::test]
async fn the_judge_finds_each_kind_of_violation() {
    let server = PostgresServer::start();
    server.execute(TABLES).await;
    let rows =
        "INSERT INTO ledger VALUES (0, 1, 10), (0, 2, 20), (0, 2, 30), (1, 1, 5), (1, 2, 9), (1, 3, 8);
        INSERT INTO reads VALUES (0, 1, 1), (1, 2, 3);
        INSERT INTO runs VALUES (0), (1), (1), (3)";
    server.execute(rows).await;
    let mut history = History::default();
    for job in 0..4 {
        history.record(&format!("finished {job}"));
    }
    let verdict = Verdict::new(&history, &server.client().await).await;
    assert_eq!(verdict.stale_writes, ["account 0, balance 2"]);
    assert_eq!(verdict.misordered_tokens, ["account 1, balance 3"]);
    assert_eq!(verdict.torn_reads, ["account 1, balance 2"]);
    assert_eq!(verdict.repeated_jobs, ["job 1"]);
    assert_eq!(verdict.lost_jobs, ["job 2"]);
    assert!(!verdict.is_clean() && !verdict.is_meaningful());
}
