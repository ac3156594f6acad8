//! Workload run times as measured by nodes, used to bill time that the Raft log did not record.

use serde::{Deserialize, Serialize};

use crate::id::{Epoch, NodeId};
use crate::time::Span;

/// Normal reporting delay. An exit reported within it is billed until the report, just as billing begins at the start
/// report.
const REPORT_LATENCY: Span = Span(500);

/// A supervisor's measurement of one rank, on its boot clock.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RunTime {
    /// From its start to its exit, or to now.
    pub alive: Span,
    /// How much of that it was frozen.
    pub frozen: Span,
    /// Time between the exit and the report, if it exceeds the normal reporting delay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exited_ago: Option<Span>,
    /// How much of `alive` followed a SIGTERM that the node sent by itself, because the lease's time or funds ran out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopping: Option<Span>,
    /// The most memory that it used, without the page cache. Only the report of an exit has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peak_memory_mib: Option<u32>,
}

impl RunTime {
    /// Returns a measurement.
    #[must_use]
    pub fn new(alive: Span, frozen: Span) -> Self {
        Self {
            alive,
            frozen,
            exited_ago: None,
            stopping: None,
            peak_memory_mib: None,
        }
    }

    /// Adds the time that has passed since the exit.
    #[must_use]
    pub fn exited(self, ago: Span) -> Self {
        let exited_ago = Some(ago).filter(|ago| *ago > REPORT_LATENCY);
        Self { exited_ago, ..self }
    }
}

/// A node's report on its rank of a placement.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RankReport {
    /// The node.
    pub node: NodeId,
    /// The placement.
    pub epoch: Epoch,
    /// The measurement; unset if a fault of the node ended the rank.
    pub time: Option<RunTime>,
    /// The rank has exited.
    pub exited: bool,
}

impl RankReport {
    /// Returns a report.
    #[must_use]
    pub fn new(node: NodeId, epoch: Epoch, time: Option<RunTime>, exited: bool) -> Self {
        Self {
            node,
            epoch,
            time,
            exited,
        }
    }
}
