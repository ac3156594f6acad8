//! Serves control requests from other nodes, such as forwarded proposals, read indexes, clock samples and the CA key.
//!
//! A forwarded command must originate from its sender, and a node principal must be that sender. Workers cannot forward
//! client commands, because they are not trusted to authenticate callers.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_base::identity::secret::Secret;
use holdfast_net::{Refusal, Service};
use holdfast_proto::command::Envelope;
use holdfast_proto::frame;
use holdfast_proto::id::NodeId;
use holdfast_proto::tenant::Principal;
use holdfast_storage::types::Types;
use openraft::AsyncRuntime;
use openraft::storage::RaftStateMachine;
use openraft_rt::watch::WatchReceiver;

use crate::Outcome;
use crate::acknowledged::AckTracker;
use crate::agreement::LocalHashes;
use crate::leadership::Lead;
use crate::network::serve::MayVote;
use crate::proposer::SubmitResult;
use crate::replica::{Replica, outcome, oversize};
use crate::wire::{ControlRequest, ControlResponse, kind};

/// Returns the CA key, if this node holds it.
pub type ReadCaKey = Arc<dyn Fn() -> Option<Secret<String>> + Send + Sync>;

/// Called with the ID of the voter that found this node to have lost acknowledged entries.
pub type OnLostWrites = Arc<dyn Fn(NodeId) + Send + Sync>;

/// Handles [`kind::CONTROL_REQUEST`] frames.
pub struct ControlService<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    /// The local replica.
    pub replica: Arc<Replica<RT, SM>>,
    /// Whether a node's role allows it to vote.
    pub may_vote: MayVote,
    /// Reads the CA key.
    pub authority_key: ReadCaKey,
    /// The acknowledged log indexes known to this replica.
    pub promises: Arc<AckTracker>,
    /// This replica's state hashes.
    pub hashes: Arc<LocalHashes>,
    /// Called when a voter reports that this node has lost acknowledged entries. The node must stop.
    pub on_forgot: OnLostWrites,
}

impl<RT, SM> ControlService<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    async fn handle(&self, from: NodeId, request: ControlRequest) -> Result<ControlResponse, Refusal> {
        match request {
            ControlRequest::Propose(bytes) => self.propose(from, &bytes).await,
            ControlRequest::ReadIndex => Ok(match self.replica.confirm().await {
                Ok(confirmed) => ControlResponse::ReadIndex(confirmed.index),
                Err(_) => self.not_leader(),
            }),
            ControlRequest::Wall => Ok(ControlResponse::Wall(self.replica.clock.wall_ms())),
            ControlRequest::AuthorityKey => self.share_ca_key(from),
            ControlRequest::PreviousKey => {
                self.require_key_holder(from)?;
                let key = self.replica.previous_key.get().and_then(|read| read());
                Ok(ControlResponse::AuthorityKey(
                    key.map(|key| key.expose().clone()).unwrap_or_default(),
                ))
            }
            // The leader broadcasts each node's acknowledged index.
            ControlRequest::Promised(acked) => {
                self.require_voter(from)?;
                self.promises.note(acked);
                Ok(ControlResponse::Noted)
            }
            // Not restricted to voters: learners check for divergence too.
            ControlRequest::StateHash(at) => {
                let hashes = self.hashes.clone();
                let hash = RT::spawn_blocking(move || hashes.dispute(at))
                    .await
                    .map_err(|error| Refusal(error.to_string()))?;
                Ok(ControlResponse::StateHash(hash))
            }
            ControlRequest::StartedWith => Ok(ControlResponse::StartedWith(
                self.promises.started_with().map(Into::into),
            )),
            // A voter reports that this node has lost acknowledged entries.
            ControlRequest::Forgot => {
                self.require_voter(from)?;
                (self.on_forgot)(from);
                Ok(ControlResponse::Noted)
            }
        }
    }

    async fn propose(&self, from: NodeId, bytes: &Bytes) -> Result<ControlResponse, Refusal> {
        let envelope = Envelope::decode(bytes).map_err(|error| Refusal(error.to_string()))?;
        check_sender(from, &envelope, &self.may_vote)?;
        self.replica.admits(&envelope).map_err(Refusal)?;
        Ok(match self.replica.submit(envelope, bytes.len()).await {
            // Committed, and then applied or rejected by the state machine.
            SubmitResult::Decided(reply) => to_response(outcome(reply, true)),
            SubmitResult::TooLarge(bytes) => to_response(oversize(bytes)),
            SubmitResult::NotLeader(leader) => ControlResponse::NotLeader {
                leader: leader.map(|leader| leader.0),
            },
            SubmitResult::Unknown(reason) => ControlResponse::Unknown { reason },
        })
    }

    /// Every voter holds the CA key, so that any of them can admit a new node.
    fn share_ca_key(&self, from: NodeId) -> Result<ControlResponse, Refusal> {
        self.require_key_holder(from)?;
        match (self.authority_key)() {
            Some(key) => Ok(ControlResponse::AuthorityKey(key.expose().clone())),
            None => Err(Refusal("this node does not have the CA key".into())),
        }
    }

    fn require_key_holder(&self, from: NodeId) -> Result<(), Refusal> {
        if self.is_standby(from) {
            Ok(())
        } else {
            self.require_voter(from)
        }
    }

    /// Whether `from` is the only member that could replace a single voter. It could not recover the cluster without the key.
    fn is_standby(&self, from: NodeId) -> bool {
        let members = self
            .replica
            .raft
            .metrics()
            .borrow_watched()
            .committed_membership_config
            .clone();
        let learners = members.membership().non_write_voter_ids().map(NodeId);
        members.voter_ids().count() == 1 && learners.filter(|node| (self.may_vote)(*node)).eq([from])
    }

    fn require_voter(&self, from: NodeId) -> Result<(), Refusal> {
        let metrics = self.replica.raft.metrics();
        let is_voter = metrics
            .borrow_watched()
            .committed_membership_config
            .voter_ids()
            .any(|voter| voter == from.0);
        if is_voter && (self.may_vote)(from) {
            return Ok(());
        }
        tracing::warn!(%from, "rejected a voter-only request");
        Err(Refusal("request is restricted to voters".into()))
    }

    fn not_leader(&self) -> ControlResponse {
        ControlResponse::NotLeader {
            leader: self.replica.leadership().leader.map(|leader| leader.0),
        }
    }
}

