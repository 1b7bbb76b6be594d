use distlock::distributed_lock;
use sqlx::{Acquire, PgTransaction};

type Error = Box<dyn std::error::Error + Send + Sync>;

#[distributed_lock(key = "deposit:{id}:{key}", once = "24h", wait = "10s", replay = "{amount}", guard = lock)]
#[distributed_lock(key = "account:{id}", wait = "10s")]
async fn deposit(tx: &mut PgTransaction<'_>, id: i64, key: &str, amount: i64) -> Result<(), Error> {
    let mut savepoint = tx.begin().await?;
    let select = sqlx::query_scalar("SELECT cents FROM accounts WHERE id = $1");
    let cents: i64 = select.bind(id).fetch_one(&mut *savepoint).await?;
    let update = sqlx::query("UPDATE accounts SET cents = $2 WHERE id = $1");
    update.bind(id).bind(cents + amount).execute(&mut *savepoint).await?;
    Ok(lock.commit_done(savepoint, ()).await?) // the caller commits `tx`
}
