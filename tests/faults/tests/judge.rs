//! The judge finds what it looks for, and accepts what is correct.

use std::time::Duration;

use faults::{
    judge::{
        Forgotten, Held, Term, judge, judge_readers, judge_terms,
        once::{self, Run, Skip},
    },
    simulate::{
        history::{EXEMPTIONS, Exemption, History, lock_name},
        plan::{Asks, Call, Plan, Wait},
        server::data::Data,
    },
};
use tokio::time::advance;

fn held(from: u64, to: u64) -> Held {
    Held { from, to, leased: from, ..Held::default() }
}

fn token(token: u64, asked: u64, from: u64) -> Held {
    Held { token, asked, ..held(from, from) }
}

#[test]
fn a_correct_history_is_clean() {
    let other = Held { key: 1, ..held(5, 15) };
    assert_eq!(judge(&[held(20, 30), held(0, 10), held(10, 20), other, held(12, 12)], &[]), []);
    // The tokens of calls that were made at the same time may come in either order, and 0 is none.
    assert_eq!(judge(&[token(1, 0, 4), token(3, 5, 20), token(2, 5, 30), token(0, 40, 50)], &[]), []);
}

#[test]
fn every_overlap_of_a_long_section_is_found() {
    let found = judge(&[held(0, 100), held(10, 20), held(30, 40), held(99, 110), held(110, 120)], &[]);
    assert_eq!(found.len(), 3);
    assert!(found.iter().all(|found| found.text.starts_with("two holders")), "{found:?}");
    assert_eq!((found[1].key, &found[1].times[..]), (0, &[0, 30][..]));
}

#[test]
fn a_reader_may_overlap_readers_but_no_writer() {
    let readers = [held(10, 50), held(20, 30)];
    let found = |writer: Held| judge_readers(&readers, &[writer], &[]).len();
    assert_eq!([held(0, 10), held(50, 60), held(25, 25), Held { key: 1, ..held(0, 60) }].map(found), [0; 4]);
    assert_eq!([held(0, 11), held(40, 45), held(0, 60)].map(found), [1, 1, 2]);

    let loss = Forgotten { key: 0, from: 35, to: 36, noticed: 60 };
    assert_eq!(judge_readers(&readers, &[held(40, 45)], &[loss]), []);
}

#[test]
fn a_reader_that_passes_an_earlier_writer_is_found() {
    let is_found = |waiter: &str, reader_waited_us: u64| {
        let plan = Plan { faults: Vec::new(), stops: Vec::new(), ..Plan::draw(0) };
        let (mut history, mut data) = (History::new(&plan, false), Data::default());
        data.now = 5_000_000;
        for (letter, member, score) in [('w', waiter, 4e6), ('s', "reader process-1", 9e6)] {
            let name = format!("{}\u{1f}{letter}", lock_name(0));
            data.change(name.as_bytes(), |members| members.insert(member.into(), score)).unwrap();
        }
        let request = format!("reader process-1 {reader_waited_us} 4000 0 0 channel");
        history.check_new_readers(&[request.into_bytes()], &data);
        !history.violations.is_empty()
    };
    let (writer, reader) = ("other process-2 0 4000 0 1 channel", "other process-2 0 4000 0 0 channel");
    assert!(is_found(writer, 0));
    assert!(!is_found(writer, 2_000_000), "the reader has waited longer");
    assert!(!is_found(reader, 0));
}

#[test]
fn tokens_that_do_not_rise_are_found() {
    assert_eq!(judge(&[token(2, 0, 10), token(1, 11, 20)], &[]).len(), 1);
    assert_eq!(judge(&[token(1, 0, 10), token(1, 0, 10)], &[]).len(), 1);
}

#[test]
fn a_forgotten_lock_explains_only_sections_that_cannot_know_of_it() {
    let overlaps = |first: Held, second: Held| {
        let forgotten = Forgotten { key: 0, from: 20, to: 30, noticed: 130 };
        judge(&[first, second], &[forgotten]).len()
    };
    assert_eq!(overlaps(held(0, 50), held(40, 60)), 0);
    // Another task of the process has handed its lease over.
    assert_eq!(overlaps(Held { leased: 0, ..held(35, 60) }, held(40, 140)), 0);
    // Its lease began after that, or it lasts for longer than a process can fail to notice.
    assert_eq!(overlaps(held(31, 50), held(40, 60)), 1);
    assert_eq!(overlaps(held(0, 131), held(40, 60)), 1);
    // Both were there before that.
    assert_eq!(overlaps(held(0, 50), held(10, 40)), 1);
}

