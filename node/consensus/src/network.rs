//! Raft RPC client: implements openraft's network traits over [`Transport`], on any async runtime.
//!
//! Appends are pipelined over one ordered channel, while each heartbeat is a separate call. Responses are never
//! synthesized, not even for pre-votes. A follower that has lost acknowledged entries is excluded rather than sent them
//! again.

mod encoded;
pub mod files;
mod pipeline;
pub mod serve;
pub mod snapshot;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use holdfast_net::{Class, NetError, Transport};
use holdfast_proto::id::NodeId;
use holdfast_storage::types::{LeaderId, LogId, Peer, Types, Vote};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendError, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AsyncRuntime, Instant as _, OptionalSend, RaftNetworkFactory, RaftNetworkV2};

use self::encoded::Encoded;
#[cfg(test)]
pub(crate) use self::pipeline::tests::request;
use self::snapshot::{Snapshot, SnapshotFiles};
use crate::acknowledged::{FORGOT, Promises};
use crate::compaction::Departures;
use crate::learners;
use crate::quorum::Heartbeats;
use crate::wire;
use crate::wire::WireError;

/// Backoff for an unreachable peer. openraft's default starts at 200 ms, which would delay a follower that restarts in
/// 50 ms by two heartbeats.
const BACKOFF_MS: [u64; 4] = [20, 50, 100, 200];

/// Creates a [`PeerNetwork`] for each peer and purpose.
pub struct Network<RT: AsyncRuntime, D> {
    transport: Arc<dyn Transport>,
    files: Arc<dyn SnapshotFiles<D>>,
    promises: Arc<Promises>,
    departures: Arc<Departures>,
    encoded: Arc<Encoded>,
    answered: Arc<Heartbeats<RT>>,
}

impl<RT: AsyncRuntime, D> Network<RT, D> {
    /// Creates the factory. Its clients read snapshots through `files` and record the responses to their heartbeats.
    pub fn new(
        transport: Arc<dyn Transport>,
        files: Arc<dyn SnapshotFiles<D>>,
        promises: Arc<Promises>,
        departures: Arc<Departures>,
        answered: Arc<Heartbeats<RT>>,
    ) -> Self {
        Self {
            transport,
            files,
            promises,
            departures,
            encoded: Arc::default(),
            answered,
        }
    }

    fn connect(&self, to: u64, heartbeats: bool) -> PeerNetwork<RT, D> {
        PeerNetwork {
            to: NodeId(to),
            heartbeats,
            skipped: None,
            transport: self.transport.clone(),
            files: self.files.clone(),
            promises: self.promises.clone(),
            departures: self.departures.clone(),
            encoded: self.encoded.clone(),
            answered: self.answered.clone(),
        }
    }
}

impl<RT, D> RaftNetworkFactory<Types<RT>> for Network<RT, D>
where
    RT: AsyncRuntime,
    D: Clone + Send + Sync + 'static,
{
    type Network = PeerNetwork<RT, D>;

    async fn new_client(&mut self, target: u64, _: &Peer) -> Self::Network {
        self.connect(target, false)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _: &Peer) -> Self::Network {
        self.connect(target, true)
    }
}

/// The Raft RPC client for one peer.
pub struct PeerNetwork<RT: AsyncRuntime, D> {
    to: NodeId,
    heartbeats: bool,
    /// When a heartbeat to this learner was last skipped.
    skipped: Option<RT::Instant>,
    transport: Arc<dyn Transport>,
    files: Arc<dyn SnapshotFiles<D>>,
    promises: Arc<Promises>,
    departures: Arc<Departures>,
    encoded: Arc<Encoded>,
    answered: Arc<Heartbeats<RT>>,
}

impl<RT, D> PeerNetwork<RT, D>
where
    RT: AsyncRuntime,
    D: Clone + Send + Sync + 'static,
{
    async fn call(&self, request: Bytes, wait: Duration) -> Result<Bytes, RPCError<Types<RT>>> {
        match RT::timeout(wait, self.transport.call(self.to, Class::Raft, request)).await {
            Ok(answer) => answer.map_err(|error| rpc_error(&error)),
            Err(_) => Err(late(self.to, wait)),
        }
    }

    /// Requests a vote or pre-vote. Fails if the voter has lost acknowledged entries.
    async fn campaign(
        &self,
        rpc: &VoteRequest<Types<RT>>,
        kind: u16,
        option: &RPCOption,
    ) -> Result<VoteResponse<Types<RT>>, RPCError<Types<RT>>> {
        let before = self.promises.of(self.to);
        let answer = self.call(wire::vote(rpc, kind), option.hard_ttl()).await?;
        let voted: VoteResponse<Types<RT>> = wire::read_voted(&answer).map_err(|error| unreadable(&error))?;
        match self.promises.judge_end(self.to.0, before, voted.last_log_id) {
            true => Ok(voted),
            false => Err(forgetful(self.to)),
        }
    }
}

