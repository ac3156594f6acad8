//! Stores a working copy as a snapshot, without pausing its workload.
//!
//! Each pass scans the tree and reads what has changed since the last. Passes get shorter, until one sees no change.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;

use holdfast_checkpoint::bundle::Writer;
use holdfast_checkpoint::snapshot::{self, Content, ROW_BYTES_MAX, Row};
use holdfast_checkpoint::volume::{Capture, Captured};
use holdfast_executor::supervisor::setup::LAYER_DIR;
use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::job::CHUNK_BYTES;
use rustix::fs::{self, FileType, SeekFrom};
use rustix::io::Errno;

use super::index::{self, Index, Rows};
use super::into_io;
use super::owners::Owners;
use super::path::{Cursor, at, shown};
use super::scan::{self, Entry, Listing, Stat};
use crate::scratch::volumes::set_stored;

/// Passes after which a tree that never rests is taken as it is, and the most while older entries keep disappearing.
const PASSES: u32 = 3;
const PASSES_MAX: u32 = 8;
/// Up to this many changed entries are synced one by one. More are cheaper to sync with their whole file system.
const SYNCED_SINGLY_MAX: usize = 64;
/// A larger file that is being written is read only once.
const REREAD_BYTES_MAX: u64 = 64 << 20;
/// A write stamps its file when it begins. Files that changed this recently are read again by the next capture.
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
    /// The large files that changed while they were read, by inode, and whether each kept its earlier version.
    busy: HashMap<u64, bool>,
    pass: Pass,
}

#[derive(Default)]
struct Pass {
    is_synced: bool,
    /// Something changed between the beginning of the scan and its reading.
    is_torn: bool,
    /// The files that kept an earlier version.
    outdated: Vec<String>,
    stored_bytes: u64,
    row_bytes: u64,
}

pub(super) fn run(capture: &Capture, owners: Owners, writer: Writer) -> io::Result<Captured> {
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
        busy: HashMap::new(),
        pass: Pass::default(),
    };
    let (mut passes, mut older_before) = (0, 0);
    let mut rows = loop {
        let rows = capturer.read_all(&mut listing)?;
        // A directory that is moved during a scan can be missed in both places.
        let older = listing
            .entries
            .iter()
            .filter(|entry| entry.stat.stamp.changed < began)
            .count();
        passes += 1;
        if !capture.is_live
            || !capturer.pass.is_torn
            || passes >= if older < older_before { PASSES_MAX } else { PASSES }
        {
            break rows;
        }
        let is_restored = capturer.index.is_restored;
        (capturer.index, older_before) = (Index::new(rows), older);
        capturer.index.is_restored = is_restored;
        capturer.writer.flush().map_err(into_io)?;
        listing.entries.clear();
        listing = scan::run(root, Some(*listing.period.start()))?;
    };
    let Capturer { writer, pass, .. } = capturer;
    let written = writer.finish_snapshot(&rows.0).map_err(into_io)?;
    let recent = began.0 - WRITE_SECONDS_MAX..=listing.period.end().0;
    let doubted = rows
        .1
        .iter_mut()
        .filter_map(|stamp| stamp.take_if(|stamp| capture.is_live && recent.contains(&stamp.changed.0)));
    let summary = (doubted.count() == 0 && !pass.is_torn).then(|| index::summary(&listing, written.shard.root));
    if let Err(error) = index::save(directory, &rows, summary) {
        tracing::warn!(%error, "cannot index a volume; its next snapshot will read every file");
    }
    let outdated = Some(crate::bucket::summary(&pass.outdated)).filter(|names| !names.is_empty());
    let warning = outdated.map(|names| {
        format!("the snapshot has an earlier or a partial version of files that are being rewritten: {names}")
    });
    Ok(Captured {
        written: Some(written),
        warning,
    })
}

impl Capturer<'_> {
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
            self.pass.is_synced = fs::syncfs(self.root).is_ok();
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
            let Some(row) = row else { continue };
            let attributes = row
                .attributes
                .iter()
                .map(|pair| size_of_val(pair) + pair.0.len() + pair.1.len());
            self.count_row_bytes(attributes.sum::<usize>() + if is_known { size_of_val(row.extents()) } else { 0 })?;
            if is_linked && entry.stat.stamp.inode == listed.inode {
                originals.entry(listed).or_insert(rows.len());
            }
            stamps.push((is_settled && !matches!(row.content, Content::HardLink(_))).then_some(listed));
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

    /// `None` if the entry is gone. Its stamp differs afterwards unless the row is what was listed.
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
                    entry.stat.stamp.inode = 0;
                    Vec::new()
                }
            };
        }
        Ok(Some(row))
    }

    fn read_file(&mut self, file: &File, entry: &mut Entry) -> io::Result<Row> {
        let before = entry.stat.stamp;
        let earlier = |this: &Self| {
            let row = snapshot::find(&this.index.rows, &entry.path);
            row.filter(|row| {
                matches!(row.content, Content::File(..)) && (this.index.is_restored || this.is_stored(row))
            })
            .cloned()
        };
        let (row, is_outdated) = match self
            .busy
            .get(&before.inode)
            .and_then(|outdated| Some((earlier(self)?, *outdated)))
        {
            Some(unchanged) => unchanged,
            None => {
                if !self.pass.is_synced {
                    file.sync_data()?;
                }
                let content = Content::File(before.bytes, self.store(file, before.bytes)?);
                let row = Row {
                    attributes: self.attributes(file)?,
                    ..self.row(entry, content)
                };
                entry.stat.stamp = Stat::from(fs::fstat(file)?).stamp;
                if (entry.stat.stamp.bytes, entry.stat.stamp.modified) == (before.bytes, before.modified) {
                    return Ok(row);
                }
                // Any prefix of a log or a download is valid, but a file that is being rewritten may be torn.
                match earlier(self).filter(|earlier| !self.begins_with(file, &row, earlier)) {
                    Some(earlier) => (earlier, true),
                    None => (row, entry.stat.stamp.bytes <= before.bytes),
                }
            }
        };
        self.busy
            .extend((before.bytes > REREAD_BYTES_MAX).then_some((before.inode, is_outdated)));
        self.pass.outdated.extend(is_outdated.then(|| shown(&entry.path)));
        entry.stat.stamp.changed = (0, 0);
        Ok(row)
    }

    fn begins_with(&mut self, file: &File, row: &Row, earlier: &Row) -> bool {
        let Some(((offset, last), others)) = earlier.extents().split_last() else {
            return true;
        };
        let end = |(offset, chunk): &(u64, Chunk)| offset + u64::from(chunk.bytes);
        let data = &mut self.buffer[..last.bytes as usize];
        row.extents().starts_with(others)
            && row.extents().last().map(end) >= Some(end(&(*offset, *last)))
            && file.read_exact_at(data, *offset).is_ok()
            && blake3::hash(data) == last.digest.0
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
        let listed = match fs::flistxattr(file, &mut names[..0]) {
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

/// Opens a file or a directory, and describes it anew. `None` if nothing of that type is there any more.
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
