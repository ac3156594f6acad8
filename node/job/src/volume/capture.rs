//! Stores a working copy as a point-in-time snapshot.
//!
//! Like pre-copy live migration, each pass scans the tree and reads the changes since the last pass. The capture ends
//! when nothing changes during a pass except appends to one file. If the passes do not converge, the workload is paused
//! for the last one.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;

use holdfast_checkpoint::bundle::Writer;
use holdfast_checkpoint::snapshot::{self, Content, ROW_BYTES_MAX, Row};
use holdfast_checkpoint::volume::{Capture, Captured};
use holdfast_executor::supervisor::pause::{PAUSE_MS_MAX, Pause};
use holdfast_executor::supervisor::setup::LAYER_DIR;
use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::job::CHUNK_BYTES;
use rustix::fs::{self, FileType, SeekFrom};
use rustix::io::Errno;

use super::index::{self, Index, Rows};
use super::into_io;
use super::owners::Owners;
use super::path::{Cursor, at, display_path};
use super::scan::{self, Entry, Listing, Stamp, Stat};
use crate::scratch::volumes::set_stored;

/// The number of passes before the workload is paused, and the upper limit while older entries keep disappearing.
const PASSES: u32 = 2;
const PASSES_MAX: u32 = 8;
/// Up to this many changed entries are synced one by one. More are cheaper to sync with their whole file system.
const SYNCED_SINGLY_MAX: usize = 64;
/// A new or growing file of this size is only opened during a pause, and read afterwards.
const DEFERRED_BYTES_MIN: u64 = 16 << 20;
const DEFERRED_MAX: usize = 256;
/// Larger files are always deferred, because reading them would outlast the pause. Intermediate passes skip them while
/// they keep changing.
const REREAD_BYTES_MAX: u64 = 512 << 20;
/// A write updates the ctime when it begins, not when it ends, so the next capture rereads files changed this recently.
const WRITE_SECONDS_MAX: i64 = 30;
/// Bounds an extended attribute's value, and the list of their names, in Linux.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

struct Capturer<'a> {
    directory: &'a Path,
    root: &'a File,
    owners: Owners,
    writer: Writer,
    /// The last pass, or the last capture.
    index: Index,
    buffer: Vec<u8>,
    /// The inodes of the large files that changed while they were read.
    busy: HashSet<u64>,
    /// The inodes of the files that had only grown when they were last read.
    appended: HashSet<u64>,
    pass: Pass,
    pause: Option<Pause>,
}

#[derive(Default)]
struct Pass {
    /// One `syncfs` replaces the fsync of each file.
    syncs_all: bool,
    /// Files read during a pause. They are fsynced afterwards, to keep the pause short.
    unsynced: Vec<File>,
    deferred: Vec<(File, Entry)>,
    /// An entry changed between the start of the scan and being read.
    is_torn: bool,
    /// Something changed other than `growing`.
    needs_pause: bool,
    /// The inode of the one file that may grow without a pause. Two such files could refer to each other and be
    /// inconsistent.
    growing: Option<u64>,
    /// The files that kept an earlier version.
    outdated: Vec<String>,
    stored_bytes: u64,
    row_bytes: u64,
}