#[test]
fn a_write_that_undoes_another_is_noticed() {
    let is_noticed = |tokens: [u64; 2]| {
        let plan = Plan::draw(0);
        let mut history = History::new(&plan, false);
        let calls = tokens.map(|token| {
            let id = history.call_started(1, None, &plan.tasks[0].2[0]);
            history.granted(id, 0, Some(token), 0, None);
            id
        });
        for id in calls {
            history.ended(id);
        }
        !history.violations.is_empty()
    };
    assert!(is_noticed([7, 7]));
    assert!(!is_noticed([7, 8]), "the resource refuses the first write");
    assert!(!is_noticed([8, 7]), "the resource refuses the second write");
}

#[test]
fn terms_whose_tokens_do_not_rise_are_found() {
    let found = |tokens: [u64; 2], forgotten: &[Forgotten]| {
        let terms = [Term { token: tokens[1], started: 20 }, Term { token: tokens[0], started: 10 }];
        judge_terms(0, &terms, forgotten).len()
    };
    assert_eq!([[1, 2], [2, 1], [1, 1], [0, 1]].map(|tokens| found(tokens, &[])), [0, 1, 1, 1]);
    let loss = Forgotten { key: 0, from: 5, to: 6, noticed: 25 };
    assert_eq!([[2, 1], [1, 1]].map(|tokens| found(tokens, &[loss])), [0, 1]);
    assert_eq!(found([2, 1], &[Forgotten { noticed: 15, ..loss }]), 1);
}

/// A run that succeeds after 10, is confirmed after 20, and has a window of 100.
fn run(started: u64) -> Run {
    let (succeeded, confirmed) = (Some(started + 10), Some(started + 20));
    Run { key: 0, id: started, started, succeeded, confirmed, window: 100 }
}

fn replay(run: u64, started: u64) -> Skip {
    Skip { key: 0, started, returned: started + 5, replayed: Some(run) }
}

#[test]
fn work_may_be_repeated_only_with_a_documented_reason() {
    let found = |runs: [Run; 2], skips: &[Skip], lost: &[Forgotten]| once::judge(&runs, skips, lost).len();
    assert_eq!(found([run(10), run(119)], &[], &[]), 1);
    assert_eq!(found([run(10), run(120)], &[], &[]), 0, "the window has elapsed");
    assert_eq!(found([run(10), Run { key: 1, ..run(50) }], &[], &[]), 0);

    let unconfirmed = [Run { confirmed: None, ..run(10) }, run(50)];
    assert_eq!(found(unconfirmed, &[], &[]), 0);
    assert_eq!(found(unconfirmed, &[replay(10, 30)], &[]), 1, "the replay proves that it was stored");
    assert_eq!(found(unconfirmed, &[replay(10, 55)], &[]), 0, "it may have been stored in the background");

    let loss = |from| [Forgotten { key: 0, from, to: from, noticed: from + 5 }];
    assert_eq!([0, 40, 60].map(|from| found([run(10), run(50)], &[], &loss(from))), [1, 0, 1]);
}

#[test]
fn a_failover_only_excuses_records_that_the_old_primary_may_not_have_replicated() {
    let found = |from, noticed| {
        let unreplicated = Forgotten { key: 0, from, to: from, noticed };
        once::judge_with_failovers(&[run(10), run(80)], &[], &[], &[unreplicated]).len()
    };
    assert_eq!([found(0, 15), found(25, 60)], [0, 0]);
    assert_eq!(found(35, 60), 1, "the record was stored and replicated earlier");
    assert_eq!(found(0, 5), 1, "the new primary has stored the record");
}

