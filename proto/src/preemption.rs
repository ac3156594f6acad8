//! Preemption by priority: whether leases of a higher priority take devices from those of a lower one.
//!
//! An operator settles it for the whole cluster; without a word of his only spot leases give their devices up. The rule: a
//! cluster takes it only at [`LEVEL`], when every replica knows what follows from it.

use crate::time::Span;

/// Level of the machine's rules from which on priority may displace leases.
pub const LEVEL: u32 = crate::version::LABELS;

/// Shortest time that a lease may be left its devices before it is displaced, 30 s: without any, two leases could keep
/// each other from getting on.
pub const RUN_MS_MIN: u64 = 30_000;

/// Longest such time, 7 days.
pub const RUN_MS_MAX: u64 = 7 * 24 * 3_600_000;

/// The terms on which a lease gives its devices up to one of a higher priority.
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
    /// How long it keeps them at least, counted from when it was granted them.
    pub run: Span,
}
