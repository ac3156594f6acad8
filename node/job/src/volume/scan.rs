//! Lists a working copy while its workload may be changing it.
//!
//! If no entry has changed since the scan began, by the file system's own clock, the list is the tree as it was at that moment.

use std::fs::File;
use std::io;
use std::mem::MaybeUninit;
use std::ops::RangeInclusive;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::UNIX_EPOCH;

use holdfast_checkpoint::snapshot::{DEPTH_MAX, ROW_BYTES_MAX, ROWS_MAX};
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, RawDir};
use rustix::io::Errno;

use super::path::{Cursor, TOP_DIRS, at, open_directory};

/// Recently changed files that a scan keeps open, so that the workload may replace or delete them before they are read.
const HELD_MAX: usize = 256;
/// Entries that a scan may list again because their directory changed meanwhile.
const RELISTED_MAX: usize = 4_096;

/// Seconds since 1970, and nanoseconds.
pub(super) type Time = (i64, u32);

/// Changes whenever an entry's content or attributes may have.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize,
)]
pub(super) struct Stamp {
    pub(super) inode: u64,
    pub(super) bytes: u64,
    pub(super) modified: Time,
    pub(super) changed: Time,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Stat {
    pub(super) stamp: Stamp,
    pub(super) kind: FileType,
    pub(super) mode: u32,
    pub(super) owner: (u32, u32),
    pub(super) has_links: bool,
    pub(super) disk_bytes: u64,
}

impl From<fs::Stat> for Stat {
    fn from(stat: fs::Stat) -> Self {
        Self {
            stamp: Stamp {
                inode: stat.st_ino,
                bytes: stat.st_size.cast_unsigned(),
                modified: (stat.st_mtime, stat.st_mtime_nsec as u32),
                changed: (stat.st_ctime, stat.st_ctime_nsec as u32),
            },
            kind: FileType::from_raw_mode(stat.st_mode),
            mode: stat.st_mode & 0o7777,
            owner: (stat.st_uid, stat.st_gid),
            has_links: stat.st_nlink > 1,
            disk_bytes: stat.st_blocks.cast_unsigned() * 512,
        }
    }
}

pub(super) struct Entry {
    pub(super) path: Vec<u8>,
    pub(super) stat: Stat,
    /// A symlink's target.
    pub(super) target: Vec<u8>,
    /// Keeps a recently changed file readable even if the workload replaces or deletes it.
    pub(super) held: Option<OwnedFd>,
}

pub(super) struct Listing {
    pub(super) entries: Vec<Entry>,
    /// An entry that changed in this period may have changed again without a new stamp.
    pub(super) period: RangeInclusive<Time>,
}

impl Listing {
    /// Scans again, and holds the files open that have changed since the last scan.
    pub(super) fn refresh(&mut self, root: &File) -> io::Result<()> {
        self.entries = Vec::new();
        run(root, Some(*self.period.start())).map(|listing| *self = listing)
    }

    pub(super) fn duration_ms(&self) -> u64 {
        let ms = |time: &Time| time.0 * 1_000 + i64::from(time.1 / 1_000_000);
        ms(self.period.end()).abs_diff(ms(self.period.start()))
    }
}

struct Scanner {
    entries: Vec<Entry>,
    hold_from: Option<Time>,
    held: usize,
    relisted: usize,
    path_bytes: u64,
    buffer: Vec<MaybeUninit<u8>>,
}

/// Whether an error means that the workload has removed or replaced an entry.
pub(super) fn is_gone(errno: Errno) -> bool {
    matches!(errno, Errno::NOENT | Errno::NOTDIR | Errno::LOOP)
}

pub(super) fn over_limit(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::FileTooLarge, what)
}

/// Returns an `O_PATH` descriptor, which has no side effects on any type of entry.
pub(super) fn handle(parent: BorrowedFd<'_>, name: &[u8]) -> rustix::io::Result<OwnedFd> {
    fs::openat(
        parent,
        name,
        OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    )
}

/// Reads the file system's clock.
fn now(root: &File) -> io::Result<Time> {
    root.set_times(std::fs::FileTimes::new().set_accessed(UNIX_EPOCH))?;
    Ok(Stat::from(fs::fstat(root)?).stamp.changed)
}

