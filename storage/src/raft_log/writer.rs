//! The Raft log's single writer, which implements group commit.
//!
//! Jobs complete in order, and only after the fsync that covers them. The first failure also fails every later job. The
//! writer blocks only on the disk and reads no clock, so [`super::flush`] can drive it in real or simulated time.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft::AsyncRuntime;
use openraft::async_runtime::OneshotSender;
use openraft::storage::IOFlushed;
use openraft::type_config::alias::OneshotSenderOf;

use super::entry;
use super::index::Index;
use super::{OpenError, Options, Shared, lock};
use crate::disk::Disk;
use crate::journal::{self, Journal, Position, RecordRef, Repair, ReplayError, Scan, WriteError, describe};
use crate::types::{Entry, LogId, Payload, Types, Vote};

/// A queued log operation with its sequence number.
pub struct Job<RT: AsyncRuntime> {
    pub(super) number: u64,
    pub(super) operation: Operation<RT>,
}

impl<RT: AsyncRuntime> Job<RT> {
    /// Estimates how many bytes the job adds to its group.
    pub(super) fn estimated_bytes(&self) -> usize {
        match &self.operation {
            Operation::Append { entries, .. } => entries.iter().map(entry::estimated_bytes).sum(),
            _ => 0,
        }
    }
}

pub(super) enum Operation<RT: AsyncRuntime> {
    Append {
        entries: Vec<Entry>,
        done: IOFlushed<Types<RT>>,
    },
    Vote {
        vote: Vote,
        done: OneshotSenderOf<Types<RT>, io::Result<()>>,
    },
    Truncate(Option<LogId>),
    Purge(LogId),
    /// Writes nothing, and completes once all earlier jobs are durable.
    Barrier {
        done: OneshotSenderOf<Types<RT>, io::Result<()>>,
    },
}

/// A caller to notify after the group's fsync.
enum Waiter<RT: AsyncRuntime> {
    Append(IOFlushed<Types<RT>>),
    Vote(Vote, OneshotSenderOf<Types<RT>, io::Result<()>>),
    Barrier(OneshotSenderOf<Types<RT>, io::Result<()>>),
}

/// Written jobs that await the same fsync.
pub struct Group<RT: AsyncRuntime> {
    waiting: Vec<Waiter<RT>>,
    last_job: u64,
    entries: u64,
}

/// Counters since the log was opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SyncStats {
    /// Number of fsyncs.
    pub syncs: u64,
    /// Number of entries made durable.
    pub entries: u64,
}

/// Writes jobs to the journal.
pub struct Writer {
    journal: Journal,
    shared: Arc<Shared>,
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    /// The highest index in each segment. The segment can be deleted once that is purged.
    highest: BTreeMap<u32, u64>,
    last_job: u64,
    stats: SyncStats,
    /// The first error, which fails all later jobs.
    failed: Option<Arc<str>>,
}

/// The state rebuilt from the journal when the log is opened.
struct Replay {
    index: Index,
    highest: BTreeMap<u32, u64>,
}

impl Replay {
    /// Applies the next record. Rejects out-of-order entries and unknown record kinds.
    fn apply(&mut self, position: Position, record: RecordRef<'_>) -> Result<(), ReplayError> {
        let index = &mut self.index;
        match record.kind {
            entry::VOTE => index.vote = Some(entry::to_vote(record)),
            entry::COMMITTED => index.committed = Some(entry::to_id(record)),
            entry::TRUNCATE => {
                index.truncate(entry::to_truncate(record));
                index.truncate_positions(entry::to_truncate(record));
            }
            entry::PURGE => {
                index.purge(entry::to_id(record));
                index.purge_positions(entry::to_id(record));
            }
            entry::BLANK | entry::PROPOSAL | entry::MEMBERSHIP => {
                let id = entry::to_id(record);
                if let Some(last) = index.last
                    && (id < last || (index.has_positions() && id.index != last.index + 1))
                {
                    return Err(format!("entry {id} follows entry {last}").into());
                }
                index.last = Some(id);
                index.push_position(id.index, position);
                let highest = self.highest.entry(position.segment).or_default();
                *highest = (*highest).max(id.index);
            }
            kind => {
                return Err(ReplayError::Newer(format!("record kind {kind} of the raft log")));
            }
        }
        Ok(())
    }
}

