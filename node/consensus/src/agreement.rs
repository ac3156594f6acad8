//! Detects state machine divergence: every replica compares the state hashes in the log with its own.
//!
//! A mismatch does not show which side is wrong, so the replica queries the voters, which prompts them to check
//! themselves too. It stops only if a quorum agrees on a different hash, so a diverged leader cannot stop healthy
//! followers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use holdfast_proto::id::{Cursor, Digest, NodeId};
use holdfast_storage::CommittedSource;
use holdfast_storage::adapter::StateClaim;
use holdfast_storage::types::Types;
use openraft::AsyncRuntime;
use openraft::storage::RaftStateMachine;
use openraft_rt::watch::WatchReceiver;

use crate::replica::Replica;
use crate::wire::{ControlRequest, ControlResponse};

/// How often to check for a new hash in the log.
const PERIOD: Duration = Duration::from_secs(1);

/// This replica's state hashes, at the log positions that all replicas hash.
pub trait Hashes: Send + Sync + 'static {
    /// Returns the latest hash replicated through the log.
    fn claimed(&self) -> Option<StateClaim>;

    /// Returns the local state hash at a position. May block, so it runs on a blocking thread.
    fn hash_at(&self, at: Cursor) -> Option<Digest>;
}

/// [`Hashes`] backed by the replica's applied state.
pub struct AppliedHashes(pub Arc<dyn CommittedSource>);

impl Hashes for AppliedHashes {
    fn claimed(&self) -> Option<StateClaim> {
        self.0.claimed_hash()
    }

    fn hash_at(&self, at: Cursor) -> Option<Digest> {
        self.0.hash_at(at)
    }
}

/// Called with an error message when this replica has diverged from the quorum.
pub type OnDiverged = Arc<dyn Fn(String) + Send + Sync>;

/// The local state hashes, and the position that a peer has disputed, if any.
pub struct LocalHashes {
    hashes: Arc<dyn Hashes>,
    disputed: Mutex<Option<Cursor>>,
}

impl LocalHashes {
    /// Wraps `hashes`, with no position disputed.
    pub fn new(hashes: Arc<dyn Hashes>) -> Self {
        Self {
            hashes,
            disputed: Mutex::new(None),
        }
    }

    fn disputed(&self) -> MutexGuard<'_, Option<Cursor>> {
        self.disputed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the local hash to a peer that saw a mismatch, and marks the position for a recheck.
    pub(crate) fn dispute(&self, at: Cursor) -> Option<Digest> {
        *self.disputed() = Some(at);
        self.hashes.hash_at(at)
    }
}

/// The result of comparing the local hash with the voters'.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Comparison {
    /// A quorum has the local hash.
    Consistent,
    /// A quorum has this hash instead.
    Diverged(Digest),
    /// Too few voters responded, or no hash has a quorum.
    Undecided,
}

/// Background task that checks this replica for divergence.
pub struct Agreement<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    replica: Arc<Replica<RT, SM>>,
    local: Arc<LocalHashes>,
    on_diverged: OnDiverged,
    /// The last position whose check has finished.
    checked: Option<Cursor>,
}

