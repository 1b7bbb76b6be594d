#[distributed_lock(key = "invoices", on_busy = skip, max_hold = "1h")]
async fn send_invoices(db: &PgPool, due: i64) -> Result<(), BoxError> {
    let next = "UPDATE customers SET retry_at = now() + interval '10 min' WHERE id = (
        SELECT id FROM customers WHERE served < $1 AND retry_at <= now() ORDER BY retry_at LIMIT 1 FOR UPDATE SKIP LOCKED
    ) RETURNING id, served";
    let save = "UPDATE customers SET served = $2, retry_at = now() WHERE id = $1 AND served < $2";
    while let Some((id, served)) = sqlx::query_as(next).bind(due).fetch_optional(db).await? {
        let served = jiff::Timestamp::from_second(served)?.in_tz("Europe/London")?;
        let due = "0 3 1 * *".parse::<croner::Cron>()?.find_next_occurrence(&served, false)?.timestamp().as_second();
        match send_report(id, due).await {
            Ok(()) => _ = query(save).bind(id).bind(due).execute(db).await?,
            Err(error) => tracing::error!(%error, id, "failed to send a report; retrying in 10 min"),
        }
        distlock::fail_if_draining()?;
    }
    Ok(())
}
