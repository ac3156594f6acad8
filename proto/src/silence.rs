//! Silence of the whole cluster: time in which nothing could be written, because no leader had a majority.
//!
//! While leases live, a leader sees to it that its log is never silent for long. So a longer silence proves that none was
//! there: work stood still soon after the last entry, and nobody pays for it. The rule: a cluster goes by this only from
//! [`LEVEL`] on, when every replica concludes the same.

/// Level of the machine's rules from which on time without a leader is not charged.
pub const LEVEL: u32 = crate::version::UNBILLED_OUTAGES;

/// Longest time without an entry while leases live and a leader is there, 2 s.
pub const KEEP_TIME_MS: u64 = 2_000;

/// Shortest silence that counts, 5 s: work goes on for [`crate::limits::NODE_TTL_MS`] without a leader, so what is shorter has
/// frozen next to nothing; and a disk that stalls for a moment is no silence.
pub const SILENCE_MS_MIN: u64 = 5_000;
