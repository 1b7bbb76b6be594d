//! What `connect` logs about a lock directory.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{PermissionsExt, symlink},
};

use distlock::LockManager;
use test_support::TempDir;
use tracing::Level;

use super::{recorder::Recorder, run};

#[test]
fn connect_logs_the_real_directory_and_warns_if_everyone_can_write_to_it() {
    let directory = TempDir::new();
    fs::create_dir(directory.locks()).unwrap();
    symlink("locks", directory.path().join("link")).unwrap();
    for (mode, warnings) in [(0o700, 0), (0o777, 1)] {
        fs::set_permissions(directory.locks(), Permissions::from_mode(mode)).unwrap();
        let (recorder, _recording) = Recorder::start();
        run(LockManager::connect(format!("file://{}/link?response_timeout=20s", directory.path().display())))
            .unwrap();

        let scope =
            recorder.events("locks only exclude the processes of this machine that use this directory");
        assert_eq!(
            (scope[0].level, scope[0].field("directory")),
            (Level::INFO, directory.locks().to_str().unwrap())
        );
        let is_reported = cfg!(any(target_os = "linux", target_os = "macos"));
        assert_eq!(scope[0].fields.contains_key("file_system"), is_reported);
        // In a container, there is also a warning about the file system.
        let mut found = recorder.events("unsafe lock directory");
        found.retain(|event| {
            event.level == Level::WARN && event.field("finding").contains("every user can write")
        });
        assert_eq!(found.len(), warnings);
    }
}
