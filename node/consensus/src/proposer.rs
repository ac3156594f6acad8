//! The leader's proposal queue: batches, timestamps and encodes commands, then submits them to openraft.
//!
//! A single task assigns timestamps, so they follow log order. It waits until the leader has applied one of its own
//! entries, because only then does it know the last timestamp of its predecessors.

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use holdfast_proto::billing::Action;
use holdfast_proto::command::{Command, Envelope};
use holdfast_proto::frame;
use holdfast_proto::id::NodeId;
use holdfast_proto::limits::COMMAND_BYTES_MAX;
use holdfast_proto::time::Timestamp;
use holdfast_storage::types::{LeaderId, Proposal, Reply, Types};
use openraft::errors::{ClientWriteError, Fatal};
use openraft::raft::{WriteOption, WriteResult};
use openraft::storage::RaftStateMachine;
use openraft::{AsyncRuntime, Raft, RaftMetrics};
use openraft_rt::mpsc::{Mpsc, MpscReceiver};
use openraft_rt::oneshot::{Oneshot, OneshotSender};
use openraft_rt::watch::WatchReceiver;

use crate::clock::ClusterClock;
use crate::clock_skew::ClockSampler;
use crate::leadership::{Leadership, leading};

/// Queue capacity, in groups of proposals. A full queue applies backpressure.
pub(crate) const QUEUE: usize = 8_192;
/// Batch limits in proposals and bytes, which bound the first proposal's latency. The last group may exceed them. With
/// 1,000 clients, 256 gives 10 % more throughput than 4,096, because encoding overlaps with replication.
const BATCH: usize = 256;
const BATCH_BYTES: usize = 1 << 20;
/// Approximate size of an envelope without its command.
const ENVELOPE_BYTES: usize = 192;
/// The reason reported when openraft stops before responding.
pub(crate) const STOPPED: &str = "this replica is shutting down";
/// How long proposals wait for a new leader's first entry before failing with `NotLeader`.
const FIRST_ENTRY_WAIT: Duration = Duration::from_secs(5);
/// Makes an entry inherit the previous entry's time. A real timestamp would undo a preceding rewind that is not yet
/// applied.
const UNSTAMPED: Timestamp = Timestamp(0);

/// The result of submitting a proposal to this replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SubmitResult {
    /// Committed, and then applied or rejected by the state machine.
    Decided(Reply),
    /// Not proposed, because this replica is not the leader. Holds the leader, if known.
    NotLeader(Option<NodeId>),
    /// Not proposed, because the command exceeds the size limit. Holds its size in bytes.
    TooLarge(usize),
    /// The command may or may not take effect.
    Unknown(String),
}

/// The results for a group of proposals. Retryable ones (`NotLeader` and `Unknown`) come with their envelope.
pub(crate) type GroupResults = Vec<(SubmitResult, Option<Box<Envelope>>)>;

/// Returns whether every replica can read frames whose trailing zeros are trimmed.
pub type Trims = Arc<dyn Fn() -> bool + Send + Sync>;

type Responder<RT> = <<RT as AsyncRuntime>::Oneshot as Oneshot>::Sender<GroupResults>;

/// A queued group of proposals from one caller, which gets a single response.
pub(crate) struct PendingGroup<RT: AsyncRuntime> {
    /// Never empty.
    pub(crate) envelopes: Vec<Envelope>,
    /// Approximate encoded size.
    pub(crate) bytes: usize,
    pub(crate) responder: Responder<RT>,
}

type Queue<RT> = <<RT as AsyncRuntime>::Mpsc as Mpsc>::Receiver<PendingGroup<RT>>;

/// The task that drains the queue.
pub(crate) struct Proposer<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    pub(crate) raft: Raft<Types<RT>, SM>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) clock_sampler: ClockSampler<RT>,
    pub(crate) trims: Trims,
    /// The leader ID for which the clock was last switched to leader mode.
    pub(crate) leader_id: Option<LeaderId>,
    /// Counts unapplied rewinds of cluster time: each batch with one holds a clone until it is applied.
    pub(crate) rewinds: Arc<()>,
}

