//! A Raft replica: wraps openraft to implement [`Propose`], [`Linearize`] and [`Lead`].
//!
//! Retries rely on commands being idempotent, by request ID or by content. An outcome that is still uncertain at the
//! timeout is reported as unknown.

mod read_index;

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use holdfast_base::identity::secret::Secret;
use holdfast_net::{Class, NetError, Transport};
use holdfast_proto::command::Envelope;
use holdfast_proto::frame;
use holdfast_proto::id::NodeId;
use holdfast_proto::limits::COMMAND_BYTES_MAX;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Timestamp;
use holdfast_storage::source::ReadState;
use holdfast_storage::types::{Reply, Types};
use openraft::storage::RaftStateMachine;
use openraft::{AsyncRuntime, Instant as _, Raft};
use openraft_rt::mpsc::{Mpsc, MpscSender};
use openraft_rt::oneshot::Oneshot;
use openraft_rt::watch::WatchReceiver;

use self::read_index::confirm_once;
use crate::clock::ClusterClock;
use crate::clock_skew::ClockSampler;
use crate::gather::ReportBatcher;
use crate::leadership::{ConfirmedLeadership, Lead, LeaderContact, Leadership, LeadershipChanges, watch_leadership};
use crate::proposer::{GroupResults, PendingGroup, Proposer, QUEUE, STOPPED, SubmitResult, Trims};
use crate::quorum::Heartbeats;
use crate::rounds::Rounds;
use crate::ticker::LeaderLiveness;
use crate::voters::Departures;
use crate::wire::{ControlRequest, ControlResponse, kind};
use crate::{Linearize, Outcome, Propose, ReadError};

/// Timeout for a proposal or read, including retries.
const REQUEST_TIMEOUT_MS: u64 = 10_000;
/// Timeout for one attempt. A leader change ends the attempt early.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for an attempt that follows a redirect. Others learn of a new leader just before it does, so it can redirect
/// to its dead predecessor. No leader change would end that attempt.
const REDIRECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The reason reported when a proposal times out on the leader.
const NO_QUORUM: &str = "leader cannot reach a quorum";
/// Bounds of the exponential retry backoff, which lets an overloaded leader recover.
const BACKOFF_MIN: Duration = Duration::from_millis(25);
const BACKOFF_MAX: Duration = Duration::from_millis(400);

/// Admission check for commands whose validity depends on the leader's in-memory state. The error is the reason for
/// rejection.
pub type Gate = Arc<dyn Fn(&Envelope) -> Result<(), String> + Send + Sync>;

/// Reads the pending drains and removals from applied state; `None` if the cluster version predates them.
pub(crate) type ReadDepartures = Arc<dyn Fn() -> Option<Departures> + Send + Sync>;

type ReadKey = Arc<dyn Fn() -> Option<Secret<String>> + Send + Sync>;
type Sender<RT> = <<RT as AsyncRuntime>::Mpsc as Mpsc>::Sender<PendingGroup<RT>>;

/// A running replica.
pub struct Replica<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    pub(crate) raft: Raft<Types<RT>, SM>,
    pub(crate) me: NodeId,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) clock: Arc<ClusterClock>,
    /// Time of the last message from a leader.
    pub(crate) leader_contact: Arc<LeaderContact>,
    queue: Sender<RT>,
    rounds: Rounds,
    leadership_changes: LeadershipChanges<RT>,
    heartbeats: Arc<Heartbeats<RT>>,
    liveness: Arc<LeaderLiveness<RT>>,
    gate: OnceLock<Gate>,
    batcher: OnceLock<ReportBatcher>,
    pub(crate) departures: OnceLock<ReadDepartures>,
    pub(crate) previous_key: OnceLock<ReadKey>,
    pub(crate) stalled_since_ms: AtomicU64,
}

