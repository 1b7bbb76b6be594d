//! The code of `docs/cron.md` around its nightly job: the job's tests, the status endpoint, and the conversions of `due`.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

include!("short/nightly_job.rs");
include!("short/nightly_job_tests.rs");

#[derive(Clone)]
struct Database(Arc<AtomicUsize>);

impl Database {
    fn with_old_rows(count: usize) -> Self {
        Self(Arc::new(count.into()))
    }

    fn old_rows(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

async fn delete_old_rows(db: &Database, _due: &ZonedDateTime) -> io::Result<bool> {
    tokio::task::yield_now().await;
    db.0.store(db.old_rows().saturating_sub(1), Ordering::Relaxed);
    Ok(db.old_rows() > 0)
}

mod status {
    use axum::{Router, body::Body, http::Request, routing::get};
    use distlock::store::MemoryStore;
    use http_body_util::BodyExt;
    use tokio::time::sleep;
    use tower::ServiceExt;

    use super::{Database, HOUR, start_nightly_job};
    use crate::recipes::cron_clock;

    include!("short/job_status.rs");

    async fn get_status(locks: &LockManager) -> Value {
        let router = Router::new().route("/", get(nightly_status)).with_state(locks.clone());
        let response = router.oneshot(Request::new(Body::empty())).await.unwrap();
        assert_eq!(response.status(), 200);
        serde_json::from_slice(&response.into_body().collect().await.unwrap().to_bytes()).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn another_service_sees_the_last_and_the_next_run() {
        let store = MemoryStore::new();
        let [worker, api] = [(); 2].map(|()| LockManager::builder().store(store.clone()).build().unwrap());
        assert_eq!(get_status(&api).await, Value::Null);

        cron_clock::set("2026-07-01T12:00:00Z");
        worker.set_cron_clock(cron_clock::micros);
        start_nightly_job(&worker, Database::with_old_rows(1)).unwrap();
        sleep(HOUR).await;
        let status = get_status(&api).await;
        assert_eq!((&status["finished"], &status["due"]), (&Value::Null, &json!("2026-07-02T02:00:00Z")));

        sleep(24 * HOUR).await;
        let status = get_status(&api).await;
        assert_eq!(status["finished"], "2026-07-02T02:00:00Z");
        assert_eq!(status["due"], "2026-07-03T02:00:00Z");
        status["last_seen"].as_str().unwrap().parse::<jiff::Timestamp>().unwrap();
    }
}

mod conversions {
    use chrono::DateTime;
    use sqlx::{Connection, PgConnection};
    use test_support::PostgresServer;
    use time::OffsetDateTime;

    /// Evaluates an expression, after checking that the page has it.
    macro_rules! from_page {
        ($code:expr) => {{
            let [page, code] = [include_str!("../../../docs/cron.md"), stringify!($code)]
                .map(|text| text.replace(char::is_whitespace, ""));
            assert!(page.contains(&format!("`{code}`")), "docs/cron.md lacks `{code}`");
            $code
        }};
    }

    /// In UTC, this is 23:30 on the day before.
    fn due() -> jiff::ZonedDateTime {
        "2027-07-09T00:30[Europe/London]".parse().unwrap()
    }

    #[test]
    fn chrono_and_time_get_the_same_instant_in_utc() {
        let due = due();
        let chrono = from_page!(DateTime::from_timestamp(due.timestamp().as_second(), 0).unwrap());
        assert_eq!(chrono.to_string(), "2027-07-08 23:30:00 UTC");
        let time = from_page!(OffsetDateTime::from_unix_timestamp(due.timestamp().as_second()).unwrap());
        assert_eq!((time.date().to_string().as_str(), time.to_hms()), ("2027-07-08", (23, 30, 0)));
    }

    #[tokio::test]
    async fn sqlx_gets_the_instant_and_the_local_date() {
        let (server, due) = (PostgresServer::start(), due());
        let mut db = PgConnection::connect(&server.url()).await.unwrap();
        let instant = sqlx::query_scalar("SELECT (to_timestamp($1) AT TIME ZONE 'UTC')::text")
            .bind(from_page!(due.timestamp().as_second()));
        let instant: String = instant.fetch_one(&mut db).await.unwrap();
        assert_eq!(instant, "2027-07-08 23:30:00");
        let date = sqlx::query_scalar("SELECT $1::date::text").bind(from_page!(due.date().to_string()));
        let date: String = date.fetch_one(&mut db).await.unwrap();
        assert_eq!(date, "2027-07-09");
    }
}
