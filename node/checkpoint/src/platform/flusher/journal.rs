//! What the flusher has seen of each file, from which a restart tells an intact file from a damaged one.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use holdfast_base::env::{Clock, OsClock};
use holdfast_executor::supervisor::record::CHECKPOINTS_DIR;
use nix::libc;
use rustix::fs::SeekFrom;

use crate::platform::{Kind, Stat, describe, open_beneath};
use crate::record;

const FILE: &str = "checkpoints.flushed";
/// The journal is a ring. An entry matters only until a checkpoint has its file.
const SLOTS: u64 = 32_768;
const SLOT_BYTES: u64 = 32;

/// What is known about a closed or deleted file. Of several entries for one version, the greatest counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Flush {
    /// Its sync has begun. As a verdict: and some of its data has not reached the disk.
    Incomplete = 1,
    /// It is synced. The job may have meant to open it again.
    Closed = 2,
    /// It is synced, and the job has renamed it into place.
    Renamed = 3,
    /// The path was deleted or renamed, and every file that was closed before is synced.
    Gone = 4,
    /// A path that was gone exists again.
    Back = 5,
}

/// Identifies a version of a file, also after a rename.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version {
    modified_ns: u64,
    inode: u64,
    pub(super) bytes: u64,
}

impl Version {
    pub(super) fn of(file: &File) -> io::Result<Self> {
        let found = file.metadata()?;
        Ok(Self {
            modified_ns: describe(String::new(), &found).modified_ns,
            inode: found.ino(),
            bytes: found.len(),
        })
    }

    /// Stands for a path as it is at this time.
    pub(super) fn of_path(path: &str) -> Self {
        Self {
            modified_ns: OsClock.wall_ms() * 1_000_000,
            inode: hash(path),
            bytes: 0,
        }
    }
}

fn hash(path: &str) -> u64 {
    u64::from_le_bytes(blake3::hash(path.as_bytes()).as_bytes().as_chunks().0[0])
}

/// The paths that the job has deleted without relying on data that a power loss could take.
#[derive(Default)]
pub(crate) struct Deletions(HashSet<u64>);

impl Deletions {
    /// Reads those since a run's last commit. A path that was deleted earlier may have come back. Blocks.
    pub(crate) fn load(run: &Path) -> Self {
        let record = open_beneath(run, record::NAME).and_then(|file| Version::of(&file));
        let since_ns = record.map_or(u64::MAX, |record| record.modified_ns);
        let recent = load(run)
            .into_iter()
            .filter(|(version, flush)| *flush >= Flush::Gone && version.modified_ns >= since_ns);
        let latest: HashMap<_, _> = recent.map(|(version, flush)| (version.inode, flush)).collect();
        Self(
            latest
                .into_iter()
                .filter_map(|(path, flush)| (flush == Flush::Gone).then_some(path))
                .collect(),
        )
    }

    /// Whether it has this path or one of its directories.
    pub(crate) fn covers(&self, path: &str) -> bool {
        let directories = path.match_indices('/').map(|(end, _)| &path[..end]);
        directories.chain([path]).any(|path| self.0.contains(&hash(path)))
    }
}

pub(super) struct Journal {
    file: File,
    written: u64,
    /// The paths that its entries call gone.
    gone: HashSet<u64>,
}

impl Journal {
    pub(super) fn open(run: &Path) -> io::Result<Self> {
        let mut options = File::options();
        options.write(true).create(true);
        let file = options
            .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
            .open(run.join(FILE))?;
        let written = file.metadata()?.len() / SLOT_BYTES;
        let gone = Deletions::load(run).0;
        Ok(Self { file, written, gone })
    }

    /// Returns the entry for a path that has been deleted or created, if it needs one.
    pub(super) fn note(&mut self, path: &str, is_deleted: bool, exists: impl Fn() -> bool) -> Option<(Version, Flush)> {
        if self.gone.len() as u64 > SLOTS {
            self.gone.clear();
        }
        let flush = match (is_deleted, self.gone.remove(&hash(path))) {
            (false, false) => return None,
            _ if exists() => Flush::Back,
            _ => Flush::Gone,
        };
        self.gone.extend((flush == Flush::Gone).then(|| hash(path)));
        Some((Version::of_path(path), flush))
    }

    /// An error only leaves files without a verdict.
    pub(super) fn record(&mut self, entries: impl Iterator<Item = (Version, Flush)>) {
        let before = self.written;
        for (version, flush) in entries {
            let slot = [version.modified_ns, version.inode, version.bytes, flush as u64].map(u64::to_le_bytes);
            let offset = self.written % SLOTS * SLOT_BYTES;
            self.written += u64::from(self.file.write_all_at(slot.as_flattened(), offset).is_ok());
        }
        if self.written > before {
            let _ = self.file.sync_data();
        }
    }
}

fn load(run: &Path) -> BTreeMap<Version, Flush> {
    let (mut text, mut entries) = (Vec::new(), BTreeMap::new());
    // A missing or torn journal proves less.
    let _ = open_beneath(run, FILE).and_then(|file| file.take(SLOTS * SLOT_BYTES).read_to_end(&mut text));
    for slot in text.as_chunks().0.as_chunks().0 {
        let [modified_ns, inode, bytes, flush] = slot.map(u64::from_le_bytes);
        let version = Version {
            modified_ns,
            inode,
            bytes,
        };
        let mut kinds = [
            Flush::Incomplete,
            Flush::Closed,
            Flush::Renamed,
            Flush::Gone,
            Flush::Back,
        ]
        .into_iter();
        if let Some(flush) = kinds.find(|kind| *kind as u64 == flush) {
            let known = entries.entry(version).or_insert(flush);
            *known = flush.max(*known);
        }
    }
    entries
}

/// Returns what the journal proves about a run's listed files, by stamp. Blocks.
pub(crate) fn verdicts<'a>(run: &Path, listed: impl Iterator<Item = &'a Stat>) -> HashMap<u64, Flush> {
    let (journal, root) = (load(run), run.join(CHECKPOINTS_DIR));
    let judge = |stat: &Stat| {
        let (modified_ns, inode, bytes) = (stat.modified_ns, 0, 0);
        let later = journal.range(
            Version {
                modified_ns,
                inode,
                bytes,
            }..,
        );
        let mut entries = later
            .take_while(|(version, _)| version.modified_ns == modified_ns)
            .peekable();
        entries.peek()?;
        let file = open_beneath(&root, &stat.path).ok()?;
        let found = Version::of(&file).ok()?;
        // Two versions may share a tick of the file system's clock.
        let (version, flush) = entries.filter(|(version, _)| version.inode == found.inode).last()?;
        let verdict = match flush {
            // Blocks that were allocated and never written read as a hole.
            Flush::Incomplete => rustix::fs::seek(&file, SeekFrom::Hole(0)).unwrap_or(0) < version.bytes,
            Flush::Closed | Flush::Renamed => *version == found,
            Flush::Gone | Flush::Back => false,
        };
        verdict.then_some((stat.stamp, *flush))
    };
    listed
        .filter(|stat| stat.kind == Kind::File)
        .filter_map(judge)
        .collect()
}
