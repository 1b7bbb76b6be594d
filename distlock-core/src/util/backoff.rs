//! Capped exponential backoff, with optional jitter to keep many clients from retrying in lockstep.

use std::time::Duration;

use crate::util::sys;

/// The backoff state of one task.
#[derive(Debug, Clone)]
pub(crate) struct Backoff {
    /// The next delay, before jitter.
    next: Duration,
    longest: Duration,
    /// The largest fraction of a delay, from 0 to 1, that jitter can remove.
    jitter: f64,
}

impl Backoff {
    /// The backoff for retrying a failed command.
    pub(crate) const AFTER_FAILURE: Self = Self::new(Duration::from_millis(10), Duration::from_secs(1));

    /// Creates a backoff that starts at `first` and doubles up to `longest`, without jitter.
    pub(crate) const fn new(first: Duration, longest: Duration) -> Self {
        Self { next: first, longest, jitter: 0.0 }
    }

    /// Shortens each delay by a random fraction of up to `jitter`.
    pub(crate) const fn with_jitter(mut self, jitter: f64) -> Self {
        self.jitter = jitter;
        self
    }

    /// Returns the current delay, and doubles the next one.
    pub(crate) fn next_delay(&mut self) -> Duration {
        let full = self.next;
        self.next = full.saturating_mul(2).min(self.longest);
        if self.jitter == 0.0 { full } else { full.mul_f64(1.0 - self.jitter * sys::fraction()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_longest() {
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(35));
        let delays: Vec<_> = (0..4).map(|_| backoff.next_delay().as_millis()).collect();
        assert_eq!(delays, [10, 20, 35, 35]);
    }

    #[test]
    fn jitter_only_shortens_a_delay_and_by_its_part_at_most() {
        for _ in 0..1000 {
            let delay = Backoff::new(Duration::from_millis(100), Duration::MAX).with_jitter(0.5).next_delay();
            assert!((Duration::from_millis(50)..=Duration::from_millis(100)).contains(&delay), "{delay:?}");
        }
    }
}
