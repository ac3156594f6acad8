//! How long a lease waits for an unreachable node before it fails over, and what a workspace does afterwards.

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::time::{Span, Timestamp};

/// The default for a lease on several nodes: an interruption of 10 s, and the time to reconnect after it.
pub const WAIT_DEFAULT: Span = Span::seconds(14);

/// The default for a workspace, whose shells and programs no failover brings back.
pub const WORKSPACE_WAIT_DEFAULT: Span = Span::seconds(120);

/// The longest wait. The other ranks hold their GPUs unbilled, and frozen workloads are killed after twice this time.
pub const WAIT_MAX: Span = Span::seconds(300);

/// Replacement GPUs are held for this long before the wait ends.
pub const STANDBY: Span = WAIT_DEFAULT;

const _: () = assert!(2 * WAIT_MAX.0 <= crate::limits::FREEZE_MS_MAX);

/// What a workspace does when the platform ends its processes.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum OnNodeLoss {
    /// It starts again, and billing resumes.
    Restart,
    /// It stops.
    Stop,
}

/// Why a workload's processes ended before its lease did.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum InterruptionCause {
    /// Its node stayed unreachable.
    NodeLost,
    /// Its node rebooted, or killed it.
    Reboot,
    /// It had to leave its node, for this reason.
    Evicted(String),
    /// A migration was requested.
    Requested,
    /// Its main process failed.
    Failed,
}

/// A workspace lost its processes.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Interruption {
    /// When the cluster learned of it.
    pub at: Timestamp,
    /// The node that ran them.
    pub node: NodeId,
    /// Why.
    pub cause: InterruptionCause,
    /// The saved files are as they were at this time; unset if no change is missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files_from: Option<Timestamp>,
    /// When the workspace started again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarted: Option<Timestamp>,
    /// The workspace was stopped instead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
}

impl Interruption {
    /// Builds one after which the workspace has neither restarted nor stopped yet.
    #[must_use]
    pub fn new(at: Timestamp, node: NodeId, cause: InterruptionCause) -> Self {
        Self {
            at,
            node,
            cause,
            files_from: None,
            restarted: None,
            stopped: false,
        }
    }
}
