//! openraft's log storage. Entries, votes, the commit index, truncations and purges share one ordered journal.
//!
//! Writes use group commit. The handle updates the in-memory index and queues a job; a single writer takes jobs in
//! order and issues one fsync per group. Entries are readable before they are durable.
//!
//! Appends are reported as flushed in order, and only after their fsync. Votes use the same queue and file, so a
//! durable vote implies that all earlier appends are durable. This is asserted, because openraft treats unflushed
//! entries as flushed when it becomes leader (openraft #2118).

mod align;
mod entry;
mod flush;
mod index;
mod writer;

use std::fmt::{self, Debug};
use std::future::Future;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::{Stream, stream};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::{AsyncRuntime, OptionalSend};

use crate::disk::Disk;
use crate::journal::{self, ReadError, Repair, describe};
use crate::types::{Entry, LogId, Types, Vote};

pub use align::align;
pub use flush::{LogThread, SyncObserver};
pub use writer::{Group, Job, SyncStats, Writer};

use flush::Queue;
use index::{Index, ReadPlan};
use writer::Operation;

/// Size limits of the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// See [`journal::Options::segment_bytes`].
    pub segment_bytes: u32,
    /// Size of the cache of recent entries. Older ones are read from disk.
    pub tail_bytes_max: usize,
    /// Byte limit of one replication read, which bounds the cost of a lagging follower.
    pub read_bytes_max: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            tail_bytes_max: 32 << 20,
            read_bytes_max: 1 << 20,
        }
    }
}

/// Why a Raft log could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The journal could not be opened.
    #[error("open the raft log")]
    Journal(#[from] journal::OpenError),
    /// Entries are missing at the start of the log.
    #[error(
        "the raft log in {} starts at entry {first}, expected {wanted}; {}", dir.display(), journal::UNTRUSTED
    )]
    Gap {
        /// The log directory.
        dir: PathBuf,
        /// The first index found.
        first: u64,
        /// The expected first index.
        wanted: u64,
    },
}

struct Shared {
    index: Mutex<Index>,
    reader: journal::Reader,
    stats: Mutex<SyncStats>,
    disk_bytes: AtomicU64,
}

impl Shared {
    fn new(index: Index, reader: journal::Reader) -> Self {
        Self {
            index: Mutex::new(index),
            reader,
            stats: Mutex::default(),
            disk_bytes: AtomicU64::new(0),
        }
    }
}

/// Ignores poisoning: the index is consistent between statements, and a panic elsewhere must not lock readers out.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A Raft log that has been replayed from disk, but whose writer has not started.
pub struct OpenedLog {
    /// The torn write that recovery truncated, if any.
    pub repair: Option<Repair>,
    writer: Writer,
    shared: Arc<Shared>,
    options: Options,
}

impl OpenedLog {
    /// Opens or creates the log in `dir`.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, options: Options) -> Result<Self, OpenError> {
        let (writer, shared, repair) = Writer::open(disk, dir, &options)?;
        Ok(Self {
            repair,
            writer,
            shared,
            options,
        })
    }

    /// Runs the writer on a dedicated thread, as in production.
    pub fn start_thread<RT: AsyncRuntime>(
        self,
        observer: Option<Box<dyn SyncObserver>>,
    ) -> io::Result<(RaftLog<RT>, LogThread)> {
        let (queue, thread) = flush::start_thread(self.writer, observer)?;
        Ok((
            RaftLog {
                shared: self.shared,
                queue,
                options: self.options,
            },
            thread,
        ))
    }

    /// Returns the writer as a task to spawn on `RT`, for simulation. `sync_time` gives the latency of each fsync.
    pub fn start_task<RT: AsyncRuntime>(
        self,
        sync_time: impl FnMut() -> Duration + Send + 'static,
    ) -> (RaftLog<RT>, impl Future<Output = ()> + Send + 'static) {
        let (queue, task) = flush::start_task(self.writer, sync_time);
        (
            RaftLog {
                shared: self.shared,
                queue,
                options: self.options,
            },
            task,
        )
    }
}

impl Debug for OpenedLog {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("OpenedLog")
            .field("repair", &self.repair)
            .finish_non_exhaustive()
    }
}

/// A handle to the log. It implements openraft's log storage, and its clones serve as log readers.
pub struct RaftLog<RT: AsyncRuntime> {
    shared: Arc<Shared>,
    queue: Arc<dyn Queue<RT>>,
    options: Options,
}

impl<RT: AsyncRuntime> Clone for RaftLog<RT> {
    fn clone(&self) -> Self {
        Self {
            shared: self.shared.clone(),
            queue: self.queue.clone(),
            options: self.options,
        }
    }
}

impl<RT: AsyncRuntime> Debug for RaftLog<RT> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("RaftLog")
            .field("last", &lock(&self.shared.index).last)
            .finish_non_exhaustive()
    }
}

impl<RT: AsyncRuntime> RaftLog<RT> {
    /// Returns the number of fsyncs and of the entries that they covered.
    pub fn sync_stats(&self) -> SyncStats {
        *lock(&self.shared.stats)
    }

    /// Returns the size of the log's segments on disk.
    pub fn disk_bytes(&self) -> u64 {
        self.shared.disk_bytes.load(Ordering::Relaxed)
    }

    /// Waits until all queued writes are durable.
    pub async fn settle(&self) -> io::Result<()> {
        self.queue_and_wait(|_| {}, |done| Operation::Barrier { done })
            .await
            .map(drop)
    }

