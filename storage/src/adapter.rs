//! Adapts [`Machine`] to openraft: applies committed entries, stores their events, publishes the state and takes
//! snapshots.
//!
//! Other components read through [`CommittedSource`]. The adapter is generic over the runtime and reads no clock, so
//! the simulator runs it unchanged. It guarantees that:
//!
//! - Every proposer gets a reply, but only once the resulting state and events are readable.
//! - An undecodable committed entry stops the replica and is never skipped.
//! - Events are durable before any snapshot that covers them, because the snapshot lets Raft purge their entries.

mod build;

use std::future::poll_fn;
use std::io;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;

pub use build::SnapshotBuilder;
use futures_util::{Stream, TryStreamExt};
use holdfast_proto::command::{Command, Envelope};
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::frame::FrameError;
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine, Snapshot};
use openraft::{AsyncRuntime, OptionalSend};

use crate::Reply;
use crate::disk::Disk;
use crate::event_log::{self, EventLog, EventLogRecovery};
pub use crate::hashes::StateClaim;
use crate::journal::{WriteError, describe};
use crate::machine::{ApplyOutcome, DecodeError, LEVEL_MAX, Machine, State};
use crate::snapshot::{Pause, SnapshotError, SnapshotFile, SnapshotStore};
use crate::source::{CommittedSource, PublishedState};
use crate::types::stored::MembersError;
use crate::types::{Entry, LeaderId, LogId, Membership, Payload, ReplyEvents, SnapshotMeta, StoredMembership, Types};

/// Maximum entries applied per publication of the state. The adapter yields between batches, so that clients can send
/// their next requests while the remaining entries are applied.
const REPLY_BATCH_MAX: usize = 256;

/// A snapshot as passed between openraft and the network layer.
pub type StateSnapshot = Snapshot<LeaderId, Membership, SnapshotFile>;

/// The adapter's directories.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateDirs {
    /// The event log.
    pub events: PathBuf,
    /// The snapshots.
    pub snapshots: PathBuf,
}

impl StateDirs {
    /// Returns the standard layout under a data directory.
    pub fn in_data(data: &Path) -> Self {
        Self {
            events: data.join("events"),
            snapshots: data.join("snapshots"),
        }
    }
}

