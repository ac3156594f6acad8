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
use crate::acknowledged::Promises;
use crate::agreement::Compared;
use crate::leadership::Lead;
use crate::network::serve::MayVote;
use crate::proposer::Submitted;
use crate::replica::{Replica, outcome, oversize};
use crate::wire::{Answer, Question, kind};

/// Returns the CA key, if this node holds it.
pub type AuthorityKey = Arc<dyn Fn() -> Option<Secret<String>> + Send + Sync>;

/// Called with the ID of the voter that found this node to have lost acknowledged entries.
pub type OnForgot = Arc<dyn Fn(NodeId) + Send + Sync>;

/// Handles [`kind::QUESTION`] frames.
pub struct QuestionService<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    /// The local replica.
    pub replica: Arc<Replica<RT, SM>>,
    /// Whether a node's role allows it to vote.
    pub may_vote: MayVote,
    /// Reads the CA key.
    pub authority_key: AuthorityKey,
    /// The acknowledged log indexes known to this replica.
    pub promises: Arc<Promises>,
    /// This replica's state hashes.
    pub hashes: Arc<Compared>,
    /// Called when a voter reports that this node has lost acknowledged entries. The node must stop.
    pub on_forgot: OnForgot,
}

impl<RT, SM> QuestionService<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    async fn answer(&self, from: NodeId, question: Question) -> Result<Answer, Refusal> {
        match question {
            Question::Propose(bytes) => self.propose(from, &bytes).await,
            Question::ReadIndex => Ok(match self.replica.confirm().await {
                Ok(confirmed) => Answer::ReadIndex(confirmed.index),
                Err(_) => self.not_leader(),
            }),
            Question::Wall => Ok(Answer::Wall(self.replica.clock.wall_ms())),
            Question::AuthorityKey => self.give_key(from),
            Question::PreviousKey => {
                self.only_key_holders(from)?;
                let key = self.replica.previous_key.get().and_then(|read| read());
                Ok(Answer::AuthorityKey(
                    key.map(|key| key.expose().clone()).unwrap_or_default(),
                ))
            }
            Question::Promised(promised) => {
                self.only_voters(from)?;
                self.promises.note(promised);
                Ok(Answer::Noted)
            }
            // Not restricted to voters: learners check for divergence too.
            Question::StateHash(at) => {
                let hashes = self.hashes.clone();
                let hash = RT::spawn_blocking(move || hashes.asked(at))
                    .await
                    .map_err(|error| Refusal(error.to_string()))?;
                Ok(Answer::StateHash(hash))
            }
            Question::StartedWith => Ok(Answer::StartedWith(self.promises.started_with().map(Into::into))),
            Question::Forgot => {
                self.only_voters(from)?;
                (self.on_forgot)(from);
                Ok(Answer::Noted)
            }
        }
    }

    async fn propose(&self, from: NodeId, bytes: &Bytes) -> Result<Answer, Refusal> {
        let envelope = Envelope::decode(bytes).map_err(|error| Refusal(error.to_string()))?;
        speaks_for_itself(from, &envelope, &self.may_vote)?;
        self.replica.admits(&envelope).map_err(Refusal)?;
        Ok(match self.replica.submit(envelope, bytes.len()).await {
            Submitted::Decided(reply) => told(outcome(reply, true)),
            Submitted::TooLarge(bytes) => told(oversize(bytes)),
            Submitted::NotLeader(leader) => Answer::NotLeader {
                leader: leader.map(|leader| leader.0),
            },
            Submitted::Unknown(reason) => Answer::Unknown { reason },
        })
    }

    /// Every voter holds the CA key, so that any of them can admit a new node.
    fn give_key(&self, from: NodeId) -> Result<Answer, Refusal> {
        self.only_key_holders(from)?;
        match (self.authority_key)() {
            Some(key) => Ok(Answer::AuthorityKey(key.expose().clone())),
            None => Err(Refusal("this node does not have the CA key".into())),
        }
    }

    fn only_key_holders(&self, from: NodeId) -> Result<(), Refusal> {
        if self.is_standby(from) {
            Ok(())
        } else {
            self.only_voters(from)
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
        let learners = members.membership().learner_ids().map(NodeId);
        members.voter_ids().count() == 1 && learners.filter(|node| (self.may_vote)(*node)).eq([from])
    }

    fn only_voters(&self, from: NodeId) -> Result<(), Refusal> {
        let metrics = self.replica.raft.metrics();
        let votes = metrics
            .borrow_watched()
            .committed_membership_config
            .voter_ids()
            .any(|voter| voter == from.0);
        if votes && (self.may_vote)(from) {
            return Ok(());
        }
        tracing::warn!(%from, "rejected a voter-only request");
        Err(Refusal("request is restricted to voters".into()))
    }

    fn not_leader(&self) -> Answer {
        Answer::NotLeader {
            leader: self.replica.leadership().leader.map(|leader| leader.0),
        }
    }
}

fn told(outcome: Outcome) -> Answer {
    match outcome {
        Outcome::Applied { index, events } => Answer::Applied { index, events },
        Outcome::Refused { rejection, index } => Answer::Refused { rejection, index },
        Outcome::Unknown { reason } => Answer::Unknown { reason },
    }
}

/// Rejects a command that `from` is not allowed to forward.
fn speaks_for_itself(from: NodeId, envelope: &Envelope, may_vote: &MayVote) -> Result<(), Refusal> {
    let refuse = |text: String| {
        tracing::warn!(%from, "rejected a command: {text}");
        Err(Refusal(text))
    };
    if envelope.origin != from {
        return refuse(format!(
            "node {from} forwarded a command that originates from node {}",
            envelope.origin
        ));
    }
    match &envelope.principal {
        Principal::Node(node) if *node != from => {
            refuse(format!("node {from} forwarded a command issued by node {node}"))
        }
        Principal::Bearer { .. } if !may_vote(from) => refuse(format!(
            "node {from} is a worker and cannot forward client commands; use a voter"
        )),
        _ => Ok(()),
    }
}

impl<RT, SM> Service for QuestionService<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    fn call(self: Arc<Self>, from: NodeId, request: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        Box::pin(async move {
            let question = frame::decode(kind::QUESTION, &request).map_err(|error| Refusal(error.to_string()))?;
            Ok(frame::encode(kind::ANSWER, &self.answer(from, question).await?))
        })
    }
}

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

    fn check(origin: NodeId, principal: Principal, worker: bool) -> bool {
        let envelope = Envelope {
            stamp: Timestamp(0),
            principal,
            project: None,
            origin,
            request: None,
            command: Command::RevokeToken { token: TokenId(1) },
        };
        let may_vote: MayVote = Arc::new(move |_| !worker);
        speaks_for_itself(HERE, &envelope, &may_vote).is_ok()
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
