//! Priority preemption, a cluster-wide setting.
//!
//! It is off until an operator enables it. While it is off, only spot leases are preempted.

use crate::time::Span;

/// The cluster version that introduced priority preemption.
pub const LEVEL: u32 = crate::version::LABELS;

/// Lower bound of [`Preemption::run`], 30 s. Without it, two leases could keep each other from making progress.
pub const RUN_MS_MIN: u64 = 30_000;

/// Upper bound of [`Preemption::run`], 7 days.
pub const RUN_MS_MAX: u64 = 7 * 24 * 3_600_000;

/// The priority preemption policy.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct Preemption {
    /// Minimum time from a lease's placement until it can be preempted.
    pub run: Span,
}
