//! Detects quorum outages from gaps in the log, so that they are not billed.
//!
//! While any lease is live, the leader appends an entry at least every [`KEEP_TIME_MS`]. A much longer gap therefore
//! means that no leader had a quorum, and that workloads froze soon after the last entry.

/// The cluster version from which quorum outages are not billed.
pub const LEVEL: u32 = crate::version::UNBILLED_OUTAGES;

/// The interval between heartbeat entries in an otherwise idle log, 2 s.
pub const KEEP_TIME_MS: u64 = 2_000;

/// The shortest gap that counts as an outage, 5 s. Workloads run for [`crate::limits::NODE_TTL_MS`] without a leader,
/// so a shorter gap freezes almost nothing. This also tolerates brief disk stalls.
pub const SILENCE_MS_MIN: u64 = 5_000;
