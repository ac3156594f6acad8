//! Raft RPC server: handles votes, appends and snapshots from other replicas.
//!
//! A request reaches openraft only if its leader or candidate is the node in the peer's certificate, and that node's
//! role allows it to vote.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use holdfast_net::{Channel, FrameSource, Refusal, Service};
use holdfast_proto::frame;
use holdfast_proto::id::NodeId;
use holdfast_storage::types::{LogId, Types, Vote};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use openraft::storage::RaftStateMachine;
use openraft::{AsyncRuntime, Raft, Snapshot};

use super::snapshot::{Install, ReceiveError, SnapshotFiles, receive};
use crate::acknowledged::AckTracker;
use crate::backfill::EventFetcher;
use crate::ticker::LeaderLiveness;
use crate::wire;
use crate::wire::{SnapshotOffer, kind};

/// Whether a node's role allows it to vote or lead. True for an unknown node, which may be replicating the very entry
/// that admits it.
pub type MayVote = Arc<dyn Fn(NodeId) -> bool + Send + Sync>;

/// Serves vote, append and leadership transfer requests.
pub struct RaftService<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    /// The local Raft instance.
    pub raft: Raft<Types<RT>, SM>,
    /// Whether a node's role allows it to vote.
    pub may_vote: MayVote,
    /// Called on each append request, to record contact with the leader.
    pub heard: Arc<dyn Fn() + Send + Sync>,
    /// The log indexes that replicas have acknowledged.
    pub promises: Arc<AckTracker>,
    /// Not read, because openraft times elections itself. It remains for programs that construct this type.
    pub signs: Arc<LeaderLiveness<RT>>,
}

impl<RT, SM> RaftService<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    fn check_sender(&self, from: NodeId, vote: &Vote) -> Result<(), Refusal> {
        if vote.leader_id.node_id != from.0 {
            tracing::warn!(%from, claimed = %NodeId(vote.leader_id.node_id), "rejected a message with a mismatched sender");
            return Err(Refusal("message sender does not match the connection".into()));
        }
        if !(self.may_vote)(from) {
            tracing::warn!(%from, "rejected a node with a non-voting role");
            return Err(Refusal("this node has a non-voting role".into()));
        }
        Ok(())
    }

    /// Rejects a candidate whose log is behind its acknowledged index. Either it has lost entries and must not lead, or
    /// the request is stale and it no longer needs the vote.
    fn check_candidate_log(&self, from: NodeId, end: Option<LogId>) -> Result<(), Refusal> {
        if self.promises.covers_acked(from.0, end) {
            return Ok(());
        }
        tracing::warn!(%from, ?end, "rejected a vote request: the candidate's log is behind its acknowledged index");
        Err(Refusal("sender's log is behind its acknowledged index".into()))
    }

    async fn handle(&self, from: NodeId, request: &Bytes) -> Result<Bytes, Refusal> {
        let (kind, _) = frame::open(request).map_err(refusal)?;
        match kind {
            kind::VOTE => {
                let mut request = wire::read_vote(request, kind).map_err(refusal)?;
                self.check_sender(from, &request.vote)?;
                self.check_candidate_log(from, request.last_log_id)?;
                // The frame does not name the leader that handed over. If this replica follows a leader of that term,
                // assume it is the one. Otherwise the transfer is stale, and must not override the leader's lease.
                let own = self.raft.metrics().borrow_watched().vote;
                let transfer = request.leadership_transfer_from;
                request.leadership_transfer_from = transfer
                    .is_some_and(|transfer| transfer.leader_id.term == own.leader_id.term)
                    .then_some(own);
                Ok(wire::voted(&self.raft.vote(request).await.map_err(refusal)?))
            }
            kind::PRE_VOTE => {
                let request = wire::read_vote(request, kind).map_err(refusal)?;
                self.check_sender(from, &request.vote)?;
                self.check_candidate_log(from, request.last_log_id)?;
                Ok(wire::voted(&self.raft.pre_vote(request).await.map_err(refusal)?))
            }
            kind::APPEND => {
                let request = wire::read_append(request).map_err(refusal)?;
                self.check_sender(from, &request.vote)?;
                // Record contact with the leader.
                (self.heard)();
                let mut responses = Box::pin(self.raft.stream_append(stream::once(std::future::ready(request))));
                let response = responses
                    .next()
                    .await
                    .ok_or_else(|| Refusal("this replica has stopped".into()))?;
                Ok(append_response::<RT>(response.map_err(refusal)?))
            }
            kind::TRANSFER => {
                let request = wire::read_transfer(request).map_err(refusal)?;
                self.check_sender(from, request.from_leader())?;
                Ok(wire::transferred::<RT>(
                    &self.raft.handle_transfer_leader(request).await.map_err(refusal)?,
                ))
            }
            other => Err(Refusal(format!(
                "unsupported frame kind {other:#06x} on the raft class"
            ))),
        }
    }

    /// Serves one append stream until either side ends it.
    async fn serve_appends(self: Arc<Self>, from: NodeId, channel: Channel) {
        let Channel { mut sink, source } = channel;
        let service = self.clone();
        let requests = stream::unfold(source, move |source| {
            let service = service.clone();
            async move { service.next_append(from, source).await }
        });
        let mut responses = Box::pin(self.raft.stream_append(requests));
        while let Some(response) = responses.next().await {
            let Ok(response) = response else { return };
            if sink.send(append_response::<RT>(response)).await.is_err() {
                return;
            }
        }
        // Every response has been sent, so a failure to close loses nothing.
        let _ = sink.finish().await;
    }

    async fn next_append(
        &self,
        from: NodeId,
        mut source: Box<dyn FrameSource>,
    ) -> Option<(AppendEntriesRequest<Types<RT>>, Box<dyn FrameSource>)> {
        let frame = source.next().await.ok()??;
        match wire::read_append(&frame) {
            Ok(request) if self.check_sender(from, &request.vote).is_ok() => {
                (self.heard)();
                Some((request, source))
            }
            Ok(_) => None,
            Err(error) => {
                tracing::warn!(%from, %error, "cannot decode an append request");
                None
            }
        }
    }
}

