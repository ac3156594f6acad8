//! An append-only journal in preallocated segment files, underlying both the Raft log and the event log.
//!
//! The caller stages records and decides when to write and sync them, which allows group commit. The journal has no
//! threads or timers, so the same code runs in production and under the simulator's virtual clock.
//!
//! - A record is durable only after a successful sync.
//! - After a failed write or sync, all later ones fail too. A failed fsync is never retried.
//! - Records never span segments.
//! - A segment is synced before the next is written, so a crash can tear only the last one.

mod compact;
mod error;
mod reader;
mod record;
mod recover;
mod scan;
mod segment;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use crate::disk::{Disk, DiskFile};

pub(crate) use compact::Compaction;
#[doc(hidden)]
pub use error::UNTRUSTED;
pub(crate) use error::describe;
pub use error::{OpenError, ReadError, WriteError};
pub use reader::Reader;
pub use record::{Record, RecordRef};
pub use recover::{JournalRecovery, Repair, ReplayError, Scan};
pub use segment::Summary;

/// Maximum segment size. Offsets are 32 bits wide, and repair reads a segment into memory.
const SEGMENT_BYTES_MAX: u32 = 1 << 30;

/// Journal configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// A tag of at most 16 bytes, stored in each segment header. Opening fails if it does not match.
    pub purpose: &'static str,
    /// Size of new segments, from 4 KiB to 1 GiB. Also limits the record size. Existing segments are not resized.
    pub segment_bytes: u32,
    /// Whether to optimize for small syncs by zero-filling new segments, which makes a sync three times as fast.
    /// Otherwise their space is only reserved.
    pub syncs_small: bool,
}

impl Options {
    /// Returns the production layout: 64 MiB segments.
    pub fn new(purpose: &'static str) -> Self {
        Self {
            purpose,
            segment_bytes: 64 << 20,
            syncs_small: true,
        }
    }
}

/// Average sync size from which zero-filling no longer pays for doubling the bytes written.
const LARGE_SYNC_BYTES: u32 = 32 << 10;

/// The location of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The segment's number.
    pub segment: u32,
    /// The offset of the record's header.
    pub offset: u32,
    /// Size in bytes, including header and padding.
    pub size: u32,
}

/// The single writer of a journal directory. [`Journal::reader`] creates readers.
#[derive(Debug)]
pub struct Journal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: Options,
    sealed: BTreeMap<u32, Summary>,
    compacted: BTreeSet<u32>,
    active: Active,
    spare: Arc<Mutex<SpareSlot>>,
    /// The highest segment for which a [`SpareJob`] was issued.
    spare_requested: u32,
    /// Whether the previous segment's syncs averaged at least [`LARGE_SYNC_BYTES`].
    syncs_large: bool,
    files: Files,
    stopped: Option<Arc<str>>,
}

type Files = Arc<RwLock<BTreeMap<u32, Arc<dyn DiskFile>>>>;

#[derive(Debug)]
struct Active {
    file: Arc<dyn DiskFile>,
    /// The file's length.
    bytes: u32,
    /// Bytes written to the file, synced or not.
    written: u32,
    /// Bytes known to be synced.
    durable: u32,
    /// Syncs so far.
    syncs: u32,
    staged: Vec<u8>,
    summary: Summary,
}

/// Holds the preallocated next segment.
#[derive(Debug)]
struct SpareSlot {
    /// The highest segment created so far. Prevents a late job from overwriting it.
    last_created: u32,
    ready: Option<Spare>,
}

#[derive(Debug)]
struct Spare {
    segment: u32,
    bytes: u32,
    file: Arc<dyn DiskFile>,
}

impl Journal {
    /// Opens or creates the journal in `dir` and replays its records to `visit` in order.
    ///
    /// `visit` should reject records that are inconsistent with earlier ones or of an unknown kind. A torn write at the
    /// end of the last segment is repaired. Any other corruption is an error and leaves the segments unmodified.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
        scan: Scan,
        visit: impl FnMut(Position, RecordRef<'_>) -> Result<(), ReplayError>,
    ) -> Result<(Self, JournalRecovery), OpenError> {
        assert!(
            (4096..=SEGMENT_BYTES_MAX).contains(&options.segment_bytes),
            "{options:?}"
        );
        recover::recover(disk, dir, options, scan, visit)
    }

