//! [`Disk`] implementations backed by the host's file system.
//!
//! `sync_data` must use fdatasync: sync_file_range does not flush the drive's volatile cache.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{FallocateFlags, FlockOperation, Mode, OFlags, ResolveFlags, fallocate, flock, openat2};
use rustix::io::Errno;

use super::{Disk, DiskFile, DiskLock, Open};

/// Preallocation syncs at this interval, because concurrent log fsyncs queue behind its dirty pages.
const PREALLOCATE_SYNC_BYTES: u64 = 1 << 20;
/// Size of the zero buffer. It is static because the allocator would retain a heap buffer.
const ZERO_CHUNK_BYTES: usize = 64 << 10;
static ZEROS: [u8; ZERO_CHUNK_BYTES] = [0; ZERO_CHUNK_BYTES];

/// Permissions of new files and directories, before the umask.
const DEFAULT_MODES: (u32, u32) = (0o666, 0o777);
const PRIVATE_MODES: (u32, u32) = (0o600, 0o700);

/// The host's file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

/// Like [`RealDisk`], but creates files and directories with owner-only permissions.
#[derive(Debug, Clone, Copy, Default)]
pub struct PrivateDisk;

#[derive(Debug)]
struct RealFile(File);

#[derive(Debug)]
struct RealLock(#[allow(dead_code, reason = "closing the file drops the lock")] File);

impl DiskLock for RealLock {}

fn open(path: &Path, how: Open, mode: u32) -> io::Result<Arc<dyn DiskFile>> {
    let mut options = OpenOptions::new();
    options.read(true).write(how != Open::Read).mode(mode);
    options.create(matches!(how, Open::Create | Open::Ensure));
    options.truncate(how == Open::Create);
    Ok(Arc::new(RealFile(options.open(path)?)))
}

fn create_dir(path: &Path, mode: u32) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(mode).create(path)
}

impl Disk for RealDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        open(path, how, DEFAULT_MODES.0)
    }

    fn open_beneath(&self, dir: &Path, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC | OFlags::RDONLY;
        let dir = rustix::fs::open(dir, flags, Mode::empty())?;
        // A FIFO would block the open without NONBLOCK; regular files ignore it.
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC | OFlags::NONBLOCK;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
        let file = File::from(openat2(&dir, name, flags, Mode::empty(), resolve)?);
        if !file.metadata()?.is_file() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
        }
        Ok(Arc::new(RealFile(file)))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        create_dir(path, DEFAULT_MODES.1)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(path)? {
            // Skip non-UTF-8 names: Holdfast's own are ASCII.
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::hard_link(from, to)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir(path)
    }

    fn remove_all(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        File::open(path)?.sync_all()
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(path)?;
        flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        Ok(Box::new(RealLock(file)))
    }
}

impl Disk for PrivateDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        open(path, how, PRIVATE_MODES.0)
    }

    fn open_beneath(&self, dir: &Path, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        RealDisk.open_beneath(dir, name)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        create_dir(path, PRIVATE_MODES.1)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(path)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.link(from, to)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove_dir(path)
    }

    fn remove_all(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove_all(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        RealDisk.sync_dir(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        RealDisk.lock(path)
    }
}

impl DiskFile for RealFile {
    fn native(&self) -> Option<&File> {
        Some(&self.0)
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut done = 0;
        while done < buffer.len() {
            match self.0.read_at(&mut buffer[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(count) => done += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn preallocate(&self, size: u64) -> io::Result<()> {
        let mut offset = self.size()?;
        while offset < size {
            let chunk = (size - offset).min(ZERO_CHUNK_BYTES as u64);
            self.0.write_all_at(&ZEROS[..chunk as usize], offset)?;
            offset += chunk;
            if offset.is_multiple_of(PREALLOCATE_SYNC_BYTES) {
                self.0.sync_data()?;
            }
        }
        Ok(())
    }

    fn reserve(&self, size: u64) -> io::Result<()> {
        match fallocate(&self.0, FallocateFlags::empty(), 0, size) {
            Err(Errno::OPNOTSUPP) => self.preallocate(size),
            reserved => Ok(reserved?),
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn private_disk_sets_owner_only_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let nested = dir.path().join("a/b");
        PrivateDisk.create_dir(&nested).unwrap();
        PrivateDisk.open(&nested.join("f"), Open::Ensure).unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!(
            [mode(&dir.path().join("a")), mode(&nested), mode(&nested.join("f"))],
            [0o700, 0o700, 0o600]
        );
    }

    #[test]
    fn open_beneath_rejects_escapes_symlinks_and_directories() {
        let dir = tempfile::tempdir().unwrap();
        let untrusted = dir.path().join("theirs");
        fs::create_dir_all(untrusted.join("inner")).unwrap();
        fs::write(untrusted.join("inner/f"), b"theirs").unwrap();
        fs::write(dir.path().join("secret"), b"ours").unwrap();
        symlink(dir.path().join("secret"), untrusted.join("link")).unwrap();
        assert_eq!(RealDisk.open_beneath(&untrusted, "inner/f").unwrap().size().unwrap(), 6);
        for name in ["../secret", "link", "inner"] {
            assert!(RealDisk.open_beneath(&untrusted, name).is_err(), "{name}");
        }
    }

    #[test]
    fn lock_is_exclusive_until_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let first = RealDisk.lock(&path).unwrap();
        assert_eq!(RealDisk.lock(&path).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(first);
        RealDisk.lock(&path).unwrap();
    }

    #[test]
    fn allocated_space_reads_as_zeros_and_overwrites_keep_the_size() {
        let dir = tempfile::tempdir().unwrap();
        let size = 3 * ZERO_CHUNK_BYTES as u64 / 2;
        let allocators = [
            DiskFile::preallocate as fn(&RealFile, u64) -> io::Result<()>,
            DiskFile::reserve,
        ];
        for allocate in allocators {
            let file = RealFile(
                File::options()
                    .read(true)
                    .write(true)
                    .create(true)
                    .truncate(true)
                    .open(dir.path().join("f"))
                    .unwrap(),
            );
            allocate(&file, size).unwrap();
            file.write_at(b"abc", 10).unwrap();
            assert_eq!(file.size().unwrap(), size);
            let mut bytes = [7; 6];
            assert_eq!(file.read_at(&mut bytes, 8).unwrap(), 6);
            assert_eq!(&bytes, b"\0\0abc\0");
        }
    }
}
