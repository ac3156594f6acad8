//! The desired state of this node: its rank in each placement.
//!
//! These plain values hold everything that the reconciler needs from the log, so it can be tested without a state
//! machine.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use holdfast_proto::event::LeaseRequested;
use holdfast_proto::id::{Attempt, Epoch, Fence, FencingToken, Incarnation, LeaseId, NodeId};
use holdfast_proto::placement::Allocation;
use holdfast_proto::workload::Checkpoint;
use serde::{Deserialize, Serialize};

/// Identifies a run: one attempt of one placement of a lease on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RunKey {
    /// The lease.
    pub lease: LeaseId,
    /// The placement's epoch.
    pub epoch: Epoch,
    /// The attempt within the placement.
    pub attempt: Attempt,
}

impl fmt::Display for RunKey {
    /// The format used in directory and cgroup names: `0-42-e3-a1`.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{}-{}-e{}-a{}",
            self.lease.cell, self.lease.index, self.epoch.0, self.attempt.0
        )
    }
}

/// A string that does not parse as a [`RunKey`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid run name {0:?}")]
pub struct ParseRunKeyError(pub String);

impl FromStr for RunKey {
    type Err = ParseRunKeyError;

    fn from_str(text: &str) -> Result<Self, ParseRunKeyError> {
        let parse = || {
            let mut parts = text.split('-');
            let cell = parts.next()?.parse().ok()?;
            let index = parts.next()?.parse().ok()?;
            let epoch = Epoch(parts.next()?.strip_prefix('e')?.parse().ok()?);
            let attempt = Attempt(parts.next()?.strip_prefix('a')?.parse().ok()?);
            parts.next().is_none().then_some(Self {
                lease: LeaseId { cell, index },
                epoch,
                attempt,
            })
        };
        parse().ok_or_else(|| ParseRunKeyError(text.to_owned()))
    }
}

/// The status of a placement in the log, as it concerns this node's rank.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlacementStatus {
    /// The latest placement of a live lease, between attempts. The next attempt may be prepared.
    Waiting,
    /// The latest placement, with an accepted attempt in progress.
    Current,
    /// The latest placement, which must stop because the lease has ended or will be rescheduled.
    Ending,
    /// A newer placement is in the log.
    Replaced,
}

/// The status of this rank's process in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RankStatus {
    /// Never started.
    Idle,
    /// Accepted. Only this incarnation of the daemon may spawn the attempt.
    Accepted(Incarnation),
    /// Reported as running.
    Started,
    /// Confirmed to have exited.
    Exited,
}

/// The immutable part of an assignment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RankSpec {
    /// The lease request: workload, terms and tenant.
    pub requested: Arc<LeaseRequested>,
    /// This rank's devices and limits.
    pub allocation: Allocation,
    /// The gang's nodes, indexed by rank.
    pub members: Vec<NodeId>,
    /// The host of rank 0, for rendezvous.
    pub leader_host: String,
    /// The checkpoint to resume from.
    pub restore: Option<Checkpoint>,
    /// The number of devices across all ranks.
    pub gang_devices: u32,
    /// The rank's fractional GPU, or `None` if it has whole GPUs.
    pub part: Option<GpuFraction>,
}

/// A fraction of one GPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GpuFraction {
    /// In thousandths of the device.
    pub milli: u16,
    /// The same fraction of the device's memory, in MiB.
    pub memory_mib: u32,
}

/// This node's rank in one placement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    /// The placement's fencing token.
    pub token: FencingToken,
    /// The placement's status.
    pub standing: PlacementStatus,
    /// The last attempt of the placement; 0 before the first.
    pub attempt: Attempt,
    /// The status of that attempt's process in the log.
    pub run: RankStatus,
    /// The daemon incarnation that reported the next attempt as prepared.
    pub prepared: Option<Incarnation>,
    /// The node was declared lost, and this rank has not been reinstated yet.
    pub lost: bool,
    /// The workload and its resources.
    pub work: Arc<RankSpec>,
}

/// All of this node's assignments at one applied index.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Assignments {
    /// The assignments, by lease and placement epoch.
    pub members: BTreeMap<(LeaseId, Epoch), Assignment>,
    /// Leases that have a directory here and are still in the state, so their scratch files may still be read.
    pub remembered: BTreeSet<LeaseId>,
}

impl Assignment {
    /// Returns an attempt's full fencing token: the placement's token, the epoch and the attempt.
    pub fn fence(&self, epoch: Epoch, attempt: Attempt) -> Fence {
        Fence {
            token: self.token,
            epoch,
            attempt,
        }
    }
}

/// A run's directory is named with this prefix and its [`RunKey`].
pub(crate) const RUN_DIR_PREFIX: &str = "lease-";

released_names!(assignment);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_key_round_trips_through_its_name() {
        let lease = LeaseId { cell: 2, index: 42 };
        let run = RunKey {
            lease,
            epoch: Epoch(3),
            attempt: Attempt(1),
        };
        assert_eq!(run.to_string().parse(), Ok(run));
        for text in ["", "2-42-e3", "2-42-3-1", "2-42-e3-a1-x", "probe-17"] {
            assert_eq!(text.parse::<RunKey>(), Err(ParseRunKeyError(text.into())));
        }
    }
}
