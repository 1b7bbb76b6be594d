use axum::{Json, extract::State};
use distlock::{LockError, LockManager};
use serde_json::{Value, json};

async fn nightly_status(State(locks): State<LockManager>) -> Result<Json<Value>, LockError> {
    let status = locks.job_status("nightly").await?.map(|job| json!({
        "finished": job.finished.map(|time| time.timestamp().to_string()),
        "due": job.due.timestamp().to_string(),
        "last_seen": job.last_seen.timestamp().to_string(),
    }));
    Ok(Json(json!(status)))
}
