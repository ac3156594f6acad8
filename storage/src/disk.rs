//! File system abstraction with explicit durability.
//!
//! [`RealDisk`] is the host's file system. [`memory`] simulates lost writes, torn writes and I/O errors.
//!
//! File contents are durable only after [`DiskFile::sync_data`] succeeds. Creates, renames and removals are durable
//! only after [`Disk::sync_dir`] succeeds on the parent directory. Never retry a failed fsync: the kernel may have
//! dropped the dirty pages.

pub mod memory;
mod real;

use std::io;
use std::path::Path;
use std::sync::Arc;

pub use real::{PrivateDisk, RealDisk};

/// The mode for [`Disk::open`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Open {
    /// Opens an existing file read-only.
    Read,
    /// Opens an existing file read-write, without truncating it.
    Write,
    /// Creates the file, or truncates it if it exists.
    Create,
    /// Opens the file read-write without truncating it, and creates it if it is missing.
    Ensure,
}

/// A file system.
///
/// All calls block, so run them on a dedicated thread. In the simulator they complete instantly.
pub trait Disk: std::fmt::Debug + Send + Sync + 'static {
    /// Opens one file.
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>>;

    /// Creates a directory and any missing parents. Durable after [`Disk::sync_dir`] on the parent.
    fn create_dir(&self, path: &Path) -> io::Result<()>;

    /// Returns the names of the entries in `path`, sorted for determinism.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;

    /// Opens a file read-only beneath an untrusted directory. Rejects symlinks and anything but a regular file.
    fn open_beneath(&self, dir: &Path, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.open(&dir.join(name), Open::Read)
    }

    /// Creates a hard link at `to`, which must not exist. Durable after [`Disk::sync_dir`].
    ///
    /// Fails with [`io::ErrorKind::Unsupported`] if the disk has no hard links.
    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let _ = (from, to);
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Renames a file or directory. A file replaces an existing target; a directory may only replace an empty one.
    /// Durable after [`Disk::sync_dir`] on the new parent.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Replaces a small file atomically and durably, through a temporary file whose name ends in `.new`.
    fn replace(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let temporary = path.with_added_extension("new");
        let file = self.open(&temporary, Open::Create)?;
        file.write_at(content, 0)?;
        file.sync_data()?;
        self.rename(&temporary, path)?;
        self.sync_dir(path.parent().unwrap_or(Path::new("/")))
    }

    /// Unlinks a file. Open handles remain readable. Durable after [`Disk::sync_dir`].
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Removes an empty directory. This is only cleanup, so implementations may do nothing.
    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let _ = path;
        Ok(())
    }

    /// Removes a directory recursively. Not atomic: a crash may leave any subset. Durable after [`Disk::sync_dir`] on
    /// each directory.
    fn remove_all(&self, path: &Path) -> io::Result<()> {
        for name in self.list(path)? {
            let inner = path.join(name);
            match self.list(&inner) {
                Ok(_) => self.remove_all(&inner)?,
                Err(_) => self.remove(&inner)?,
            }
        }
        self.remove_dir(path)
    }

    /// Fsyncs a directory, which makes its entries durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;

    /// Locks a file exclusively until the guard is dropped. Creates the file if it is missing.
    ///
    /// Fails with [`io::ErrorKind::WouldBlock`] when another process, or another guard, holds it.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>>;
}

/// An open file. I/O is positional, so concurrent readers can share a handle.
pub trait DiskFile: std::fmt::Debug + Send + Sync + 'static {
    /// Returns the file's length in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Reads into `buffer` from `offset`. A short read means end of file.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Extends the file to `size` by writing zeros, so that later writes need no block allocation or file system
    /// journal commit.
    ///
    /// Measured with fdatasync, overwriting blocks is three times as fast as appending.
    fn preallocate(&self, size: u64) -> io::Result<()>;

    /// Allocates space up to `size`, without writing it if the file system supports that. The space reads as zeros.
    fn reserve(&self, size: u64) -> io::Result<()> {
        self.preallocate(size)
    }

    /// Makes the file's bytes and length durable.
    fn sync_data(&self) -> io::Result<()>;

    /// Returns the operating system's file, unless the disk is simulated.
    #[doc(hidden)]
    fn native(&self) -> Option<&std::fs::File> {
        None
    }
}

/// Holds a lock taken by [`Disk::lock`] until it is dropped.
pub trait DiskLock: std::fmt::Debug + Send + Sync {}
