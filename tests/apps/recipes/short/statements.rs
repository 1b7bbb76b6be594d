use distlock::distributed_lock;
use tokio_postgres::Client;

type Error = Box<dyn std::error::Error + Send + Sync>;

#[distributed_lock(key = "statements:{month}", once = "40d", wait = "1h", guard = lock)]
async fn issue_statements(client: &mut Client, month: &str) -> Result<(), Error> {
    let tx = client.transaction().await?;
    let insert = "INSERT INTO statements (account, month, cents) SELECT id, $1, cents FROM accounts";
    tx.execute(insert, &[&month]).await?;
    Ok(lock.commit_done(tx, ()).await?)
}
