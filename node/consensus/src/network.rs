//! Raft RPC client: implements openraft's network traits over [`Transport`], on any async runtime.
//!
//! Appends are pipelined over one ordered channel, while each heartbeat is a separate call. Responses are never
//! synthesized, not even for pre-votes. A follower that has lost acknowledged entries is excluded rather than sent them
//! again.

mod append_cache;
pub mod files;
mod pipeline;
pub mod serve;
pub mod snapshot;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt};
use holdfast_net::{Class, NetError, Transport};
use holdfast_proto::id::NodeId;
use holdfast_storage::types::{LeaderId, LogId, Peer, Types, Vote};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendError, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AsyncRuntime, Instant as _, OptionalSend, RaftNetworkFactory, RaftNetworkV2};

use self::append_cache::AppendCache;
#[cfg(test)]
pub(crate) use self::pipeline::tests::request;
use self::snapshot::{Snapshot, SnapshotFiles};
use crate::acknowledged::{AckTracker, LOST_WRITES};
use crate::compaction::SnapshotTransfers;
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
    acks: Arc<AckTracker>,
    transfers: Arc<SnapshotTransfers>,
    append_cache: Arc<AppendCache>,
    heartbeat_acks: Arc<Heartbeats<RT>>,
}

impl<RT: AsyncRuntime, D> Network<RT, D> {
    /// Creates the factory. Its clients read snapshots through `files` and record the responses to their heartbeats.
    pub fn new(
        transport: Arc<dyn Transport>,
        files: Arc<dyn SnapshotFiles<D>>,
        acks: Arc<AckTracker>,
        transfers: Arc<SnapshotTransfers>,
        heartbeat_acks: Arc<Heartbeats<RT>>,
    ) -> Self {
        Self {
            transport,
            files,
            acks,
            transfers,
            append_cache: Arc::default(),
            heartbeat_acks,
        }
    }

