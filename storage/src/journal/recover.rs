//! Crash recovery: validates a journal's segments, replays their records and repairs a torn tail.
//!
//! All segments before the tail must be intact, because each was synced before the next was written. In the tail,
//! invalid bytes after the last good record count as a torn write and are zeroed, unless a later valid record shows
//! that they had been synced. That is corruption, and recovery fails.
//!
//! Segments are modified only after validation. Recovered records are synced before use, because after a process crash
//! they may exist only in the page cache.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, RwLock};

use super::error::OpenError;
use super::record::{self, Decoded, RecordRef};
use super::scan::{CHUNK_BYTES, Scanner, Step};
use super::segment::{self, HEADER_BYTES, HeaderError, SEAL_BYTES, Summary};
use super::{Active, Journal, Options, Position, Spare, SpareSlot};
use crate::disk::{Disk, DiskFile, Open};

/// Block size for the all-zeros check.
const BLOCK_BYTES: usize = 4096;

pub(super) const EMPTY: Summary = Summary {
    segment: 0,
    first_index: 0,
    last_index: 0,
    last_term: 0,
    end: HEADER_BYTES,
    records: 0,
};

/// How much of a journal is read when it is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scan {
    /// Verifies and replays every record.
    All,
    /// Trusts the seals of sealed segments and replays only their first records. Suits long journals, whose records are
    /// verified when read.
    Tail,
}

/// The caller's reason for rejecting a replayed record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplayError {
    /// The record is inconsistent with earlier ones.
    Contradicts(String),
    /// The record requires a newer build.
    Newer(String),
}

impl From<String> for ReplayError {
    fn from(what: String) -> Self {
        Self::Contradicts(what)
    }
}

/// Recovery results from [`Journal::open`].
#[derive(Debug, Default)]
pub struct JournalRecovery {
    /// The torn write that was discarded, if any.
    pub repair: Option<Repair>,
}

/// A torn write that was zeroed. It was never acknowledged, provided that the disk honors fsync.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repair {
    /// The segment.
    pub file: PathBuf,
    /// Where the torn write began.
    pub offset: u32,
    /// How many bytes were zeroed.
    pub bytes: u32,
    /// The reason the first discarded record was invalid.
    pub what: &'static str,
}

struct SegmentFile {
    segment: u32,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    /// The segment's size at creation.
    bytes: u32,
    seal: Option<Summary>,
    /// The header is corrupt but the segment is otherwise empty, so no data is at risk.
    blank: bool,
    compacted: bool,
}

impl SegmentFile {
    fn read_error(&self, source: io::Error) -> OpenError {
        OpenError::Read {
            file: self.path.clone(),
            source,
        }
    }

    fn write_error(&self, source: io::Error) -> OpenError {
        OpenError::Write {
            file: self.path.clone(),
            source,
        }
    }

    fn corrupt(&self, offset: u32, what: impl Into<String>) -> OpenError {
        OpenError::Corrupt {
            file: self.path.clone(),
            offset,
            what: what.into(),
        }
    }

    fn replay_error(&self, offset: u32, error: ReplayError) -> OpenError {
        match error {
            ReplayError::Contradicts(what) => self.corrupt(offset, what),
            ReplayError::Newer(what) => OpenError::Newer {
                file: self.path.clone(),
                what,
            },
        }
    }

    fn records_end(&self) -> u32 {
        self.bytes - SEAL_BYTES
    }
}

