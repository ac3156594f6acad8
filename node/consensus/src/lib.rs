//! Raft replication, on openraft, and the node leases that depend on it.
//!
//! [`Propose`] writes and [`Linearize`] makes a read current. Both work on any node and forward to the leader. An unknown
//! outcome is never reported as a failure: only a rejection proves that nothing happened.
//!
//! [`start`] assembles a [`replica`] with its [`network`], [`membership`] and [`compaction`]. [`nodelease`] is the renewal protocol
//! that detects and fences failed nodes.

pub mod acknowledged;
pub mod agreement;
mod backfill;
pub mod clock;
pub mod clock_skew;
pub mod compaction;
pub mod config;
pub mod forward;
mod gather;
mod handover;
pub mod leadership;
mod learners;
pub mod membership;
pub mod network;
pub mod nodelease;
#[doc(hidden)]
pub mod poll;
pub mod proposer;
mod quorum;
pub mod replica;
mod rounds;
mod stall;
pub mod stamp;
pub mod start;
pub mod ticker;
pub mod voters;
pub mod wire;

use futures_util::future::BoxFuture;
use holdfast_proto::command::Envelope;
use holdfast_proto::event::Event;
use holdfast_proto::rejection::Rejection;

/// What became of a proposed command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// It took effect, and is durable on a quorum.
    Applied {
        /// Log index of its entry; for a repeated request, of the first one.
        index: u64,
        /// What it was decided into.
        events: Vec<Event>,
    },
    /// It was decided against; it has no effect and never will.
    Refused {
        /// Why.
        rejection: Rejection,
        /// Log index of its entry.
        index: u64,
    },
    /// It may or may not take effect. A retry with the same request id is safe.
    Unknown {
        /// What stood in the way, for a person.
        reason: String,
    },
}

/// Puts commands into the log, from any node.
pub trait Propose: Send + Sync + 'static {
    /// Proposes `envelope`, whose stamp is 0: the leader sets it. A follower passes it on; the leader checks that the origin in it is
    /// the node that it came from.
    fn propose(&self, envelope: Envelope) -> BoxFuture<'_, Outcome>;

    /// Proposes several that are ready together, and gives their outcomes in the same order. On the leader they enter the log as one
    /// batch. `bytes` is about what they take when encoded. Without `events` the outcomes need not say what was decided. The default
    /// proposes one after the other.
    fn propose_many(&self, envelopes: Vec<Envelope>, bytes: usize, events: bool) -> BoxFuture<'_, Vec<Outcome>> {
        let _ = (bytes, events);
        Box::pin(async move {
            let mut outcomes = Vec::with_capacity(envelopes.len());
            for envelope in envelopes {
                outcomes.push(self.propose(envelope).await);
            }
            outcomes
        })
    }
}

/// Why a read could not be made sure to be fresh.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot confirm a linearizable read: {reason}")]
pub struct ReadError {
    /// What stood in the way, for a person.
    pub reason: String,
}

/// Makes reads of the local state linearizable, on any node.
pub trait Linearize: Send + Sync + 'static {
    /// Waits until the local state includes everything acknowledged before the call; gives the read index.
    fn linearize(&self) -> BoxFuture<'_, Result<u64, ReadError>>;
}

#[cfg(test)]
mod tests;