impl Writer {
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: &Options,
    ) -> Result<(Self, Arc<Shared>, Option<Repair>), OpenError> {
        let layout = journal::Options {
            purpose: "raft",
            segment_bytes: options.segment_bytes,
            syncs_small: true,
        };
        let mut replay = Replay {
            index: Index::new(options.tail_bytes_max),
            highest: BTreeMap::new(),
        };
        let (journal, recovered) = Journal::open(disk, dir, layout, Scan::All, |position, record| {
            replay.apply(position, record)
        })?;
        let Replay { index, highest } = replay;
        if let Some((first, wanted)) = index.gap() {
            return Err(OpenError::Gap {
                dir: dir.to_owned(),
                first,
                wanted,
            });
        }
        let (vote, committed, purged) = (index.vote, index.committed, index.purged);
        let shared = Arc::new(Shared::new(index, journal.reader()));
        let writer = Self {
            journal,
            shared: shared.clone(),
            vote,
            committed,
            purged,
            highest,
            last_job: 0,
            stats: SyncStats::default(),
            failed: None,
        };
        writer.publish_size();
        Ok((writer, shared, recovered.repair))
    }

    /// Writes a group of jobs to the file; they are not durable yet.
    pub fn write<RT: AsyncRuntime>(&mut self, jobs: impl IntoIterator<Item = Job<RT>>) -> Group<RT> {
        let mut group = Group {
            waiting: vec![],
            last_job: self.last_job,
            entries: 0,
        };
        for job in jobs {
            assert_eq!(job.number, self.last_job + 1, "a raft log job was lost or reordered");
            self.last_job = job.number;
            group.last_job = job.number;
            if let Err(error) = self.stage_operation(job.operation, &mut group) {
                self.fail(&error);
            }
        }
        if self.failed.is_none() {
            let written = self.stage_committed().and_then(|()| self.journal.write());
            written.unwrap_or_else(|error| self.fail(&error));
        }
        if self.failed.is_none() {
            lock(&self.shared.index).mark_written(group.last_job);
        }
        group
    }

    /// Fsyncs a group and completes its jobs in order. Returns a job to preallocate the next segment, if one is needed.
    pub fn finish<RT: AsyncRuntime>(&mut self, group: Group<RT>) -> Option<journal::SpareJob> {
        if self.failed.is_none() {
            match self.journal.sync() {
                Ok(()) => {
                    self.stats.syncs += 1;
                    self.stats.entries += group.entries;
                    *lock(&self.shared.stats) = self.stats;
                }
                Err(error) => self.fail(&error),
            }
        }
        if self.failed.is_none() {
            lock(&self.shared.index).durable = group.last_job;
        }
        for waiting in group.waiting {
            self.complete(waiting);
        }
        if self.failed.is_none() {
            self.remove_purged().unwrap_or_else(|error| self.fail(&error));
        }
        self.publish_size();
        self.journal.spare_job()
    }

    fn publish_size(&self) {
        self.shared
            .disk_bytes
            .store(self.journal.disk_bytes(), Ordering::Relaxed);
    }

    /// Persists the commit index. Call it after the last job.
    pub fn close(&mut self) {
        if self.failed.is_none() {
            let closed = self.stage_committed().and_then(|()| self.journal.sync());
            closed.unwrap_or_else(|error| self.fail(&error));
        }
    }

    /// Stops the log permanently, since the state of the file is unknown after an I/O error.
    fn fail(&mut self, error: &WriteError) {
        if self.failed.is_none() {
            let text: Arc<str> = describe(error).into();
            tracing::error!(error = &*text, "the raft log has stopped");
            lock(&self.shared.index).failed = Some(text.clone());
            self.failed = Some(text);
        }
    }

    /// Stages one job. After a failure it only registers the waiter, which will receive the error.
    fn stage_operation<RT: AsyncRuntime>(
        &mut self,
        operation: Operation<RT>,
        group: &mut Group<RT>,
    ) -> Result<(), WriteError> {
        let running = self.failed.is_none();
        match operation {
            Operation::Append { entries, done } => {
                group.entries += entries.len() as u64;
                group.waiting.push(Waiter::Append(done));
                if running {
                    self.stage_entries(&entries)?;
                }
            }
            Operation::Vote { vote, done } => {
                group.waiting.push(Waiter::Vote(vote, done));
                if running {
                    self.stage(&entry::from_vote(&vote))?;
                    self.vote = Some(vote);
                }
            }
            Operation::Truncate(after) if running => {
                self.stage(&entry::from_truncate(after))?;
                lock(&self.shared.index).truncate_positions(after);
            }
            Operation::Purge(upto) if running => {
                self.stage(&entry::from_purge(upto))?;
                self.purged = self.purged.max(Some(upto));
                lock(&self.shared.index).purge_positions(upto);
            }
            Operation::Barrier { done } => group.waiting.push(Waiter::Barrier(done)),
            Operation::Truncate(_) | Operation::Purge(_) => {}
        }
        Ok(())
    }

    /// Stages consecutive entries, and publishes their positions to readers atomically.
    fn stage_entries(&mut self, entries: &[Entry]) -> Result<(), WriteError> {
        let mut positions = Vec::with_capacity(entries.len());
        let staged = entries.iter().try_for_each(|entry| {
            let owned;
            let record = match &entry.payload {
                Payload::Normal(proposal) => entry::of_proposal(entry.log_id, proposal),
                Payload::Blank | Payload::Membership(_) => {
                    owned = entry::from_entry(entry);
                    RecordRef::from(&owned)
                }
            };
            positions.push((entry.log_id.index, self.stage(record)?));
            Ok(())
        });
        for run in positions.chunk_by(|(_, one), (_, next)| one.segment == next.segment) {
            let (index, position) = run[run.len() - 1];
            let highest = self.highest.entry(position.segment).or_default();
            *highest = (*highest).max(index);
        }
        let mut log_index = lock(&self.shared.index);
        positions
            .into_iter()
            .for_each(|(index, position)| log_index.push_position(index, position));
        staged
    }

    /// The commit index piggybacks on the next write: it is not worth an fsync or a wake-up of its own.
    fn stage_committed(&mut self) -> Result<(), WriteError> {
        let committed = lock(&self.shared.index).committed_after(self.last_job);
        if let Some(id) = committed.filter(|id| Some(*id) != self.committed) {
            self.stage(&entry::from_committed(id))?;
            self.committed = Some(id);
        }
        Ok(())
    }

    fn stage<'r>(&mut self, record: impl Into<RecordRef<'r>>) -> Result<Position, WriteError> {
        let record = record.into();
        self.journal.check_size(record.payload.len())?;
        if !self.journal.fits(record.payload.len()) {
            self.journal.rotate()?;
            self.carry_over();
        }
        Ok(self.journal.stage(record))
    }

    /// Repeats the vote, purge point and commit index in a new segment, so that older segments can be deleted.
    fn carry_over(&mut self) {
        let vote = self.vote.as_ref().map(entry::from_vote);
        let purged = self.purged.map(entry::from_purge);
        let committed = self.committed.map(entry::from_committed);
        for record in [vote, purged, committed].into_iter().flatten() {
            self.journal.stage(&record);
        }
    }

    fn complete<RT: AsyncRuntime>(&self, waiting: Waiter<RT>) {
        let result = match &self.failed {
            None => Ok(()),
            Some(text) => Err(io::Error::other(text.to_string())),
        };
        match waiting {
            Waiter::Append(done) => done.io_completed(result),
            Waiter::Vote(vote, done) => {
                if result.is_ok() {
                    lock(&self.shared.index).vote = Some(vote);
                }
                // The receiver is gone if the Raft core has shut down. The vote is saved regardless.
                let _ = done.send(result);
            }
            Waiter::Barrier(done) => {
                let _ = done.send(result);
            }
        }
    }

    /// Deletes the segments that contain only purged entries.
    fn remove_purged(&mut self) -> Result<(), WriteError> {
        let Some(purged) = self.purged else { return Ok(()) };
        let needed = |segment: u32| {
            self.highest
                .get(&segment)
                .is_some_and(|highest| *highest > purged.index)
        };
        // The active segment stays; it is the last one listed.
        let Some(active) = self.journal.segments().next_back().map(|summary| summary.segment) else {
            return Ok(());
        };
        let keep_from = self
            .journal
            .segments()
            .map(|summary| summary.segment)
            .find(|segment| needed(*segment));
        let keep_from = keep_from.unwrap_or(active);
        self.journal.remove_before(keep_from)?;
        self.highest = self.highest.split_off(&keep_from);
        Ok(())
    }
}
