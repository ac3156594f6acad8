//! Limits and timing constants that several crates share.

/// Maximum length of a [`crate::id::Name`]. It equals a DNS label's limit, so host names fit.
pub const NAME_BYTES_MAX: usize = 63;

/// Maximum size of an encoded command. Checked before proposing, so that one entry cannot stall replication.
pub const COMMAND_BYTES_MAX: usize = 256 * 1024;

/// Maximum size of any decoded frame. Bounds the allocation that a peer can cause.
pub const FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Maximum devices per lease.
pub const LEASE_DEVICES_MAX: u32 = 1024;

/// A whole device, in thousandths.
pub const DEVICE_MILLI: u16 = 1000;

/// Maximum limits per tenant, besides its device quota.
pub const TENANT_LIMITS_MAX: usize = 256;

/// Maximum devices per node.
pub const NODE_DEVICES_MAX: usize = 1024;

/// Maximum lease duration, 400 days.
pub const LEASE_DURATION_MS_MAX: u64 = 400 * 24 * 3_600_000;

/// Minimum lease duration.
pub const LEASE_DURATION_MS_MIN: u64 = 1000;

/// Largest cap on a lease's cost: one billion units of the currency, in micro-units.
pub const CAP_MICROS_MAX: u64 = 1_000_000_000 * 1_000_000;

/// Maximum arguments, and maximum environment variables, per workload.
pub const WORKLOAD_WORDS_MAX: usize = 1024;

/// Maximum total size of a workload's arguments and environment.
pub const WORKLOAD_BYTES_MAX: usize = 128 * 1024;

/// Longest free text in a command (reasons, annotations).
pub const TEXT_BYTES_MAX: usize = 4096;

/// Maximum models per request.
pub const REQUEST_MODELS_MAX: usize = 32;

/// How long request ids are retained for deduplication, 24 h. An older request is rejected as `request-too-old`.
pub const REQUEST_MEMORY_MS: u64 = 24 * 3_600_000;

/// How far a request id may be ahead of cluster time before it is rejected, 1 h.
pub const REQUEST_AHEAD_MS_MAX: u64 = 3_600_000;

/// Maximum retained request ids. Beyond it, the principal with the most loses its oldest, which then count as too old.
pub const REQUESTS_REMEMBERED_MAX: usize = 1_000_000;

/// The node lease TTL, measured from when the node sent its renewal request.
pub const NODE_TTL_MS: u64 = 4000;

/// How long a supervisor may take to stop or freeze its workload after the deadline.
pub const STOP_BOUND_MS: u64 = 250;

/// Maximum drift rate of a boot clock (ρ), in parts per thousand.
pub const CLOCK_RATE_ERROR_PERMILLE: u64 = 10;

/// The interval between node lease renewals.
pub const RENEW_PERIOD_MS: u64 = 500;

/// Time without a renewal request after which the leader stops renewing a generation and proposes
/// `MarkNodeUnreachable`.
pub const NODE_SILENCE_MS: u64 = 1500;

/// Minimum time from the last granted renewal to `MarkNodeLost`: (TTL + STOP_BOUND)·(1+ρ)/(1−ρ), rounded up to 10 ms.
pub const NODE_LOST_WAIT_MS: u64 = 4340;

/// Maximum planned downtime that a node can announce with `QuietNode`.
pub const NODE_QUIET_MS_MAX: u64 = 120_000;

/// Maximum time that leases may stay on a draining node, 7 days.
pub const DRAIN_MS_MAX: u64 = 7 * 24 * 3_600_000;

/// Minimum time that a spot lease holds its devices before preemption, 30 s.
pub const SPOT_RUN_MS_MIN: u64 = 30_000;

/// Minimum time that a lease holds its devices before it is moved to make room or to grow, 10 min.
pub const DISPLACED_RUN_MS_MIN: u64 = 600_000;

/// How long a workload stays frozen before it is killed, 10 min.
pub const FREEZE_MS_MAX: u64 = 600_000;

/// Maximum lifetime of a join token, 24 h.
pub const JOIN_TOKEN_MS_MAX: u64 = 24 * 3_600_000;

/// Maximum lifetime of a join token that states its number of uses, 90 days.
pub const REUSABLE_JOIN_TOKEN_MS_MAX: u64 = 90 * 24 * 3_600_000;

/// Maximum nodes that one join token admits.
pub const JOIN_TOKEN_USES_MAX: u32 = 10_000;

/// Default lifetime of a join token, 15 min.
pub const JOIN_TOKEN_MS_DEFAULT: u64 = 15 * 60_000;

/// Consecutive launch failures after which a node is cordoned until an operator uncordons it.
pub const NODE_LAUNCH_FAILURES_MAX: u32 = 3;

/// Failed attempts without progress after which a lease fails. From cluster version [`crate::version::ACCOUNTING`], a
/// lease that can still move to another placement keeps retrying.
pub const LEASE_ATTEMPTS_MAX: u32 = 8;

/// A sandboxed tenant's storage quota until an operator sets one, 4 TiB: three checkpoints of a 70B model, with room to spare.
pub const STORAGE_BYTES_DEFAULT: u64 = 4 << 40;

/// A storage quota of this size means unlimited. It is the largest integer that every JSON reader represents exactly.
pub const STORAGE_BYTES_MAX: u64 = (1 << 53) - 1;

/// The host's uid of the first sandboxed tenant: above the ranges that `useradd` and systemd hand out, and below 2^31.
pub const FIRST_SANDBOX_UID: u32 = 1_900_000_000;

/// How long an ended lease stays in the live state, 24 h.
pub const ENDED_LEASE_MS: u64 = 24 * 3_600_000;

released_names!(limits);
