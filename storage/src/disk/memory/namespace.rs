//! The in-memory disk's mapping from paths to inodes.
//!
//! A create, rename or removal is durable once its directory is synced. Until then a crash randomly keeps or reverts
//! it. Directory renames are atomic. Creating a directory needs no sync.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::Inode;

type Files = BTreeMap<PathBuf, Inode>;

#[derive(Debug, Default)]
pub(super) struct Namespace {
    /// Entries visible to running programs.
    pub(super) current: Files,
    /// Entries as of each directory's last sync.
    pub(super) durable: Files,
    pub(super) dirs: BTreeSet<PathBuf>,
    /// Unsynced directory renames, oldest first.
    pending_renames: Vec<(PathBuf, PathBuf)>,
}

impl Namespace {
    /// Lists a directory, or returns `None` if it does not exist.
    pub(super) fn list(&self, path: &Path) -> Option<Vec<String>> {
        self.dirs.get(path)?;
        let files = beneath(&self.current, path).map(|(name, _)| name);
        let inside = files
            .chain(self.dirs_from(path))
            .filter(|name| name.parent() == Some(path));
        let names: BTreeSet<String> = inside
            .filter_map(|name| name.file_name()?.to_str().map(str::to_owned))
            .collect();
        Some(names.into_iter().collect())
    }

    /// Iterates over `path`, if it is a directory, and all directories under it.
    fn dirs_from<'a>(&'a self, path: &'a Path) -> impl Iterator<Item = &'a PathBuf> {
        let from = self.dirs.range::<Path, _>((Bound::Included(path), Bound::Unbounded));
        from.take_while(move |dir| dir.starts_with(path))
    }

    /// Renames a directory. Returns false if `from` is missing, or if `to` is a file or a non-empty directory.
    pub(super) fn rename_dir(&mut self, from: &Path, to: &Path) -> bool {
        let is_free = self.list(to).is_none_or(|names| names.is_empty()) && !self.current.contains_key(to);
        if !self.dirs.contains(from) || !is_free {
            return false;
        }
        move_files(&mut self.current, from, to);
        self.move_dirs(from, to);
        self.pending_renames.push((from.to_owned(), to.to_owned()));
        true
    }

    fn move_dirs(&mut self, from: &Path, to: &Path) {
        let inside: Vec<PathBuf> = self.dirs_from(from).cloned().collect();
        for dir in inside {
            self.dirs.remove(&dir);
            self.dirs.insert(rebased(&dir, from, to));
        }
    }

    /// Removes a directory recursively. Returns whether it existed.
    pub(super) fn remove_all(&mut self, path: &Path) -> bool {
        let existed = self.dirs.contains(path);
        let gone: Vec<PathBuf> = beneath(&self.current, path).map(|(name, _)| name.clone()).collect();
        gone.iter().for_each(|name| drop(self.current.remove(name)));
        let gone: Vec<PathBuf> = self.dirs_from(path).cloned().collect();
        for dir in gone {
            self.dirs.remove(&dir);
        }
        existed
    }

    /// Makes a directory's entries durable. Like a journaling file system, this also commits directory renames in
    /// order, up to the last one that affects `path`.
    pub(super) fn sync(&mut self, path: &Path) {
        let touches = |(from, to): &(PathBuf, PathBuf)| {
            from.parent() == Some(path) || to.parent() == Some(path) || path.starts_with(to)
        };
        let committed = self
            .pending_renames
            .iter()
            .rposition(touches)
            .map_or(0, |last| last + 1);
        for (from, to) in self.pending_renames.drain(..committed) {
            move_files(&mut self.durable, &from, &to);
        }
        let inside = |(name, _): &(&PathBuf, &Inode)| name.parent() == Some(path);
        let gone: Vec<PathBuf> = beneath(&self.durable, path)
            .filter(inside)
            .map(|(name, _)| name.clone())
            .collect();
        gone.iter().for_each(|name| drop(self.durable.remove(name)));
        let present = beneath(&self.current, path).filter(inside);
        self.durable
            .extend(present.map(|(name, file)| (name.clone(), file.clone())));
    }

    /// Replaces all files.
    pub(super) fn restore(&mut self, files: Files) {
        self.pending_renames.clear();
        let dirs = files.keys().flat_map(|path| path.ancestors().skip(1));
        self.dirs.extend(dirs.map(Path::to_owned));
        self.current = files.clone();
        self.durable = files;
    }

    /// Simulates a power loss. Keeps a random prefix of the directory renames, then randomly keeps or reverts each
    /// unsynced entry.
    pub(super) fn crash(&mut self, mut random_below: impl FnMut(u64) -> u64) {
        let moved = std::mem::take(&mut self.pending_renames);
        if !moved.is_empty() {
            let kept = usize::try_from(random_below(moved.len() as u64 + 1)).unwrap_or(0);
            for (from, to) in &moved[..kept] {
                move_files(&mut self.durable, from, to);
            }
            for (from, to) in moved[kept..].iter().rev() {
                move_files(&mut self.current, to, from);
                self.move_dirs(to, from);
            }
        }
        let all: BTreeSet<PathBuf> = self.current.keys().chain(self.durable.keys()).cloned().collect();
        let mut survivors = Files::new();
        for path in all {
            let new = self.current.get(&path).cloned();
            let old = self.durable.get(&path).cloned();
            let same = match (&new, &old) {
                (Some(new), Some(old)) => Arc::ptr_eq(new, old),
                _ => false,
            };
            let chosen = if same || random_below(2) == 0 { new } else { old };
            if let Some(content) = chosen {
                self.dirs.extend(path.ancestors().skip(1).map(Path::to_owned));
                survivors.insert(path, content);
            }
        }
        self.current = survivors.clone();
        self.durable = survivors;
    }
}

/// Iterates over all files under a directory. Paths sort by component, so the range is contiguous.
fn beneath<'a>(files: &'a Files, path: &'a Path) -> impl Iterator<Item = (&'a PathBuf, &'a Inode)> {
    files
        .range::<Path, _>((Bound::Excluded(path), Bound::Unbounded))
        .take_while(move |(name, _)| name.starts_with(path))
}

fn move_files(files: &mut Files, from: &Path, to: &Path) {
    let inside: Vec<PathBuf> = beneath(files, from).map(|(name, _)| name.clone()).collect();
    for name in inside {
        if let Some(file) = files.remove(&name) {
            files.insert(rebased(&name, from, to), file);
        }
    }
}

fn rebased(path: &Path, from: &Path, to: &Path) -> PathBuf {
    match path.strip_prefix(from) {
        Ok(rest) if rest.as_os_str().is_empty() => to.to_owned(),
        Ok(rest) => to.join(rest),
        Err(_) => path.to_owned(),
    }
}