impl<RT, SM> Replica<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    /// Wraps a running openraft instance and spawns its proposer and clock tasks. `trims` returns whether every replica
    /// can read frames whose trailing zeros are trimmed.
    pub fn start(
        raft: Raft<Types<RT>, SM>,
        me: NodeId,
        transport: Arc<dyn Transport>,
        clock: Arc<ClusterClock>,
        liveness: Arc<LeaderLiveness<RT>>,
        heartbeats: Arc<Heartbeats<RT>>,
        trims: Trims,
    ) -> Arc<Self> {
        let (queue, receiver) = RT::Mpsc::channel(QUEUE);
        let clock_sampler = ClockSampler::new(me, transport.clone(), clock.clone());
        let proposer = Proposer {
            raft: raft.clone(),
            clock: clock.clone(),
            clock_sampler,
            trims,
            leader_id: None,
            rewinds: Arc::default(),
        };
        // Detach the tasks. They exit when the queue closes and when openraft stops, respectively.
        drop(RT::spawn(proposer.run(receiver)));
        drop(RT::spawn(advance_clock(raft.clone(), clock.clone())));
        Arc::new(Self {
            leadership_changes: watch_leadership::<RT>(raft.metrics()),
            raft,
            me,
            transport,
            clock,
            leader_contact: Arc::default(),
            queue,
            rounds: Rounds::default(),
            heartbeats,
            liveness,
            gate: OnceLock::new(),
            batcher: OnceLock::new(),
            departures: OnceLock::new(),
            previous_key: OnceLock::new(),
            stalled_since_ms: AtomicU64::new(u64::MAX),
        })
    }

    /// The openraft handle, for initialization and shutdown.
    pub fn raft(&self) -> &Raft<Types<RT>, SM> {
        &self.raft
    }

    /// This replica's estimate of cluster time.
    pub fn clock(&self) -> &Arc<ClusterClock> {
        &self.clock
    }

    /// The median of the voters' wall clocks, if a quorum responds.
    pub async fn wall_time(&self) -> Option<Timestamp> {
        let members = self.raft.metrics().borrow_watched().membership_config.clone();
        let voters: Vec<NodeId> = members.voter_ids().map(NodeId).collect();
        let clock_sampler = ClockSampler::<RT>::new(self.me, self.transport.clone(), self.clock.clone());
        clock_sampler.median(&voters).await.map(Timestamp)
    }

    /// Milliseconds since the last message from the leader or, on the leader, since the last quorum acknowledgement.
    pub fn last_contact_ms_ago(&self) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if !Leadership::of(&metrics).is_self {
            return self.leader_contact.silent_ms(self.clock.boot_ms());
        }
        // A single voter is its own quorum.
        if metrics.membership_config.voter_ids().eq([self.me.0]) {
            return Some(0);
        }
        let acknowledged = metrics.last_quorum_acked?;
        Some(u64::try_from(acknowledged.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// Sets the admission check. Without one, every command is admitted. Panics if called twice.
    pub fn set_gate(&self, gate: Gate) {
        assert!(self.gate.set(gate).is_ok(), "admission check is already set");
    }

    /// Batches gangs' reports whenever this replica leads. The caller spawns the returned task.
    #[doc(hidden)]
    pub fn gather_reports(&self, state: ReadState) -> BoxFuture<'static, ()> {
        let (batcher, task) = ReportBatcher::new::<RT>(self.me, state, self.queue.clone());
        assert!(self.batcher.set(batcher).is_ok(), "a replica has one batcher");
        Box::pin(task)
    }

    /// Runs the admission check if this replica is the leader. Followers leave it to the leader.
    pub(crate) fn admits(&self, envelope: &Envelope) -> Result<(), String> {
        match self.gate.get().filter(|_| self.leadership().is_self) {
            Some(gate) => gate(envelope),
            None => Ok(()),
        }
    }

    /// Submits a command of size `bytes` to the local openraft, without retries.
    pub(crate) async fn submit(&self, envelope: Envelope, bytes: usize) -> SubmitResult {
        if let Some(batcher) = self.batcher.get().filter(|_| self.leadership().own_term_applied)
            && let Some(submitted) = batcher.submit(&envelope).await
        {
            return submitted;
        }
        let returned = self.submit_many(vec![envelope], bytes).await.pop();
        returned.map_or_else(|| SubmitResult::Unknown(STOPPED.into()), |(submitted, _)| submitted)
    }

    /// Submits a batch of roughly `bytes` bytes to the local openraft, without retries. Returns the results in order,
    /// or none if the replica shuts down.
    async fn submit_many(&self, envelopes: Vec<Envelope>, bytes: usize) -> GroupResults {
        let (responder, decided) = RT::Oneshot::channel();
        let pending = PendingGroup {
            envelopes,
            bytes,
            responder,
        };
        if self.queue.send(pending).await.is_err() {
            return Vec::new();
        }
        decided.await.unwrap_or_default()
    }

    /// Proposes the commands as one batch, then retries unresolved ones individually. A follower forwards each
    /// individually.
    async fn propose_batch(&self, envelopes: Vec<Envelope>, bytes: usize, events: bool) -> Vec<Outcome> {
        if self.leadership().leader != Some(self.me) {
            return join_all(
                envelopes
                    .into_iter()
                    .map(|envelope| self.propose_with_retries(envelope, false)),
            )
            .await;
        }
        let (mut outcomes, mut batch) = (Vec::with_capacity(envelopes.len()), Vec::with_capacity(envelopes.len()));
        for envelope in envelopes {
            outcomes.push(self.admits(&envelope).map_err(not_admitted));
            if matches!(outcomes.last(), Some(Ok(()))) {
                batch.push(envelope);
            }
        }
        let timeout = Duration::from_millis(REQUEST_TIMEOUT_MS);
        let returned = match batch.is_empty() {
            true => Vec::new(),
            false => RT::timeout(timeout, self.submit_many(batch, bytes))
                .await
                .unwrap_or_default(),
        };
        let (mut returned, mut unresolved) = (returned.into_iter(), Vec::new());
        let to_outcome = |(at, admitted): (usize, Result<(), Outcome>)| match admitted {
            Err(rejected) => rejected,
            Ok(()) => match returned.next() {
                // Committed, and then applied or rejected by the state machine.
                Some((SubmitResult::Decided(reply), _)) => outcome(reply, events),
                Some((SubmitResult::TooLarge(bytes), _)) => oversize(bytes),
                Some((result, Some(envelope))) => {
                    unresolved.push((at, *envelope, matches!(result, SubmitResult::Unknown(_))));
                    no_quorum()
                }
                Some((_, None)) | None => no_quorum(),
            },
        };
        let mut outcomes: Vec<Outcome> = outcomes.into_iter().enumerate().map(to_outcome).collect();
        let retries = unresolved.into_iter().map(|(at, envelope, maybe_applied)| async move {
            (at, self.propose_with_retries(envelope, maybe_applied).await)
        });
        for (at, outcome) in join_all(retries).await {
            outcomes[at] = outcome;
        }
        outcomes
    }

    /// Proposes through the current leader, retrying until the timeout. `maybe_applied` means that an earlier attempt may
    /// have taken effect.
    async fn propose_with_retries(&self, envelope: Envelope, mut maybe_applied: bool) -> Outcome {
        let bytes = envelope.encode();
        if bytes.len() > COMMAND_BYTES_MAX {
            return oversize(bytes.len());
        }
        let deadline_ms = self.clock.boot_ms() + REQUEST_TIMEOUT_MS;
        let mut reason = String::from("no leader is known");
        let (mut redirect, mut backoff) = (None, BACKOFF_MIN);
        loop {
            let seen = self.leadership();
            let wait = if redirect.is_some() {
                REDIRECT_TIMEOUT
            } else {
                ATTEMPT_TIMEOUT
            };
            let (attempt, failure) = match redirect.take().or(seen.leader) {
                Some(leader) if leader == self.me => {
                    self.propose_locally(envelope.clone(), bytes.len(), deadline_ms).await
                }
                Some(leader) => {
                    let forwarded = self.forward_proposal(leader, bytes.clone(), wait).await;
                    // A transport may deliver a request again, to a node that has become the leader since.
                    maybe_applied |= matches!(forwarded.0, AttemptResult::NotLeader(_));
                    forwarded
                }
                None => (AttemptResult::NotLeader(None), None),
            };
            match attempt {
                AttemptResult::Done(Outcome::Refused { rejection, .. })
                    if maybe_applied && !is_definitive(&envelope, &rejection) =>
                {
                    return Outcome::Unknown {
                        reason: format!(
                            "an earlier attempt may have taken effect; the last one was rejected: {rejection}"
                        ),
                    };
                }
                AttemptResult::Done(outcome) => return outcome,
                AttemptResult::NotLeader(leader) => {
                    redirect = leader.filter(|other| Some(*other) != self.leadership().leader)
                }
                AttemptResult::Unknown => maybe_applied = true,
            }
            reason = failure.unwrap_or(reason);
            if self.clock.boot_ms() >= deadline_ms {
                return Outcome::Unknown { reason };
            }
            backoff = self.back_off(seen, backoff).await;
        }
    }

    /// Waits for `backoff`, or until leadership is no longer as `seen`. Returns the next backoff.
    async fn back_off(&self, seen: Leadership, backoff: Duration) -> Duration {
        match RT::timeout(backoff, self.changed(seen)).await {
            Ok(_) => BACKOFF_MIN,
            Err(_) => (2 * backoff).min(BACKOFF_MAX),
        }
    }

    /// Needs a deadline because a partitioned leader keeps the entry pending until it learns of a new leader.
    async fn propose_locally(
        &self,
        envelope: Envelope,
        bytes: usize,
        deadline_ms: u64,
    ) -> (AttemptResult, Option<String>) {
        if let Err(why) = self.admits(&envelope) {
            return (AttemptResult::Done(not_admitted(why)), None);
        }
        let left = Duration::from_millis(deadline_ms.saturating_sub(self.clock.boot_ms()));
        match RT::timeout(left, self.submit(envelope, bytes)).await {
            Ok(SubmitResult::Decided(reply)) => (AttemptResult::Done(outcome(reply, true)), None),
            Ok(SubmitResult::TooLarge(bytes)) => (AttemptResult::Done(oversize(bytes)), None),
            Ok(SubmitResult::NotLeader(leader)) => (AttemptResult::NotLeader(leader), None),
            Ok(SubmitResult::Unknown(why)) => (AttemptResult::Unknown, Some(why)),
            Err(_) => (AttemptResult::Unknown, Some(NO_QUORUM.into())),
        }
    }

    async fn forward_proposal(
        &self,
        leader: NodeId,
        bytes: bytes::Bytes,
        wait: Duration,
    ) -> (AttemptResult, Option<String>) {
        match self
            .call_with_timeout(wait, leader, &ControlRequest::Propose(bytes))
            .await
        {
            Ok(ControlResponse::Applied { index, events }) => {
                (AttemptResult::Done(Outcome::Applied { index, events }), None)
            }
            Ok(ControlResponse::Refused { rejection, index }) => {
                (AttemptResult::Done(Outcome::Refused { rejection, index }), None)
            }
            Ok(ControlResponse::NotLeader { leader }) => (AttemptResult::NotLeader(leader.map(NodeId)), None),
            Ok(ControlResponse::Unknown { reason }) => (AttemptResult::Unknown, Some(reason)),
            Ok(_) => (
                AttemptResult::Unknown,
                Some("unexpected response from the leader".into()),
            ),
            Err(NetError::Refused { why, .. }) => (AttemptResult::Done(not_admitted(why)), None),
            Err(error) => (AttemptResult::Unknown, Some(error.to_string())),
        }
    }

    /// Sends a control request to `leader`. Fails early if another node becomes leader.
    pub(crate) async fn call(&self, leader: NodeId, request: &ControlRequest) -> Result<ControlResponse, NetError> {
        self.call_with_timeout(ATTEMPT_TIMEOUT, leader, request).await
    }

    pub(crate) async fn call_with_timeout(
        &self,
        wait: Duration,
        leader: NodeId,
        request: &ControlRequest,
    ) -> Result<ControlResponse, NetError> {
        let call = self
            .transport
            .call(leader, Class::Control, frame::encode(kind::CONTROL_REQUEST, request));
        let leader_changed = async {
            let begun = self.leadership();
            let mut seen = begun;
            while seen.leader == begun.leader || seen.leader.is_none_or(|now| now == leader) {
                seen = self.changed(seen).await;
            }
        };
        let lost = |why: &str| NetError::Lost {
            node: leader,
            why: why.into(),
        };
        let response = match RT::select3(call, leader_changed, RT::sleep(wait)).await {
            openraft_rt::Select3::First(response) => response?,
            openraft_rt::Select3::Second(()) => return Err(lost("leader changed")),
            openraft_rt::Select3::Third(()) => return Err(lost("request timed out")),
        };
        frame::decode(kind::CONTROL_RESPONSE, &response).map_err(|error| lost(&error.to_string()))
    }

    async fn read_index(&self) -> Result<u64, ReadError> {
        let deadline_ms = self.clock.boot_ms() + REQUEST_TIMEOUT_MS;
        let mut reason = String::from("no leader is known");
        let mut backoff = BACKOFF_MIN;
        loop {
            let seen = self.leadership();
            match seen.leader {
                Some(leader) if leader == self.me => match self.confirm().await {
                    Ok(confirmed) => return Ok(confirmed.index),
                    Err(error) => reason = error.reason,
                },
                Some(leader) => match self.call(leader, &ControlRequest::ReadIndex).await {
                    Ok(ControlResponse::ReadIndex(index)) => return Ok(index),
                    Ok(_) => "the leader could not confirm its leadership".clone_into(&mut reason),
                    Err(error) => reason = error.to_string(),
                },
                None => {}
            }
            if self.clock.boot_ms() >= deadline_ms {
                return Err(ReadError { reason });
            }
            backoff = self.back_off(seen, backoff).await;
        }
    }

    /// Fetches the CA key, which only voters may do. Tries each of `holders`, because any voter may have the only copy
    /// and the leader may have none.
    pub async fn fetch_ca_key(&self, holders: impl IntoIterator<Item = NodeId>) -> Option<Secret<String>> {
        for holder in holders {
            if let Ok(ControlResponse::AuthorityKey(key)) = self.call(holder, &ControlRequest::AuthorityKey).await {
                return Some(Secret::new(key));
            }
        }
        None
    }
}

