//! What only a node does with a [`Dir`]: it reads tenants' files and images as root, and hands trees to their owners.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use rustix::fs::{self, FileType, Mode, OFlags};
use rustix::io::Errno;

use super::{Dir, Kind, normal, with_path};

/// Waits for a file's data if it is a placeholder. The daemon sets it, because its own opens are not intercepted.
pub static FETCH: OnceLock<fn(&File) -> io::Result<()>> = OnceLock::new();

/// Makes an open file safe to read. A [`Dir`] does so for each file that it opens.
pub fn fetch(file: &File) -> io::Result<()> {
    FETCH.get().map_or(Ok(()), |fetch| fetch(file))
}

impl Dir {
    /// For a walk that may not read every file. Call [`fetch`] before reading one.
    #[doc(hidden)]
    #[must_use]
    pub fn without_fetching(mut self) -> Self {
        self.fetches = false;
        self
    }

    /// Whether anything is at a path below this directory.
    pub fn has(&self, path: &Path) -> bool {
        let (parent, name) = (self.descend(path.parent().unwrap_or(path)), path.file_name());
        parent.is_ok_and(|parent| name.is_none_or(|name| parent.find(name).is_ok()))
    }

    /// Returns the target of a symlink below this directory.
    pub fn read_link(&self, path: &Path) -> Option<PathBuf> {
        let target = fs::readlinkat(&self.descend(path.parent()?).ok()?.fd, path.file_name()?, Vec::new());
        Some(OsString::from_vec(target.ok()?.into_bytes()).into())
    }

    /// Opens a regular file below this directory.
    pub fn read(&self, path: &Path) -> io::Result<File> {
        // Opening a device or a FIFO has side effects, so check the type on an `O_PATH` descriptor first.
        self.reopen(&self.handle(path)?)
    }

    /// Returns an `O_PATH` descriptor of any entry below this directory.
    pub fn handle(&self, path: &Path) -> io::Result<OwnedFd> {
        let parent = self.descend(path.parent().unwrap_or(path))?;
        let (name, flags) = (
            path.file_name().unwrap_or(".".as_ref()),
            OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        );
        Ok(fs::openat(&parent.fd, name, flags, Mode::empty())?)
    }

    /// As [`Self::read`] in the root of an image, whose symlinks the kernel resolves as if this directory were `/`.
    pub fn read_through_links(&self, path: &Path) -> io::Result<File> {
        self.reopen(&self.open_in_root(path)?)
    }

    /// Returns an absolute path in the root of an image, with the symlinks of its existing part resolved.
    pub fn resolve_links(&self, path: &Path) -> PathBuf {
        let name = |fd: &OwnedFd| std::fs::read_link(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(fd)));
        let resolved = path.ancestors().find_map(|existing| {
            let (root, found) = (name(&self.fd).ok()?, name(&self.open_in_root(existing).ok()?).ok()?);
            let (inside, rest) = (found.strip_prefix(root).ok()?, path.strip_prefix(existing).ok()?);
            Some(Path::new("/").join(inside).join(rest))
        });
        normal(resolved.as_deref().unwrap_or(path))
    }

    fn open_in_root(&self, path: &Path) -> io::Result<OwnedFd> {
        let (flags, inside) = (
            OFlags::PATH | OFlags::CLOEXEC,
            fs::ResolveFlags::IN_ROOT | fs::ResolveFlags::NO_XDEV,
        );
        Ok(fs::openat2(&self.fd, path, flags, Mode::empty(), inside)?)
    }

    fn reopen(&self, handle: &OwnedFd) -> io::Result<File> {
        if FileType::from_raw_mode(fs::fstat(handle)?.st_mode) != FileType::RegularFile {
            return Err(io::Error::other("not a regular file"));
        }
        let file = File::open(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(handle)))?;
        self.fetches.then(|| fetch(&file)).transpose().map(|_| file)
    }

    /// Deletes a file below this directory.
    pub fn remove(&self, path: &Path) -> io::Result<()> {
        let parent = self.descend(path.parent().unwrap_or(path))?;
        parent.unlink(path.file_name().unwrap_or_default())
    }

    /// Moves the entries that `to` lacks there, and leaves special files behind. Between file systems or quota projects
    /// it copies a file instead, if `admit` accepts its size.
    pub fn move_missing(&self, to: &Self, admit: &dyn Fn(u64) -> io::Result<()>) -> io::Result<()> {
        self.walk("".as_ref(), "".as_ref(), &mut |entry, file| {
            let Some((parent, name)) = entry.path.parent().zip(entry.path.file_name()) else {
                return Ok(());
            };
            // The destination may have a file or a symlink in the place of a directory.
            let (Ok(into), false) = (to.descend(parent), to.has(&entry.path)) else {
                return Ok(());
            };
            let (Some(mut file), Kind::File(bytes)) = (file, &entry.kind) else {
                return to.write(&entry, &mut io::empty());
            };
            match fs::renameat_with(
                &self.descend(parent)?.fd,
                name,
                &into.fd,
                name,
                fs::RenameFlags::NOREPLACE,
            ) {
                Ok(()) | Err(Errno::EXIST) => Ok(()),
                Err(Errno::XDEV) => admit(*bytes).and_then(|()| to.write(&entry, &mut file)),
                Err(errno) => Err(errno.into()),
            }
        })
    }

    /// Calls `change` with this directory and with each directory and regular file below it, which it must not read.
    pub fn for_each(&self, change: &dyn Fn(BorrowedFd<'_>) -> io::Result<()>) -> io::Result<()> {
        let root = self.descend("".as_ref())?.without_fetching();
        root.walk("".as_ref(), "".as_ref(), &mut |entry, file| match (file, entry.kind) {
            (Some(file), _) => change(file.as_fd()),
            (None, Kind::Directory) => change(self.descend(&entry.path)?.fd.as_fd()),
            _ => Ok(()),
        })
    }

    /// Recursively chowns this directory to `owner`.
    pub fn chown_all(&self) -> io::Result<()> {
        self.for_each(&|fd| self.chown(fd))
    }

    /// Puts an empty file in the place of whatever is at `path`, and opens it.
    pub fn overwrite(&self, path: &Path) -> io::Result<File> {
        let mut file = None;
        let replaced = self.replace(path, |parent, name| {
            parent.create_file(name, 0o644).map(|new| file = Some(new))
        });
        replaced
            .and_then(|()| file.ok_or(io::ErrorKind::NotFound.into()))
            .map_err(with_path(path))
    }
}
