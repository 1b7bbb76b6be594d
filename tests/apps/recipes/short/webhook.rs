use axum::{Json, http::StatusCode};
use distlock::distributed_lock;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

#[derive(serde::Deserialize)]
struct Event {
    id: String,
    order_id: u64,
}

async fn receive(Json(event): Json<Event>) -> StatusCode {
    match handle(event).await {
        Ok(()) => StatusCode::OK,
        // The work failed, a key is busy, the lock was lost, or the lock server is unavailable.
        Err(error) => {
            tracing::warn!(%error, "the sender must retry");
            StatusCode::SERVICE_UNAVAILABLE
        }
    }
}

#[distributed_lock(key = "webhook:{event.id}", once = "4d", on_done = skip, detach, max_hold = "1m")]
#[distributed_lock(key = "order:{event.order_id}", wait = "5s")]
async fn handle(event: Event) -> Result<(), BoxError> {
    // Log here too, because `receive` is dropped if the sender disconnects.
    ship(event.order_id).await.inspect_err(|error| tracing::error!(%error, event.id, "failed to handle the event"))
}
