//! Applies spooled layers to a root directory. Nothing else changes the directory, so a path that was resolved stays so.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Component, Path, PathBuf};

use super::spool::{Change, Metadata, Spool, at};

/// Symlinks in one path, as in Linux.
const LINKS_MAX: u32 = 40;

/// Its paths begin with the root, and have no symlink before their last name.
pub(super) struct Rootfs {
    root: PathBuf,
    /// Every directory. Metadata is applied last, so that no entry inherits a group or an ACL, or changes a time.
    directories: HashMap<PathBuf, Option<Metadata>>,
    /// The current layer's entries and their ancestors, which its whiteouts spare.
    own: HashSet<PathBuf>,
}

impl Rootfs {
    pub(super) fn create(root: PathBuf) -> io::Result<Self> {
        fs::create_dir(&root)?;
        Ok(Self {
            directories: HashMap::from([(root.clone(), None)]),
            own: HashSet::new(),
            root,
        })
    }

    pub(super) fn apply(&mut self, spool: Spool) -> io::Result<()> {
        self.own.clear();
        for (path, change) in spool.changes {
            self.change(&path, change, spool.directory.path()).map_err(at(&path))?;
        }
        Ok(())
    }

    pub(super) fn finish(self) -> io::Result<()> {
        for (path, metadata) in &self.directories {
            let applied = metadata.as_ref().map_or(Ok(()), |metadata| metadata.apply(path));
            applied.map_err(at(path.strip_prefix(&self.root).unwrap_or(path)))?;
        }
        Ok(())
    }

    fn change(&mut self, named: &Path, change: Change, spool: &Path) -> io::Result<()> {
        let path = self.locate(named)?;
        match change {
            Change::Whiteout => return self.remove(&path, true),
            Change::Opaque => return self.empty(&self.resolve(named)?, true),
            Change::Directory(metadata) => {
                if !self.directories.contains_key(&path) {
                    self.vacate(&path)?;
                    fs::create_dir(&path)?;
                }
                self.directories.insert(path.clone(), Some(metadata));
            }
            Change::Spooled(number) => {
                self.vacate(&path)?;
                fs::rename(spool.join(number.to_string()), &path)?;
            }
            Change::HardLink(target) => {
                let target = self.locate(&target)?;
                if target != path {
                    self.vacate(&path)?;
                    fs::hard_link(target, &path)?;
                }
            }
        }
        let new = path.ancestors().take_while(|path| !self.own.contains(*path));
        let new = Vec::from_iter(new.map(Path::to_owned));
        self.own.extend(new);
        Ok(())
    }

    /// Resolves all but the last name.
    fn locate(&self, named: &Path) -> io::Result<PathBuf> {
        match named.parent().zip(named.file_name()) {
            Some((parent, name)) => Ok(self.resolve(parent)?.join(name)),
            None => self.resolve(named),
        }
    }

    /// Follows symlinks as the container would, also to where nothing is yet.
    fn resolve(&self, named: &Path) -> io::Result<PathBuf> {
        let mut path = self.root.clone();
        self.walk(&mut path, named, &mut 0).map(|()| path)
    }

    fn walk(&self, path: &mut PathBuf, named: &Path, links: &mut u32) -> io::Result<()> {
        for part in named.components() {
            match part {
                Component::RootDir => path.clone_from(&self.root),
                Component::ParentDir if *path != self.root => drop(path.pop()),
                Component::Normal(name) => {
                    path.push(name);
                    if path.as_os_str().len() >= nix::libc::PATH_MAX as usize {
                        return Err(rustix::io::Errno::NAMETOOLONG.into());
                    }
                    if !self.directories.contains_key(path)
                        && let Ok(target) = path.read_link()
                    {
                        *links += 1;
                        if *links > LINKS_MAX {
                            return Err(rustix::io::Errno::LOOP.into());
                        }
                        path.pop();
                        self.walk(path, &target, links)?;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Removes what is at a path, and creates the directories that it implies, also in place of files.
    fn vacate(&mut self, path: &Path) -> io::Result<()> {
        if path == self.root {
            return Err(io::Error::other("the root must be a directory"));
        }
        let ancestors = path.ancestors().skip(1);
        let missing = Vec::from_iter(ancestors.take_while(|parent| !self.directories.contains_key(*parent)));
        for parent in missing.into_iter().rev() {
            self.remove(parent, false)?;
            fs::create_dir(parent)?;
            self.directories.insert(parent.to_owned(), None);
        }
        self.remove(path, false)
    }

    fn remove(&mut self, path: &Path, spares_own: bool) -> io::Result<()> {
        self.empty(path, spares_own)?;
        if spares_own && self.own.contains(path) {
            return Ok(());
        }
        if self.directories.remove(path).is_some() {
            return fs::remove_dir(path);
        }
        match fs::remove_file(path) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(()),
            removed => removed,
        }
    }

    /// Removes the entries of `path`, if it is a directory.
    fn empty(&mut self, path: &Path, spares_own: bool) -> io::Result<()> {
        if !self.directories.contains_key(path) {
            return Ok(());
        }
        let children: io::Result<Vec<_>> = fs::read_dir(path)?.map(|child| Ok(child?.path())).collect();
        children?.iter().try_for_each(|child| self.remove(child, spares_own))
    }
}
