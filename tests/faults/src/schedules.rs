//! Runs schedules, each from a seed, and reports those that broke a promise.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use crate::{Outcome, options::Options};

/// Which schedules run.
#[derive(Clone, Copy)]
pub struct Choice {
    /// The seeds that come before the others.
    pub first: &'static [u64],
    pub from: u64,
    pub seeds: u64,
    /// No schedule begins after this time.
    pub lasts: Duration,
    pub threads: usize,
    pub trace: bool,
    pub keep_going: bool,
}

impl Choice {
    /// The names of the options.
    pub const OPTIONS: &str =
        "`--seeds N`, `--from S`, `--seconds N`, `--threads N`, `--trace` and `--keep-going`";

    /// Reads the options. Without `--seeds` and `--seconds`, as many schedules run as `usual` says.
    ///
    /// # Errors
    /// A value is missing or not a number.
    pub fn read(options: &mut Options, usual: u64) -> Outcome<Self> {
        let seconds = options.number("--seconds")?;
        let threads = options.number("--threads")?.and_then(|number| usize::try_from(number).ok());
        Ok(Self {
            first: &[],
            from: options.number("--from")?.unwrap_or(0),
            seeds: options.number("--seeds")?.unwrap_or(if seconds.is_some() { u64::MAX } else { usual }),
            lasts: seconds.map_or(Duration::MAX, Duration::from_secs),
            threads: threads.unwrap_or_else(|| thread::available_parallelism().map_or(1, usize::from)).max(1),
            trace: options.flag("--trace"),
            keep_going: options.flag("--keep-going"),
        })
    }
}

/// What a schedule has shown.
#[derive(Debug, Default, PartialEq)]
pub struct Report {
    /// Each promise that was broken.
    pub violations: Vec<String>,
    /// All that has happened, if it was wanted.
    pub lines: Vec<String>,
    /// What is added up over all schedules.
    pub counts: Vec<(&'static str, u64)>,
    /// Of what the longest time counts, in us.
    pub longest: Vec<(&'static str, u64)>,
}

/// The sums over all schedules.
#[derive(Default)]
pub struct Sums {
    pub schedules: u64,
    pub counts: BTreeMap<&'static str, u64>,
    /// Each with its seed.
    pub longest: BTreeMap<&'static str, (u64, u64)>,
    /// The seeds of schedules that broke a promise.
    pub failed: Vec<u64>,
    took: Duration,
}

/// Runs the schedules, and prints what a schedule has shown that broke a promise. The first such one is the
/// last, unless the choice says otherwise.
pub fn run_all(choice: &Choice, run: impl Fn(u64, bool) -> Report + Sync) -> Sums {
    run_some(choice, |_| true, run)
}

/// Like [`run_all`], but skips the seeds that are not wanted.
pub fn run_some(
    choice: &Choice,
    is_wanted: impl Fn(u64) -> bool + Sync,
    run: impl Fn(u64, bool) -> Report + Sync,
) -> Sums {
    let began = Instant::now();
    let (next, is_over, sums) = (AtomicU64::new(0), AtomicBool::new(false), Mutex::new(Sums::default()));
    let work = || {
        while !is_over.load(Ordering::Relaxed) && began.elapsed() < choice.lasts {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= choice.seeds {
                return;
            }
            let first = usize::try_from(number).ok().and_then(|number| choice.first.get(number));
            let seed = first.copied().unwrap_or(choice.from + number);
            if !is_wanted(seed) {
                continue;
            }
            let report = run(seed, choice.trace);
            if !report.violations.is_empty() && !choice.keep_going {
                is_over.store(true, Ordering::Relaxed);
            }
            sums.lock().unwrap_or_else(PoisonError::into_inner).add(seed, &report);
        }
    };
    thread::scope(|scope| {
        for _ in 0..choice.threads {
            scope.spawn(work);
        }
    });
    let sums = sums.into_inner().unwrap_or_else(PoisonError::into_inner);
    Sums { took: began.elapsed(), ..sums }
}

impl Sums {
    fn add(&mut self, seed: u64, report: &Report) {
        self.schedules += 1;
        for (what, count) in &report.counts {
            *self.counts.entry(what).or_default() += count;
        }
        for (what, time) in &report.longest {
            let longest = self.longest.entry(what).or_default();
            *longest = (*longest).max((*time, seed));
        }
        report.lines.iter().for_each(|line| println!("{line}"));
        if !report.violations.is_empty() {
            self.failed.push(seed);
            println!("seed {seed}:");
            report.violations.iter().take(5).for_each(|violation| println!("  {violation}"));
        }
    }
}

impl fmt::Display for Sums {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} schedules in {:.1} s", self.schedules, self.took.as_secs_f64())?;
        self.counts.iter().try_for_each(|(what, count)| write!(f, ", {count} {what}"))?;
        for (what, (longest, seed)) in &self.longest {
            write!(f, "\nlongest time that a key was {what}: {} ms (seed {seed})", longest / 1000)?;
        }
        if !self.failed.is_empty() {
            write!(f, "\nfailed: {:?}; `--from SEED --seeds 1 --trace` shows one step by step", self.failed)?;
        }
        Ok(())
    }
}