pub(super) fn recover(
    disk: Arc<dyn Disk>,
    dir: &Path,
    options: Options,
    scan: Scan,
    mut visit: impl FnMut(Position, RecordRef<'_>) -> Result<(), ReplayError>,
) -> Result<(Journal, JournalRecovery), OpenError> {
    let mut opened = open_segments(&*disk, dir, options)?;
    let tail_at = find_tail(&opened)?;
    let mut spares = opened.split_off(tail_at + 1);
    let tail = opened.pop().expect("the tail is one of the segments");

    let mut sealed = BTreeMap::new();
    for sealed_file in &opened {
        sealed.insert(sealed_file.segment, visit_sealed(sealed_file, scan, &mut visit)?);
    }
    let mut last = None;
    let (summary, defect) = visit_records(&tail, tail.records_end(), &mut |position, record| {
        last = Some(position.offset);
        visit(position, record)
    })?;
    if tail.blank {
        segment::write_header(&*tail.file, tail.segment, tail.bytes, options.purpose)
            .map_err(|source| tail.write_error(source))?;
    }
    let repair = repair_tail(&tail, &summary, defect, last)?;
    // The tail is empty, so the fsync that sealed the previous segment may have failed.
    if let Some(sealed_file) = opened.last().filter(|_| last.is_none()) {
        reseal(sealed_file)?;
    }
    remove_surplus(&*disk, dir, &mut spares)?;

    let last_created = tail.segment + spares.len() as u32;
    let ready = spares.pop().map(|it| Spare {
        segment: it.segment,
        bytes: it.bytes,
        file: it.file,
    });
    let files = opened
        .iter()
        .chain([&tail])
        .map(|it| (it.segment, it.file.clone()))
        .collect();
    let active = Active {
        file: tail.file.clone(),
        bytes: tail.bytes,
        written: summary.end,
        durable: summary.end,
        syncs: 0,
        staged: Vec::new(),
        summary,
    };
    let journal = Journal {
        disk,
        dir: dir.to_owned(),
        options,
        sealed,
        compacted: opened.iter().filter(|it| it.compacted).map(|it| it.segment).collect(),
        active,
        spare: Arc::new(Mutex::new(SpareSlot { last_created, ready })),
        spare_requested: last_created,
        syncs_large: false,
        files: Arc::new(RwLock::new(files)),
        stopped: None,
    };
    Ok((journal, JournalRecovery { repair }))
}

fn open_segments(disk: &dyn Disk, dir: &Path, options: Options) -> Result<Vec<SegmentFile>, OpenError> {
    let failed = |source| OpenError::Folder {
        dir: dir.to_owned(),
        source,
    };
    disk.create_dir(dir).map_err(failed)?;
    let names = disk.list(dir).map_err(failed)?;
    for name in names.iter().filter(|name| segment::is_unfinished(name)) {
        disk.remove(&dir.join(name)).map_err(failed)?;
    }
    let numbers: Vec<u32> = names.iter().filter_map(|name| segment::number(name)).collect();
    if numbers.is_empty() {
        if let Some(parent) = dir.parent() {
            disk.sync_dir(parent).map_err(failed)?;
        }
        return Ok(vec![first_segment(disk, dir, options)?]);
    }
    let mut opened = Vec::with_capacity(numbers.len());
    for (at, number) in numbers.iter().enumerate() {
        let wanted = numbers[0] + at as u32;
        if *number != wanted {
            let file = segment::path(dir, wanted);
            let what = format!("the file is missing, although segment {number} exists");
            return Err(OpenError::Corrupt { file, offset: 0, what });
        }
        let is_last = at > 0 && at + 1 == numbers.len();
        opened.push(match open_segment(disk, dir, *number, options) {
            Err(damaged @ OpenError::Corrupt { .. }) if is_last => {
                open_blank(disk, dir, *number, options)?.ok_or(damaged)?
            }
            other => other?,
        });
    }
    Ok(opened)
}

/// Opens a last segment whose header is corrupt. Returns `None` unless the rest of it is all zeros.
fn open_blank(disk: &dyn Disk, dir: &Path, number: u32, options: Options) -> Result<Option<SegmentFile>, OpenError> {
    let path = segment::path(dir, number);
    let file = disk.open(&path, Open::Write);
    let opened = SegmentFile {
        segment: number,
        file: file.map_err(|source| OpenError::Read {
            file: path.clone(),
            source,
        })?,
        path,
        bytes: options.segment_bytes,
        seal: None,
        blank: true,
        compacted: false,
    };
    let size = opened.file.size().map_err(|source| opened.read_error(source))?;
    let fits = size <= u64::from(opened.bytes);
    Ok((fits && last_written(&opened, HEADER_BYTES)?.is_none()).then_some(opened))
}

fn first_segment(disk: &dyn Disk, dir: &Path, options: Options) -> Result<SegmentFile, OpenError> {
    let (segment, bytes) = (1, options.segment_bytes);
    let path = segment::path(dir, segment);
    let file = segment::prepare(disk, dir, segment, options).map_err(|source| {
        if source.kind() == io::ErrorKind::StorageFull {
            OpenError::NoSpace {
                dir: dir.to_owned(),
                bytes,
                source,
            }
        } else {
            OpenError::Write {
                file: path.clone(),
                source,
            }
        }
    })?;
    Ok(SegmentFile {
        segment,
        path,
        file,
        bytes,
        seal: None,
        blank: false,
        compacted: false,
    })
}

fn open_segment(disk: &dyn Disk, dir: &Path, number: u32, options: Options) -> Result<SegmentFile, OpenError> {
    let path = segment::path(dir, number);
    let failed = |source| OpenError::Read {
        file: path.clone(),
        source,
    };
    let file = disk.open(&path, Open::Write).map_err(failed)?;
    let mut header = vec![0; HEADER_BYTES as usize];
    let got = file.read_at(&mut header, 0).map_err(failed)?;
    let bytes = segment::decode_header(&header[..got], number, options.purpose).map_err(|error| match error {
        HeaderError::Invalid(what) => OpenError::Corrupt {
            file: path.clone(),
            offset: 0,
            what: what.to_owned(),
        },
        HeaderError::Newer(version) => OpenError::Newer {
            file: path.clone(),
            what: format!(
                "format version {version}, but this build supports up to {}",
                segment::VERSION
            ),
        },
    })?;
    let mut seal = vec![0; SEAL_BYTES as usize];
    let got = file.read_at(&mut seal, u64::from(bytes - SEAL_BYTES)).map_err(failed)?;
    let seal = segment::decode_seal(&seal[..got], number);
    Ok(SegmentFile {
        segment: number,
        path,
        file,
        bytes,
        seal,
        blank: false,
        compacted: header[segment::COMPACTED] == 1,
    })
}

/// Finds the segment that was being written: the first unsealed one. All later segments must be empty.
fn find_tail(opened: &[SegmentFile]) -> Result<usize, OpenError> {
    let Some(at) = opened.iter().position(|it| it.seal.is_none()) else {
        let last = opened.last().expect("there is at least one segment");
        return Err(last.corrupt(
            last.records_end(),
            "the segment is sealed, but its successor is missing",
        ));
    };
    for later in &opened[at + 1..] {
        if last_written(later, HEADER_BYTES)?.is_some() {
            let what = format!(
                "the segment was never sealed, although {} has records",
                later.path.display()
            );
            return Err(opened[at].corrupt(opened[at].records_end(), what));
        }
    }
    // A crash during rotation can persist the seal but lose records. The next segment is then still empty.
    if at > 0 && last_written(&opened[at], HEADER_BYTES)?.is_none() && !is_complete(&opened[at - 1])? {
        return Ok(at - 1);
    }
    Ok(at)
}

fn is_complete(sealed_file: &SegmentFile) -> Result<bool, OpenError> {
    let seal = sealed_file.seal.expect("the segment is sealed");
    let mut scanner = Scanner::new(
        &*sealed_file.file,
        sealed_file.segment,
        HEADER_BYTES,
        sealed_file.records_end(),
    );
    let mut records = 0;
    while scanner.offset() < seal.end {
        match scanner.step().map_err(|source| sealed_file.read_error(source))? {
            Step::Record(..) => records += 1,
            _ => return Ok(false),
        }
    }
    Ok(scanner.offset() == seal.end && records == seal.records)
}

type ScanDefect = Option<&'static str>;

/// Replays records up to `end`. If an invalid record stops the scan, also returns the reason.
fn visit_records(
    opened: &SegmentFile,
    end: u32,
    visit: &mut impl FnMut(Position, RecordRef<'_>) -> Result<(), ReplayError>,
) -> Result<(Summary, ScanDefect), OpenError> {
    let mut scanner = Scanner::new(&*opened.file, opened.segment, HEADER_BYTES, end);
    let mut summary = Summary {
        segment: opened.segment,
        ..EMPTY
    };
    loop {
        match scanner.step().map_err(|source| opened.read_error(source))? {
            Step::Record(position, record) => {
                visit(position, record).map_err(|error| opened.replay_error(position.offset, error))?;
                if summary.records == 0 {
                    summary.first_index = record.index;
                }
                summary.last_index = record.index;
                summary.last_term = record.term;
                summary.records += 1;
                summary.end = position.offset + position.size;
            }
            Step::End => return Ok((summary, None)),
            Step::Bad(what) => return Ok((summary, Some(what))),
        }
    }
}

fn visit_sealed(
    sealed_file: &SegmentFile,
    scan: Scan,
    visit: &mut impl FnMut(Position, RecordRef<'_>) -> Result<(), ReplayError>,
) -> Result<Summary, OpenError> {
    let seal = sealed_file.seal.expect("segments before the tail are sealed");
    if scan == Scan::All {
        let (summary, defect) = visit_records(sealed_file, seal.end, visit)?;
        if summary.end != seal.end || summary.records != seal.records {
            return Err(sealed_file.corrupt(summary.end, defect.unwrap_or("records are missing")));
        }
        return Ok(summary);
    }
    let mut scanner = Scanner::new(&*sealed_file.file, sealed_file.segment, HEADER_BYTES, seal.end);
    match scanner.step().map_err(|source| sealed_file.read_error(source))? {
        Step::Record(position, record) => {
            visit(position, record).map_err(|error| sealed_file.replay_error(position.offset, error))?;
            Ok(Summary {
                first_index: record.index,
                ..seal
            })
        }
        Step::End => Err(sealed_file.corrupt(HEADER_BYTES, "records are missing")),
        Step::Bad(what) => Err(sealed_file.corrupt(HEADER_BYTES, what)),
    }
}

/// Rewrites the bytes that were still unsynced when the record at `last` was written.
///
/// After a failed fsync, the kernel marks the pages clean but still serves them from the page cache, so another fsync
/// would skip them. Rewriting dirties them again. Otherwise a restarted process could rely on records that never
/// reached the disk.
fn rewrite_unsynced(opened: &SegmentFile, last: u32, end: u32) -> Result<(), OpenError> {
    let mut durable = [0; 4];
    let at = u64::from(last) + record::DURABLE as u64;
    let read = |buffer: &mut [u8], at| {
        opened
            .file
            .read_at(buffer, at)
            .map_err(|source| opened.read_error(source))
    };
    read(&mut durable, at)?;
    let mut offset = u32::from_le_bytes(durable).clamp(HEADER_BYTES, end);
    while offset < end {
        let mut chunk = vec![0; CHUNK_BYTES.min((end - offset) as usize)];
        let got = read(&mut chunk, offset.into())?;
        if got == 0 {
            break;
        }
        let written = opened.file.write_at(&chunk[..got], offset.into());
        written.map_err(|source| opened.write_error(source))?;
        offset += got as u32;
    }
    Ok(())
}

/// Rewrites and syncs a sealed segment's last records and its seal.
fn reseal(sealed_file: &SegmentFile) -> Result<(), OpenError> {
    let seal = sealed_file.seal.expect("the segment is sealed");
    let mut scanner = Scanner::new(&*sealed_file.file, sealed_file.segment, HEADER_BYTES, seal.end);
    let mut last = None;
    while let Step::Record(position, _) = scanner.step().map_err(|source| sealed_file.read_error(source))? {
        last = Some(position.offset);
    }
    if let Some(last) = last {
        rewrite_unsynced(sealed_file, last, seal.end)?;
    }
    let written = sealed_file
        .file
        .write_at(&segment::encode_seal(&seal), u64::from(sealed_file.records_end()));
    written
        .and_then(|()| sealed_file.file.sync_data())
        .map_err(|source| sealed_file.write_error(source))
}

/// Zeroes any torn write and syncs the remaining records. Fails if previously durable data is corrupt.
fn repair_tail(
    tail: &SegmentFile,
    summary: &Summary,
    defect: ScanDefect,
    last: Option<u32>,
) -> Result<Option<Repair>, OpenError> {
    let end = summary.end;
    let mut repair = None;
    if let Some(last) = last_written(tail, end)? {
        let what = defect.unwrap_or("record is zeroed");
        let bytes = last + 1 - end;
        if let Some(witness) = find_durability_proof(tail, end, bytes)? {
            let what = format!("{what}, and the record at byte {witness} shows that it had been durable");
            return Err(tail.corrupt(end, what));
        }
        zero(tail, end, bytes)?;
        repair = Some(Repair {
            file: tail.path.clone(),
            offset: end,
            bytes,
            what,
        });
    }
    let size = tail.file.size().map_err(|source| tail.read_error(source))?;
    if size < u64::from(tail.bytes) {
        tail.file
            .preallocate(u64::from(tail.bytes))
            .map_err(|source| tail.write_error(source))?;
    }
    if let Some(last) = last {
        rewrite_unsynced(tail, last, end)?;
    }
    tail.file.sync_data().map_err(|source| tail.write_error(source))?;
    Ok(repair)
}

fn zero(tail: &SegmentFile, offset: u32, bytes: u32) -> Result<(), OpenError> {
    let zeros = vec![0; CHUNK_BYTES.min(bytes as usize)];
    let mut done = 0;
    while done < bytes {
        let chunk = zeros.len().min((bytes - done) as usize);
        let at = u64::from(offset + done);
        tail.file
            .write_at(&zeros[..chunk], at)
            .map_err(|source| tail.write_error(source))?;
        done += chunk as u32;
    }
    Ok(())
}

/// Returns the index of the last nonzero byte. Tests whole blocks for speed, because every startup scans up to two
/// segments of zeros.
fn last_nonzero(bytes: &[u8]) -> Option<usize> {
    let mut end = bytes.len();
    for block in bytes.rchunks(BLOCK_BYTES) {
        end -= block.len();
        if block.iter().fold(0, |all, byte| all | byte) != 0 {
            return block.iter().rposition(|byte| *byte != 0).map(|at| end + at);
        }
    }
    None
}

/// Returns the offset of the last byte at or after `from` that is not zero.
fn last_written(opened: &SegmentFile, from: u32) -> Result<Option<u32>, OpenError> {
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut last = None;
    let mut offset = from;
    while offset < opened.bytes {
        let got = opened
            .file
            .read_at(&mut chunk, u64::from(offset))
            .map_err(|source| opened.read_error(source))?;
        if got == 0 {
            break;
        }
        if let Some(at) = last_nonzero(&chunk[..got]) {
            last = Some(offset + at as u32);
        }
        offset += got as u32;
    }
    Ok(last)
}

/// Looks in the bytes after `from` for a valid record that was written when `from` was already durable.
fn find_durability_proof(tail: &SegmentFile, from: u32, bytes: u32) -> Result<Option<u32>, OpenError> {
    let mut rest = vec![0; bytes as usize];
    let got = tail
        .file
        .read_at(&mut rest, u64::from(from))
        .map_err(|source| tail.read_error(source))?;
    let rest = &rest[..got];
    for at in (0..rest.len()).step_by(record::ALIGN) {
        let Some(header) = rest.get(at..at + record::HEADER_BYTES) else {
            break;
        };
        // Check the durable offset first: it is cheaper than decoding and checksumming.
        if record::u32_at(header, record::DURABLE) > from
            && let Decoded::Record(_) = record::decode(&rest[at..], tail.segment)
        {
            return Ok(Some(from + at as u32));
        }
    }
    Ok(None)
}

/// Deletes all spare segments except the one right after the tail, which is kept if its header is intact.
fn remove_surplus(disk: &dyn Disk, dir: &Path, spares: &mut Vec<SegmentFile>) -> Result<(), OpenError> {
    let failed = |source| OpenError::Folder {
        dir: dir.to_owned(),
        source,
    };
    while spares.len() > 1 || spares.last().is_some_and(|last| last.blank) {
        let surplus = spares.pop().expect("the loop condition implies a spare");
        // Remove from the end and sync each removal, so that a power loss cannot leave a hole.
        disk.remove(&surplus.path)
            .and_then(|()| disk.sync_dir(dir))
            .map_err(failed)?;
    }
    disk.sync_dir(dir).map_err(failed)
}
