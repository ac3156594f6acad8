//! Storage wrappers that report a replica's log appends and applied entries to the checkers.
//!
//! Appends are reported before they are durable. Applied entries are reported afterwards, so that the probe can read
//! the resulting state hash and events. The wrappers change only the apply batch size, which openraft leaves
//! unspecified.

use std::io;
use std::pin::pin;
use std::sync::Arc;

use futures_util::{Stream, StreamExt, stream};
use holdfast_proto::id::NodeId;
use holdfast_storage::types::{Entry, LogId, Payload, Proposal, SnapshotMeta, StoredMembership, Types, Vote};
use openraft::OptionalSend;
use openraft::storage::{EntryResponder, IOFlushed, LogState, RaftLogStorage, RaftStateMachine};

use crate::check::{LogPosition, ReplicaProcess};
use crate::random::Stream as RandomStream;
use crate::runtime::Simulated;
use crate::trace::digest;

type Raft = Types<Simulated>;
type Snapshot<D> = openraft::type_config::alias::SnapshotOf<Raft, D>;

/// A log entry as reported to a [`Probe`].
#[derive(Debug, Clone)]
pub struct ObservedEntry {
    /// Its log position.
    pub place: LogPosition,
    /// A digest of its payload.
    pub content: u64,
    /// Its command, if any.
    pub proposal: Option<Proposal>,
}

impl ObservedEntry {
    fn of(entry: &Entry) -> Self {
        let id = &entry.log_id;
        let place = LogPosition {
            term: id.leader_id.term,
            leader: NodeId(id.leader_id.node_id),
            index: id.index,
        };
        let (content, proposal) = match &entry.payload {
            Payload::Blank => (1, None),
            Payload::Normal(proposal) => (digest(&proposal.0), Some(proposal.clone())),
            Payload::Membership(members) => (digest(format!("{members:?}").as_bytes()), None),
        };
        Self {
            place,
            content,
            proposal,
        }
    }
}

/// An observer of a replica's storage operations.
pub trait Probe: Send + Sync + 'static {
    /// Called when entries are appended, before they are durable.
    fn appended(&self, by: ReplicaProcess, entries: &[ObservedEntry]);

    /// Called after a batch of entries is applied.
    fn applied(&self, by: ReplicaProcess, entries: &[ObservedEntry]);

    /// Called after a snapshot is installed.
    fn installed(&self, by: ReplicaProcess);
}

/// A Raft log that reports to a [`Probe`].
pub struct ObservedLog<L> {
    inner: L,
    by: ReplicaProcess,
    probe: Arc<dyn Probe>,
}

impl<L> ObservedLog<L> {
    /// Wraps a log.
    pub fn new(inner: L, by: ReplicaProcess, probe: Arc<dyn Probe>) -> Self {
        Self { inner, by, probe }
    }
}

impl<L: RaftLogStorage<Raft>> RaftLogStorage<Raft> for ObservedLog<L> {
    type LogReader = L::LogReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<Raft>> {
        self.inner.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> L::LogReader {
        self.inner.get_log_reader().await
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.inner.save_vote(vote).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.inner.save_committed(committed).await
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        self.inner.read_committed().await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Raft>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let observed: Vec<ObservedEntry> = entries.iter().map(ObservedEntry::of).collect();
        self.probe.appended(self.by, &observed);
        self.inner.append(entries, callback).await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.inner.truncate_after(last).await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.inner.purge(upto).await
    }
}

/// A state machine that reports to a [`Probe`].
pub struct ObservedMachine<M> {
    inner: M,
    by: ReplicaProcess,
    probe: Arc<dyn Probe>,
    rng: RandomStream,
}

impl<M> ObservedMachine<M> {
    /// Wraps a state machine, with batch sizes sampled from `rng`.
    pub fn new(inner: M, by: ReplicaProcess, probe: Arc<dyn Probe>, rng: RandomStream) -> Self {
        Self { inner, by, probe, rng }
    }
}

impl<M: RaftStateMachine<Raft>> RaftStateMachine<Raft> for ObservedMachine<M> {
    type SnapshotData = M::SnapshotData;
    type SnapshotBuilder = M::SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.inner.applied_state().await
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Raft>>> + Unpin + OptionalSend,
    {
        let mut entries = pin!(entries.fuse());
        loop {
            // Mostly one by one, so that states are compared at every index; sometimes many, as under load.
            let batch_size = if self.rng.chance(900) { 1 } else { 64 };
            let (mut batch, mut observed) = (Vec::new(), Vec::new());
            while batch.len() < batch_size {
                let Some(next) = entries.next().await else { break };
                let (entry, responder) = next?;
                observed.push(ObservedEntry::of(&entry));
                batch.push(Ok((entry, responder)));
            }
            if batch.is_empty() {
                return Ok(());
            }
            self.inner.apply(stream::iter(batch)).await?;
            self.probe.applied(self.by, &observed);
        }
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<M::SnapshotBuilder> {
        self.inner.try_create_snapshot_builder(force).await
    }

    async fn get_snapshot_builder(&mut self) -> M::SnapshotBuilder {
        self.inner.get_snapshot_builder().await
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: M::SnapshotData) -> io::Result<()> {
        self.inner.install_snapshot(meta, snapshot).await?;
        self.probe.installed(self.by);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot<M::SnapshotData>>> {
        self.inner.get_current_snapshot().await
    }
}

released_names!(world::observe);