/// Whether the rejection of a retry proves that no earlier attempt took effect. That needs a request ID that the
/// cluster still deduplicates. Otherwise, a repeated placement may be rejected because the first succeeded.
fn is_definitive(envelope: &Envelope, rejection: &Rejection) -> bool {
    envelope.request.is_some() && !matches!(rejection, Rejection::RequestTooOld { .. })
}

/// The outcome of a timeout while waiting for a quorum.
fn no_quorum() -> Outcome {
    Outcome::Unknown {
        reason: NO_QUORUM.into(),
    }
}

/// The result of one proposal attempt.
enum AttemptResult {
    Done(Outcome),
    /// The attempt had no effect. Holds the leader, if known.
    NotLeader(Option<NodeId>),
    /// The attempt may have taken effect.
    Unknown,
}

impl<RT, SM> Propose for Replica<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    fn propose(&self, envelope: Envelope) -> BoxFuture<'_, Outcome> {
        Box::pin(self.propose_with_retries(envelope, false))
    }

    fn propose_many(&self, envelopes: Vec<Envelope>, bytes: usize, events: bool) -> BoxFuture<'_, Vec<Outcome>> {
        Box::pin(self.propose_batch(envelopes, bytes, events))
    }
}

impl<RT, SM> Linearize for Replica<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    fn linearize(&self) -> BoxFuture<'_, Result<u64, ReadError>> {
        Box::pin(async move {
            let index = self.read_index().await?;
            let wait = self.raft.wait(Some(Duration::from_millis(REQUEST_TIMEOUT_MS)));
            let applied = wait.applied_index_at_least(Some(index), "linearizable read").await;
            applied.map_err(|error| ReadError {
                reason: error.to_string(),
            })?;
            Ok(index)
        })
    }
}

