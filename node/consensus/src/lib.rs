//! Raft replication, on openraft, and the node leases that depend on it.
//!
//! [`Propose`] writes and [`Linearize`] makes a read current. Both work on any node and forward to the leader. An unknown
//! outcome is never reported as a failure: only a rejection proves that nothing happened.
//!
//! [`start`] assembles a [`replica`] with its [`network`], [`membership`] and [`compaction`]. [`nodelease`] is the renewal protocol
//! that detects and fences failed nodes.

#[macro_use]
mod compat;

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

/// The outcome of a proposed command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The command took effect and is durable on a quorum.
    Applied {
        /// Log index of its entry, or of the original entry for a retried request.
        index: u64,
        /// The events that it produced.
        events: Vec<Event>,
    },
    /// The command was rejected and will never take effect.
    Refused {
        /// The reason for the rejection.
        rejection: Rejection,
        /// Log index of its entry.
        index: u64,
    },
    /// The command may or may not take effect. Retrying with the same request ID is safe.
    Unknown {
        /// Human-readable cause.
        reason: String,
    },
}

/// Proposes commands to the Raft log, from any node.
pub trait Propose: Send + Sync + 'static {
    /// Proposes `envelope`. Leave its timestamp at 0 for the leader to set. A follower forwards it, and the leader
    /// checks that its origin is the sender.
    fn propose(&self, envelope: Envelope) -> BoxFuture<'_, Outcome>;

    /// Proposes several commands and returns their outcomes in order. On the leader they are appended as one batch.
    /// `bytes` is their approximate encoded size. If `events` is false, the outcomes may omit their events. The default
    /// implementation proposes them sequentially.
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

/// A linearizable read could not be confirmed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot confirm a linearizable read: {reason}")]
pub struct ReadError {
    /// Human-readable cause.
    pub reason: String,
}

/// Makes reads of the local state linearizable, on any node.
pub trait Linearize: Send + Sync + 'static {
    /// Waits until the local state includes every write acknowledged before the call, and returns the read index.
    fn linearize(&self) -> BoxFuture<'_, Result<u64, ReadError>>;
}

#[cfg(test)]
mod tests;
