//! The OS operations that checkpoints need beyond reading and writing. The simulator has its own implementation.

pub(crate) mod flusher;
pub(crate) mod placeholder;

use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use holdfast_executor::supervisor::placeholders::table::check_no_writer;
use holdfast_executor::supervisor::record::{self, CHECKPOINTS_DIR, EXIT_FILE, ExitRecord};
use holdfast_proto::placement::Exit;
use holdfast_storage::disk::{Disk, DiskFile, Open};
use nix::libc;
use rustix::fs::{FileType, Mode, OFlags, ResolveFlags};

use self::placeholder::Placeholder;
use crate::native;
use crate::{listing, names};

/// Limits on the entry count and total path length of one node's checkpoint directory: a listing must fit in one
/// message.
const ENTRIES_MAX: usize = 200_000;
const PATH_BYTES_MAX: usize = 32 << 20;
/// Checkpoints leave 5 % of the disk free for the Raft log, up to this much.
const RESERVE_BYTES_MAX: u64 = 1 << 30;
/// Up to this many changed entries are synced one by one. More are cheaper to sync with their whole file system.
pub(crate) const SYNCED_SINGLY_MAX: usize = 64;
/// From this size, a file is worth handling by itself: it is sent ahead, and kept or deferred in a restore.
pub(crate) const LARGE_FILE_BYTES: u64 = 4 << 20;

/// The type of a directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum Kind {
    /// A regular file.
    File,
    /// A directory; its path ends in `/`.
    Directory,
    /// A special file, or an ambiguous name.
    Unsupported,
    /// A symlink.
    Link,
    /// It was in the last checkpoint, and the workload has deleted it.
    Deleted,
}

/// An entry's mode and owner. This is a stored format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Access {
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

/// An entry of a checkpoint directory.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Stat {
    /// Relative to that directory.
    pub path: String,
    /// Its type.
    pub kind: Kind,
    /// Its size.
    pub bytes: u64,
    /// Modification time, in nanoseconds since 1970.
    pub modified_ns: u64,
    /// Changes whenever the content may have.
    pub stamp: u64,
}

/// How a workload ended, which decides how far its last writes are trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub enum End {
    /// Exit code 0.
    Clean,
    /// Another exit code.
    Interrupted,
    /// A signal.
    Killed,
    /// The node ended it or rebooted; unsynced data may be gone.
    Vanished,
}

/// File metadata and process outcomes. All calls block.
pub trait Platform: Send + Sync + 'static {
    /// Lists everything below `root` without following links.
    fn list(&self, root: &Path) -> io::Result<Vec<Stat>>;
    /// Describes one entry.
    fn stat(&self, root: &Path, path: &str) -> io::Result<Stat>;
    /// Whether any process has the file open for writing.
    fn is_open(&self, root: &Path, path: &str) -> bool;
    /// Sets a file's modification time.
    fn set_modified(&self, file: &Path, modified_ns: u64) -> io::Result<()>;
    /// Gives a file to a sandbox's user. A platform without users ignores it.
    fn set_owner(&self, _file: &Path, _uid: u32) -> io::Result<()> {
        Ok(())
    }

    /// Returns an entry's mode and owner, and its inode number, on a platform that has them.
    fn access(&self, _root: &Path, _path: &str) -> Option<(Access, u64)> {
        None
    }

    /// Returns the extended attributes that an entry's owner may set.
    fn attributes(&self, _root: &Path, _path: &str) -> Vec<(String, Vec<u8>)> {
        Vec::new()
    }

    /// Returns a symlink's target.
    fn read_link(&self, _root: &Path, _path: &str) -> Option<String> {
        None
    }

    /// Opens a file that is still as listed, so that it can be read after it is replaced or deleted.
    fn hold(&self, _root: &Path, _stat: &Stat) -> Option<File> {
        None
    }

    /// Whether paths are the operating system's, so that files can be kept across runs or be placeholders.
    fn is_native(&self) -> bool {
        false
    }

    /// Makes these files of a run's checkpoint directory durable, or else all. Fails unless the run is alive, because
    /// a power loss may have damaged them already.
    fn sync(&self, _run: &Path, _paths: Option<&[String]>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// The size of this directory's disk, or 0 if it is unknown.
    fn capacity(&self, _directory: &Path) -> u64 {
        0
    }

    /// Bytes that checkpoints may still use on this directory's disk.
    fn room(&self, directory: &Path) -> u64;
    /// Classifies the exit of the run in this directory.
    fn end(&self, run: &Path, exit: &Exit) -> End;
}

