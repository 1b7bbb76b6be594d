use distlock::{LockError, distributed_lock};
use futures_util::{StreamExt, stream};

async fn ship_all(orders: Vec<u64>) -> Result<(), Box<dyn std::error::Error>> {
    let mut results = stream::iter(orders).map(|id| tokio::spawn(ship(id))).buffer_unordered(10);
    while let Some(result) = results.next().await {
        print_label(result??).await;
    }
    Ok(())
}
