use diesel::{sql_query, sql_types::{BigInt, Text}};
use diesel_async::{AsyncConnection, AsyncPgConnection, RunQueryDsl, pooled_connection::bb8::Pool};
use distlock::distributed_lock;

type Error = Box<dyn std::error::Error + Send + Sync>;

/// Call this at startup. It fails unless the locks are in this database.
#[distributed_lock(key = "check-database", shared, guard = lock)]
async fn check_database(pool: &Pool<AsyncPgConnection>) -> Result<(), Error> {
    let mut db = pool.get().await?;
    sql_query("SELECT distlock.check($1)").bind::<Text, _>(lock.ticket()).execute(&mut db).await?;
    Ok(())
}

#[distributed_lock(key = "account:{id}", wait = "5s", guard = lock)]
async fn deposit(pool: &Pool<AsyncPgConnection>, id: i64, cents: i64) -> Result<(), Error> {
    let mut db = pool.get().await?;
    db.transaction::<_, Error, _>(async move |tx| {
        let update = sql_query("UPDATE accounts SET cents = cents + $2 WHERE id = $1");
        update.bind::<BigInt, _>(id).bind::<BigInt, _>(cents).execute(tx).await?;
        sql_query("SELECT distlock.check($1)").bind::<Text, _>(lock.ticket()).execute(tx).await?;
        Ok(())
    })
    .await
}

#[distributed_lock(key = "deposit:{id}:{key}", once = "24h", wait = "5s", replay = "{cents}", guard = lock)]
#[distributed_lock(key = "account:{id}", wait = "5s")]
async fn deposit_once(pool: &Pool<AsyncPgConnection>, id: i64, key: &str, cents: i64) -> Result<(), Error> {
    let mut db = pool.get().await?;
    db.transaction::<_, Error, _>(async move |tx| {
        let update = sql_query("UPDATE accounts SET cents = cents + $2 WHERE id = $1");
        update.bind::<BigInt, _>(id).bind::<BigInt, _>(cents).execute(tx).await?;
        sql_query("SELECT distlock.done($1, 'null')").bind::<Text, _>(lock.done_ticket()).execute(tx).await?;
        Ok(())
    })
    .await
}

#[distributed_lock(key = "statements:{month}", once = "40d", wait = "1h", guard = lock)]
async fn issue_statements(pool: &Pool<AsyncPgConnection>, month: &str) -> Result<(), Error> {
    let mut db = pool.get().await?;
    db.transaction::<_, Error, _>(async move |tx| {
        let insert = "INSERT INTO statements (account, month, cents) SELECT id, $1, cents FROM accounts";
        sql_query(insert).bind::<Text, _>(month).execute(tx).await?;
        sql_query("SELECT distlock.done($1)").bind::<Text, _>(lock.done_ticket()).execute(tx).await?;
        Ok(())
    })
    .await
}
