//! The steps of a [`Dir`] on Linux and macOS. Each is relative to an open descriptor, so a concurrent rename cannot redirect it.

use std::borrow::Cow;
use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata, Permissions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, RawMode, Uid};
use rustix::io::Errno;

use super::cost::Cost;
use super::{Entry, Kind, Opened, names, not_a_directory, with_path};
use crate::share::{LIST_MEMORY, Party, Share};

/// The memory that a name takes in a list, beside its text.
const NAME_MEMORY_BYTES: u64 = 48;

/// An open directory.
#[derive(Debug)]
pub struct Dir {
    pub(super) fd: OwnedFd,
    /// The owner of entries created below it.
    owner: Option<u32>,
    meter: Option<Arc<Meter>>,
    /// Opening a placeholder waits for its data.
    pub(super) fetches: bool,
}

/// Counts what is done below a [`Dir`] for a tenant.
struct Meter {
    party: Party,
    created: Mutex<Cost>,
    check: Box<dyn Fn(Cost) -> io::Result<()> + Send + Sync>,
}

impl std::fmt::Debug for Meter {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.party.fmt(out)
    }
}

/// Converts a path in the cluster to one on this machine.
pub fn local_path(remote: &[u8]) -> PathBuf {
    OsStr::from_bytes(remote).into()
}

/// Converts a path on this machine to one in the cluster.
pub fn remote_path(local: &Path) -> Cow<'_, Path> {
    Cow::Borrowed(local)
}

/// Returns the permission bits that a local file has in the cluster.
pub fn mode_of(_path: &Path, metadata: &Metadata) -> io::Result<u32> {
    Ok(metadata.mode() & 0o777)
}

fn mode_bits(mode: u32) -> Mode {
    Mode::from_raw_mode((mode & 0o777) as RawMode)
}

/// Sets a file's permission bits, including those that the umask cleared.
pub(super) fn set_mode(file: &File, mode: u32) -> io::Result<()> {
    file.set_permissions(Permissions::from_mode(mode & 0o777))
}

