//! A temporary directory, for the `file://` store.

use std::{
    env,
    fs::{self, Permissions},
    io::ErrorKind,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process,
    sync::atomic::{AtomicU32, Ordering},
};

/// An empty directory that every user may enter. It is removed on drop.
pub struct TempDir(PathBuf);

impl TempDir {
    /// Creates the directory.
    ///
    /// # Panics
    /// If it cannot be created.
    #[must_use]
    #[expect(clippy::new_without_default, reason = "a default value should not create files")]
    pub fn new() -> Self {
        let path = create_directory().canonicalize().expect("a temporary directory");
        fs::set_permissions(&path, Permissions::from_mode(0o755)).expect("the directory's mode");
        Self(path)
    }

    /// Returns the directory's path, which has no symbolic links.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the path of a lock directory inside this directory, without creating it.
    #[must_use]
    pub fn locks(&self) -> PathBuf {
        self.0.join("locks")
    }

    /// Returns the URL of [`locks`](Self::locks).
    #[must_use]
    pub fn lock_url(&self) -> String {
        format!("file://{}", self.locks().display())
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        // A test may have taken the permissions away.
        let _ = fs::set_permissions(self.locks(), Permissions::from_mode(0o700));
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Creates an empty directory in the system's temporary directory. The caller removes it.
pub(crate) fn create_directory() -> PathBuf {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    loop {
        let name = format!("distlock-test-{}-{}", process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let path = env::temp_dir().join(name);
        match fs::create_dir(&path) {
            Ok(()) => return path,
            // An earlier process with the same id left it behind, possibly as another user.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => panic!("failed to create {}: {error}", path.display()),
        }
    }
}
