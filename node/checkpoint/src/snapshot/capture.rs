//! Stores a tree as it was at one moment, while its workload runs. Volumes and checkpoint directories both use this.
//!
//! Like pre-copy live migration, each pass lists the tree and reads what has changed since the last pass. The capture ends
//! with a pass in which the listing is of one moment, and every file is read as it was listed. A file that has only grown
//! meanwhile still has that content as its prefix. If the passes do not converge, the workload is paused for one.

mod file;
mod index;
mod tree;

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use holdfast_base::share::LIST_MEMORY;
use holdfast_executor::supervisor::pause::{PAUSE_MS_MAX, Pause};
use rustix::fs::{self, FileType, Mode, OFlags};

use self::file::{Change, Reader};
use self::index::{Body, Read};
pub use self::index::{Index, Record};
pub use self::tree::Tree;
use super::fill::Fill;
use crate::bundle::Writer;
use crate::error::Error;
use crate::listing::path::{Cursor, at, display_path};
use crate::listing::{self, Entry, Listing, Stamp, Stat};
use crate::platform::{SYNCED_SINGLY_MAX, has_writer};

/// The passes before the workload is paused, and the limit on all passes and on pauses.
const UNPAUSED_PASSES: u32 = 3;
const PASSES_MAX: u32 = 8;
const PAUSES_MAX: u32 = 3;
/// A pass reads files of this size last, so that the others have less time to change, and if possible after its pause.
const LARGE_BYTES: u64 = 16 << 20;
const LARGE_FILES_MAX: usize = 256;
/// A write updates the ctime when it begins, not when it ends, so the next capture rereads open files changed this
/// recently.
const WRITE_SECONDS_MAX: i64 = 30;
/// Pauses take 1 % of a workload's time, or up to 5 % so that captures stay about a minute apart.
const REST_PER_PAUSE: u64 = 100;
const REST_PER_PAUSE_MIN: u64 = 20;
const REST_MS: u64 = 45_000;

/// What differs between the kinds of tree.
pub trait Source {
    /// Whether every stored file is also made durable in the tree.
    const SYNCS: bool;

    /// The size of the chunks into which a file of this size is cut.
    fn chunk_bytes(&self, bytes: u64) -> usize;
    /// Translates a user or group ID of the host.
    fn owner(&self, id: u32) -> u32;
    /// Translates an extended attribute, or omits it.
    fn attribute(&self, name: &[u8], value: &[u8]) -> Option<Vec<u8>>;
    /// Whether the caller reads this file itself. Its row then has no data.
    fn skips(&self, _entry: &Entry) -> bool {
        false
    }

    /// The tree's placeholders, if it has any.
    fn fill(&self) -> Option<&Fill> {
        None
    }

    /// Receives the size of the files that are stored so far. An error ends the capture.
    fn progress(&self, stored_bytes: u64) -> io::Result<()>;
}

/// The result of a capture.
#[non_exhaustive]
pub struct Taken {
    /// The entries and their chunks.
    pub tree: Tree,
    /// Has flushed and pinned the rows' chunks.
    pub writer: Writer,
    /// The entries that kept changing. The capture is consistent if there are none.
    pub torn: Vec<String>,
    /// Whether the tree equals the rows for as long as its stamps stay the same.
    pub is_settled: bool,
    /// How long the workload should run before it is captured again.
    pub rest_ms: u64,
    /// How long it must, if the next capture is urgent.
    pub(crate) rest_ms_min: u64,
    /// The inodes of the files that were open for writing or growing when they were read.
    pub(crate) open: HashSet<u64>,
}

/// A file that a pass reads last.
struct Deferred {
    /// The position of its entry.
    position: usize,
    file: File,
    /// `file` is a reflink, which the workload cannot change.
    is_clone: bool,
}

#[derive(Default)]
struct Pass {
    /// One for each entry of the listing.
    read: Vec<Read>,
    /// One `syncfs` replaces the fsync of each file.
    syncs_all: bool,
    /// Files read during a pause. They are fsynced afterwards, to keep the pause short.
    unsynced: Vec<File>,
    deferred: Vec<Deferred>,
    torn: Vec<String>,
    is_unsettled: bool,
    open: HashSet<u64>,
}

struct Capturer<'a, S> {
    root: &'a File,
    reader: Reader<'a, S>,
    index: Index,
    is_live: bool,
    /// How the files that have been read had changed meanwhile, by inode. Small files that had not are left out.
    changes: HashMap<u64, Change>,
    pass: Pass,
    paused_ms: u64,
}