/// Lists a volume's trees. Files that have changed since `hold_from` are held open.
pub(super) fn run(root: &File, hold_from: Option<Time>) -> io::Result<Listing> {
    let (began, mut cursor, buffer) = (now(root)?, Cursor::new(root), vec![MaybeUninit::uninit(); 64 << 10]);
    let mut scanner = Scanner {
        entries: Vec::new(),
        hold_from,
        held: 0,
        relisted: 0,
        path_bytes: 0,
        buffer,
    };
    for (top, _) in TOP_DIRS {
        let (parent, name) = cursor.parent(top.as_bytes())?;
        scanner.visit(parent, name, top.into(), 2)?;
    }
    Ok(Listing {
        entries: scanner.entries,
        period: began..=now(root)?,
    })
}

impl Scanner {
    fn visit(&mut self, parent: BorrowedFd<'_>, name: &[u8], path: Vec<u8>, depth: usize) -> io::Result<()> {
        let found = match fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(errno) if is_gone(errno) => return Ok(()),
            found => found.map_err(at(&path))?,
        };
        let mut entry = Entry {
            path,
            stat: found.into(),
            target: Vec::new(),
            held: None,
        };
        let is_recent = self.hold_from.is_some_and(|from| entry.stat.stamp.changed >= from);
        let mut directory = None;
        let opened = match entry.stat.kind {
            FileType::Directory => open_directory(parent, name).map(|opened| directory = Some(opened)),
            FileType::RegularFile if is_recent && self.held < HELD_MAX => {
                handle(parent, name).map(|held| entry.held = Some(held))
            }
            FileType::Symlink => {
                fs::readlinkat(parent, name, Vec::new()).map(|target| entry.target = target.into_bytes())
            }
            FileType::RegularFile | FileType::Fifo => Ok(()),
            // An overlayfs whiteout.
            FileType::CharacterDevice if found.st_rdev == 0 => Ok(()),
            // A socket dies with its process, and no device can be used here.
            _ => return Ok(()),
        };
        match opened {
            Err(errno) if is_gone(errno) || errno == Errno::INVAL => return Ok(()),
            opened => opened.map_err(at(&entry.path))?,
        }
        self.held += usize::from(entry.held.is_some());
        self.path_bytes += (entry.path.len() + entry.target.len()) as u64;
        if depth > DEPTH_MAX {
            return Err(at(&entry.path)(over_limit(format!(
                "nested more than {} levels deep",
                DEPTH_MAX - 2
            ))));
        }
        if self.entries.len() + 1 >= ROWS_MAX || self.path_bytes > ROW_BYTES_MAX / 2 {
            return Err(over_limit(format!(
                "more than {ROWS_MAX} files, or {} MiB of names",
                ROW_BYTES_MAX >> 21
            )));
        }
        self.entries.push(entry);
        directory.map_or(Ok(()), |directory| self.descend(&directory, depth))
    }

    /// Lists the contents of the last entry.
    fn descend(&mut self, directory: &OwnedFd, depth: usize) -> io::Result<()> {
        let own = self.entries.len() - 1;
        loop {
            for name in self.names(directory)? {
                let path = [&self.entries[own].path[..], b"/", &name].concat();
                self.visit(directory.as_fd(), &name, path, depth + 1)?;
            }
            let before = std::mem::replace(&mut self.entries[own].stat, fs::fstat(directory)?.into());
            let relisted = self.relisted + self.entries.len() - own;
            if before.stamp == self.entries[own].stat.stamp || relisted > RELISTED_MAX {
                return Ok(());
            }
            // A file that was renamed meanwhile could be missing under both names.
            self.relisted = relisted;
            self.held -= self
                .entries
                .drain(own + 1..)
                .filter(|entry| entry.held.is_some())
                .count();
            fs::seek(directory, fs::SeekFrom::Start(0))?;
        }
    }

    fn names(&mut self, directory: &OwnedFd) -> io::Result<Vec<Vec<u8>>> {
        let (mut names, mut listed) = (Vec::new(), RawDir::new(directory, &mut self.buffer));
        while let Some(entry) = listed.next() {
            match entry {
                Err(errno) if is_gone(errno) => break,
                _ if names.len() > ROWS_MAX => return Err(over_limit(format!("more than {ROWS_MAX} files"))),
                entry => names.push(entry?.file_name().to_bytes().to_vec()),
            }
        }
        names.retain(|name| name != b"." && name != b"..");
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }
}
