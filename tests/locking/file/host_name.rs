//! The host name in a holder's label.

use std::{fs, path::Path};

use test_support::TempDir;

use super::{child, connect};

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn the_label_has_the_host_name_without_the_files_that_only_linux_has() {
    if !child::has_own_mounts("host_name::the_label_has_the_host_name_without_the_files_that_only_linux_has")
    {
        return;
    }
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    child::shell(Path::new("/"), "mount -t tmpfs none /etc && mount -t tmpfs none /proc/sys/kernel");
    let directory = TempDir::new();
    let locks = connect(&directory).await;
    let _guard = locks.lock("k").acquire().await.unwrap();
    let label = locks.inspect("k").await.unwrap().unwrap().label.unwrap();
    assert!(host.starts_with(label.rsplit_once(':').unwrap().0), "{label} on {host}");
}
