//! Stable disk and wire formats for openraft's types.
//!
//! openraft's serialized layouts change between its releases. These do not: frame kinds are never reused, and each
//! version reads the previous one's format.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use holdfast_proto::frame::{self, FrameError};

use super::{LeaderId, LogId, Membership, Peer, StoredMembership};

/// Frame kinds; see `holdfast_proto::frame::kind::DISK`.
pub mod kind {
    use holdfast_proto::frame::kind::DISK;

    /// A [`super::Members`].
    pub const MEMBERS: u16 = DISK + 1;
    /// A snapshot's header.
    pub const SNAPSHOT: u16 = DISK + 2;
    /// The replicas' acknowledged indexes. `DISK + 3` is used by the lease index.
    pub const PROMISES: u16 = DISK + 4;
    /// A backup's header.
    pub const BACKUP: u16 = holdfast_proto::backup::HEADER;
    /// A backup's trailer.
    pub const BACKUP_SEAL: u16 = holdfast_proto::backup::TRAILER;
}

/// A log id.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize,
)]
pub struct EntryId {
    /// The leader's term.
    pub term: u64,
    /// The leader.
    pub node: u64,
    /// The log index.
    pub index: u64,
}

impl From<LogId> for EntryId {
    fn from(id: LogId) -> Self {
        Self {
            term: id.leader_id.term,
            node: id.leader_id.node_id,
            index: id.index,
        }
    }
}

impl From<EntryId> for LogId {
    fn from(id: EntryId) -> Self {
        Self {
            leader_id: LeaderId {
                term: id.term,
                node_id: id.node,
            },
            index: id.index,
        }
    }
}

/// A membership: one voter set, or two during joint consensus, and every member's address.
#[derive(Debug, Clone, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Members {
    /// Sets of voters, each ordered.
    pub voters: Vec<Vec<u64>>,
    /// Voters and learners, ordered by id.
    pub peers: Vec<(u64, String)>,
}

/// An error decoding a stored membership.
#[derive(Debug, thiserror::Error)]
pub enum MembersError {
    /// The bytes are not a membership frame.
    #[error("decode a membership")]
    Frame(#[from] FrameError),
    /// The frame decodes to an inconsistent membership.
    #[error("invalid stored membership: {reason}")]
    Invalid {
        /// What is inconsistent.
        reason: String,
    },
}

impl From<&Membership> for Members {
    fn from(membership: &Membership) -> Self {
        let voters = membership
            .get_joint_config()
            .iter()
            .map(|set| set.iter().copied().collect())
            .collect();
        let peers = membership
            .nodes()
            .map(|(id, peer)| (*id, peer.address.clone()))
            .collect();
        Self { voters, peers }
    }
}

impl TryFrom<Members> for Membership {
    type Error = MembersError;

    fn try_from(members: Members) -> Result<Self, MembersError> {
        let voters: Vec<BTreeSet<u64>> = members
            .voters
            .into_iter()
            .map(|set| set.into_iter().collect())
            .collect();
        if voters.iter().any(BTreeSet::is_empty) {
            let reason = "a voter set is empty".into();
            return Err(MembersError::Invalid { reason });
        }
        let peers: BTreeMap<u64, Peer> = members
            .peers
            .into_iter()
            .map(|(id, address)| (id, Peer { address }))
            .collect();
        Self::new(voters, peers).map_err(|error| MembersError::Invalid {
            reason: error.to_string(),
        })
    }
}

/// Encodes a membership.
pub fn encode_membership(membership: &Membership) -> Bytes {
    frame::encode(kind::MEMBERS, &Members::from(membership))
}

/// Decodes a membership.
///
/// # Errors
/// [`MembersError`] if the bytes are not a valid membership.
pub fn decode_membership(bytes: &[u8]) -> Result<Membership, MembersError> {
    frame::decode::<Members>(kind::MEMBERS, bytes)?.try_into()
}

/// A membership and the entry that set it, as stored in snapshots.
#[derive(Debug, Clone, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct MembersAt {
    /// The membership entry; `None` before the first.
    pub set_by: Option<EntryId>,
    /// The members.
    pub members: Members,
}

impl From<&StoredMembership> for MembersAt {
    fn from(stored: &StoredMembership) -> Self {
        Self {
            set_by: stored.log_id().map(EntryId::from),
            members: stored.membership().into(),
        }
    }
}

impl TryFrom<MembersAt> for StoredMembership {
    type Error = MembersError;

    fn try_from(at: MembersAt) -> Result<Self, MembersError> {
        Ok(Self::new(at.set_by.map(LogId::from), at.members.try_into()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joint_and_empty_memberships_round_trip() {
        let peers: BTreeMap<u64, Peer> = (1..=4)
            .map(|id| {
                (
                    id,
                    Peer {
                        address: format!("h{id}:7400"),
                    },
                )
            })
            .collect();
        let joint = Membership::new(vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 3])], peers).unwrap();
        for membership in [joint, Membership::default()] {
            assert_eq!(decode_membership(&encode_membership(&membership)).unwrap(), membership);
        }
    }

    #[test]
    fn empty_voter_set_or_voter_without_an_address_is_rejected() {
        for voters in [vec![vec![]], vec![vec![1]]] {
            let bytes = frame::encode(kind::MEMBERS, &Members { voters, peers: vec![] });
            assert!(matches!(decode_membership(&bytes), Err(MembersError::Invalid { .. })));
        }
    }
}
