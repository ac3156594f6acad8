//! The file seam: every byte that storage writes or reads goes through [`Disk`] and [`DiskFile`].
//!
//! Called by the journal, the snapshots, the projections and the store of checkpoints. [`RealDisk`] is the machine's file
//! system; [`memory`] is a disk that loses unsynced writes, tears them and fails on request, for tests and for the simulator.
//!
//! The rule: nothing is durable before the call that makes it so has returned `Ok`. Bytes need
//! [`DiskFile::sync_data`], names (create, rename, remove) need [`Disk::sync_dir`] of their folder, and a sync that
//! failed is never tried again, because the kernel may have dropped the pages that it could not write.

pub mod memory;
mod real;

use std::io;
use std::path::Path;
use std::sync::Arc;

pub use real::{PrivateDisk, RealDisk};

/// How [`Disk::open`] treats an existing and a missing file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Open {
    /// The file must exist; it is opened for reading only.
    Read,
    /// The file must exist; it is opened for reading and writing, its content kept.
    Write,
    /// The file is made new and empty; an existing one is emptied.
    Create,
    /// The file is opened for reading and writing, its content kept; it is made when it is missing.
    Ensure,
}

/// A folder tree with explicit durability.
///
/// All calls block, so callers run them on a thread of their own, or in a simulator where they take no time.
pub trait Disk: std::fmt::Debug + Send + Sync + 'static {
    /// Opens one file.
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>>;

    /// Makes a folder and its missing parents. Durable after [`Disk::sync_dir`] of the parent.
    fn create_dir(&self, path: &Path) -> io::Result<()>;

    /// Returns the file and folder names in `path`, sorted, so that callers see the same order everywhere.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;

    /// Opens a file for reading below a folder that strangers may write in: no link is followed, and nothing but a regular
    /// file is opened.
    fn open_beneath(&self, folder: &Path, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.open(&folder.join(name), Open::Read)
    }

    /// Gives a file a second name, which must be free. Durable after [`Disk::sync_dir`].
    ///
    /// Fails with [`io::ErrorKind::Unsupported`] on a disk that has no links.
    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let _ = (from, to);
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Renames a file over whatever has the new name, or a folder with all that is in it over none or an empty one. Durable
    /// after [`Disk::sync_dir`] of the folder that it is in then.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file. Readers that hold it open go on reading it. Durable after [`Disk::sync_dir`].
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Removes a folder that is empty. Nothing depends on it, so a disk may keep it.
    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let _ = path;
        Ok(())
    }

    /// Removes a folder and all that is in it, one after the other: a crash may leave any part. Durable after
    /// [`Disk::sync_dir`] of each folder.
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

    /// Makes the names in a folder durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;

    /// Takes the exclusive lock of a file, which is made when missing; held until the guard is dropped.
    ///
    /// Fails with [`io::ErrorKind::WouldBlock`] when another process, or another guard, holds it.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>>;
}

/// One open file. Reads and writes name their offset, so that one handle serves many readers.
pub trait DiskFile: std::fmt::Debug + Send + Sync + 'static {
    /// Returns the file's length in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Reads into `buffer` from `offset`; returns fewer bytes only where the file ends.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Fills the file with zeros up to `size`, so that later writes need neither space nor a journal commit.
    ///
    /// Overwriting blocks that were written once took a third of the time of growing a file, measured with fdatasync.
    fn preallocate(&self, size: u64) -> io::Result<()>;

    /// Takes the space up to `size`, which reads as zeros, without writing it where the file system can do that.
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