    fn connect(&self, to: u64, is_heartbeat_client: bool) -> PeerNetwork<RT, D> {
        PeerNetwork {
            to: NodeId(to),
            is_heartbeat_client,
            skipped: None,
            transport: self.transport.clone(),
            files: self.files.clone(),
            acks: self.acks.clone(),
            transfers: self.transfers.clone(),
            append_cache: self.append_cache.clone(),
            heartbeat_acks: self.heartbeat_acks.clone(),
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
    is_heartbeat_client: bool,
    /// When a heartbeat to this learner was last skipped.
    skipped: Option<RT::Instant>,
    transport: Arc<dyn Transport>,
    files: Arc<dyn SnapshotFiles<D>>,
    acks: Arc<AckTracker>,
    transfers: Arc<SnapshotTransfers>,
    append_cache: Arc<AppendCache>,
    heartbeat_acks: Arc<Heartbeats<RT>>,
}

impl<RT, D> PeerNetwork<RT, D>
where
    RT: AsyncRuntime,
    D: Clone + Send + Sync + 'static,
{
    async fn call(&self, request: Bytes, wait: Duration) -> Result<Bytes, RPCError<Types<RT>>> {
        match RT::timeout(wait, self.transport.call(self.to, Class::Raft, request)).await {
            Ok(response) => response.map_err(|error| rpc_error(&error)),
            Err(_) => Err(timeout_error(self.to, wait)),
        }
    }

    /// Requests a vote or pre-vote. Fails if the voter has lost acknowledged entries.
    async fn request_vote(
        &self,
        rpc: &VoteRequest<Types<RT>>,
        kind: u16,
        option: &RPCOption,
    ) -> Result<VoteResponse<Types<RT>>, RPCError<Types<RT>>> {
        let acked_before = self.acks.of(self.to);
        let response = self.call(wire::vote(rpc, kind), option.hard_ttl()).await?;
        let voted: VoteResponse<Types<RT>> = wire::read_voted(&response).map_err(|error| decode_error(&error))?;
        match self.acks.check_vote(self.to.0, acked_before, voted.last_log_id) {
            true => Ok(voted),
            false => Err(lost_writes_error(self.to)),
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
    ) -> Result<AppendResult<Types<RT>>, RPCError<Types<RT>>> {
        let (acked_before, sent) = (self.acks.of(self.to), RT::Instant::now());
        let response = self.call(wire::append(&rpc), option.hard_ttl()).await?;
        let result = wire::read_appended::<RT>(&response).map_err(|error| decode_error(&error))?;
        check_acked::<RT>(&self.acks, self.to, rpc.vote.leader_id, acked_before, &result)?;
        self.heartbeat_acks.learners.align_response(self.to.0, sent).await;
        let accepts_leader = !matches!(result, Err(StreamAppendError::HigherVote(_)));
        self.heartbeat_acks
            .record(self.to.0, rpc.vote.leader_id, sent, accepts_leader);
        Ok(result.map_err(Into::into))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types<RT>>, RPCError<Types<RT>>>>, RPCError<Types<RT>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types<RT>>> + OptionalSend + Unpin + 'static,
    {
        if self.is_heartbeat_client {
            // openraft sends every quorum round to learners too. A skipped heartbeat yields no response, not a fake
            // one.
            if !self.heartbeat_acks.learners.is_heartbeat_due(self.to.0) {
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
            let (acks, append_cache) = (self.acks.clone(), self.append_cache.clone());
            let input = learners::batched::<RT, S>(self.to.0, self.heartbeat_acks.learners.clone(), input);
            let results = pipeline::run::<RT, _>(self.to, channel, input, acks, append_cache);
            // The wire format has no conflict hints, so openraft finds the matching entry by bisection.
            let stream: BoxStream<'s, _> = Box::pin(results.map_ok(|result| result.map_err(Into::into)));
            Ok(stream)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types<RT>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types<RT>>, RPCError<Types<RT>>> {
        self.request_vote(&rpc, wire::kind::VOTE, &option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types<RT>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types<RT>>, RPCError<Types<RT>>> {
        self.request_vote(&rpc, wire::kind::PRE_VOTE, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<D>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types<RT>>, StreamingError<Types<RT>>> {
        let guard = self.transfers.begin(snapshot.meta.last_log_id.map_or(0, |id| id.index));
        let send = async {
            let _slot = self.heartbeat_acks.learners.snapshot_slot(self.to.0).await;
            snapshot::send::<RT, D>(self.to, &*self.transport, self.files.clone(), vote, snapshot).await
        };
        let sent = match RT::select2(cancel, send).await {
            openraft_rt::Select2::First(closed) => Err(closed.into()),
            openraft_rt::Select2::Second(sent) => sent,
        };
        drop(guard);
        sent
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Types<RT>>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types<RT>>, RPCError<Types<RT>>> {
        let response = self.call(wire::transfer(&req), option.hard_ttl()).await?;
        wire::read_transferred::<RT>(&response).map_err(|error| decode_error(&error))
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
fn check_acked<RT: AsyncRuntime>(
    acks: &AckTracker,
    node: NodeId,
    leader: LeaderId,
    acked_before: Option<u64>,
    result: &StreamAppendResult<Types<RT>>,
) -> Result<(), RPCError<Types<RT>>> {
    if acks.check_append::<RT>(node.0, leader, acked_before, result) {
        return Ok(());
    }
    Err(lost_writes_error(node))
}

fn lost_writes_error<RT: AsyncRuntime>(node: NodeId) -> RPCError<Types<RT>> {
    tracing::error!(%node, "{LOST_WRITES}: excluded from the quorum; remove the node, and rejoin the machine with an empty \
        data directory");
    Unreachable::from_string(LOST_WRITES).into()
}

/// Maps a transport error. openraft backs off after `Unreachable` but retries a `NetworkError` immediately.
fn rpc_error<RT: AsyncRuntime>(error: &NetError) -> RPCError<Types<RT>> {
    if error.is_unsent() {
        Unreachable::new(error).into()
    } else {
        NetworkError::new(error).into()
    }
}

fn decode_error<RT: AsyncRuntime>(error: &WireError) -> RPCError<Types<RT>> {
    Unreachable::new(error).into()
}

fn timeout_error<RT: AsyncRuntime>(node: NodeId, timeout: Duration) -> RPCError<Types<RT>> {
    NetworkError::from_string(format!("node {node} did not respond within {} ms", timeout.as_millis())).into()
}

/// Returns the follower's matching log ID once it has accepted the request.
fn last_log_id_of<RT: AsyncRuntime>(request: &AppendEntriesRequest<Types<RT>>) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}