    /// Whether a record with `payload` bytes fits in the active segment.
    pub fn fits(&self, payload: usize) -> bool {
        let room = self.active.bytes - segment::SEAL_BYTES - self.end();
        record::encoded_bytes(payload) <= room as usize
    }

    /// Rejects a payload that exceeds the maximum record size.
    pub fn check_size(&self, payload: usize) -> Result<(), WriteError> {
        let room = self.options.segment_bytes - segment::HEADER_BYTES - segment::SEAL_BYTES;
        let size = record::encoded_bytes(payload) as u64;
        // Allow half a segment, leaving space for the metadata records with which the caller starts each one.
        if size > u64::from(room / 2) {
            Err(WriteError::TooLarge { size, room: room / 2 })
        } else {
            Ok(())
        }
    }

    /// Buffers a record and returns its position. The caller must check [`Journal::fits`] first.
    pub fn stage<'r>(&mut self, record: impl Into<RecordRef<'r>>) -> Position {
        let record = record.into();
        assert!(
            self.fits(record.payload.len()),
            "staged a record that does not fit; rotate first"
        );
        let offset = self.end();
        let active = &mut self.active;
        record::encode(record, active.summary.segment, active.durable, &mut active.staged);
        let size = record::encoded_bytes(record.payload.len()) as u32;
        let summary = &mut active.summary;
        if summary.records == 0 {
            summary.first_index = record.index;
        }
        summary.last_index = record.index;
        summary.last_term = record.term;
        summary.records += 1;
        summary.end = offset + size;
        Position {
            segment: summary.segment,
            offset,
            size,
        }
    }

    /// Writes all staged records in one call. They become readable, but not durable.
    pub fn write(&mut self) -> Result<(), WriteError> {
        self.check_running()?;
        let active = &mut self.active;
        if active.staged.is_empty() {
            return Ok(());
        }
        let offset = active.written;
        if let Err(source) = active.file.write_at(&active.staged, u64::from(offset)) {
            let file = segment::path(&self.dir, active.summary.segment);
            return Err(self.stop(WriteError::Write { file, offset, source }));
        }
        active.written += active.staged.len() as u32;
        active.staged.clear();
        Ok(())
    }

    /// Writes staged records and fsyncs. Does no I/O if everything is already durable.
    pub fn sync(&mut self) -> Result<(), WriteError> {
        self.write()?;
        let active = &mut self.active;
        if active.durable == active.written {
            return Ok(());
        }
        if let Err(source) = active.file.sync_data() {
            let file = segment::path(&self.dir, active.summary.segment);
            return Err(self.stop(WriteError::Sync { file, source }));
        }
        active.durable = active.written;
        active.syncs += 1;
        Ok(())
    }

    /// Writes staged records and returns a job that fsyncs them outside the caller's lock, or `None` if everything is
    /// durable.
    ///
    /// Pass the job's result to [`Journal::note_synced`].
    pub fn sync_job(&mut self) -> Result<Option<SyncJob>, WriteError> {
        self.write()?;
        let active = &self.active;
        if active.durable == active.written {
            return Ok(None);
        }
        Ok(Some(SyncJob {
            file: active.file.clone(),
            segment: active.summary.segment,
            end: active.written,
        }))
    }

    /// Records the result of a [`SyncJob`].
    pub fn note_synced(&mut self, synced: SyncOutcome) -> Result<(), WriteError> {
        self.check_running()?;
        if let Err(source) = synced.result {
            let file = segment::path(&self.dir, synced.segment);
            return Err(self.stop(WriteError::Sync { file, source }));
        }
        // If the journal has rotated since, rotation already synced that segment.
        if synced.segment == self.active.summary.segment {
            self.active.durable = self.active.durable.max(synced.end);
        }
        Ok(())
    }

    /// Seals and syncs the active segment, then switches to the next, creating it if no spare is ready.
    pub fn rotate(&mut self) -> Result<(), WriteError> {
        self.check_running()?;
        let next = self.take_spare()?;
        self.write()?;
        let active = &mut self.active;
        let offset = active.bytes - segment::SEAL_BYTES;
        let seal = segment::encode_seal(&active.summary);
        if let Err(source) = active.file.write_at(&seal, u64::from(offset)) {
            let file = segment::path(&self.dir, active.summary.segment);
            return Err(self.stop(WriteError::Write { file, offset, source }));
        }
        if let Err(source) = active.file.sync_data() {
            let file = segment::path(&self.dir, active.summary.segment);
            return Err(self.stop(WriteError::Sync { file, source }));
        }
        self.syncs_large = active.written / (active.syncs + 1) >= LARGE_SYNC_BYTES;
        self.sealed.insert(active.summary.segment, active.summary);
        lock_files(&self.files).insert(next.segment, next.file.clone());
        self.active = Active::new(next);
        Ok(())
    }

    /// Returns a job that preallocates the next segment, at most once per segment.
    ///
    /// Run it off the write path. It is only an optimization.
    pub fn spare_job(&mut self) -> Option<SpareJob> {
        let segment = self.active.summary.segment + 1;
        if self.spare_requested >= segment || self.stopped.is_some() {
            return None;
        }
        self.spare_requested = segment;
        Some(SpareJob {
            disk: self.disk.clone(),
            dir: self.dir.clone(),
            segment,
            layout: self.next_layout(),
            spare: self.spare.clone(),
        })
    }

    /// Deletes the sealed segments before `segment`, oldest first. Syncs the directory after each, because a power loss
    /// can undo any subset of unsynced removals and leave a hole.
    pub fn remove_before(&mut self, segment: u32) -> Result<(), WriteError> {
        self.check_running()?;
        let obsolete: Vec<u32> = self.sealed.range(..segment).map(|(number, _)| *number).collect();
        for number in obsolete {
            let file = segment::path(&self.dir, number);
            let removed = self.disk.remove(&file).and_then(|()| self.disk.sync_dir(&self.dir));
            if let Err(source) = removed {
                return Err(self.stop(WriteError::Remove { file, source }));
            }
            self.sealed.remove(&number);
            self.compacted.remove(&number);
            lock_files(&self.files).remove(&number);
        }
        Ok(())
    }

    /// Returns the segments' summaries, oldest first. The last is the active segment.
    pub fn segments(&self) -> impl DoubleEndedIterator<Item = Summary> + '_ {
        self.sealed.values().copied().chain([self.active.summary])
    }

    /// Returns the end offset of a segment's written records, excluding staged ones.
    pub fn readable_end(&self, segment: u32) -> u32 {
        if segment == self.active.summary.segment {
            return self.active.written;
        }
        self.sealed.get(&segment).map_or(0, |summary| summary.end)
    }

    /// Returns the total size of the segments, excluding the spare.
    pub fn disk_bytes(&self) -> u64 {
        self.segments().map(|summary| self.bytes_of(&summary)).sum()
    }

    /// Returns how many bytes are staged or written and not durable yet.
    pub fn unsynced_bytes(&self) -> u32 {
        self.end() - self.active.durable
    }

    /// Whether any staged or written data is not yet durable.
    pub fn is_dirty(&self) -> bool {
        self.end() != self.active.durable
    }

    /// Returns how many bytes wait for [`Journal::write`].
    pub fn staged_bytes(&self) -> usize {
        self.active.staged.len()
    }

    /// Returns a handle that reads records by position, from any thread.
    pub fn reader(&self) -> Reader {
        Reader {
            dir: self.dir.clone(),
            files: self.files.clone(),
        }
    }

    /// Returns the options for the next segment, which skips zero-filling if recent syncs were large.
    fn next_layout(&self) -> Options {
        Options {
            syncs_small: self.options.syncs_small && !self.syncs_large,
            ..self.options
        }
    }

    fn end(&self) -> u32 {
        self.active.written + self.active.staged.len() as u32
    }

    fn check_running(&self) -> Result<(), WriteError> {
        match &self.stopped {
            Some(first) => Err(WriteError::Stopped {
                dir: self.dir.clone(),
                first: first.clone(),
            }),
            None => Ok(()),
        }
    }

    /// Fails all further writes, because the on-disk state is now unknown.
    fn stop(&mut self, error: WriteError) -> WriteError {
        self.stopped = Some(describe(&error).into());
        error
    }

    fn take_spare(&mut self) -> Result<Spare, WriteError> {
        let segment = self.active.summary.segment + 1;
        let bytes = self.options.segment_bytes;
        let mut slot = lock_spare(&self.spare);
        if let Some(spare) = slot.ready.take_if(|spare| spare.segment == segment) {
            return Ok(spare);
        }
        let created = segment::prepare(&*self.disk, &self.dir, segment, self.next_layout());
        if created.is_ok() {
            slot.last_created = segment;
        }
        drop(slot);
        created.map(|file| Spare { segment, bytes, file }).map_err(|source| {
            let error = if source.kind() == io::ErrorKind::StorageFull {
                WriteError::NoSpace {
                    dir: self.dir.clone(),
                    bytes,
                    source,
                }
            } else {
                WriteError::Prepare {
                    file: segment::path(&self.dir, segment),
                    source,
                }
            };
            self.stop(error)
        })
    }
}

