//! Commands about a service.

use serde::{Deserialize, Serialize};

use super::{InstanceTemplate, Rollup, ServiceSettings};
use crate::id::{Digest, Fence, LeaseId, NodeId, TokenId};
use crate::json_archive::{self, archive_as_json};

/// A change to a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ServiceAction {
    /// Creates it.
    Create {
        /// Scaling and limits.
        settings: ServiceSettings,
        /// Its first revision.
        template: Box<InstanceTemplate>,
    },
    /// Changes it, and lets a halted or stopped service try again.
    Update {
        /// New settings.
        settings: Option<ServiceSettings>,
        /// A revision to roll out.
        template: Option<Box<InstanceTemplate>>,
    },
    /// Rolls out an earlier revision; by default the last one that worked.
    Rollback(Option<u32>),
    /// Drains its instances, and then removes it.
    Delete,
    /// Adds an API key.
    CreateKey {
        /// Its public part.
        key: TokenId,
        /// The digest of its secret.
        secret: Digest,
        /// A description of its purpose.
        note: String,
    },
    /// Removes an API key.
    RevokeKey(TokenId),
    /// The leader's autoscaler sets the desired instance count.
    Scale {
        /// The desired count, bounded by the settings.
        to: u32,
        /// The measurement behind it.
        reason: String,
    },
    /// The leader triggers the next reconciliation step, if one is due.
    Reconcile,
    /// A node reports on an instance that it runs.
    Report {
        /// The node of rank 0.
        node: NodeId,
        /// The instance.
        lease: LeaseId,
        /// The instance's attempt.
        fence: Fence,
        /// The node's finding.
        finding: Finding,
    },
    /// A gateway reports the requests since its last rollup.
    Meter(Rollup),
    /// The leader has an instance replaced, because a less crowded zone or node has room.
    Rebalance(LeaseId),
}

/// A node's finding about an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Finding {
    /// It passes its health check.
    Healthy,
    /// It fails its health check, for the given reason.
    Unhealthy(String),
    /// It has no open requests and takes no more.
    Drained,
    /// It is on probation, and most of its recent requests succeeded.
    Serving,
    /// It is on probation and failing: the failed and total counts of recent requests.
    Failing(u32, u32),
}

archive_as_json!(ServiceAction, json_archive::exact);
