//! Reaches the entries of a tree without following a symlink or exceeding `PATH_MAX`.

use std::cmp::Ordering;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{self, Mode, OFlags};

/// Splits a path. Lists are sorted by this.
pub fn components(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/')
}

/// Compares paths as their [`components`] would, several times faster.
pub fn compare(a: &[u8], b: &[u8]) -> Ordering {
    let mut at = 0;
    while at < a.len() && at < b.len() && a[at] == b[at] {
        at += 1;
    }
    let key = |path: &[u8]| path.get(at).map(|byte| (*byte != b'/', *byte));
    key(a).cmp(&key(b))
}

/// Opens a directory, unless it is a symlink.
pub fn open_directory(parent: impl AsFd, name: &[u8]) -> rustix::io::Result<OwnedFd> {
    fs::openat(
        parent,
        name,
        OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    )
}

/// A path as its workload sees it, or relative to the working directory, the volume or the checkpoint directory.
pub fn display_path(path: &[u8]) -> String {
    let path = String::from_utf8_lossy(path);
    let inside = ["work/", "checkpoints/", "layer/upper"]
        .into_iter()
        .find_map(|top| path.strip_prefix(top));
    inside.map_or_else(|| format!("/{path:.200}"), |inside| format!("{inside:.200}"))
}

/// Adds a path to an error.
pub fn at<E: Into<io::Error>>(path: &[u8]) -> impl Fn(E) -> io::Error {
    move |error| {
        let error = error.into();
        io::Error::new(error.kind(), format!("{}: {error}", display_path(path)))
    }
}

/// Keeps the directories of the last path open, so that paths in list order take one step each.
pub struct Cursor<'a> {
    root: BorrowedFd<'a>,
    open: Vec<(Vec<u8>, OwnedFd)>,
}

impl<'a> Cursor<'a> {
    /// Starts at `root`.
    pub fn new(root: &'a impl AsFd) -> Self {
        Self {
            root: root.as_fd(),
            open: Vec::new(),
        }
    }

    fn last(&self) -> BorrowedFd<'_> {
        self.open.last().map_or(self.root, |(_, directory)| directory.as_fd())
    }

    /// Returns the directory that holds a path, and its name there.
    pub fn parent<'p>(&mut self, path: &'p [u8]) -> rustix::io::Result<(BorrowedFd<'_>, &'p [u8])> {
        let mut names: Vec<_> = components(path).collect();
        let name = names.pop().unwrap_or_default();
        let common = self
            .open
            .iter()
            .zip(&names)
            .take_while(|((open, _), name)| open == *name)
            .count();
        self.open.truncate(common);
        for name in &names[common..] {
            self.open.push((name.to_vec(), open_directory(self.last(), name)?));
        }
        Ok((self.last(), name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_compare_as_their_components() {
        let paths = [
            "", "/", "a", "a/", "a//b", "a/b", "a/b/c", "a b", "a!/b", "a0", "ab", "b", "é",
        ]
        .map(str::as_bytes);
        for (a, b) in paths.iter().flat_map(|a| paths.map(|b| (*a, b))) {
            assert_eq!(compare(a, b), components(a).cmp(components(b)), "{a:?} {b:?}");
        }
    }
}
