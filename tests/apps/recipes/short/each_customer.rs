use std::time::Duration;

use distlock::{LockManager, distributed_lock};
use sqlx::{PgPool, query, query_scalar};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

fn start_reports(locks: &LockManager, db: PgPool) {
    locks.spawn_loop(Duration::from_secs(30), move || {
        let db = db.clone();
        async move { send_reports(&db, latest("0 8 * * MON")?).await }
    });
}

// ALTER TABLE customers ADD served bigint DEFAULT extract(epoch FROM now()), ADD retry_at timestamptz DEFAULT now()
#[distributed_lock(key = "reports", on_busy = skip, max_hold = "1h")]
async fn send_reports(db: &PgPool, due: i64) -> Result<(), BoxError> {
    // Setting the retry time first also gets past a customer that makes the job panic or hang.
    let next = "UPDATE customers SET retry_at = now() + interval '10 min' WHERE id = (
        SELECT id FROM customers WHERE served < $1 AND retry_at <= now() ORDER BY retry_at LIMIT 1 FOR UPDATE SKIP LOCKED
    ) RETURNING id";
    let save = "UPDATE customers SET served = $2, retry_at = now() WHERE id = $1 AND served < $2";
    while let Some(id) = query_scalar(next).bind(due).fetch_optional(db).await? {
        match send_report(id, due).await {
            Ok(()) => _ = query(save).bind(id).bind(due).execute(db).await?,
            Err(error) => tracing::error!(%error, id, "failed to send a report; retrying in 10 min"),
        }
        distlock::fail_if_draining()?;
    }
    Ok(())
}