/// The real machine.
pub struct Linux;

/// A fingerprint that changes whenever an entry's content may have. This is a stored format.
pub(crate) fn stamp_of(stat: &listing::Stat) -> u64 {
    let listing::Stamp {
        inode,
        bytes,
        modified,
        changed,
    } = stat.stamp;
    let time = |(seconds, ns): listing::Time| [seconds.cast_unsigned(), ns.into()];
    // A directory's entries have stamps of their own.
    let parts = match stat.kind {
        FileType::Directory => [stat.mode | libc::S_IFDIR, stat.owner.0, stat.owner.1]
            .map(u64::from)
            .to_vec(),
        _ => [time(modified), time(changed), [inode, bytes]].concat(),
    };
    let (mut hasher, mut stamp) = (blake3::Hasher::new(), [0; 8]);
    for part in parts {
        hasher.update(&part.to_le_bytes());
    }
    hasher.finalize_xof().fill(&mut stamp);
    u64::from_le_bytes(stamp)
}

fn describe_stat(path: String, stat: &listing::Stat) -> Stat {
    let (path, kind) = match stat.kind {
        _ if path.contains(native::AMBIGUOUS) || path.starts_with(names::METADATA) => (path, Kind::Unsupported),
        FileType::RegularFile => (path, Kind::File),
        FileType::Directory => (path + "/", Kind::Directory),
        FileType::Symlink => (path, Kind::Link),
        _ => (path, Kind::Unsupported),
    };
    let (seconds, ns) = stat.stamp.modified;
    Stat {
        path,
        kind,
        bytes: stat.stamp.bytes,
        modified_ns: u64::try_from(seconds).map_or(0, |seconds| Duration::new(seconds, ns).as_nanos() as u64),
        stamp: stamp_of(stat),
    }
}

pub(crate) fn describe(path: String, metadata: &Metadata) -> Stat {
    describe_stat(path, &metadata.into())
}

/// As [`describe`], for an entry of a run's checkpoint directory.
pub(crate) fn describe_scanned(root: &Path, path: String, found: &listing::Stat) -> Stat {
    let stat = describe_stat(path, found);
    let is_large = stat.kind == Kind::File && stat.bytes >= LARGE_FILE_BYTES;
    let Some(run) = root.parent().filter(|_| is_large) else {
        return stat;
    };
    let path = stat.path.clone();
    placeholder::hide_fill(run, found.stamp.inode, stat, || {
        at_entry(root, &path, Path::symlink_metadata)
    })
}

fn describe_in(root: &Path, path: String, metadata: &Metadata) -> Stat {
    describe_scanned(root, path, &metadata.into())
}

