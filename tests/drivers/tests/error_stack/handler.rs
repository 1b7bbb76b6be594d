use distlock::{LockError, distributed_lock};
use error_stack::Report;

#[derive(Debug, thiserror::Error)]
enum ApiError {
    #[error("the request is already in progress")]
    InProgress,
    #[error("internal error")]
    Internal,
}

fn lock_failed<T>(error: LockError) -> Result<T, Report<ApiError>> {
    let context = match error {
        LockError::Busy { .. } => ApiError::InProgress,
        _ => ApiError::Internal,
    };
    Err(Report::new(error).change_context(context))
}

#[distributed_lock(key = "order:{order_id}", on_error = lock_failed)]
async fn fulfil(order_id: u64) -> Result<String, Report<ApiError>> {
    Ok(format!("order {order_id} is fulfilled"))
}