impl<RT, SM> Proposer<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    /// Runs until the queue is closed.
    pub(crate) async fn run(mut self, mut queue: Queue<RT>) {
        while let Some(first) = queue.recv().await {
            let (mut count, mut bytes) = (first.envelopes.len(), first.bytes);
            let mut batch = vec![first];
            while count < BATCH && bytes < BATCH_BYTES {
                let Ok(next) = queue.try_recv() else { break };
                count += next.envelopes.len();
                bytes += next.bytes;
                batch.push(next);
            }
            match self.ensure_leader().await {
                Ok(()) => self.propose(batch).await,
                Err(leader) => fail_batch(batch, &SubmitResult::NotLeader(leader)),
            }
        }
    }

    /// Checks that this replica is the leader, and initializes the clock after an election. Fails with a leader hint.
    async fn ensure_leader(&mut self) -> Result<(), Option<NodeId>> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let Some(own) = leading(&metrics) else {
            self.leader_id = None;
            self.clock.follow();
            return Err(metrics.current_leader.map(NodeId));
        };
        if self.leader_id == Some(own) {
            return Ok(());
        }
        let applied_own = |metrics: &RaftMetrics<Types<RT>>| {
            leading(metrics) != Some(own) || Leadership::of(metrics).own_term_applied
        };
        let waited = self
            .raft
            .wait(Some(FIRST_ENTRY_WAIT))
            .metrics(applied_own, "the leader's first entry")
            .await;
        let applied = waited
            .ok()
            .filter(|metrics| Leadership::of(metrics).own_term_applied)
            .and_then(|metrics| metrics.last_applied);
        let Some(applied) = applied else { return Err(None) };
        self.clock.applied(applied.index);
        let voters: Vec<NodeId> = metrics.membership_config.voter_ids().map(NodeId).collect();
        self.clock.lead(self.clock_sampler.median(&voters).await);
        (self.leader_id, self.rewinds) = (Some(own), Arc::default());
        Ok(())
    }

    /// Submits a batch as one append, with one timestamp.
    async fn propose(&self, batch: Vec<PendingGroup<RT>>) {
        let stamp = if Arc::strong_count(&self.rewinds) > 1 {
            UNSTAMPED
        } else {
            self.clock.take()
        };
        let has_rewind = batch.iter().flat_map(|pending| &pending.envelopes).any(is_rewind);
        let rewind = has_rewind.then(|| self.rewinds.clone());
        let (groups, proposals) = encode(batch, stamp, (self.trims)());
        match self.raft.client_write_many(proposals, WriteOption::default()).await {
            Err(fatal) => {
                let unknown = futures_util::stream::repeat_with(|| SubmitResult::Unknown(fatal.to_string()));
                respond(groups, unknown).await;
            }
            // Results come when entries are applied; the next batch does not wait for them.
            Ok(results) => drop(RT::spawn(async move {
                respond(groups, results.map(from_write_result::<RT>)).await;
                drop(rewind);
            })),
        }
    }
}

fn is_rewind(envelope: &Envelope) -> bool {
    matches!(envelope.command.split().0, Command::Billing { action } if matches!(**action, Action::Rewind { .. }))
}

/// One caller's proposals after encoding.
struct EncodedGroup<RT: AsyncRuntime> {
    /// In the caller's order.
    slots: Vec<Slot>,
    responder: Responder<RT>,
}

/// One proposal in a group.
enum Slot {
    /// Submitted to openraft, which supplies the result.
    InLog(Proposal),
    /// Not submitted. Holds the encoded size.
    TooLarge(usize),
}

