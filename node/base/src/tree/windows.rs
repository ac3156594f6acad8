//! The steps of a [`Dir`] on Windows. Only the client runs there, so nobody else changes the tree meanwhile, and paths suffice.

use std::borrow::Cow;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::windows::fs::{symlink_dir, symlink_file};
use std::path::{Path, PathBuf};

use super::{Entry, Kind, Opened, modified_s, names, not_a_directory, windows_rules, with_path};

/// An open directory.
#[derive(Debug)]
pub struct Dir {
    /// In extended-length form, which allows long paths and the names of devices, such as `aux`.
    path: PathBuf,
}

/// Converts a path in the cluster to one on this machine.
pub fn local_path(remote: &[u8]) -> PathBuf {
    windows_rules::escape(&windows_rules::decode(remote)).into()
}

/// Converts a path on this machine to one in the cluster.
pub fn remote_path(local: &Path) -> Cow<'_, Path> {
    Cow::Owned(windows_rules::unescape(&local.to_string_lossy()).into())
}

/// Returns the permission bits that a local file has in the cluster.
pub fn mode_of(path: &Path, metadata: &Metadata) -> io::Result<u32> {
    if !metadata.is_file() {
        return Ok(0o755);
    }
    let mut head = Vec::new();
    File::open(path)?.take(4).read_to_end(&mut head)?;
    Ok(windows_rules::file_mode(&head))
}

/// Windows has no permission bits.
pub(super) fn set_mode(_file: &File, _mode: u32) -> io::Result<()> {
    Ok(())
}

impl Dir {
    /// Opens the root of a tree. Its own path is trusted.
    pub fn open(path: &Path, _owner: Option<u32>) -> io::Result<Self> {
        let path = path.canonicalize().map_err(with_path(path))?;
        Ok(Self { path })
    }

    pub(super) fn child(&self, name: &OsStr) -> io::Result<Self> {
        let path = self.path.join(name);
        // A junction counts as a symlink.
        match path.symlink_metadata()?.is_dir() {
            true => Ok(Self { path }),
            false => Err(not_a_directory(name)),
        }
    }

    /// Opens a directory below this one, like `mkdir -p`.
    pub fn create(&self, path: &Path) -> io::Result<Self> {
        let step = |dir: Self, name: &OsStr| match fs::create_dir(dir.path.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => dir.child(name),
        };
        names(path)?.into_iter().try_fold(self.descend("".as_ref())?, step)
    }

    /// Opens a regular file below this directory.
    pub fn read(&self, path: &Path) -> io::Result<File> {
        let parent = self.descend(path.parent().unwrap_or(path))?;
        let file = parent.path.join(path.file_name().unwrap_or_default());
        match file.symlink_metadata()?.is_file() {
            true => File::open(file),
            false => Err(io::Error::other("not a regular file")),
        }
    }

    pub(super) fn create_file(&self, name: &OsStr, _mode: u32) -> io::Result<File> {
        File::create_new(self.path.join(name))
    }

    pub(super) fn set_mode(&self, _mode: u32) -> io::Result<()> {
        Ok(())
    }

    pub(super) fn symlink(&self, target: &Path, name: &OsStr) -> io::Result<()> {
        // Windows follows only backslashes in a target, and needs to know its type.
        let (target, link) = (PathBuf::from_iter(target.components()), self.path.join(name));
        match self.path.join(&target).is_dir() {
            true => symlink_dir(target, link),
            false => symlink_file(target, link),
        }
    }

    pub(super) fn hard_link(&self, from: &Self, original: &OsStr, name: &OsStr) -> io::Result<()> {
        fs::hard_link(from.path.join(original), self.path.join(name))
    }

    pub(super) fn rename(&self, from: &OsStr, to: &OsStr) -> io::Result<()> {
        // A rename cannot replace a symlink to a directory.
        if self.path.join(to).is_symlink() {
            self.unlink(to)?;
        }
        fs::rename(self.path.join(from), self.path.join(to))
    }

    pub(super) fn unlink(&self, name: &OsStr) -> io::Result<()> {
        let path = self.path.join(name);
        // A symlink to a directory is removed as a directory.
        fs::remove_file(&path).or_else(|_| fs::remove_dir(&path))
    }

    /// Fails unless an entry has this name.
    pub(super) fn find(&self, name: &OsStr) -> io::Result<()> {
        self.path.join(name).symlink_metadata().map(drop)
    }

    pub(super) fn children(&self) -> io::Result<(Vec<OsString>, Option<crate::share::Share>)> {
        let names = self.path.read_dir()?.map(|child| Ok(child?.file_name()));
        Ok((names.collect::<io::Result<_>>()?, None))
    }

    pub(super) fn describe(&self, name: &OsStr, path: &Path) -> io::Result<Option<Opened>> {
        let local = self.path.join(name);
        let metadata = local.symlink_metadata()?;
        let (kind, file, dir) = match metadata.file_type() {
            kind if kind.is_symlink() => (Kind::Link(local.read_link()?), None, None),
            kind if kind.is_dir() => (Kind::Directory, None, Some(self.child(name)?)),
            _ => (Kind::File(metadata.len()), Some(File::open(&local)?), None),
        };
        let entry = Entry {
            path: path.to_owned(),
            mode: mode_of(&local, &metadata)?,
            modified_s: modified_s(&metadata),
            kind,
        };
        Ok(Some((entry, file, dir)))
    }
}