/// Whether any process has a file open for writing. The kernel denies a read lease while a writer exists, mappings
/// included. Without lease support, files count as closed.
pub(crate) fn has_writer(file: &File) -> bool {
    check_no_writer(file).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

/// The placeholder that an open file of a run's checkpoint directory is, if any.
pub(crate) fn as_placeholder(root: &Path, file: Option<&File>) -> Option<Placeholder> {
    Placeholder::of(root.parent()?, &file?.metadata().ok()?)
}

/// Maps `NotFound` to `None`, because the workload may delete an entry during a listing.
pub(crate) fn unless_deleted<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Opens a directory below `root` without following symlinks, and calls `work` with its `/proc/self/fd` path, which the
/// workload cannot swap for a symlink.
fn within<T>(root: &Path, directory: &str, work: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let root = rustix::fs::open(root, flags, Mode::empty())?;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    let opened = rustix::fs::openat2(
        root,
        native::path(&format!("./{directory}/.")),
        flags,
        Mode::empty(),
        resolve,
    )?;
    work(format!("/proc/self/fd/{}", opened.as_raw_fd()).as_ref())
}

/// As [`within`] for an entry, which `work` must not follow.
pub(crate) fn at_entry<T>(root: &Path, path: &str, work: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let (directory, name) = names::split(path.trim_end_matches('/'));
    within(root, directory, |parent| work(&parent.join(native::path(name))))
}

pub(crate) fn open_beneath(root: &Path, path: &str) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    let root = rustix::fs::open(root, flags | OFlags::DIRECTORY, Mode::empty())?;
    Ok(rustix::fs::openat2(root, native::path(path), flags, Mode::empty(), resolve)?.into())
}

/// Opens a regular file below `root`, as [`Disk::open_beneath`] does for a UTF-8 path.
pub(crate) fn open_file(disk: &dyn Disk, root: &Path, path: &str) -> io::Result<Arc<dyn DiskFile>> {
    if native::path(path).to_str().is_some() {
        return disk.open_beneath(root, path);
    }
    let file = open_beneath(root, path)?;
    match file.metadata()?.is_file() {
        true => disk.open(format!("/proc/self/fd/{}", file.as_raw_fd()).as_ref(), Open::Read),
        false => Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file")),
    }
}

/// Whether a file's owner may set this extended attribute. Others belong to the host or, like file capabilities, grant
/// privileges.
pub(crate) fn is_owners_attribute(name: &str) -> bool {
    name.starts_with("user.") || name.starts_with("system.posix_acl_")
}

fn read_attributes(path: &Path) -> io::Result<Vec<(String, Vec<u8>)>> {
    let mut names = vec![0; rustix::fs::llistxattr_query(path)?];
    if !names.is_empty() {
        rustix::fs::llistxattr(path, &mut names[..])?;
    }
    let names = names
        .split(|byte| *byte == 0)
        .filter_map(|name| str::from_utf8(name).ok());
    let read = |name: &str| {
        let mut value = vec![0; rustix::fs::lgetxattr_query(path, name)?];
        let length = rustix::fs::lgetxattr(path, name, &mut value[..])?;
        value.truncate(length);
        Ok((name.to_owned(), value))
    };
    names.filter(|name| is_owners_attribute(name)).map(read).collect()
}

/// Whether an open file still has the listed content. Ignores the stamp, which changes even when the file is only
/// unlinked.
pub(crate) fn is_intact(file: &File, listed: &Stat) -> bool {
    let now = file.metadata().map(|found| describe(String::new(), &found));
    now.is_ok_and(|now| (now.bytes, now.modified_ns) == (listed.bytes, listed.modified_ns))
}

impl Platform for Linux {
    fn list(&self, root: &Path) -> io::Result<Vec<Stat>> {
        if root.is_symlink() {
            return Err(io::Error::other("the checkpoint directory was replaced by a symlink"));
        }
        let (mut found, mut directories, mut path_bytes) = (Vec::new(), vec![String::new()], 0);
        while let Some(directory) = directories.pop() {
            let entries = within(root, &directory, |path| fs::read_dir(path));
            for entry in unless_deleted(entries)?.into_iter().flatten() {
                let entry = entry?;
                let Some(metadata) = unless_deleted(entry.metadata())? else {
                    continue;
                };
                let path = directory.clone() + &native::text(entry.file_name().as_encoded_bytes());
                let stat = describe_in(root, path, &metadata);
                path_bytes += stat.path.len();
                if found.len() == ENTRIES_MAX || path_bytes > PATH_BYTES_MAX {
                    let limit = format!("more than {ENTRIES_MAX} files or {} MiB of paths", PATH_BYTES_MAX >> 20);
                    return Err(io::Error::other(limit));
                }
                directories.extend((stat.kind == Kind::Directory).then(|| stat.path.clone()));
                found.push(stat);
            }
        }
        Ok(found)
    }

