//! Node leases: failure detection and fencing. A node renews its lease with the leader, by default twice a second, to
//! keep its workloads running.
//!
//! [`client`] runs on every node, and [`server`] on every voter, although only the leader grants renewals. Both are
//! state machines without IO, so tests and the simulator can drive them with their own clocks and networks. [`wire`]
//! defines the messages, and [`thread`] drives both sides on a dedicated thread and socket.
//!
//! A node acts only under an unexpired renewal, measured from when it sent the request. The leader marks a node
//! unreachable when its requests stop. It marks the node lost only once every renewal that any leader could have
//! granted has expired, allowing for a clock drift of `rho`. Renewals belong to a *generation* of the node's lease.
//! Marking a node unreachable revokes its generation, and the node gets a new one when it returns.

use holdfast_proto::limits;
use holdfast_proto::node_lease::{LeaseTiming, WAN_TTL_MS};

pub mod client;
pub mod server;
pub mod thread;
pub mod wire;

mod contact;
mod loss_limit;
mod observations;
mod phase;
mod rules;
mod view;

pub use self::client::{LeaseClient, LeaseClientConfig, LocalView, NodeRegistration, Permit};
#[doc(hidden)]
pub use self::rules::Rules;
pub use self::server::{ClusterView, LeaseServer, NodeView, Verdict};
pub use self::wire::{Message, Refusal, Renew, Renewed, Reply, RunFor};

/// Node lease timing, in boot-clock milliseconds unless stated otherwise. All nodes of a cluster must use the same
/// values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// How long a renewal is valid, measured from when its request was sent.
    pub node_ttl_ms: u64,
    /// Interval between renewals.
    pub renew_every_ms: u64,
    /// Timeout after which a request is retried with the next voter.
    pub reask_after_ms: u64,
    /// Retry interval while no leader is known.
    pub leaderless_every_ms: u64,
    /// The lease server's tick interval.
    pub tick_ms: u64,
    /// Ticks without a request after which a node is unreachable. A tick counts only if the leader is healthy during
    /// it.
    pub silence_ticks: u32,
    /// Maximum time for workloads to stop after their deadline.
    pub stop_bound_ms: u64,
    /// Maximum drift rate of any boot clock (`rho`), in thousandths.
    pub rho_permille: u64,
    /// Minimum interval between the starts of two quorum rounds. Requests that arrive in between share a round.
    pub round_gap_ms: u64,
    /// Nodes that may be marked lost per minute, regardless of cluster size.
    pub losses_per_minute_min: usize,
    /// One in this many nodes may be marked lost per minute, if that exceeds the minimum.
    pub losses_per_minute_share: usize,
}

impl Timing {
    /// For one metro area. A dead node's workloads fail over within six seconds, and a clean leader change freezes
    /// none.
    pub const METRO: Timing = Timing {
        node_ttl_ms: limits::NODE_TTL_MS,
        renew_every_ms: limits::RENEW_PERIOD_MS,
        reask_after_ms: 150,
        leaderless_every_ms: 100,
        tick_ms: 250,
        silence_ticks: 6,
        stop_bound_ms: limits::STOP_BOUND_MS,
        rho_permille: limits::CLOCK_RATE_ERROR_PERMILLE,
        round_gap_ms: 40,
        losses_per_minute_min: 8,
        losses_per_minute_share: 8,
    };

    /// For voters across a WAN, where the lease must outlast an election of up to five seconds.
    pub const WAN: Timing = Timing {
        node_ttl_ms: WAN_TTL_MS,
        renew_every_ms: 1_000,
        reask_after_ms: 400,
        leaderless_every_ms: 250,
        silence_ticks: 16,
        round_gap_ms: 20,
        ..Timing::METRO
    };

    /// Adjusts these durations to the cluster's replicated timing setting.
    pub(crate) fn adjusted_for(self, timing: LeaseTiming) -> Self {
        if timing == LeaseTiming::Metro {
            return self;
        }
        let wan = Self::WAN;
        Self {
            node_ttl_ms: wan.node_ttl_ms.max(self.node_ttl_ms),
            renew_every_ms: wan.renew_every_ms,
            reask_after_ms: wan.reask_after_ms,
            leaderless_every_ms: wan.leaderless_every_ms,
            silence_ticks: wan.silence_ticks * wan.tick_ms as u32 / self.tick_ms as u32,
            ..self
        }
    }

    /// How long after its last renewal a node may be marked lost: `(ttl + stop)·(1+rho)/(1-rho)`, rounded up. This
    /// allows for a slow clock on the node, a fast one on the leader, and the time that workloads take to stop.
    pub const fn lost_wait_ms(&self) -> u64 {
        self.outlast_ms(self.node_ttl_ms + self.stop_bound_ms)
    }

    /// Returns the local duration after which `span_ms` has elapsed on every clock that drifts by at most `rho`.
    pub const fn outlast_ms(&self, span_ms: u64) -> u64 {
        (span_ms * (1_000 + self.rho_permille)).div_ceil(1_000 - self.rho_permille)
    }

    /// How many of `nodes` may be declared lost in one minute, outside a zone that is down.
    pub fn losses_per_minute(&self, nodes: usize) -> usize {
        self.losses_per_minute_min
            .max(nodes / self.losses_per_minute_share.max(1))
    }
}

const _: () = assert!(Timing::METRO.tick_ms * Timing::METRO.silence_ticks as u64 == limits::NODE_SILENCE_MS);
const _: () = assert!(Timing::METRO.lost_wait_ms() <= limits::NODE_LOST_WAIT_MS);

/// The SplitMix64 output function: maps a counter to distinct pseudorandom values. Not cryptographic.
pub(crate) fn mix(mut z: u64) -> u64 {
    z = z.wrapping_add(0x9E37_79B9_7F4A_7C15);
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

released_names!(nodelease);