impl<RT, D> RaftNetworkV2<Types<RT>> for PeerNetwork<RT, D>
where
    RT: AsyncRuntime,
    D: Clone + Send + Sync + 'static,
{
    type SnapshotData = D;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types<RT>>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types<RT>>, RPCError<Types<RT>>> {
        let last = rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id);
        let (before, sent) = (self.promises.of(self.to), RT::Instant::now());
        let answer = self.call(wire::append(&rpc), option.hard_ttl()).await?;
        let result = wire::read_appended::<RT>(&answer).map_err(|error| unreadable(&error))?;
        checked::<RT>(&self.promises, self.to, rpc.vote.leader_id, before, &result)?;
        self.answered.learners.align_response(self.to.0, sent).await;
        let follows = !matches!(result, Err(StreamAppendError::HigherVote(_)));
        self.answered.note(self.to.0, rpc.vote.leader_id, sent, follows);
        Ok(match result {
            Ok(matching) if matching != last => AppendEntriesResponse::PartialSuccess(matching),
            other => other.into(),
        })
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<StreamAppendResult<Types<RT>>, RPCError<Types<RT>>>>, RPCError<Types<RT>>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<Types<RT>>> + OptionalSend + Unpin + 'static,
    {
        if self.heartbeats {
            // openraft sends every quorum round to learners too. A skipped heartbeat yields no response, not a fake
            // one.
            if !self.answered.learners.is_heartbeat_due(self.to.0) {
                return Box::pin(async move {
                    // When rounds are frequent, sleep through several of them, staying within openraft's timeout.
                    let pause = option.hard_ttl() * 3 / 4;
                    if self.skipped.is_some_and(|skipped| skipped.elapsed() < pause / 3) {
                        RT::sleep(pause).await;
                    }
                    self.skipped = Some(RT::Instant::now());
                    let none: BoxStream<'s, _> = Box::pin(futures_util::stream::empty());
                    Ok(none)
                });
            }
            return stream_append_sequential(self, input, option);
        }
        Box::pin(async move {
            let channel = self
                .transport
                .open(self.to, Class::Raft)
                .await
                .map_err(|error| rpc_error(&error))?;
            let (promises, encoded) = (self.promises.clone(), self.encoded.clone());
            let input = learners::batched::<RT, S>(self.to.0, self.answered.learners.clone(), input);
            let stream: BoxStream<'s, _> = Box::pin(pipeline::run::<RT, _>(self.to, channel, input, promises, encoded));
            Ok(stream)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types<RT>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types<RT>>, RPCError<Types<RT>>> {
        self.campaign(&rpc, wire::kind::VOTE, &option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types<RT>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types<RT>>, RPCError<Types<RT>>> {
        self.campaign(&rpc, wire::kind::PRE_VOTE, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<D>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types<RT>>, StreamingError<Types<RT>>> {
        let departure = self
            .departures
            .begin(snapshot.meta.last_log_id.map_or(0, |id| id.index));
        let send = async {
            let _slot = self.answered.learners.snapshot_slot(self.to.0).await;
            snapshot::send::<RT, D>(self.to, &*self.transport, self.files.clone(), vote, snapshot).await
        };
        let sent = match RT::select2(cancel, send).await {
            openraft_rt::Select2::First(closed) => Err(closed.into()),
            openraft_rt::Select2::Second(sent) => sent,
        };
        drop(departure);
        sent
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Types<RT>>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types<RT>>, RPCError<Types<RT>>> {
        let answer = self.call(wire::transfer(&req), option.hard_ttl()).await?;
        wire::read_transferred::<RT>(&answer).map_err(|error| unreadable(&error))
    }

    fn backoff(&self) -> Option<Backoff> {
        let last = BACKOFF_MS[BACKOFF_MS.len() - 1];
        Some(Backoff::new(
            BACKOFF_MS
                .into_iter()
                .chain(std::iter::repeat(last))
                .map(Duration::from_millis),
        ))
    }
}

/// Records an append result, and fails if the follower has lost acknowledged entries.
fn checked<RT: AsyncRuntime>(
    promises: &Promises,
    node: NodeId,
    leader: LeaderId,
    before: Option<u64>,
    result: &StreamAppendResult<Types<RT>>,
) -> Result<(), RPCError<Types<RT>>> {
    if promises.judge::<RT>(node.0, leader, before, result) {
        return Ok(());
    }
    Err(forgetful(node))
}

fn forgetful<RT: AsyncRuntime>(node: NodeId) -> RPCError<Types<RT>> {
    tracing::error!(%node, "{FORGOT}: excluded from the quorum; remove the node, and rejoin the machine with an empty \
        data directory");
    Unreachable::from_string(FORGOT).into()
}

/// Maps a transport error. openraft backs off after `Unreachable` but retries a `NetworkError` immediately.
fn rpc_error<RT: AsyncRuntime>(error: &NetError) -> RPCError<Types<RT>> {
    if error.is_unsent() {
        Unreachable::new(error).into()
    } else {
        NetworkError::new(error).into()
    }
}

fn unreadable<RT: AsyncRuntime>(error: &WireError) -> RPCError<Types<RT>> {
    Unreachable::new(error).into()
}

fn late<RT: AsyncRuntime>(node: NodeId, wait: Duration) -> RPCError<Types<RT>> {
    NetworkError::from_string(format!("node {node} did not respond within {} ms", wait.as_millis())).into()
}

/// Returns the follower's matching log ID once it has accepted the request.
fn last_of<RT: AsyncRuntime>(request: &AppendEntriesRequest<Types<RT>>) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}
