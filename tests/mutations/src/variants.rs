//! The patches that the simulation has to notice, as listed in tests/faults/broken.md.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Returns the names of the listed patches: the lines of the form ``- `NAME` ``.
///
/// # Errors
/// The list cannot be read.
pub fn names(root: &Path) -> io::Result<Vec<String>> {
    let text = fs::read_to_string(root.join("tests/faults/broken.md"))?;
    let names = text.lines().filter_map(|line| line.strip_prefix("- `")?.strip_suffix('`'));
    Ok(names.map(str::to_owned).collect())
}

/// Finds a patch by its name, among those of the simulation and those of the tests.
#[must_use]
pub fn patch_of(root: &Path, name: &str) -> Option<PathBuf> {
    let places = ["tests/faults/patches", "tests/mutations/patches"];
    let mut places = places.iter().map(|folder| root.join(folder).join(format!("{name}.patch")));
    places.find(|place| place.exists())
}
