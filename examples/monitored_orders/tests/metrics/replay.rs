//! Results that cannot be replayed are counted.

use std::time::Duration;

use distlock::LockManager;

use crate::gauges::with_exporter;

#[test]
fn a_result_that_cannot_be_replayed_is_counted_when_it_is_written_and_when_it_is_read() {
    with_exporter(async |read| {
        let count =
            |stage| read(&format!("distlock_replay_failures_total{{template=\"t\",stage=\"{stage}\"}}"));
        let locks = LockManager::in_memory();
        // The first value is fine, the second does not deserialise, and the third is too large.
        for (key, value) in [("a", 1.0), ("b", f64::NAN), ("c", 1.234_567_89)] {
            for _ in 0..3 {
                let request = locks
                    .lock(key)
                    .template("t")
                    .once(Duration::from_secs(60))
                    .replay()
                    .without_fingerprint();
                let _ = request.max_replay_bytes(5).run_once(async { Ok::<_, ()>(value) }).await;
            }
        }
        assert_eq!((count("write"), count("read")), (Some(2.0), Some(4.0)));
    });
}