impl Active {
    fn new(spare: Spare) -> Self {
        let end = segment::HEADER_BYTES;
        let summary = Summary {
            segment: spare.segment,
            end,
            ..recover::EMPTY
        };
        Self {
            file: spare.file,
            bytes: spare.bytes,
            written: end,
            durable: end,
            syncs: 0,
            staged: Vec::new(),
            summary,
        }
    }
}

/// A pending fsync, from [`Journal::sync_job`].
#[derive(Debug)]
pub struct SyncJob {
    file: Arc<dyn DiskFile>,
    segment: u32,
    end: u32,
}

/// The result of a [`SyncJob`].
#[derive(Debug)]
pub struct SyncOutcome {
    result: io::Result<()>,
    segment: u32,
    end: u32,
}

impl SyncJob {
    /// Runs the fsync, blocking the thread.
    pub fn run(self) -> SyncOutcome {
        SyncOutcome {
            result: self.file.sync_data(),
            segment: self.segment,
            end: self.end,
        }
    }
}

/// A pending segment preallocation, from [`Journal::spare_job`].
#[derive(Debug)]
pub struct SpareJob {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    segment: u32,
    layout: Options,
    spare: Arc<Mutex<SpareSlot>>,
}

impl SpareJob {
    /// Creates the spare segment. Errors are only logged: the journal retries when it rotates, and reports a failure
    /// then.
    pub fn run(self) {
        let mut slot = lock_spare(&self.spare);
        if slot.last_created >= self.segment {
            return;
        }
        match segment::prepare(&*self.disk, &self.dir, self.segment, self.layout) {
            Ok(file) => {
                slot.last_created = self.segment;
                slot.ready = Some(Spare {
                    segment: self.segment,
                    bytes: self.layout.segment_bytes,
                    file,
                });
            }
            Err(error) => {
                let dir = self.dir.display();
                tracing::warn!(%error, segment = self.segment, "cannot prepare the next journal segment in {dir} yet");
            }
        }
    }
}

fn lock_files(files: &Files) -> std::sync::RwLockWriteGuard<'_, BTreeMap<u32, Arc<dyn DiskFile>>> {
    files.write().unwrap_or_else(PoisonError::into_inner)
}

fn lock_spare(spare: &Mutex<SpareSlot>) -> MutexGuard<'_, SpareSlot> {
    spare.lock().unwrap_or_else(PoisonError::into_inner)
}

released_names!(journal);
