use std::path::PathBuf;

use distlock::distributed_lock;
use tokio::process::Command;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

#[distributed_lock(key = "convert", permits = 2, wait = "10s", detach, max_hold = "1m")]
async fn convert(input: PathBuf, output: PathBuf) -> Result<(), BoxError> {
    let status = Command::new(CONVERTER).arg(input).arg(output).kill_on_drop(true).status().await?;
    if status.success() { Ok(()) } else { Err(format!("the converter failed: {status}").into()) }
}