impl<RT, SM> Lead for Replica<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    fn leadership(&self) -> Leadership {
        Leadership::of(&self.raft.metrics().borrow_watched())
    }

    fn changed(&self, seen: Leadership) -> BoxFuture<'_, Leadership> {
        Box::pin(async move {
            let mut changes = self.leadership_changes.clone();
            loop {
                drop(changes.borrow_and_update());
                let now = self.leadership();
                if now != seen {
                    return now;
                }
                if changes.changed().await.is_err() {
                    // openraft has stopped, so leadership will never change again.
                    std::future::pending::<()>().await;
                }
            }
        })
    }

    fn confirm(&self) -> BoxFuture<'_, Result<ConfirmedLeadership, ReadError>> {
        let (raft, heartbeats, liveness) = (self.raft.clone(), self.heartbeats.clone(), self.liveness.clone());
        Box::pin(self.rounds.join::<RT, _>(move || async move {
            let confirmed = confirm_once(raft, heartbeats).await?;
            liveness.record();
            Ok(confirmed)
        }))
    }
}

/// Advances the cluster clock as entries are applied.
async fn advance_clock<RT, SM>(raft: Raft<Types<RT>, SM>, clock: Arc<ClusterClock>)
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    let (mut progress, me, mut leader) = (raft.watch_apply_progress(), *raft.node_id(), None);
    drop(raft);
    while progress.changed().await.is_ok() {
        if let Some(applied) = progress.get() {
            // With its own first entry, a new leader applies the last stamps of the old one.
            if leader.replace(applied.leader_id) != Some(applied.leader_id) && applied.leader_id.node_id != me {
                clock.change_leader();
            }
            clock.applied(applied.index);
        }
    }
}

/// Converts a state machine reply to an outcome. Includes the events only if `events` is set.
pub(crate) fn outcome(reply: Reply, events: bool) -> Outcome {
    match reply.outcome {
        Ok(emitted) => Outcome::Applied {
            index: reply.index,
            events: if events { emitted.into_events() } else { Vec::new() },
        },
        Err(rejection) => Outcome::Refused {
            rejection,
            index: reply.index,
        },
    }
}

/// Rejects a command that exceeds the size limit.
pub(crate) fn oversize(bytes: usize) -> Outcome {
    let rejection = Rejection::OutOfRange {
        field: "size of the command".into(),
        given: format!("{bytes} bytes"),
        allowed: format!("at most {COMMAND_BYTES_MAX} bytes"),
    };
    Outcome::Refused { rejection, index: 0 }
}

/// Rejects a command that failed admission and never reached the log.
fn not_admitted(why: String) -> Outcome {
    let rejection = Rejection::OriginNotAllowed {
        who: why,
        command: "this command".into(),
    };
    Outcome::Refused { rejection, index: 0 }
}

released_names!(replica);
