//! Stalled jobs. Each node reports which of its ranks show no progress; a job has stalled when that holds for all of them.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::id::{Attempt, Epoch, Incarnation, LeaseId};
use crate::time::{Span, Timestamp};

/// The timeouts that a job may set. GPUs are sampled once a second, and flat power takes several samples.
pub const TIMEOUTS: RangeInclusive<Span> = Span::seconds(5)..=Span::seconds(30 * 86_400);
/// A job without a timeout is warned after this long. PyTorch gives up on an NCCL collective after ten minutes.
pub const WARN_AFTER: Span = Span::seconds(15 * 60);
/// The exit code of a job that a stall has ended, as with `timeout(1)`.
pub const EXIT_CODE: i32 = 124;

/// A node's ranks that have shown no progress for their job's timeout.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct QuietRanks {
    /// The incarnation of the reporting daemon.
    pub incarnation: Incarnation,
    /// The time of each rank's last progress, by lease.
    pub since: BTreeMap<LeaseId, Timestamp>,
}

impl QuietRanks {
    /// Returns a report.
    pub fn new(incarnation: Incarnation, since: impl IntoIterator<Item = (LeaseId, Timestamp)>) -> Self {
        let since = since.into_iter().collect();
        Self { incarnation, since }
    }
}

/// A job's latest stall.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Stall {
    /// The placement.
    pub epoch: Epoch,
    /// The attempt that stalled.
    pub attempt: Attempt,
    /// The last sign of progress on any rank; unset once the attempt makes progress again.
    pub since: Option<Timestamp>,
}

impl Stall {
    /// Returns the start or the end of a stall.
    #[must_use]
    pub fn new(epoch: Epoch, attempt: Attempt, since: Option<Timestamp>) -> Self {
        Self { epoch, attempt, since }
    }
}