/// Encodes each proposal once, for both the disk and replication. The batch shares one allocation, since its entries
/// are freed together. `trims` says whether every replica can read frames whose trailing zeros are trimmed.
fn encode<RT: AsyncRuntime>(
    batch: Vec<PendingGroup<RT>>,
    mut stamp: Timestamp,
    trims: bool,
) -> (Vec<EncodedGroup<RT>>, Vec<Proposal>) {
    let size = |pending: &PendingGroup<RT>| pending.bytes + pending.envelopes.len() * ENVELOPE_BYTES;
    let mut buffer = Vec::with_capacity(batch.iter().map(size).sum());
    let mut encoded = Vec::with_capacity(batch.len());
    for PendingGroup {
        envelopes, responder, ..
    } in batch
    {
        let mut encode_one = |mut envelope: Envelope| {
            envelope.stamp = stamp;
            if is_rewind(&envelope) {
                stamp = UNSTAMPED;
            }
            let range = envelope.encode_into(&mut buffer);
            if range.len() > COMMAND_BYTES_MAX {
                buffer.truncate(range.start);
            } else if trims {
                let trimmed = frame::trimmed(&buffer[range.clone()]).len();
                buffer.truncate(range.start + trimmed);
                return range.start..buffer.len();
            }
            range
        };
        encoded.push((
            envelopes.into_iter().map(&mut encode_one).collect::<Vec<_>>(),
            responder,
        ));
    }
    let buffer = Bytes::from(buffer);
    let mut proposals = Vec::new();
    let mut to_slot = |range: Range<usize>| match range.len() {
        bytes if bytes > COMMAND_BYTES_MAX => Slot::TooLarge(bytes),
        _ => {
            let proposal = Proposal(buffer.slice(range));
            proposals.push(proposal.clone());
            Slot::InLog(proposal)
        }
    };
    let groups = encoded.into_iter().map(|(ranges, responder)| EncodedGroup {
        slots: ranges.into_iter().map(&mut to_slot).collect(),
        responder,
    });
    (groups.collect(), proposals)
}

/// Responds to each group in order, once all its results are in.
async fn respond<RT: AsyncRuntime>(groups: Vec<EncodedGroup<RT>>, results: impl Stream<Item = SubmitResult>) {
    // The stream ends early if openraft stops, and must not be polled after that.
    let mut results = pin!(results.fuse());
    for EncodedGroup { slots, responder } in groups {
        let mut response = Vec::with_capacity(slots.len());
        for slot in slots {
            response.push(match slot {
                Slot::TooLarge(bytes) => (SubmitResult::TooLarge(bytes), None),
                Slot::InLog(proposal) => match results.next().await {
                    Some(decided @ SubmitResult::Decided(_)) => (decided, None),
                    undecided => (
                        undecided.unwrap_or_else(|| SubmitResult::Unknown(STOPPED.into())),
                        decode_for_retry(&proposal),
                    ),
                },
            });
        }
        // The caller may have timed out.
        let _ = responder.send(response);
    }
}

/// Recovers the envelope so that the caller can retry it.
fn decode_for_retry(proposal: &Proposal) -> Option<Box<Envelope>> {
    let envelope = proposal.envelope();
    Some(Box::new(
        envelope.expect("a proposal that was just encoded must decode"),
    ))
}

fn from_write_result<RT: AsyncRuntime>(result: Result<WriteResult<Types<RT>>, Fatal<Types<RT>>>) -> SubmitResult {
    match result {
        Ok(Ok(written)) => SubmitResult::Decided(written.response),
        Ok(Err(error)) => from_write_error::<RT>(&error),
        Err(fatal) => SubmitResult::Unknown(fatal.to_string()),
    }
}

fn from_write_error<RT: AsyncRuntime>(error: &ClientWriteError<Types<RT>>) -> SubmitResult {
    match error {
        ClientWriteError::ForwardToLeader(forward) => SubmitResult::NotLeader(forward.leader_id.map(NodeId)),
        other => SubmitResult::Unknown(other.to_string()),
    }
}

fn fail_batch<RT: AsyncRuntime>(batch: Vec<PendingGroup<RT>>, submitted: &SubmitResult) {
    for pending in batch {
        let response = pending
            .envelopes
            .into_iter()
            .map(|envelope| (submitted.clone(), Some(Box::new(envelope))));
        let _ = pending.responder.send(response.collect());
    }
}

released_names!(proposer);