pub(super) fn run(capture: &Capture, run: &Path, owners: Owners, writer: Writer) -> io::Result<Captured> {
    let (directory, root) = (&capture.directory, &File::open(&capture.directory)?);
    let mut listing = scan::run(root, None)?;
    if capture
        .head
        .is_some_and(|head| index::has_summary(directory, &index::summary(&listing, head)))
    {
        set_stored(
            directory,
            listing.entries.iter().map(|entry| entry.stat.disk_bytes).sum(),
        );
        return Ok(Captured::default());
    }
    let (index, buffer, began) = (Index::load(directory), vec![0; CHUNK_BYTES], *listing.period.start());
    let mut capturer = Capturer {
        directory,
        root,
        owners,
        writer,
        index,
        buffer,
        busy: HashSet::new(),
        appended: HashSet::new(),
        pass: Pass::default(),
        pause: None,
    };
    let (mut rows, is_consistent) = match capture.is_live {
        true => capturer.converge(run, &mut listing)?,
        false => (capturer.read_all(&mut listing)?, true),
    };
    let Capturer { writer, pass, .. } = capturer;
    let written = writer.finish_snapshot(&rows.0).map_err(into_io)?;
    let recent = began.0 - WRITE_SECONDS_MAX..=listing.period.end().0;
    let invalidated = rows
        .1
        .iter_mut()
        .filter_map(|stamp| stamp.take_if(|stamp| capture.is_live && recent.contains(&stamp.changed.0)));
    let summary = (invalidated.count() == 0 && !pass.is_torn).then(|| index::summary(&listing, written.shard.root));
    if let Err(error) = index::save(directory, &rows, summary) {
        tracing::warn!(%error, "cannot index a volume; its next snapshot will read every file");
    }
    let outdated = Some(crate::bucket::summary(&pass.outdated)).filter(|names| !names.is_empty());
    let warning = outdated.map(|names| {
        format!("the snapshot has an earlier or a partial version of files that are being rewritten: {names}")
    });
    let unpaused =
        "the snapshot has files from different moments: they kept changing, and could not be read in one pause";
    let warning = warning.or((!is_consistent).then(|| unpaused.to_owned()));
    Ok(Captured {
        written: Some(written),
        warning,
    })
}