#[test]
fn a_skip_needs_a_successful_run_and_a_replay_the_latest_result() {
    let found = |runs: &[Run], skip: Skip| once::judge(runs, &[skip], &[]).len();
    let already_done = Skip { replayed: None, ..replay(0, 30) };
    assert_eq!(found(&[run(0)], already_done), 0);
    assert_eq!(found(&[Run { succeeded: None, confirmed: None, ..run(0) }], already_done), 1);
    assert_eq!(found(&[run(40)], already_done), 1);

    assert_eq!(found(&[run(0)], replay(0, 30)), 0);
    assert_eq!(found(&[run(0)], replay(7, 30)), 1, "no run has this result");
    assert_eq!(found(&[run(0)], Skip { key: 1, ..replay(0, 30) }), 1);
    assert_eq!(found(&[run(0), run(200)], replay(0, 230)), 1, "a newer result was stored");
    assert_eq!(found(&[run(0), run(200)], replay(0, 215)), 0, "the call started before that was known");
}

/// A call for key 0 in a schedule without faults. All times are in ms.
#[derive(Clone)]
struct Visit {
    call: Call,
    process: u32,
    started: u64,
    granted: Option<u64>,
    returned: u64,
    is_busy: bool,
}

impl Visit {
    fn served(started: u64, granted: u64, returned: u64) -> Self {
        let call = Call {
            key: 0,
            wait: Wait::Forever,
            at_least: 0,
            once: None,
            ..Plan::draw(0).tasks[0].2[0].clone()
        };
        Self { call, process: 1, started, granted: Some(granted), returned, is_busy: false }
    }

    fn cancelled(started: u64, returned: u64) -> Self {
        Self { granted: None, ..Self::served(started, 0, returned) }
    }

    fn busy(at: u64) -> Self {
        Self { is_busy: true, ..Self::cancelled(at, at + 2) }.with(|call| call.wait = Wait::None)
    }

    fn reader(self) -> Self {
        self.with(|call| call.shared = true)
    }

    fn with(mut self, change: impl FnOnce(&mut Call)) -> Self {
        change(&mut self.call);
        self
    }
}

/// A schedule without faults, in which a round trip takes 4 ms.
fn quiet_plan(permits: usize) -> Plan {
    Plan { faults: Vec::new(), stops: Vec::new(), latency: 1000, permits, ..Plan::draw(0) }
}

/// Returns how many of the visits waited or got `Busy` without a reason.
fn unexplained(permits: usize, visits: &[&Visit]) -> usize {
    let mut history = History::new(&quiet_plan(permits), false);
    for visit in visits {
        let id = history.call_started(visit.process, None, &visit.call);
        if visit.granted.is_some() {
            history.granted(id, 0, None, 0, None);
        }
        if visit.is_busy {
            history.busy(id);
        }
        history.returned(id, "");
        let record = &mut history.calls[id];
        record.started.at = visit.started * 1000;
        if let (Some(granted), Some(at)) = (&mut record.granted, visit.granted) {
            granted.when.at = at * 1000;
        }
        for end in record.ended.iter_mut().chain(&mut record.returned) {
            end.at = visit.returned * 1000;
        }
    }
    history.judge_waiting().len()
}

#[test]
fn a_waiter_that_sleeps_past_its_turn_is_found() {
    let holder = Visit::served(0, 0, 500);
    let (prompt, late) = (Visit::served(100, 510, 2000), Visit::served(100, 600, 2000));
    assert_eq!(unexplained(1, &[&holder, &prompt]), 0);
    assert_eq!(unexplained(1, &[&holder, &late]), 1);
    assert_eq!(unexplained(1, &[&holder, &Visit::cancelled(100, 600)]), 1, "it was never served");
    assert_eq!(
        unexplained(1, &[&holder, &late, &Visit::served(200, 2000, 2000)]),
        2,
        "both were kept waiting"
    );
    assert_eq!(unexplained(1, &[&holder.clone().with(|call| call.at_least = 590), &late]), 0);
    assert_eq!(unexplained(1, &[&holder.clone().with(|call| call.key = 1), &prompt]), 1);

    assert_eq!(unexplained(2, &[&holder, &prompt]), 1, "a permit was free");
    assert_eq!(unexplained(2, &[&holder, &Visit::served(0, 0, 900), &prompt]), 0);
    assert_eq!(unexplained(1, &[&holder.reader(), &prompt.reader()]), 1, "readers share the key");
}

