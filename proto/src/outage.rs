//! The outages that count against a lease's availability.

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::time::Timestamp;

/// How many of a lease's latest outages the state lists. Earlier ones remain in its monthly totals.
pub const OUTAGES_MAX: usize = 32;

/// An interval in which a fault of the platform kept a lease from running.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage {
    /// When it began.
    pub from: Timestamp,
    /// When it ended; null while it lasts.
    pub until: Option<Timestamp>,
    /// The fault that began it.
    pub cause: OutageCause,
}

/// The fault that began an outage.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum OutageCause {
    /// This node stopped renewing its node lease.
    Unreachable(NodeId),
    /// No quorum of voters committed anything.
    NoQuorum,
    /// This node's restart outlasted its announced downtime.
    RestartOverdue(NodeId),
    /// This node rebooted, or stopped the workload.
    WorkloadLost(NodeId),
    /// The lease had to move, for example off a faulty GPU or a draining node.
    Rescheduled,
    /// The cluster was restored from a backup.
    Restored,
}