impl Dir {
    /// Opens the root of a tree. Its own path is trusted.
    pub fn open(path: &Path, owner: Option<u32>) -> io::Result<Self> {
        let fd = fs::open(path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
        Ok(Self {
            fd: fd.map_err(io::Error::from).map_err(with_path(path))?,
            owner,
            meter: None,
            fetches: true,
        })
    }

    /// Takes the memory of walks from a party's share. After each new entry, also an implied directory, `check` gets
    /// the cost of all so far without their data, and may end the operation.
    #[must_use]
    pub fn metered(self, party: Party, check: impl Fn(Cost) -> io::Result<()> + Send + Sync + 'static) -> Self {
        let (created, check) = (Mutex::default(), Box::new(check));
        let meter = Some(Arc::new(Meter { party, created, check }));
        Self { meter, ..self }
    }

    fn count(&self, text_bytes: usize) -> io::Result<()> {
        let Some(meter) = &self.meter else { return Ok(()) };
        let mut created = meter.created.lock().unwrap_or_else(PoisonError::into_inner);
        created.add(text_bytes, 0, 0);
        (meter.check)(*created)
    }

    pub(super) fn child(&self, name: &OsStr) -> io::Result<Self> {
        match fs::openat(
            &self.fd,
            name,
            OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::empty(),
        ) {
            Ok(fd) => Ok(Self {
                fd,
                owner: self.owner,
                meter: self.meter.clone(),
                fetches: self.fetches,
            }),
            Err(Errno::NOTDIR | Errno::LOOP) => Err(not_a_directory(name)),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Sets the uid and gid of an open file to `owner`, if there is one.
    pub(super) fn chown(&self, fd: impl AsFd) -> io::Result<()> {
        let chown = |uid| fs::fchown(fd, Some(Uid::from_raw(uid)), Some(Gid::from_raw(uid)));
        Ok(self.owner.map_or(Ok(()), chown)?)
    }

    /// Opens a directory below this one, like `mkdir -p`. Root-owned directories on the path are chowned to `owner`.
    pub fn create(&self, path: &Path) -> io::Result<Self> {
        names(path)?
            .into_iter()
            .try_fold(self.child(".".as_ref())?, |dir, name| {
                match fs::mkdirat(&dir.fd, name, Mode::from_raw_mode(0o755)) {
                    Ok(()) => self.count(name.len())?,
                    Err(Errno::EXIST) => {}
                    Err(errno) => return Err(errno.into()),
                }
                let child = dir.child(name)?;
                match fs::fstat(&child.fd)?.st_uid {
                    0 => child.chown(&child.fd).map(|()| child),
                    _ => Ok(child),
                }
            })
    }

    pub(super) fn create_file(&self, name: &OsStr, mode: u32) -> io::Result<File> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let fd = fs::openat(&self.fd, name, flags, mode_bits(mode))?;
        self.count(name.len())?;
        self.chown(&fd).map(|()| fd.into())
    }

    /// Opens a regular file below this directory.
    #[cfg(not(target_os = "linux"))]
    pub fn read(&self, path: &Path) -> io::Result<File> {
        let parent = self.descend(path.parent().unwrap_or(path))?;
        // Without NONBLOCK, opening a FIFO would wait for a writer.
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = File::from(fs::openat(
            &parent.fd,
            path.file_name().unwrap_or_default(),
            flags,
            Mode::empty(),
        )?);
        match file.metadata()?.is_file() {
            true => Ok(file),
            false => Err(io::Error::other("not a regular file")),
        }
    }

    /// Sets this directory's permission bits. Its owner keeps access, so that it can be filled.
    pub(super) fn set_mode(&self, mode: u32) -> io::Result<()> {
        Ok(fs::fchmod(&self.fd, mode_bits(mode) | Mode::RWXU)?)
    }

    pub(super) fn symlink(&self, target: &Path, name: &OsStr) -> io::Result<()> {
        fs::symlinkat(target, &self.fd, name)?;
        self.count(name.len() + target.as_os_str().len())?;
        let (uid, gid) = (self.owner.map(Uid::from_raw), self.owner.map(Gid::from_raw));
        Ok(fs::chownat(&self.fd, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?)
    }

    pub(super) fn hard_link(&self, from: &Self, original: &OsStr, name: &OsStr) -> io::Result<()> {
        Ok(fs::linkat(&from.fd, original, &self.fd, name, AtFlags::empty())?)
    }

    pub(super) fn rename(&self, from: &OsStr, to: &OsStr) -> io::Result<()> {
        Ok(fs::renameat(&self.fd, from, &self.fd, to)?)
    }

    pub(super) fn unlink(&self, name: &OsStr) -> io::Result<()> {
        Ok(fs::unlinkat(&self.fd, name, AtFlags::empty())?)
    }

    /// Fails unless an entry has this name.
    pub(super) fn find(&self, name: &OsStr) -> io::Result<()> {
        Ok(fs::statat(&self.fd, name, AtFlags::SYMLINK_NOFOLLOW).map(drop)?)
    }

    /// Returns its entries' names, and the memory that they take.
    pub(super) fn children(&self) -> io::Result<(Vec<OsString>, Option<Share>)> {
        let mut memory = self.meter.as_ref().map(|meter| LIST_MEMORY.empty(&meter.party));
        let (mut children, mut bytes) = (Vec::new(), 0);
        for child in fs::Dir::read_from(&self.fd)? {
            let name = children.push_mut(OsStr::from_bytes(child?.file_name().to_bytes()).to_owned());
            bytes += name.len() as u64 + NAME_MEMORY_BYTES;
            memory.iter_mut().try_for_each(|memory| memory.cover(bytes))?;
        }
        children.retain(|child| child != "." && child != "..");
        Ok((children, memory))
    }

    pub(super) fn describe(&self, name: &OsStr, path: &Path) -> io::Result<Option<Opened>> {
        let stat = fs::statat(&self.fd, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let (kind, file, dir) = match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => {
                let file = self.read(name.as_ref())?;
                (Kind::File(file.metadata()?.len()), Some(file), None)
            }
            FileType::Directory => (Kind::Directory, None, Some(self.child(name)?)),
            FileType::Symlink => {
                let target = fs::readlinkat(&self.fd, name, Vec::new())?.into_bytes();
                (Kind::Link(OsString::from_vec(target).into()), None, None)
            }
            _ => return Ok(None),
        };
        let entry = Entry {
            path: path.to_owned(),
            // The field has 16 bits on macOS.
            mode: (u64::from(stat.st_mode) & 0o777) as u32,
            modified_s: u64::try_from(stat.st_mtime).unwrap_or(0),
            kind,
        };
        Ok(Some((entry, file, dir)))
    }
}