#[tokio::test(start_paused = true)]
async fn a_call_that_starts_long_after_its_hand_over_is_found() {
    for (delay_ms, violations) in [(10, 0), (100, 1)] {
        let (mut history, mut data) = (History::new(&quiet_plan(1), false), Data::default());
        let id = history.call_started(1, None, &Visit::served(0, 0, 0).call);
        data.set(lock_name(0).as_bytes(), b"owner".to_vec(), Some(30_000));
        data.version += 1;
        history.server_changed(&data);
        advance(Duration::from_millis(delay_ms)).await;
        history.granted(id, 0, None, 0, Some((b"owner".to_vec(), 30_000_000)));
        assert_eq!(history.violations.len(), violations, "{:?}", history.violations);
    }
}

#[test]
fn a_reader_may_wait_behind_a_writer_for_as_long_as_documented() {
    let (holder, writer) = (Visit::served(0, 0, 9000).reader(), Visit::cancelled(100, 500));
    let reader = |granted| Visit::served(200, granted, 9000).reader();
    assert_eq!(unexplained(1, &[&holder, &writer, &reader(1700)]), 0);
    assert_eq!(unexplained(1, &[&holder, &writer, &reader(1800)]), 1);
    assert_eq!(
        unexplained(1, &[&holder, &Visit::cancelled(300, 500), &reader(500)]),
        1,
        "the reader was first"
    );

    let heir = Visit::cancelled(400, 8000);
    assert_eq!(unexplained(1, &[&holder, &writer, &heir, &reader(4100)]), 0);
    assert_eq!(unexplained(1, &[&holder, &writer, &heir, &reader(4200)]), 1);
    assert_eq!(unexplained(1, &[&holder, &writer, &Visit { process: 2, ..heir }, &reader(4100)]), 1);
}

#[test]
fn a_call_for_all_keys_excuses_a_wait_only_while_its_later_key_is_held() {
    let holder = |returned| Visit::served(0, 0, returned).with(|call| call.key = 1);
    let all_keys = Visit::served(100, 500, 600).with(|call| call.asks = Asks::AllKeys);
    let waiter = Visit::served(200, 600, 700);
    assert_eq!(unexplained(1, &[&holder(500), &all_keys, &waiter]), 0);
    assert_eq!(unexplained(1, &[&holder(300), &all_keys, &waiter]), 2);
}

#[test]
fn a_busy_without_a_reason_is_found() {
    let holder = Visit::served(100, 100, 500);
    let found = |process| {
        [50, 300, 510, 600].map(|at| unexplained(1, &[&holder, &Visit { process, ..Visit::busy(at) }]))
    };
    assert_eq!(found(2), [1, 0, 0, 1], "before the hold, during it, during the release, and after it");
    assert_eq!(found(1), [1, 0, 1, 1], "a manager's own release is no reason");
    assert_eq!(unexplained(1, &[&holder.clone().with(|call| call.at_least = 600), &Visit::busy(600)]), 0);
    assert_eq!(unexplained(1, &[&Visit::busy(300), &Visit::busy(300)]), 2, "they do not excuse each other");
    assert_eq!(unexplained(1, &[&Visit::cancelled(290, 295), &Visit::busy(300)]), 0);

    let timed_out = |wait| Visit { returned: 400, ..Visit::busy(300) }.with(|call| call.wait = wait);
    let waits = [Wait::For(100), Wait::For(101), Wait::Forever];
    assert_eq!(waits.map(|wait| unexplained(1, &[&holder, &timed_out(wait)])), [0, 1, 1]);
}

#[test]
fn a_busy_semaphore_needs_a_reason_for_every_permit_and_a_busy_reader_needs_a_writer() {
    let (holder, busy) = (Visit::served(0, 0, 500), Visit::busy(300));
    assert_eq!(unexplained(2, &[&holder, &busy]), 1);
    assert_eq!(unexplained(2, &[&holder, &holder, &busy]), 0);
    assert_eq!(unexplained(2, &[&holder, &Visit::served(295, 330, 400), &busy]), 0, "promised to a waiter");
    assert_eq!(unexplained(2, &[&holder, &Visit::served(301, 336, 400), &busy]), 1, "that waiter came later");

    let (holder, busy) = (holder.reader(), busy.reader());
    assert_eq!(unexplained(1, &[&holder, &busy]), 1);
    assert_eq!(unexplained(1, &[&holder, &Visit::served(100, 500, 600), &busy]), 0);
}