    fn stat(&self, root: &Path, path: &str) -> io::Result<Stat> {
        Ok(describe_in(
            root,
            path.trim_end_matches('/').to_owned(),
            &at_entry(root, path, Path::symlink_metadata)?,
        ))
    }

    fn access(&self, root: &Path, path: &str) -> Option<(Access, u64)> {
        let found = at_entry(root, path, Path::symlink_metadata).ok()?;
        let (mode, uid, gid) = (found.mode() & 0o7777, found.uid(), found.gid());
        Some((Access { mode, uid, gid }, found.ino()))
    }

    fn attributes(&self, root: &Path, path: &str) -> Vec<(String, Vec<u8>)> {
        at_entry(root, path, read_attributes).unwrap_or_default()
    }

    fn read_link(&self, root: &Path, path: &str) -> Option<String> {
        let target = at_entry(root, path, Path::read_link).ok()?;
        Some(native::text(target.as_os_str().as_encoded_bytes()))
    }

    fn hold(&self, root: &Path, stat: &Stat) -> Option<File> {
        let file = open_beneath(root, &stat.path).ok()?;
        let has_data = as_placeholder(root, Some(&file)).is_none();
        (has_data && describe_in(root, stat.path.clone(), &file.metadata().ok()?) == *stat).then_some(file)
    }

    fn is_native(&self) -> bool {
        true
    }

    fn is_open(&self, root: &Path, path: &str) -> bool {
        open_beneath(root, path).is_ok_and(|file| has_writer(&file))
    }

    fn sync(&self, run: &Path, paths: Option<&[String]>) -> io::Result<()> {
        if !holdfast_executor::enter::is_running(run) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let root = run.join(CHECKPOINTS_DIR);
        match paths.filter(|paths| paths.len() <= SYNCED_SINGLY_MAX) {
            // A file that cannot be opened has been replaced by a newer one.
            Some(paths) => {
                (paths.iter().filter_map(|path| open_beneath(&root, path).ok())).try_for_each(|file| file.sync_data())
            }
            None => Ok(rustix::fs::syncfs(File::open(root)?)?),
        }
    }

    fn set_modified(&self, file: &Path, modified_ns: u64) -> io::Result<()> {
        File::open(file)?.set_modified(UNIX_EPOCH + Duration::from_nanos(modified_ns))
    }

    fn set_owner(&self, file: &Path, uid: u32) -> io::Result<()> {
        std::os::unix::fs::lchown(file, Some(uid), Some(uid))
    }

    fn capacity(&self, directory: &Path) -> u64 {
        rustix::fs::statvfs(directory).map_or(0, |disk| disk.f_blocks * disk.f_frsize)
    }

    fn room(&self, directory: &Path) -> u64 {
        rustix::fs::statvfs(directory).map_or(u64::MAX, |disk| {
            let reserve = (disk.f_blocks * disk.f_frsize / 20).min(RESERVE_BYTES_MAX);
            (disk.f_bavail * disk.f_frsize).saturating_sub(reserve)
        })
    }

    fn end(&self, run: &Path, exit: &Exit) -> End {
        let record = record::read::<ExitRecord>(run, EXIT_FILE).ok().flatten();
        let this_boot = record.filter(|record| record.boot_id == holdfast_executor::procfs::boot_id());
        match (exit, this_boot.map(|record| (record.code, record.signal))) {
            (Exit::Vanished | Exit::NotStarted | Exit::LaunchFailed(_), _) | (_, None) => End::Vanished,
            // A shell reports its child's SIGKILL as 137.
            (Exit::OutOfMemory, _) | (_, Some((Some(137), _))) => End::Killed,
            (_, Some((Some(0), _))) => End::Clean,
            (_, Some((Some(_), _))) => End::Interrupted,
            _ => End::Killed,
        }
    }
}