fn to_response(outcome: Outcome) -> ControlResponse {
    match outcome {
        Outcome::Applied { index, events } => ControlResponse::Applied { index, events },
        Outcome::Refused { rejection, index } => ControlResponse::Refused { rejection, index },
        Outcome::Unknown { reason } => ControlResponse::Unknown { reason },
    }
}

/// Rejects a command that `from` is not allowed to forward.
fn check_sender(from: NodeId, envelope: &Envelope, may_vote: &MayVote) -> Result<(), Refusal> {
    let reject = |text: String| {
        tracing::warn!(%from, "rejected a command: {text}");
        Err(Refusal(text))
    };
    if envelope.origin != from {
        return reject(format!(
            "node {from} forwarded a command that originates from node {}",
            envelope.origin
        ));
    }
    match &envelope.principal {
        Principal::Node(node) if *node != from => {
            reject(format!("node {from} forwarded a command issued by node {node}"))
        }
        Principal::Bearer { .. } if !may_vote(from) => reject(format!(
            "node {from} is a worker and cannot forward client commands; use a voter"
        )),
        _ => Ok(()),
    }
}

impl<RT, SM> Service for ControlService<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    fn call(self: Arc<Self>, from: NodeId, request: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        Box::pin(async move {
            let decoded = frame::decode(kind::CONTROL_REQUEST, &request).map_err(|error| Refusal(error.to_string()))?;
            Ok(frame::encode(
                kind::CONTROL_RESPONSE,
                &self.handle(from, decoded).await?,
            ))
        })
    }
}

released_names!(forward);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use holdfast_proto::command::Command;
    use holdfast_proto::id::TokenId;
    use holdfast_proto::tenant::Role;
    use holdfast_proto::time::Timestamp;

    use super::*;

    const HERE: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    fn check(origin: NodeId, principal: Principal, is_worker: bool) -> bool {
        let envelope = Envelope {
            stamp: Timestamp(0),
            principal,
            project: None,
            origin,
            request: None,
            command: Command::RevokeToken { token: TokenId(1) },
        };
        let may_vote: MayVote = Arc::new(move |_| !is_worker);
        check_sender(HERE, &envelope, &may_vote).is_ok()
    }

    #[test]
    fn node_may_forward_only_its_own_commands() {
        let operator = || Principal::Bearer {
            token: TokenId(1),
            role: Role::Operator,
            tenant: None,
        };
        assert!(check(HERE, Principal::Node(HERE), false));
        assert!(check(HERE, Principal::Node(HERE), true));
        assert!(check(HERE, operator(), false));
        assert!(!check(OTHER, Principal::Node(HERE), false));
        assert!(!check(OTHER, operator(), false));
        assert!(!check(HERE, Principal::Node(OTHER), false));
        assert!(
            !check(HERE, operator(), true),
            "a worker must not forward an operator's command"
        );
    }
}