/// Stores the tree of `listing`. `run` is the directory of the workload that may be changing it.
pub fn run<S: Source>(
    source: &S,
    root: &File,
    mut listing: Listing,
    index: Index,
    writer: Writer,
    run: Option<&Path>,
) -> io::Result<Taken> {
    let mut capturer = Capturer {
        root,
        reader: Reader::new(source, writer, LIST_MEMORY.empty(listing.memory.party())),
        index,
        is_live: run.is_some(),
        changes: HashMap::new(),
        pass: Pass::default(),
        paused_ms: 0,
    };
    match run {
        Some(run) => capturer.converge(run, &mut listing)?,
        None => capturer.read_all(&mut listing)?,
    }
    let (mut pass, paused_ms) = (capturer.pass, capturer.paused_ms);
    let recent = listing.period.start().0 - WRITE_SECONDS_MAX..=listing.period.end().0;
    for (Entry { stat, .. }, read) in listing.entries.iter().zip(&mut pass.read) {
        let Stamp { inode, changed, .. } = stat.stamp;
        let was_open = capturer.changes.get(&inode) == Some(&Change::Unconfirmed) || pass.open.contains(&inode);
        if let Read::Body(_, is_valid @ true) = read
            && was_open
            && recent.contains(&changed.0)
        {
            (*is_valid, pass.is_unsettled) = (false, true);
        }
    }
    Ok(Taken {
        tree: Tree {
            listing,
            read: pass.read,
            memory: capturer.reader.memory,
        },
        writer: capturer.reader.writer,
        is_settled: !pass.is_unsettled && pass.torn.is_empty(),
        torn: pass.torn,
        rest_ms: (paused_ms * REST_PER_PAUSE).min(REST_MS.max(paused_ms * REST_PER_PAUSE_MIN)),
        rest_ms_min: paused_ms * REST_PER_PAUSE_MIN,
        open: pass.open,
    })
}