impl<RT, SM> Agreement<RT, SM>
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    /// Creates the task without starting it.
    pub fn new(replica: Arc<Replica<RT, SM>>, local: Arc<LocalHashes>, on_diverged: OnDiverged) -> Self {
        Self {
            replica,
            local,
            on_diverged,
            checked: None,
        }
    }

    /// Runs until openraft stops or this replica diverges.
    pub async fn run(mut self) {
        loop {
            RT::sleep(PERIOD).await;
            if self.replica.raft.metrics().borrow_watched().running_state.is_err() {
                return;
            }
            let Some(claim) = self.local.hashes.claimed() else {
                continue;
            };
            let disputed = *self.local.disputed() == Some(claim.at);
            if self.checked == Some(claim.at) && !disputed {
                continue;
            }
            if let Some(reason) = self.compare(claim, disputed).await {
                tracing::error!("{reason}");
                (self.on_diverged)(reason);
                return;
            }
        }
    }

    /// Returns an error message if this replica has diverged at the position of `claim`, a state hash from the log.
    async fn compare(&mut self, claim: StateClaim, disputed: bool) -> Option<String> {
        let at = claim.at;
        let hashes = self.local.hashes.clone();
        let ours = RT::spawn_blocking(move || hashes.hash_at(at)).await.ok().flatten();
        let Some(ours) = ours.filter(|ours| disputed || *ours != claim.hash) else {
            self.checked = Some(at);
            return None;
        };
        match compare_with_quorum(self.replica.me, ours, &self.query_voters(at).await) {
            Comparison::Consistent => {
                if !disputed {
                    tracing::error!(%at, "state hash in the log differs from the quorum's; the replica that proposed it \
                        has diverged and will stop");
                }
                *self.local.disputed() = None;
                self.checked = Some(at);
                None
            }
            Comparison::Diverged(theirs) => Some(format!(
                "replica diverged and was stopped: its state hash at position {at} is {ours}, the quorum's is {theirs}; \
                 keep a copy of the data directory for diagnosis, move it away and rejoin this machine as a new node"
            )),
            Comparison::Undecided => {
                tracing::warn!(%at, "state hashes differ between replicas; waiting for a quorum to report theirs");
                None
            }
        }
    }

    /// Fetches each voter's hash at a position. This replica and unreachable voters map to `None`.
    async fn query_voters(&self, at: Cursor) -> BTreeMap<NodeId, Option<Digest>> {
        let metrics = self.replica.raft.metrics().borrow_watched().clone();
        let voters: BTreeSet<NodeId> = metrics.membership_config.voter_ids().map(NodeId).collect();
        let requests = voters.into_iter().map(|voter| async move {
            if voter == self.replica.me {
                return (voter, None);
            }
            match self.replica.call(voter, &ControlRequest::StateHash(at)).await {
                Ok(ControlResponse::StateHash(hash)) => (voter, hash),
                _ => (voter, None),
            }
        });
        join_all(requests).await.into_iter().collect()
    }
}

/// Compares `ours` with the quorum's hash. It counts towards the quorum only if `me` is a voter.
fn compare_with_quorum(me: NodeId, ours: Digest, voters: &BTreeMap<NodeId, Option<Digest>>) -> Comparison {
    let mut votes: BTreeMap<Digest, usize> = BTreeMap::new();
    for (voter, hash) in voters {
        let hash = if *voter == me { Some(ours) } else { *hash };
        if let Some(hash) = hash {
            *votes.entry(hash).or_default() += 1;
        }
    }
    let quorum = votes.into_iter().find(|(_, count)| *count > voters.len() / 2);
    match quorum {
        Some((hash, _)) if hash == ours => Comparison::Consistent,
        Some((hash, _)) => Comparison::Diverged(hash),
        None => Comparison::Undecided,
    }
}

/// Spawns the divergence check.
pub fn start<RT, SM>(agreement: Agreement<RT, SM>)
where
    RT: AsyncRuntime,
    SM: RaftStateMachine<Types<RT>>,
{
    let run: BoxFuture<'static, ()> = Box::pin(agreement.run());
    drop(RT::spawn(run));
}

released_names!(agreement);

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: Digest = Digest([1; 32]);
    const THEIRS: Digest = Digest([2; 32]);

    fn check(me: u64, others: &[(u64, Option<Digest>)]) -> Comparison {
        let voters = others.iter().map(|(node, hash)| (NodeId(*node), *hash)).collect();
        compare_with_quorum(NodeId(me), OURS, &voters)
    }

    #[test]
    fn diverges_only_when_a_quorum_has_another_hash() {
        let (ours, theirs) = (Some(OURS), Some(THEIRS));
        assert_eq!(
            check(1, &[(1, None), (2, theirs), (3, theirs)]),
            Comparison::Diverged(THEIRS)
        );
        assert_eq!(check(1, &[(1, None), (2, ours), (3, theirs)]), Comparison::Consistent);
        assert_eq!(check(1, &[(1, None), (2, theirs), (3, None)]), Comparison::Undecided);
        // A learner's own hash does not count.
        assert_eq!(
            check(9, &[(1, theirs), (2, theirs), (3, None)]),
            Comparison::Diverged(THEIRS)
        );
        assert_eq!(check(9, &[(1, theirs), (2, ours), (3, None)]), Comparison::Undecided);
    }
}