impl Capturer<'_> {
    /// Repeats passes until the tree is stable. Returns the last pass's rows, and whether they are point-in-time
    /// consistent.
    fn converge(&mut self, run: &Path, listing: &mut Listing) -> io::Result<(Rows, bool)> {
        let (began, mut passes, mut older_before, mut has_paused) = (*listing.period.start(), 0, 0, false);
        loop {
            let mut rows = self.read_all(listing)?;
            if self.resume(&mut rows.0)? || !self.pass.is_torn {
                return Ok((rows, true));
            }
            // A directory that is moved during a scan can be missed in both places.
            let older = listing
                .entries
                .iter()
                .filter(|entry| entry.stat.stamp.changed < began)
                .count();
            let stamps_before = (!self.pass.needs_pause).then(|| Vec::from_iter(self.stable_stamps(listing)));
            // An appended line may refer to a file written after the scan, so rescan to confirm that nothing else
            // changed.
            if let Some(stamps_before) = stamps_before {
                listing.refresh(self.root)?;
                if self.stable_stamps(listing).eq(stamps_before) {
                    return Ok((rows, true));
                }
            }
            passes += 1;
            if passes > if older < older_before { PASSES_MAX } else { PASSES + 1 } {
                return Ok((rows, false));
            }
            let is_restored = self.index.is_restored;
            (self.index, older_before) = (Index::new(rows), older);
            self.index.is_restored = is_restored;
            self.writer.flush().map_err(into_io)?;
            if passes >= PASSES && !has_paused && listing.duration_ms() < PAUSE_MS_MAX {
                self.pause = Pause::begin(run).ok();
                has_paused = true;
            }
            listing.refresh(self.root)?;
        }
    }

    /// The stamps of all entries except the file that is known to be growing.
    fn stable_stamps<'a>(&'a self, listing: &'a Listing) -> impl Iterator<Item = Stamp> + 'a {
        let stamps = listing.entries.iter().map(|entry| entry.stat.stamp);
        stamps.filter(|stamp| self.pass.growing != Some(stamp.inode))
    }

    /// Ends the pause and does what was deferred. Returns whether a pause has covered the whole pass.
    fn resume(&mut self, rows: &mut [Row]) -> io::Result<bool> {
        let Some(was_held) = self.pause.take().map(|pause| pause.is_held()) else {
            return Ok(false);
        };
        if self.pass.syncs_all {
            fs::syncfs(self.root)?;
        }
        self.pass.unsynced.drain(..).try_for_each(|file| file.sync_data())?;
        self.busy.clear();
        for (file, mut entry) in std::mem::take(&mut self.pass.deferred) {
            let row = rows
                .iter_mut()
                .find(|row| row.path == entry.path)
                .ok_or(io::ErrorKind::NotFound)?;
            *row = self.read_file(&file, &mut entry).map_err(at(&entry.path))?;
        }
        // Writes through a mapping may have followed without a new stamp, so the next capture must not be skipped.
        self.pass.is_torn = true;
        Ok(was_held)
    }

    fn is_stored(&self, row: &Row) -> bool {
        row.extents().iter().all(|(_, chunk)| self.writer.keep(*chunk))
    }

    fn read_all(&mut self, listing: &mut Listing) -> io::Result<Rows> {
        let is_known = |entry: &Entry| self.index.get(&entry.stat.stamp).is_some_and(|row| self.is_stored(row));
        let known: Vec<_> = listing.entries.iter().map(is_known).collect();
        let sizes = listing
            .entries
            .iter()
            .zip(&known)
            .filter(|(_, known)| **known)
            .map(|(entry, _)| entry.stat.disk_bytes);
        self.pass = Pass {
            stored_bytes: sizes.clone().sum(),
            ..Pass::default()
        };
        // After a crash, the working copy must not be older than its snapshot. A sync also makes the next write through a
        // mapping change the file's stamp.
        if known.len() - sizes.count() > SYNCED_SINGLY_MAX {
            self.pass.syncs_all = self.pause.is_some() || fs::syncfs(self.root).is_ok();
        }
        let (mut rows, mut stamps) = (vec![Row::new(LAYER_DIR, Content::Directory, 0o755)], vec![None]);
        let (mut cursor, mut originals) = (Cursor::new(self.root), HashMap::<_, usize>::new());
        for (entry, is_known) in listing.entries.iter_mut().zip(known) {
            let (listed, is_linked) = (
                entry.stat.stamp,
                entry.stat.has_links && entry.stat.kind == FileType::RegularFile,
            );
            let row = match (originals.get(&listed), self.index.get(&listed).filter(|_| is_known)) {
                (Some(original), _) => Some(self.row(entry, Content::HardLink(rows[*original].path.clone()))),
                (None, Some(row)) => Some(Row {
                    path: entry.path.clone(),
                    ..row.clone()
                }),
                (None, None) => self.read(&mut cursor, entry).map_err(at(&entry.path))?,
            };
            let is_settled = row.is_some() && entry.stat.stamp == listed && !listing.period.contains(&listed.changed);
            self.pass.is_torn |= !is_settled;
            if !is_settled {
                self.pass.needs_pause |= row.is_none()
                    || entry.stat.stamp.inode != listed.inode
                    || !self.appended.contains(&listed.inode)
                    || self.pass.growing.replace(listed.inode).is_some();
            }
            let Some(row) = row else { continue };
            let attributes = row
                .attributes
                .iter()
                .map(|pair| size_of_val(pair) + pair.0.len() + pair.1.len());
            self.count_row_bytes(attributes.sum::<usize>() + if is_known { size_of_val(row.extents()) } else { 0 })?;
            if is_linked && entry.stat.stamp.inode == listed.inode {
                originals.entry(listed).or_insert(rows.len());
            }
            // Until a file is synced, a write through a mapping may leave its stamp as it is.
            let is_stamp_valid = is_settled && (is_known || self.pause.is_none());
            stamps.push((is_stamp_valid && !matches!(row.content, Content::HardLink(_))).then_some(listed));
            rows.push(row);
        }
        set_stored(
            self.directory,
            listing.entries.iter().map(|entry| entry.stat.disk_bytes).sum(),
        );
        Ok((rows, stamps))
    }

    fn count_row_bytes(&mut self, bytes: usize) -> io::Result<()> {
        self.pass.row_bytes += bytes as u64;
        match self.pass.row_bytes > ROW_BYTES_MAX / 2 {
            true => Err(scan::over_limit(format!(
                "more than {} MiB of attributes and extents",
                ROW_BYTES_MAX >> 21
            ))),
            false => Ok(()),
        }
    }

    fn row(&self, Entry { path, stat, .. }: &Entry, content: Content) -> Row {
        let (uid, gid) = (self.owners.inside(stat.owner.0), self.owners.inside(stat.owner.1));
        Row {
            uid,
            gid,
            modified: stat.stamp.modified,
            ..Row::new(path.clone(), content, stat.mode)
        }
    }

    /// Reads an entry, or returns `None` if it is gone. Changes the entry's stamp if the row differs from the scanned
    /// version.
    fn read(&mut self, cursor: &mut Cursor<'_>, entry: &mut Entry) -> io::Result<Option<Row>> {
        let content = match entry.stat.kind {
            FileType::RegularFile => {
                return open(cursor, entry)?
                    .map(|file| self.read_file(&file, entry))
                    .transpose();
            }
            FileType::Directory => Content::Directory,
            FileType::Symlink => Content::Symlink(entry.target.clone()),
            FileType::Fifo => Content::Fifo,
            _ => Content::Whiteout,
        };
        let mut row = self.row(entry, content);
        if row.content == Content::Directory {
            row.attributes = match open(cursor, entry)? {
                Some(directory) => self.attributes(&directory)?,
                None => {
                    // The directory is gone. Invalidating its stamp marks the pass as torn.
                    entry.stat.stamp.inode = 0;
                    Vec::new()
                }
            };
        }
        Ok(Some(row))
    }

    fn read_file(&mut self, file: &File, entry: &mut Entry) -> io::Result<Row> {
        let (before, is_large) = (entry.stat.stamp, entry.stat.stamp.bytes > REREAD_BYTES_MAX);
        let earlier = snapshot::find(&self.index.rows, &entry.path)
            .filter(|row| matches!(row.content, Content::File(..)) && (self.index.is_restored || self.is_stored(row)))
            .cloned();
        let has_grown = self.appended.remove(&before.inode) || earlier.is_none();
        let may_defer = is_large || (has_grown && before.bytes >= DEFERRED_BYTES_MIN);
        if self.pause.is_some() && may_defer && self.pass.deferred.len() < DEFERRED_MAX {
            let later = Entry {
                path: entry.path.clone(),
                stat: entry.stat,
                target: Vec::new(),
                held: None,
            };
            self.pass.deferred.push((file.try_clone()?, later));
            return Ok(self.row(entry, Content::File(0, Vec::new())));
        }
        // Invalidate the stamp. It is restored below if the file did not change while it was read.
        entry.stat.stamp.changed = (0, 0);
        if let Some(earlier) = earlier.as_ref().filter(|_| self.busy.contains(&before.inode)) {
            self.pass.outdated.push(display_path(&entry.path));
            return Ok(earlier.clone());
        }
        match self.pause {
            _ if self.pass.syncs_all => {}
            Some(_) => self.pass.unsynced.push(file.try_clone()?),
            None => file.sync_data()?,
        }
        let content = Content::File(before.bytes, self.store(file, before.bytes)?);
        let row = Row {
            attributes: self.attributes(file)?,
            ..self.row(entry, content)
        };
        let after = Stat::from(fs::fstat(file)?).stamp;
        // Any prefix of a log or a download is valid, but a file that is being rewritten may be torn.
        let is_append = after.bytes >= before.bytes
            && match &earlier {
                Some(earlier) => self.extends(file, &row, earlier, after.bytes),
                None => after.bytes > before.bytes && row.extents().first().is_none_or(|first| self.has(file, *first)),
            };
        self.appended
            .extend((is_append && earlier.is_some()).then_some(before.inode));
        if (after.bytes, after.modified) == (before.bytes, before.modified) {
            entry.stat.stamp = after;
            return Ok(row);
        }
        self.busy.extend(is_large.then_some(before.inode));
        self.pass
            .outdated
            .extend((!is_append).then(|| display_path(&entry.path)));
        Ok(earlier.filter(|_| !is_append).unwrap_or(row))
    }

    /// Whether the file, which was read as `row` and now has `size` bytes, is `earlier` with data appended.
    fn extends(&mut self, file: &File, row: &Row, earlier: &Row, size: u64) -> bool {
        let end = |row: &Row| {
            row.extents()
                .last()
                .map(|(offset, chunk)| offset + u64::from(chunk.bytes))
        };
        matches!(earlier.content, Content::File(bytes, _) if bytes < size)
            && end(row) >= end(earlier)
            && earlier
                .extents()
                .split_last()
                .is_none_or(|(last, others)| row.extents().starts_with(others) && self.has(file, *last))
    }

    /// Whether the file still contains this extent.
    fn has(&mut self, file: &File, (offset, chunk): (u64, Chunk)) -> bool {
        let data = &mut self.buffer[..chunk.bytes as usize];
        file.read_exact_at(data, offset).is_ok() && blake3::hash(data) == chunk.digest.0
    }

    /// Stores a file's data up to `size`, without its holes.
    fn store(&mut self, file: &File, size: u64) -> io::Result<Vec<(u64, Chunk)>> {
        let seek = |to| match fs::seek(file, to) {
            Err(Errno::NXIO) => Ok(size),
            found => found.map(|offset| offset.min(size)),
        };
        let (mut extents, mut offset, mut end, chunk_bytes) = (Vec::new(), 0, 0, CHUNK_BYTES as u64);
        while offset < size {
            if offset >= end {
                offset = seek(SeekFrom::Data(offset))?;
                end = seek(SeekFrom::Hole(offset))?;
            }
            let data = &mut self.buffer[..(end - offset).min(chunk_bytes - offset % chunk_bytes) as usize];
            let read = file.read_at(data, offset)?;
            if read == 0 {
                break;
            }
            extents.push((offset, self.writer.add_chunk(&data[..read]).map_err(into_io)?));
            offset += read as u64;
            self.pass.stored_bytes += read as u64;
            set_stored(self.directory, self.pass.stored_bytes);
            self.count_row_bytes(size_of::<(u64, Chunk)>())?;
        }
        Ok(extents)
    }

    fn attributes(&mut self, file: &File) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let (names, value) = self.buffer[..2 * ATTRIBUTE_BYTES_MAX].split_at_mut(ATTRIBUTE_BYTES_MAX);
        let listed = match fs::flistxattr_query(file) {
            Ok(0) | Err(Errno::NOTSUP) => 0,
            _ => fs::flistxattr(file, &mut *names)?,
        };
        let mut attributes = Vec::new();
        for name in names[..listed].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
            let kept = match fs::fgetxattr(file, name, &mut *value) {
                Err(Errno::NODATA) => None,
                length => self.owners.attribute_inside(name, &value[..length?]),
            };
            attributes.extend(kept.map(|value| (name.to_vec(), value)));
        }
        attributes.sort_unstable();
        Ok(attributes)
    }
}

/// Opens a file or a directory, and refreshes its metadata. `None` if nothing of that type is there any more.
fn open(cursor: &mut Cursor<'_>, entry: &mut Entry) -> io::Result<Option<File>> {
    let by_path = || {
        cursor
            .parent(&entry.path)
            .and_then(|(parent, name)| scan::handle(parent, name))
    };
    let handle = match entry.held.take().map_or_else(by_path, Ok) {
        Err(errno) if scan::is_gone(errno) => return Ok(None),
        handle => handle?,
    };
    let stat = Stat::from(fs::fstat(&handle)?);
    if stat.kind != entry.stat.kind {
        return Ok(None);
    }
    entry.stat = stat;
    File::open(format!("/proc/self/fd/{}", handle.as_raw_fd())).map(Some)
}