impl<S: Source> Capturer<'_, S> {
    /// Repeats passes until one is consistent, or no more may be tried.
    fn converge(&mut self, run: &Path, listing: &mut Listing) -> io::Result<()> {
        // The first listing has sampled nothing.
        if listing.later().next().is_some() {
            self.refresh(listing)?;
        }
        let mut pauses = 0;
        for passes in 1.. {
            self.read_all(listing)?;
            if self.pass.torn.is_empty() || passes == PASSES_MAX || pauses == PAUSES_MAX {
                break;
            }
            // A pause that has run out would do so again.
            if pauses > 0 && self.reader.has_overrun {
                break;
            }
            self.index = tree::index_of(listing, std::mem::take(&mut self.pass.read));
            if passes >= UNPAUSED_PASSES && listing.duration_ms() < PAUSE_MS_MAX {
                self.reader.pause = Pause::begin(run).ok();
                pauses += u32::from(self.reader.pause.is_some());
            }
            self.refresh(listing)?;
        }
        Ok(())
    }

    fn refresh(&self, listing: &mut Listing) -> io::Result<()> {
        match self.reader.source.fill() {
            Some(fill) => fill.hold_still(|| listing.refresh(self.root)),
            None => listing.refresh(self.root),
        }
    }

    /// Makes one pass. A pause ends before the deferred files are read.
    fn read_all(&mut self, listing: &mut Listing) -> io::Result<()> {
        let (source, is_paused) = (self.reader.source, self.reader.pause.is_some());
        let is_stored = |body: &Body| body.extents.iter().all(|(_, chunk)| self.reader.writer.keep(*chunk));
        let mut known = |entry: &Entry| self.index.take(entry.stat.stamp, is_stored);
        self.pass = Pass::default();
        self.pass.read = Vec::from_iter(
            listing
                .entries
                .iter()
                .map(|entry| known(entry).map_or(Read::Gone, |body| Read::Body(body, true))),
        );
        self.index.shrink();
        let stored = listing
            .entries
            .iter()
            .zip(&self.pass.read)
            .filter(|(_, read)| matches!(read, Read::Body(..)));
        let unknown = listing.entries.len() - stored.clone().count();
        self.reader.begin(stored.map(|(entry, _)| entry.stat.disk_bytes).sum());
        if self.is_live && !is_paused {
            self.pass.torn = listing.later().map(|entry| display_path(&entry.path)).collect();
        }
        // After a crash, the tree must not be older than its snapshot.
        self.pass.syncs_all = S::SYNCS && unknown > SYNCED_SINGLY_MAX && (is_paused || fs::syncfs(self.root).is_ok());
        let (mut cursor, mut originals) = (Cursor::new(self.root), HashMap::new());
        for (position, entry) in listing.entries.iter_mut().enumerate() {
            let (stamp, is_file) = (entry.stat.stamp, entry.stat.kind == FileType::RegularFile);
            let is_recent = listing.period.contains(&stamp.changed);
            if let Some(&(original, path_bytes)) = originals.get(&stamp) {
                self.reader.count(entry.path.len() + path_bytes, &Body::default())?;
                self.pass.read[position] = Read::Link(original);
                continue;
            }
            let read = match std::mem::take(&mut self.pass.read[position]) {
                Read::Body(body, is_valid) => Some((body, is_valid)),
                _ if is_file && source.skips(entry) => Some((Body::default(), false)),
                _ => self
                    .read(&mut cursor, entry, position, is_recent)
                    .map_err(at(&entry.path))?,
            };
            let Some((body, is_valid)) = read else {
                self.pass.torn.push(display_path(&entry.path));
                continue;
            };
            self.reader.count(entry.path.len() + entry.target.len(), &body)?;
            if is_file && entry.stat.has_links {
                originals.insert(stamp, (position, entry.path.len()));
            }
            self.pass.read[position] = Read::Body(body, is_valid && !is_recent);
            self.pass.is_unsettled |= is_recent && self.is_live;
        }
        self.resume(listing)?;
        self.read_deferred(listing)?;
        self.reader.writer.flush().map_err(Error::into_io)?;
        source.progress(listing.disk_bytes())
    }

    /// Ends the pause, if there is one.
    fn resume(&mut self, listing: &Listing) -> io::Result<()> {
        let Some(pause) = self.reader.pause.take() else {
            return Ok(());
        };
        self.paused_ms += pause.elapsed_ms();
        self.reader.has_overrun = !pause.is_held();
        drop(pause);
        if self.reader.has_overrun {
            let entries = listing.entries.iter().zip(&self.pass.read);
            let read = entries.filter(|(_, read)| matches!(read, Read::Body(_, false)));
            let largest = read.map(|(entry, _)| entry).max_by_key(|entry| entry.stat.disk_bytes);
            self.pass
                .torn
                .push(largest.map(|entry| display_path(&entry.path)).unwrap_or_default());
        }
        // Until a file is synced, a write through a mapping may leave its stamp as it is.
        self.pass.is_unsettled = true;
        if self.pass.syncs_all {
            fs::syncfs(self.root)?;
        }
        self.pass.unsynced.drain(..).try_for_each(|file| file.sync_data())
    }

    fn read_deferred(&mut self, listing: &Listing) -> io::Result<()> {
        for Deferred {
            position,
            file,
            is_clone,
        } in std::mem::take(&mut self.pass.deferred)
        {
            let entry = &listing.entries[position];
            let (stamp, is_recent) = (entry.stat.stamp, listing.period.contains(&entry.stat.stamp.changed));
            let earlier = self
                .index
                .earlier(stamp.inode)
                .filter(|_| self.changes.contains_key(&stamp.inode));
            // The pass has failed already, and an earlier one has stored most of this file.
            let (body, is_valid) = match earlier.filter(|_| !self.pass.torn.is_empty()) {
                Some(earlier) => (earlier.clone(), false),
                _ if is_clone => (self.reader.store(&file, stamp.bytes).map_err(at(&entry.path))?, false),
                _ => self.read_file(&file, entry, is_recent).map_err(at(&entry.path))?,
            };
            if let Read::Body(stored, stored_is_valid) = &mut self.pass.read[position] {
                (stored.bytes, stored.extents, *stored_is_valid) = (body.bytes, body.extents, is_valid);
            }
        }
        Ok(())
    }

    /// Reads an entry, or returns `None` if it is gone. Also returns whether the body is valid for the entry's stamp.
    fn read(
        &mut self,
        cursor: &mut Cursor<'_>,
        entry: &mut Entry,
        position: usize,
        is_recent: bool,
    ) -> io::Result<Option<(Body, bool)>> {
        let is_file = entry.stat.kind == FileType::RegularFile;
        let (mut body, mut is_valid) = (Body::default(), !is_file);
        if is_file || entry.stat.kind == FileType::Directory {
            let Some(file) = open(cursor, entry)? else {
                return Ok(None);
            };
            let attributes = self.reader.attributes(&file)?;
            if let Some(fill) = self.reader.source.fill().filter(|_| is_file)
                && let Some(extents) = fill.extents_of(&file, &entry.stat, &self.reader.writer)?
            {
                (body.bytes, body.extents, is_valid) = (entry.stat.stamp.bytes, extents.into(), true);
            } else if is_file && let Some(file) = self.defer(file, entry, position)? {
                (body, is_valid) = self.read_file(&file, entry, is_recent)?;
            }
            body.attributes = attributes.into();
        }
        Ok(Some((body, is_valid)))
    }

    /// Leaves a large file for the end of the pass. Returns the file if it must be read now.
    fn defer(&mut self, file: File, entry: &Entry, position: usize) -> io::Result<Option<File>> {
        let Stamp { inode, bytes, .. } = entry.stat.stamp;
        if bytes < LARGE_BYTES || self.pass.deferred.len() == LARGE_FILES_MAX {
            return Ok(Some(file));
        }
        let is_paused = self.reader.pause.is_some();
        let may_be_rewritten = match self.changes.get(&inode) {
            Some(change) => *change > Change::Appended,
            None => has_writer(&file),
        };
        let is_clone = is_paused && may_be_rewritten;
        let file = match is_clone.then(|| self.reader.reflink(&file)) {
            None => file,
            Some(Some(clone)) => {
                self.pass.open.insert(inode);
                self.pass.unsynced.extend(S::SYNCS.then_some(file));
                clone
            }
            Some(None) => return Ok(Some(file)),
        };
        self.pass.deferred.push(Deferred {
            position,
            file,
            is_clone,
        });
        Ok(None)
    }

    /// Stores a file up to its listed size. Also returns whether that content is valid for the listed stamp.
    fn read_file(&mut self, file: &File, entry: &Entry, is_recent: bool) -> io::Result<(Body, bool)> {
        let (listed, is_open) = (entry.stat.stamp, self.is_live && has_writer(file));
        self.pass.open.extend(is_open.then_some(listed.inode));
        if self.reader.pause.is_some() {
            if S::SYNCS && !self.pass.syncs_all {
                self.pass.unsynced.push(file.try_clone()?);
            }
            return Ok((self.reader.store(file, listed.bytes)?, false));
        }
        // A sync makes the next write through a mapping change the file's stamp.
        if is_open || (S::SYNCS && !self.pass.syncs_all) {
            file.sync_data()?;
        }
        let content = self.reader.store(file, listed.bytes)?;
        if !self.is_live {
            return Ok((content, true));
        }
        let after = Stat::from(fs::fstat(file)?).stamp;
        let is_unchanged = !is_recent && (after.bytes, after.modified) == (listed.bytes, listed.modified);
        let earlier = self.index.earlier(listed.inode);
        let change = match is_unchanged {
            true if !is_open => Change::None,
            _ if earlier.is_some_and(|earlier| self.reader.extends(file, &content, earlier, after.bytes)) => {
                self.pass.open.insert(listed.inode);
                Change::Appended
            }
            true => Change::Unconfirmed,
            false => Change::Rewritten,
        };
        match change == Change::None && listed.bytes < LARGE_BYTES {
            true => self.changes.remove(&listed.inode),
            false => self.changes.insert(listed.inode, change),
        };
        self.pass.is_unsettled |= !is_unchanged;
        self.pass
            .torn
            .extend((change > Change::Appended).then(|| display_path(&entry.path)));
        Ok((content, is_unchanged))
    }
}

/// Opens a file or a directory. `None` if it is not the listed one any more.
fn open(cursor: &mut Cursor<'_>, entry: &mut Entry) -> io::Result<Option<File>> {
    let by_path = || {
        cursor
            .parent(&entry.path)
            .and_then(|(parent, name)| listing::handle(parent, name))
    };
    let handle = match entry.held.take().map_or_else(by_path, Ok) {
        Err(errno) if listing::is_gone(errno) => return Ok(None),
        handle => handle?,
    };
    let stat = Stat::from(fs::fstat(&handle)?);
    if (stat.kind, stat.stamp.inode) != (entry.stat.kind, entry.stat.stamp.inode) {
        return Ok(None);
    }
    // Access times show what the workload has read. Only root and a file's owner may leave them alone.
    let (path, flags) = (
        format!("/proc/self/fd/{}", handle.as_raw_fd()),
        OFlags::RDONLY | OFlags::CLOEXEC,
    );
    let opened =
        fs::open(&path, flags | OFlags::NOATIME, Mode::empty()).or_else(|_| fs::open(&path, flags, Mode::empty()));
    Ok(Some(opened?.into()))
}
