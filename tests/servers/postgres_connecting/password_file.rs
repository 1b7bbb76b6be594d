use distlock::{LockError, LockManager};
use std::path::PathBuf;

pub(crate) async fn connect(url: &str, password_file: PathBuf) -> Result<LockManager, LockError> {
    let read_password = move || {
        let path = password_file.clone();
        async move {
            let password = tokio::fs::read_to_string(path).await?;
            Ok::<_, std::io::Error>(password.trim_end().to_owned())
        }
    };
    LockManager::builder().url(url).password_callback(read_password).connect().await
}