/// An error opening the adapter.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The event log could not be opened.
    #[error("open the adapter's event log")]
    Events(#[from] event_log::OpenError),
    /// The snapshots could not be read.
    #[error("open the adapter's snapshots")]
    Snapshots(#[from] SnapshotError),
    /// The newest intact snapshot could not be loaded.
    #[error("load the newest snapshot")]
    Load(#[from] LoadError),
    /// The event log could not be advanced to the snapshot's cursor.
    #[error("advance the event log to the snapshot's position")]
    Align(#[source] event_log::OpenError),
}

/// An error loading or installing a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The snapshot file could not be read.
    #[error("read the snapshot")]
    Read(#[from] SnapshotError),
    /// The events preceding the snapshot could not be synced.
    #[error("sync events before a snapshot replaces their entries")]
    Events(#[from] WriteError),
    /// The state could not be decoded.
    #[error("decode the snapshot's state")]
    State(#[from] DecodeError),
    /// The Raft membership could not be decoded.
    #[error("decode the snapshot's members")]
    Members(#[from] MembersError),
    /// The decoded state's hash differs from the one in the header.
    #[error(
        "snapshot state hash does not match its header; this build applies events differently, do not run it with this data"
    )]
    Hash,
    /// The snapshot does not match its Raft metadata.
    #[error("the snapshot covers {found:?}, but {announced:?} was announced")]
    Other {
        /// Last log ID in the snapshot's header.
        found: Option<LogId>,
        /// Last log ID in the metadata.
        announced: Option<LogId>,
    },
    /// The snapshot's cluster version is too new for this build.
    #[error("{}", too_new(*level))]
    Level {
        /// The cluster version.
        level: u32,
    },
}

/// A fatal error applying an entry. A rejected command is not an error.
#[derive(Debug, thiserror::Error)]
enum ApplyError {
    #[error("cannot decode committed entry {index}; stopping without skipping it: upgrade and restart this node")]
    Undecodable {
        index: u64,
        #[source]
        source: FrameError,
    },
    #[error("entry {index}: {}", too_new(*level))]
    Level { index: u64, level: u32 },
    #[error("store the events of entry {index}")]
    Events {
        index: u64,
        #[source]
        source: WriteError,
    },
}

fn too_new(level: u32) -> String {
    format!("cluster version is {level}, but this build supports up to {LEVEL_MAX}: upgrade and restart this node")
}

fn fatal(error: &dyn std::error::Error) -> io::Error {
    io::Error::other(describe(error))
}

/// A replica's implementation of [`RaftStateMachine`].
pub struct Adapter<RT> {
    machine: Machine,
    last: Option<LogId>,
    members: StoredMembership,
    events: EventLog,
    snapshots: SnapshotStore,
    current: Arc<Mutex<Option<SnapshotFile>>>,
    published: Arc<PublishedState>,
    /// Whether state that affects workloads may have changed since the last publication.
    workloads_affected: bool,
    building: Arc<AtomicBool>,
    pause: Option<Pause>,
    runtime: PhantomData<fn() -> RT>,
}

/// Recovery results from [`Adapter::open`].
#[derive(Debug)]
pub struct OpenReport {
    /// Result of event log recovery.
    pub events: EventLogRecovery,
    /// Errors of the corrupt snapshots that were skipped.
    pub damaged: Vec<SnapshotError>,
}

/// An entry's reply, and its responder if the entry was proposed on this node.
type PendingReply<RT> = (Reply, Option<ApplyResponder<Types<RT>>>);

impl<RT: AsyncRuntime> Adapter<RT> {
    /// Loads the newest intact snapshot and advances the event log to it if necessary.
    ///
    /// openraft then replays the log entries after the snapshot.
    pub fn open(
        disk: &Arc<dyn Disk>,
        dirs: &StateDirs,
        options: event_log::Options,
    ) -> Result<(Self, OpenReport), OpenError> {
        let (events, recovery) = EventLog::open(disk.clone(), &dirs.events, options)?;
        let snapshots = SnapshotStore::open(disk.clone(), &dirs.snapshots)?;
        let (newest, damaged) = snapshots.newest()?;
        let mut adapter = Self {
            machine: Machine::default(),
            last: None,
            members: StoredMembership::default(),
            published: Arc::new(PublishedState::new(Arc::default(), events.clone())),
            workloads_affected: false,
            events,
            snapshots,
            current: Arc::default(),
            building: Arc::default(),
            pause: None,
            runtime: PhantomData,
        };
        if let Some(file) = newest {
            let state = load(&file)?;
            adapter.restore(file, state)?;
        }
        Ok((
            adapter,
            OpenReport {
                events: recovery,
                damaged,
            },
        ))
    }

    /// Returns a read handle for the committed state and events.
    pub fn source(&self) -> Arc<dyn CommittedSource> {
        self.published.clone()
    }

    /// Returns the event log, for retention and projections.
    pub fn event_log(&self) -> EventLog {
        self.events.clone()
    }

    /// Throttles snapshot writes by calling `pause` after each chunk, which leaves disk bandwidth for the Raft log.
    pub fn pace_snapshots(&mut self, pause: Pause) {
        self.pause = Some(pause);
    }

    /// Returns the snapshot store, for receiving snapshots from the leader.
    pub fn snapshots(&self) -> SnapshotStore {
        self.snapshots.clone()
    }

    /// Replaces the current state with a snapshot's.
    fn restore(&mut self, file: SnapshotFile, state: State) -> Result<(), OpenError> {
        let meta = file.header.meta().map_err(LoadError::from)?;
        // Local snapshots sync the events first, so a snapshot ahead of the event log came from another replica. The
        // gap can be backfilled later.
        if self.events.last() < state.cluster.cursor {
            self.events
                .reset(state.cluster.cursor, state.applied.stamp)
                .map_err(OpenError::Align)?;
        }
        file.serve_segments(&state);
        self.machine = Machine::new(state);
        self.last = meta.last_log_id;
        self.members = meta.last_membership;
        *lock(&self.current) = Some(file);
        self.published.publish((&self.machine).into(), true);
        Ok(())
    }

    /// Applies one entry. The reply includes its event records only if a responder is waiting.
    fn apply_entry(&mut self, entry: Entry, has_responder: bool) -> Result<Reply, ApplyError> {
        let index = entry.log_id.index;
        let reply = match entry.payload {
            Payload::Normal(proposal) => {
                let envelope = proposal.envelope();
                self.apply_envelope(
                    index,
                    &envelope.map_err(|source| ApplyError::Undecodable { index, source })?,
                    has_responder,
                )?
            }
            Payload::Blank => self.skip(index),
            Payload::Membership(members) => {
                self.members = StoredMembership::new(Some(entry.log_id), members);
                self.skip(index)
            }
        };
        self.last = Some(entry.log_id);
        self.published.hashes.on_applied(index, self.machine.state());
        Ok(reply)
    }

    fn apply_envelope(&mut self, index: u64, envelope: &Envelope, has_responder: bool) -> Result<Reply, ApplyError> {
        if let Command::RecordStateHash { at, hash } = envelope.command {
            let claim = StateClaim { at, hash };
            self.published.hashes.claim(claim, self.machine.state());
        }
        let applied = self.machine.apply_without_response(index, envelope);
        self.workloads_affected |= !applied.records.iter().all(|record| is_informational(&record.event));
        let records = applied.records;
        let outcome = applied.outcome.map(|repeated| ReplyEvents {
            records: if has_responder {
                reply_records(&records)
            } else {
                Vec::new()
            },
            repeated,
        });
        if self.machine.state().trims_frames() {
            self.events.trim();
        }
        self.events
            .append(records)
            .map_err(|source| ApplyError::Events { index, source })?;
        let level = self.machine.state().cluster.level;
        if level > LEVEL_MAX {
            return Err(ApplyError::Level { index, level });
        }
        Ok(Reply {
            index: applied.index,
            outcome,
        })
    }

    /// Skips a blank or membership entry. State machine indexes start at 1; entry 0 is always the initial membership.
    fn skip(&mut self, index: u64) -> Reply {
        if index > 0 {
            self.machine.skip(index);
        }
        self.workloads_affected = true;
        Reply {
            index,
            outcome: Ok(ReplyEvents::default()),
        }
    }

    /// Publishes the applied state to readers, then sends the pending replies.
    fn publish(&mut self, replies: &mut Vec<PendingReply<RT>>) -> io::Result<()> {
        let index = self.machine.state().applied.index;
        self.events
            .write()
            .map_err(|source| fatal(&ApplyError::Events { index, source }))?;
        let workloads_affected = std::mem::take(&mut self.workloads_affected);
        self.published.publish((&self.machine).into(), workloads_affected);
        for (reply, responder) in replies.drain(..) {
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        if self.events.begin_due_sync() {
            let events = self.events.clone();
            // Detached: if the sync fails, the next event write stops the replica.
            drop(RT::spawn(async move {
                let _ = RT::spawn_blocking(move || events.sync()).await;
            }));
        }
        if let Some(job) = self.events.spare_job() {
            // Detached: if no spare is ready, the event log creates its next segment inline.
            drop(RT::spawn(async move {
                let _ = RT::spawn_blocking(move || job.run()).await;
            }));
        }
        Ok(())
    }
}

/// Selects the records that belong in the reply to the proposer.
fn reply_records(records: &[Arc<EventRecord>]) -> Vec<Arc<EventRecord>> {
    let response_records = records
        .iter()
        .filter(|record| ApplyOutcome::is_response_event(&record.event));
    response_records.cloned().collect()
}

/// Whether an event matters only to subscribers and cannot affect workloads.
fn is_informational(event: &Event) -> bool {
    matches!(
        event,
        Event::Annotated { .. }
            | Event::RollupReported { .. }
            | Event::ServiceMetered(_)
            | Event::RequestRefused { .. }
            | Event::RequestUnchanged { .. }
            | Event::StateHashRecorded { .. }
            | Event::EventsAcknowledged { .. }
    )
}

impl<RT> Drop for Adapter<RT> {
    fn drop(&mut self) {
        self.published.close();
    }
}

impl<RT> std::fmt::Debug for Adapter<RT> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Adapter")
            .field("last", &self.last)
            .finish_non_exhaustive()
    }
}

/// Yields to the thread's other tasks, on any runtime.
async fn yield_now() {
    let mut yielded = false;
    poll_fn(|context| match std::mem::replace(&mut yielded, true) {
        true => Poll::Ready(()),
        false => {
            context.waker().wake_by_ref();
            Poll::Pending
        }
    })
    .await;
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Decodes a verified snapshot file and checks its cluster version and state hash.
fn load(file: &SnapshotFile) -> Result<State, LoadError> {
    let state = State::decode(&file.body()?)?;
    let level = state.cluster.level;
    if level > LEVEL_MAX {
        return Err(LoadError::Level { level });
    }
    if state.hash().0 != file.header.state_hash {
        return Err(LoadError::Hash);
    }
    Ok(state)
}

impl<RT: AsyncRuntime> RaftStateMachine<Types<RT>> for Adapter<RT> {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder<RT>;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.last, self.members.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types<RT>>>> + Unpin + OptionalSend,
    {
        let mut replies = Vec::new();
        while let Some((entry, responder)) = entries.try_next().await? {
            match self.apply_entry(entry, responder.is_some()) {
                Ok(reply) => replies.push((reply, responder)),
                Err(error) => {
                    // Reply to the entries already applied before the replica stops.
                    self.publish(&mut replies)?;
                    return Err(fatal(&error));
                }
            }
            if replies.len() >= REPLY_BATCH_MAX {
                self.publish(&mut replies)?;
                yield_now().await;
            }
        }
        self.publish(&mut replies)
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder<RT>> {
        // Build one snapshot at a time, unless openraft needs another to make progress.
        if self.building.swap(true, Ordering::AcqRel) && !force {
            return None;
        }
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder<RT> {
        SnapshotBuilder::capture(self)
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFile) -> io::Result<()> {
        let found = snapshot.header.last.map(LogId::from);
        if found != meta.last_log_id {
            return Err(fatal(&LoadError::Other {
                found,
                announced: meta.last_log_id,
            }));
        }
        let (store, events) = (self.snapshots.clone(), self.events.clone());
        let task = RT::spawn_blocking(move || {
            let state = load(&snapshot)?;
            // Once the snapshot is adopted, earlier entries are never replayed, so their events must be durable.
            events.sync()?;
            Ok((store.adopt(&snapshot)?, state))
        });
        let (file, state) = task.await?.map_err(|error: LoadError| fatal(&error))?;
        self.restore(file, state).map_err(|error| fatal(&error))
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<StateSnapshot>> {
        let Some(snapshot) = lock(&self.current).clone() else {
            return Ok(None);
        };
        let meta = snapshot.header.meta().map_err(|error| fatal(&error))?;
        Ok(Some(Snapshot { meta, snapshot }))
    }
}

released_names!(adapter);