#[test]
fn a_large_semaphore_may_overlook_only_an_expired_permit() {
    // This seed leaves permits 0 and 64 to the calls.
    let (other, waiter) = (Visit::served(0, 0, 9000), Visit::served(100, 600, 700));
    let expired = Visit::served(0, 0, 10).with(|call| call.at_least = 500);
    assert_eq!(unexplained(65, &[&other, &expired, &waiter]), 0);
    assert_eq!(unexplained(65, &[&other, &Visit::served(0, 0, 500), &waiter]), 1);
    assert_eq!(unexplained(2, &[&other, &expired, &waiter]), 1);
}

/// A holder that waits, runs, and is cancelled in a schedule without faults. All times are in ms.
struct Cancellation {
    call: Call,
    waits: u64,
    runs: u64,
}

impl Cancellation {
    const OWNER: &[u8] = b"018bcfe5-6800-8126-9822-15ae78efb976 process-1";
    const PLACEHOLDER: &[u8] = b"018bcfe5-6800-8126-98dd-ea5100000000 process-1";

    fn new(lock_delay: Option<u64>, ttl: u64, waits: u64, runs: u64) -> Self {
        Self { call: Call { lock_delay, ttl, ..Visit::served(0, 0, 0).call }, waits, runs }
    }

    /// Returns the history and the server's data just after the cancellation.
    async fn play(&self) -> (History, Data) {
        let (mut history, mut data) = (History::new(&quiet_plan(1), false), Data::default());
        let id = history.call_started(1, None, &self.call);
        advance(Duration::from_millis(self.waits)).await;
        let expiry = self.waits + self.call.ttl;
        let on_server = Some((Self::OWNER.to_vec(), expiry * 1000));
        set_lock(&mut history, &mut data, Self::OWNER, expiry);
        history.granted(id, 0, None, self.call.ttl * 1000, on_server.clone());
        advance(Duration::from_millis(self.runs)).await;
        history.cancelled(id, on_server);
        history.returned(id, "dropped");
        (history, data)
    }

    /// Whether another call may be granted the key so long after the cancellation.
    async fn allows_grant_after(&self, ms: u64) -> bool {
        let (mut history, _) = self.play().await;
        advance(Duration::from_millis(ms)).await;
        let id = history.call_started(2, None, &self.call);
        history.granted(id, 0, None, 1000, Some((b"other".to_vec(), history.now() + 1000)));
        history.violations.is_empty()
    }

    /// Whether the release may keep the key for so long.
    async fn allows_keeping_for(&self, ms: u64) -> bool {
        let (mut history, mut data) = self.play().await;
        set_lock(&mut history, &mut data, Self::PLACEHOLDER, self.waits + self.runs + ms);
        history.violations.is_empty()
    }
}

fn set_lock(history: &mut History, data: &mut Data, owner: &[u8], expiry_ms: u64) {
    data.now = history.now();
    data.set(lock_name(0).as_bytes(), owner.to_vec(), Some(expiry_ms));
    data.version += 1;
    history.server_changed(data);
}

#[tokio::test(start_paused = true)]
async fn a_lock_delay_that_is_too_short_or_too_long_is_found() {
    let cases = [
        ("the default", Cancellation::new(None, 30_000, 0, 100), 4000),
        ("an explicit delay", Cancellation::new(Some(300), 30_000, 0, 100), 300),
        ("the rest of the lease", Cancellation::new(None, 2000, 0, 100), 1900),
        ("a wait longer than the run", Cancellation::new(None, 30_000, 101, 100), 400),
        ("a wait as long as the run", Cancellation::new(None, 30_000, 100, 100), 4000),
    ];
    for (case, holder, delay) in cases {
        let granted = [holder.allows_grant_after(delay - 2).await, holder.allows_grant_after(delay).await];
        let kept = [holder.allows_keeping_for(delay).await, holder.allows_keeping_for(delay + 2).await];
        assert_eq!((granted, kept), ([false, true], [true, false]), "{case}");
    }
    let without_delay = Cancellation::new(Some(0), 30_000, 0, 100);
    assert!(without_delay.allows_grant_after(0).await);
    assert!(!without_delay.allows_keeping_for(2).await);
}

#[test]
fn every_exemption_quotes_the_manual() {
    for Exemption { page, sentence, .. } in EXEMPTIONS {
        let text = std::fs::read_to_string(mutations::root().join("docs").join(page)).unwrap();
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(text.contains(sentence), "docs/{page} no longer says: {sentence}");
    }
}
