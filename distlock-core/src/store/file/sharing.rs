//! Finds permissions with which the users of one lock directory would lock each other out, or other users could read it.

use std::{
    fs::{self, Metadata},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use super::{directory::Directory, errors, platform};

const GROUP_WRITE: u32 = 0o020;
const GROUP_READ_WRITE: u32 = 0o060;
const ANY_READ: u32 = 0o444;
const ANY_SEARCH: u32 = 0o111;

/// Explains why a user who may write to the directory cannot use all of its files, if there is a reason.
pub(super) fn problem_of(directory: &Directory) -> Option<String> {
    let root = fs::metadata(&directory.root).ok()?;
    let problem = if is_shared(&root) && is_owner_outside_group(&root) {
        format!(
            "the directory's owner (user {}) is not in its group ({}), so the owner and the group's users lock \
             each other out",
            root.uid(),
            root.gid()
        )
    } else {
        let folders = directory.subdirectories().flat_map(|folder| files_in(&folder).chain([folder]));
        let mut files = folders.chain([directory.version_file()]);
        let file = files.find(|file| fs::metadata(file).is_ok_and(|file| !admits_users_of(&root, &file)))?;
        format!(
            "`{}` does not admit all users of the directory, as after a change without `-R`",
            file.display()
        )
    };
    Some(format!("{problem}; {}", errors::if_only_locks(&errors::how_to_share(&directory.root))))
}

/// Reports a file that users can read although they may not write to the directory, if there is one.
pub(super) fn exposure_of(directory: &Directory) -> Option<String> {
    let root = fs::metadata(&directory.root).ok()?;
    let non_writers = platform::bits_of_non_writers(&root);
    let mut classes =
        [0o007, 0o070].into_iter().filter(|class| class & non_writers & root.mode() & ANY_SEARCH != 0);
    let file = classes
        .find_map(|class| directory.subdirectories().find_map(|folder| readable_file(&folder, class)))?;
    let users = if is_shared(&root) { "o" } else { "go" };
    let change = format!("run `sudo chmod -R {users}-rwx {}`", errors::shell_word(&directory.root));
    Some(format!(
        "users who may not write to the directory can read `{}`, so they can see stored results and block locks; {}",
        file.display(),
        errors::if_only_locks(&change)
    ))
}

/// Finds a file at or below `path` that users can read. `class` has the permission bits of those users.
fn readable_file(path: &Path, class: u32) -> Option<PathBuf> {
    let metadata = fs::symlink_metadata(path).ok()?;
    let granted = metadata.mode() & class;
    if metadata.is_dir() && granted & ANY_SEARCH != 0 {
        return files_in(path).find_map(|file| readable_file(&file, class));
    }
    (metadata.is_file() && granted & ANY_READ != 0).then(|| path.to_owned())
}

/// Leaves out temporary files, which get their permissions after their names.
fn files_in(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let files = fs::read_dir(folder).into_iter().flatten().flatten().map(|file| file.path());
    files.filter(|file| file.extension().is_none())
}

fn is_shared(root: &Metadata) -> bool {
    root.mode() & GROUP_WRITE != 0
}

fn admits_users_of(root: &Metadata, file: &Metadata) -> bool {
    if is_shared(root) {
        file.gid() == root.gid() && file.mode() & GROUP_READ_WRITE == GROUP_READ_WRITE
    } else {
        file.uid() == root.uid() || root.uid() == 0
    }
}

fn is_owner_outside_group(root: &Metadata) -> bool {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    root.uid() != 0
        && is_member(&read("/etc/passwd"), &read("/etc/group"), root.uid(), root.gid()) == Some(false)
}

/// Returns `None` if the files do not have the user or the group, as with LDAP.
fn is_member(users: &str, groups: &str, user: u32, group: u32) -> Option<bool> {
    // In both files, a line starts with the name, the password and the ID.
    fn find(file: &str, id: u32) -> Option<(&str, &str)> {
        file.lines().find_map(|line| match line.split(':').collect::<Vec<_>>()[..] {
            [name, _, found, next, ..] if found.parse() == Ok(id) => Some((name, next)),
            _ => None,
        })
    }
    let ((name, primary_group), (_, members)) = (find(users, user)?, find(groups, group)?);
    Some(primary_group.parse() == Ok(group) || members.split(',').any(|member| member == name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_is_in_its_primary_group_and_in_those_that_list_it() {
        let users = "shop:x:900:901::/srv:/bin/false\n";
        let groups = "shop:x:901:\noperators:x:50:ann,shopper\nbuilders:x:51:ann,shop\n";
        let found = [901, 50, 51, 52].map(|group| is_member(users, groups, 900, group));
        assert_eq!(found, [Some(true), Some(false), Some(true), None]);
    }
}
