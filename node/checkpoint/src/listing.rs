//! Lists a tree as it was at one moment, while its workload may be changing it.
//!
//! An entry that has not changed since the scan began, by the file system's own clock, is listed as it was at that moment.
//! Files that change all the time are sampled together at that moment instead.

pub mod path;

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::mem::MaybeUninit;
use std::ops::RangeInclusive;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::time::UNIX_EPOCH;

use holdfast_base::share::{LIST_MEMORY, Party, Share};
use holdfast_base::tree::cost::{Cost, ENTRIES_MAX};
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, RawDir};
use rustix::io::Errno;

use self::path::{Cursor, at, open_directory};

/// Limits on a stored snapshot's entry count and total row size. A reader holds all rows in memory.
pub const ROWS_MAX: usize = ENTRIES_MAX as usize;
/// See [`ROWS_MAX`].
pub const ROW_BYTES_MAX: u64 = 1 << 30;
/// Maximum path depth. A scan keeps one directory open per level.
pub const DEPTH_MAX: usize = 256;
/// Recently changed files that a scan keeps open, so that the workload may replace or delete them before they are read.
const HELD_MAX: usize = 256;
/// A file that changed this recently may change during the next scan.
const ACTIVE_SECONDS: i64 = 60;
/// How many `fstat` calls a scan may spend on finding a moment at which no active file changes.
const SAMPLES_MAX: usize = 200_000;
/// Entries that a scan may list again because their directory changed meanwhile.
const RELISTED_MAX: usize = 4_096;

/// The memory that a capture needs for an entry, beside its text: in its listing, its index and the store.
const ENTRY_MEMORY_BYTES: u64 = 400;

/// Seconds since 1970, and nanoseconds.
pub type Time = (i64, u32);

/// Changes whenever an entry's content or attributes may have.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize,
)]
pub struct Stamp {
    pub(crate) inode: u64,
    pub(crate) bytes: u64,
    pub(crate) modified: Time,
    pub(crate) changed: Time,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Stat {
    pub(crate) stamp: Stamp,
    pub(crate) kind: FileType,
    pub(crate) mode: u32,
    pub(crate) owner: (u32, u32),
    pub(crate) has_links: bool,
    pub(crate) disk_bytes: u64,
    pub(crate) accessed: Time,
}

impl Stat {
    /// Whether it is mostly holes.
    pub(crate) fn is_sparse(&self) -> bool {
        self.disk_bytes < self.stamp.bytes / 2
    }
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
            accessed: (stat.st_atime, stat.st_atime_nsec as u32),
        }
    }
}

impl From<&std::fs::Metadata> for Stat {
    fn from(found: &std::fs::Metadata) -> Self {
        Self {
            stamp: Stamp {
                inode: found.ino(),
                bytes: found.len(),
                modified: (found.mtime(), found.mtime_nsec() as u32),
                changed: (found.ctime(), found.ctime_nsec() as u32),
            },
            kind: FileType::from_raw_mode(found.mode()),
            mode: found.mode() & 0o7777,
            owner: (found.uid(), found.gid()),
            has_links: found.nlink() > 1,
            disk_bytes: found.blocks() * 512,
            accessed: (found.atime(), found.atime_nsec() as u32),
        }
    }
}

/// An entry of a [`Listing`].
pub struct Entry {
    pub(crate) path: Vec<u8>,
    pub(crate) stat: Stat,
    /// A symlink's target.
    pub(crate) target: Vec<u8>,
    /// Keeps a recently changed file readable even if the workload replaces or deletes it.
    pub(super) held: Option<OwnedFd>,
    /// `stat` was taken when the scan began, and not when it reached the entry.
    is_sampled: bool,
}

/// The entries of a tree, in the order of a snapshot's rows.
pub struct Listing {
    tops: &'static [&'static str],
    pub(crate) entries: Vec<Entry>,
    /// An entry that changed in this period may have changed again without a new stamp.
    pub(super) period: RangeInclusive<Time>,
    pub(super) memory: Share,
}

impl Listing {
    /// Lists the directories `tops` of `root`, in memory of a party's share.
    pub fn of(root: &File, tops: &'static [&'static str], party: &Party) -> io::Result<Self> {
        run(root, tops, None, Vec::new(), LIST_MEMORY.empty(party))
    }

    /// The stamps of all entries.
    pub fn stamps(&self) -> impl Iterator<Item = Stamp> {
        self.entries.iter().map(|entry| entry.stat.stamp)
    }

    /// The disk space of all entries.
    pub fn disk_bytes(&self) -> u64 {
        self.entries.iter().map(|entry| entry.stat.disk_bytes).sum()
    }

    /// Scans again. Samples the files that changed last, and holds those open that have changed since the last scan.
    pub(super) fn refresh(&mut self, root: &File) -> io::Result<()> {
        let (began, mut active) = (*self.period.start(), std::mem::take(&mut self.entries));
        active.retain(|Entry { stat, .. }| {
            stat.kind == FileType::RegularFile && stat.stamp.changed.0 >= began.0 - ACTIVE_SECONDS
        });
        active.sort_by_key(|entry| Reverse(entry.stat.stamp.changed));
        let mut cursor = Cursor::new(root);
        let open = |entry: Entry| {
            let (parent, name) = cursor.parent(&entry.path).ok()?;
            handle(parent, name).ok()
        };
        let active = active.into_iter().take(HELD_MAX).filter_map(open).collect();
        let none = LIST_MEMORY.empty(self.memory.party());
        let memory = std::mem::replace(&mut self.memory, none);
        run(root, self.tops, Some(began), active, memory).map(|listing| *self = listing)
    }

    /// The entries that may be listed as they were at a later moment than the others.
    pub(super) fn later(&self) -> impl Iterator<Item = &Entry> {
        let is_later = |entry: &&Entry| !entry.is_sampled && self.period.contains(&entry.stat.stamp.changed);
        self.entries.iter().filter(is_later)
    }

    pub(super) fn duration_ms(&self) -> u64 {
        let ms = |time: &Time| time.0 * 1_000 + i64::from(time.1 / 1_000_000);
        ms(self.period.end()).abs_diff(ms(self.period.start()))
    }
}

