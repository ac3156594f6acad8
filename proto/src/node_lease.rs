//! Replicated settings of the node lease: its length, and its extension through an announced restart.

use serde::{Deserialize, Serialize};

use crate::id::{Incarnation, NodeId};
use crate::limits::NODE_TTL_MS;
use crate::time::Timestamp;

/// Length of a node lease with `timing = "wan"`. It outlasts an election, which takes up to five seconds there.
pub const WAN_TTL_MS: u64 = 10_000;

/// The node lease duration that a leader grants, and the duration that it must wait for before assuming expiry.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum LeaseTiming {
    /// Short node leases.
    #[default]
    Metro,
    /// Long node leases.
    Wan,
    /// Short node leases have been granted since this log index, but long ones may not have expired yet.
    Shortening(u64),
}

impl LeaseTiming {
    /// Returns the length of the longest node lease that may be in force.
    #[must_use]
    pub fn ttl_ms(self) -> u64 {
        if self == Self::Metro { NODE_TTL_MS } else { WAN_TTL_MS }
    }
}

/// A command about node leases.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NodeLeaseAction {
    /// A node reports whether it is configured with `timing = "wan"`.
    ReportWan(NodeId, Incarnation, bool),
    /// The leader moves one step from the given current timing towards the configured one.
    LeaveTiming(LeaseTiming),
    /// A daemon is about to stop.
    Stopping(NodeId, Incarnation),
    /// A node that stayed up through the voters' restart is renewing its node lease again. The timestamp identifies the
    /// announced downtime by its end.
    Reconnect(NodeId, Incarnation, Timestamp),
    /// None of a node's workloads still relies on the announced downtime ("quiet time") that ends at this timestamp.
    EndQuiet(NodeId, Incarnation, Timestamp),
}
