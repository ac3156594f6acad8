//! openraft's type configuration. It is generic over the runtime: tokio in production, a deterministic one in the
//! simulator.
//!
//! **Leader ids are ordered within a term** (`leader_id_adv`: term, then node id). In standard Raft, a split vote costs
//! another election timeout. Here a voter that voted for the lower id may still vote for the higher one, so the split
//! resolves in the same term. In exchange, a node with a higher id can replace a leader within its term. *A term
//! therefore does not identify a leader*: log ids are (term, node, index), and leadership checks must compare the whole
//! leader id.
//!
//! openraft's types are never serialized. [`stored`] defines the disk and wire formats.

pub mod stored;

use std::cmp::Ordering;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_proto::command::Envelope;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::frame::{self, FrameError};
use holdfast_proto::rejection::Rejection;
use openraft::{AsyncRuntime, OptionalSend, RaftTypeConfig};

/// The type configuration on runtime `RT`.
pub struct Types<RT>(PhantomData<fn() -> RT>);

/// Identifies a leader or candidate. Ordered by term, then node id.
pub type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;

/// Identifies an entry by leader and index.
pub type LogId = openraft::LogId<LeaderId>;

/// A vote, granted by a quorum or not.
pub type Vote = openraft::Vote<LeaderId>;

/// An entry's payload.
pub type Payload = openraft::EntryPayload<Proposal, Membership>;

/// One entry of the Raft log.
pub type Entry = openraft::Entry<LeaderId, Payload>;

/// Voters and learners with their addresses.
pub type Membership = openraft::Membership<u64, Peer>;

/// A membership and the entry that set it.
pub type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;

/// A snapshot's last log id and membership.
pub type SnapshotMeta = openraft::SnapshotMeta<LeaderId, Membership>;

/// A member's Raft endpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Peer {
    /// `host:port`, as in the node's registration.
    pub address: String,
}

impl fmt::Display for Peer {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.address)
    }
}

/// An encoded command envelope. The same bytes are written to disk and replicated.
#[derive(Clone, PartialEq, Eq)]
pub struct Proposal(pub Bytes);

impl Proposal {
    /// Decodes the proposed command.
    ///
    /// # Errors
    /// [`FrameError`] if the bytes are not a valid envelope.
    pub fn envelope(&self) -> Result<Envelope, FrameError> {
        frame::restored(&self.0, Envelope::decode)
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "proposal of {} bytes", self.0.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, out)
    }
}

/// The result of applying an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// The entry's index.
    pub index: u64,
    /// The emitted events, or the rejection. No-op and membership entries emit no events.
    pub outcome: Result<ReplyEvents, Rejection>,
}

/// The events in a reply. They are shared with the event log and cloned only on demand, since most high-volume writers
/// ignore them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplyEvents {
    /// The events that this entry emitted.
    pub records: Vec<Arc<EventRecord>>,
    /// For a duplicate request, the retained events of the original.
    pub repeated: Vec<Event>,
}

impl ReplyEvents {
    /// Returns the events.
    pub fn into_events(self) -> Vec<Event> {
        let Self { records, mut repeated } = self;
        repeated.extend(records.iter().map(|record| record.event.clone()));
        repeated
    }
}

impl<RT: AsyncRuntime> RaftTypeConfig for Types<RT> {
    type D = Proposal;
    type R = Reply;
    type NodeId = u64;
    type Node = Peer;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, Peer>;
    type Payload = Payload;
    type Entry = Entry;
    type AsyncRuntime = RT;
    type Responder<T>
        = openraft::impls::ProgressResponder<Self, T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

// Deriving these traits would require them of `RT`, which is only a marker.
impl<RT> fmt::Debug for Types<RT> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Types")
    }
}

impl<RT> Clone for Types<RT> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<RT> Copy for Types<RT> {}

impl<RT> Default for Types<RT> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<RT> PartialEq for Types<RT> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<RT> Eq for Types<RT> {}

impl<RT> PartialOrd for Types<RT> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<RT> Ord for Types<RT> {
    fn cmp(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}

released_names!(types);

#[cfg(test)]
mod tests {
    use super::*;

    fn vote(term: u64, node_id: u64, committed: bool) -> Vote {
        Vote {
            leader_id: LeaderId { term, node_id },
            committed,
        }
    }

    #[test]
    fn higher_node_id_wins_within_a_term() {
        assert!(vote(5, 2, false) > vote(5, 1, false));
        assert!(vote(5, 2, false) > vote(5, 1, true));
        assert!(vote(6, 1, false) > vote(5, 2, true));
        assert!(vote(5, 1, true) > vote(5, 1, false));
    }

    #[test]
    fn two_leaders_of_one_term_never_share_a_log_id() {
        let id = |node_id| LogId {
            leader_id: LeaderId { term: 5, node_id },
            index: 9,
        };
        assert_ne!(id(1), id(2));
        assert!(id(2) > id(1));
    }
}
