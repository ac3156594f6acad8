//! Claims keep a shard from garbage collection between its arrival and its commit, across restarts. Each is an empty file.

use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::id::LeaseId;
use holdfast_storage::disk::Open;
use holdfast_storage::machine::State;

use super::Store;
use crate::error::{Error, Result};
use crate::wire::Round;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(crate) lease: LeaseId,
    pub(crate) rank: u32,
    pub(crate) round: Round,
    pub(crate) root: Chunk,
}

impl Claim {
    fn name(&self) -> String {
        let Self {
            lease,
            rank,
            round,
            root,
        } = self;
        format!(
            "{lease}_{rank}_{}_{}_{}_{}.claim",
            round.since, round.number, root.digest, root.bytes
        )
    }

    fn parse(name: &str) -> Option<Self> {
        let parts: Vec<_> = name.strip_suffix(".claim")?.split('_').collect();
        let [lease, rank, since, number, digest, bytes] = parts[..] else {
            return None;
        };
        Some(Self {
            lease: lease.parse().ok()?,
            rank: rank.parse().ok()?,
            round: Round {
                since: since.parse().ok()?,
                number: number.parse().ok()?,
            },
            root: Chunk {
                digest: digest.parse().ok()?,
                bytes: bytes.parse().ok()?,
            },
        })
    }

    /// Whether `state` shows the outcome of this claim's round, so that the log alone says whether the shard is needed.
    fn is_decided(&self, state: &State, all: &[Self]) -> bool {
        let (since, applied) = (self.round.since, state.applied.index);
        let fence = state.leases.get(&self.lease).and_then(|lease| lease.checkpoint_fence());
        let committed = state.checkpoints_of(self.lease).map_or(0, |set| set.committed);
        // A round begins only after the previous one is decided. Keep one extra claim, so that a retry finds the chunks
        // already received.
        let same = all
            .iter()
            .filter(|other| (other.lease, other.rank) == (self.lease, self.rank));
        let later = same.filter(|other| other.round > self.round && other.round.since <= applied);
        let ended = state
            .leases
            .get(&self.lease)
            .is_none_or(|lease| lease.status.is_ended());
        let replaced = fence.is_some_and(|fence| fence.token.index > since);
        applied >= since && (ended || replaced || committed > since || later.count() > 1)
    }
}

impl Store {
    pub(crate) fn claim(&self, claim: Claim) -> Result<()> {
        let path = self.directory.join(claim.name());
        self.disk
            .open(&path, Open::Ensure)
            .and_then(|_| self.disk.sync_dir(&self.directory))
            .map_err(Error::at(&path))
    }

    /// Removes the decided claims and returns the roots of the others.
    pub(crate) fn claimed(&self, state: &State) -> Result<Vec<Chunk>> {
        let claims: Vec<_> = self.names()?.iter().filter_map(|name| Claim::parse(name)).collect();
        let mut roots = Vec::new();
        for claim in &claims {
            match claim.is_decided(state, &claims) {
                true => self.remove(&self.directory.join(claim.name()))?,
                false => roots.push(claim.root),
            }
        }
        Ok(roots)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A claim whose name cannot be parsed protects nothing.
    #[test]
    fn a_released_name_parses() {
        let name = format!("lease-87_1_93_2_{}_40.claim", "ab".repeat(32));
        let claim = Claim::parse(&name).unwrap();
        assert_eq!((claim.lease.index, claim.rank, claim.root.bytes), (87, 1, 40));
        assert_eq!((claim.round.since, claim.round.number), (93, 2));
        assert_eq!(claim.name(), name);
    }
}
