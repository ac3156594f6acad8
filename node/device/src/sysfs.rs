//! Reads sysfs, where any entry may be absent or unreadable.

use std::fs;
use std::path::{Path, PathBuf};

/// A directory's entries in name order.
pub fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// An attribute's value, or an empty string.
pub fn attribute(directory: &Path, name: &str) -> String {
    fs::read_to_string(directory.join(name))
        .unwrap_or_default()
        .trim()
        .to_owned()
}