    /// Updates the index and queues the job that persists the change. Returns the job number.
    fn queue(&self, change: impl FnOnce(&mut Index, u64), operation: Operation<RT>) -> io::Result<u64> {
        // Locked until the job is queued, because replication tasks on other threads queue jobs too.
        let mut index = lock(&self.shared.index);
        if let Some(failed) = &index.failed {
            return Err(stopped(failed));
        }
        let number = index.next_job_number();
        change(&mut index, number);
        if self.queue.push(Job { number, operation }) {
            Ok(number)
        } else {
            Err(stopped("writer exited"))
        }
    }

    async fn queue_and_wait(
        &self,
        change: impl FnOnce(&mut Index),
        operation: impl FnOnce(openraft::type_config::alias::OneshotSenderOf<Types<RT>, io::Result<()>>) -> Operation<RT>,
    ) -> io::Result<u64> {
        let (done, completion) = Types::<RT>::oneshot();
        let number = self.queue(|index, _| change(index), operation(done))?;
        completion.await.map_err(|_| stopped("writer failed"))??;
        Ok(number)
    }

    /// Reads entries from memory and disk until `bytes_max` is reached. The last entry may exceed the limit.
    fn read(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<Entry>> {
        loop {
            let plan = lock(&self.shared.index).plan_read(range.clone(), bytes_max);
            match self.read_planned(plan) {
                // A purge raced with the read. Retry with the updated index.
                Err(ReadEntryError::Read(ReadError::Removed { .. })) => {}
                Err(error) => return Err(io::Error::other(describe(&error))),
                Ok(entries) => return Ok(entries),
            }
        }
    }

    fn read_planned(&self, plan: ReadPlan) -> Result<Vec<Entry>, ReadEntryError> {
        let mut entries = Vec::with_capacity(plan.positions.len() + plan.entries.len());
        for position in plan.positions {
            entries.push(entry::to_entry(self.shared.reader.read(position)?)?);
        }
        entries.extend(plan.entries);
        Ok(entries)
    }
}

#[derive(Debug, thiserror::Error)]
enum ReadEntryError {
    #[error("read an entry of the raft log")]
    Read(#[from] ReadError),
    #[error("decode an entry of the raft log")]
    Decode(#[from] entry::EntryError),
}

fn stopped(why: &str) -> io::Error {
    io::Error::other(format!("the raft log has stopped: {why}"))
}

fn half_open(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl<RT: AsyncRuntime> RaftLogReader<Types<RT>> for RaftLog<RT> {
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (log, range) = (self.clone(), half_open(&range));
        let batches = stream::unfold(Some(range), move |left| {
            let log = log.clone();
            async move {
                let range = left?;
                let batch = log.read(range.clone(), log.options.read_bytes_max);
                let next = batch
                    .as_ref()
                    .ok()
                    .and_then(|entries| entries.last())
                    .map(|entry| entry.log_id.index + 1);
                let left = next.filter(|next| *next < range.end).map(|next| next..range.end);
                let items: Vec<io::Result<Entry>> = match batch {
                    Ok(entries) => entries.into_iter().map(Ok).collect(),
                    Err(error) => vec![Err(error)],
                };
                (!items.is_empty()).then(|| (stream::iter(items), left))
            }
        });
        Box::pin(futures_util::StreamExt::flatten(batches))
    }

    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.read(half_open(&range), usize::MAX)
    }

    /// Returns no entries if `start` is purged, because openraft sends the result as if it began at `start`.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let mut entries = self.read(start..end, self.options.read_bytes_max)?;
        // Replication reads through here. If the demoted voters alone kept the entry that demotes them, no election
        // could succeed: they no longer campaign, and reject the shorter logs of those who still need their votes.
        if lock(&self.shared.index).has_unsynced_demotion(end) {
            self.queue_and_wait(|_| {}, |done| Operation::Barrier { done }).await?;
        }
        if entries.first().is_some_and(|first| first.log_id.index != start) {
            entries.clear();
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(lock(&self.shared.index).vote)
    }
}

impl<RT: AsyncRuntime> RaftLogStorage<Types<RT>> for RaftLog<RT> {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types<RT>>> {
        let index = lock(&self.shared.index);
        Ok(LogState {
            last_purged_log_id: index.purged,
            last_log_id: index.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = *vote;
        let number = self
            .queue_and_wait(|_| {}, |done| Operation::Vote { vote, done })
            .await?;
        let durable = lock(&self.shared.index).durable;
        assert!(
            durable >= number,
            "vote {vote} was reported durable before the appends ahead of it (#2118)"
        );
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let mut index = lock(&self.shared.index);
        if let Some(failed) = &index.failed {
            return Err(stopped(failed));
        }
        if let Some(id) = committed {
            index.commit(id);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let index = lock(&self.shared.index);
        let end = index.last.map_or(0, |last| last.index + 1);
        // The saved commit index may be ahead of the entries that survived on this disk.
        Ok(index.committed.filter(|committed| committed.index < end))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types<RT>>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let cached = entries.clone();
        let operation = Operation::Append {
            entries,
            done: callback,
        };
        let change = |index: &mut Index, job| cached.into_iter().for_each(|entry| index.append(entry, job));
        self.queue(change, operation).map(drop)
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        self.queue(|index, _| index.truncate(last_log_id), Operation::Truncate(last_log_id))
            .map(drop)
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.queue(|index, _| index.purge(log_id), Operation::Purge(log_id))
            .map(drop)
    }
}

released_names!(raft_log);