struct Scanner {
    entries: Vec<Entry>,
    hold_from: Option<Time>,
    /// The sampled files, by inode.
    sampled: HashMap<u64, (Stat, OwnedFd)>,
    held: usize,
    relisted: usize,
    cost: Cost,
    /// The names that have been read from their directories.
    named: Cost,
    memory: Share,
    buffer: Vec<MaybeUninit<u8>>,
}

/// Whether an error means that the workload has removed or replaced an entry.
pub(super) fn is_gone(errno: Errno) -> bool {
    matches!(errno, Errno::NOENT | Errno::NOTDIR | Errno::LOOP)
}

pub(super) fn over_limit(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::FileTooLarge, what)
}

pub(crate) fn too_deep() -> io::Error {
    over_limit(format!("nested more than {} levels deep", DEPTH_MAX - 2))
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

/// Returns the files' metadata at one moment: between two rounds of `fstat` that agree. Empty if none do.
fn sample(files: Vec<OwnedFd>) -> io::Result<HashMap<u64, (Stat, OwnedFd)>> {
    let round = || files.iter().map(|file| fs::fstat(file).map(Stat::from)).collect();
    let mut earlier = Vec::<Stat>::new();
    for _ in 0..SAMPLES_MAX / files.len().max(1) {
        let now: rustix::io::Result<Vec<Stat>> = round();
        let now = now?;
        if now
            .iter()
            .map(|stat| stat.stamp)
            .eq(earlier.iter().map(|stat| stat.stamp))
        {
            let by_inode = |(stat, file): (Stat, OwnedFd)| (stat.stamp.inode, (stat, file));
            return Ok(now.into_iter().zip(files).map(by_inode).collect());
        }
        earlier = now;
    }
    Ok(HashMap::new())
}

/// Lists a tree, and samples the `active` files. Files that have changed since `hold_from` are held open.
fn run(
    root: &File,
    tops: &'static [&'static str],
    hold_from: Option<Time>,
    active: Vec<OwnedFd>,
    memory: Share,
) -> io::Result<Listing> {
    let (began, mut cursor, buffer) = (now(root)?, Cursor::new(root), vec![MaybeUninit::uninit(); 64 << 10]);
    let mut scanner = Scanner {
        entries: Vec::new(),
        hold_from,
        sampled: sample(active)?,
        held: 0,
        relisted: 0,
        cost: Cost::default(),
        named: Cost::default(),
        memory,
        buffer,
    };
    for top in tops {
        let (parent, name) = cursor.parent(top.as_bytes())?;
        scanner.visit(parent, name, top.as_bytes().to_vec(), 2)?;
    }
    Ok(Listing {
        tops,
        entries: scanner.entries,
        period: began..=now(root)?,
        memory: scanner.memory,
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
            is_sampled: false,
        };
        let is_recent = self.hold_from.is_some_and(|from| entry.stat.stamp.changed >= from);
        let mut directory = None;
        let opened = match entry.stat.kind {
            FileType::Directory => open_directory(parent, name).map(|opened| directory = Some(opened)),
            FileType::RegularFile if let Some((stat, held)) = self.sampled.remove(&found.st_ino) => {
                (entry.stat, entry.held, entry.is_sampled) = (stat, Some(held), true);
                Ok(())
            }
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
        self.held += usize::from(entry.held.is_some() && !entry.is_sampled);
        self.cost.add(entry.path.len() + entry.target.len(), 0, 0);
        if depth > DEPTH_MAX {
            return Err(at(&entry.path)(too_deep()));
        }
        self.check_size()?;
        self.entries.push(entry);
        directory.map_or(Ok(()), |directory| self.descend(&directory, depth))
    }

    fn check_size(&mut self) -> io::Result<()> {
        self.cost.check().and(self.named.check())?;
        let text_bytes = self.cost.text_bytes + self.named.text_bytes;
        Ok(self
            .memory
            .cover(self.named.entries * ENTRY_MEMORY_BYTES + text_bytes)?)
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
                .filter(|entry| entry.held.is_some() && !entry.is_sampled)
                .count();
            fs::seek(directory, fs::SeekFrom::Start(0))?;
        }
    }

    fn names(&mut self, directory: &OwnedFd) -> io::Result<Vec<Vec<u8>>> {
        let (mut names, mut buffer) = (Vec::new(), std::mem::take(&mut self.buffer));
        let mut listed = RawDir::new(directory, &mut buffer);
        while let Some(entry) = listed.next() {
            let name = match entry {
                Err(errno) if is_gone(errno) => break,
                entry => entry?.file_name().to_bytes().to_vec(),
            };
            if name != b"." && name != b".." {
                self.named.add(name.len(), 0, 0);
                self.check_size()?;
                names.push(name);
            }
        }
        self.buffer = buffer;
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }
}