impl<RT, SM> Service for RaftService<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    fn call(self: Arc<Self>, from: NodeId, request: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        Box::pin(async move { self.handle(from, &request).await })
    }

    fn channel(self: Arc<Self>, from: NodeId, channel: Channel) -> BoxFuture<'static, ()> {
        Box::pin(self.serve_appends(from, channel))
    }
}

/// Receives and installs snapshots from the leader.
pub struct SnapshotService<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    /// The local Raft instance.
    pub raft: Raft<Types<RT>, SM>,
    /// Where snapshots are written.
    pub files: Arc<dyn SnapshotFiles<SM::SnapshotData>>,
    /// Whether a node's role allows it to lead.
    pub may_vote: MayVote,
    /// Fetches the events of the entries that a snapshot replaces.
    pub(crate) fetcher: Arc<EventFetcher>,
}

impl<RT, SM> SnapshotService<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    /// Fetches the events of acknowledged but unapplied entries before the snapshot replaces them.
    async fn fetch_acked_events(&self, offer: &SnapshotOffer) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let covered = offer.last.as_ref().map_or(0, |last| last.index);
        let acknowledged = metrics.last_log_index.unwrap_or(0).min(covered);
        if metrics.last_applied.map_or(0, |applied| applied.index) >= acknowledged {
            return;
        }
        let members = metrics.membership_config.membership().nodes();
        let others: Vec<NodeId> = members
            .map(|(node, _)| NodeId(*node))
            .filter(|node| node.0 != metrics.id)
            .collect();
        let sender = NodeId(offer.vote.node);
        self.fetcher.fetch_acked::<RT>(sender, &others, acknowledged).await;
    }
}

impl<RT, SM> Install<SM::SnapshotData> for SnapshotService<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    fn higher_vote(&self, vote: &Vote) -> Option<Vote> {
        let known = self.raft.metrics().borrow_watched().vote;
        (known > *vote).then_some(known)
    }

    fn install(&self, offer: SnapshotOffer, snapshot: SM::SnapshotData) -> BoxFuture<'_, Result<Vote, ReceiveError>> {
        Box::pin(async move {
            self.fetch_acked_events(&offer).await;
            let snapshot = Snapshot {
                meta: wire::snapshot_meta(&offer)?,
                snapshot,
            };
            let installed = self.raft.install_full_snapshot(offer.vote.into(), snapshot).await;
            let vote = installed.map_err(|_| ReceiveError::Stopped)?.vote;
            // `holdfast bench replica` counts this line.
            tracing::info!(bytes = offer.bytes, "received a snapshot");
            Ok(vote)
        })
    }
}

impl<RT, SM> Service for SnapshotService<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
    SM::SnapshotData: Clone + Send + Sync,
{
    fn call(self: Arc<Self>, _: NodeId, _: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        Box::pin(std::future::ready(Err(Refusal(
            "snapshots must be sent over a channel".into(),
        ))))
    }

    fn channel(self: Arc<Self>, from: NodeId, channel: Channel) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if !(self.may_vote)(from) {
                tracing::warn!(%from, "rejected a snapshot from a node that cannot be leader");
                return;
            }
            if let Err(error) = receive::<RT, SM::SnapshotData>(from, channel, self.files.clone(), &*self).await {
                tracing::warn!(%from, %error, "cannot receive a snapshot");
            }
        })
    }
}

fn append_response<RT: AsyncRuntime>(result: AppendResult<Types<RT>>) -> Bytes {
    wire::appended::<RT>(&result.map_err(Into::into))
}

fn refusal(error: impl std::fmt::Display) -> Refusal {
    Refusal(error.to_string())
}
