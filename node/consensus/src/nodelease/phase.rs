//! Aligns the nodes' renewal requests so that they share quorum rounds.
//!
//! Each renewal suggests a delay until the next request. The client clamps it, and safety does not depend on it.

use holdfast_proto::id::NodeId;

use super::Timing;

/// Nodes that renew at the same moment. Their requests fit in an unprivileged Linux socket's receive buffer.
const GROUP_SIZE: usize = 64;

/// Returns the delay until `node`'s next request. `ticks` is the leader's tick count and the time of its last tick, and
/// `nodes` is the number of clients.
///
/// A quorum round wakes each voter several times, so nodes renew together just before a tick, which then needs no round
/// of its own. Large clusters are split into groups across the period, since one burst would overflow the socket
/// buffer.
pub(super) fn next_request_delay_ms(
    timing: &Timing,
    now_ms: u64,
    ticks: Option<(u64, u64)>,
    node: NodeId,
    nodes: usize,
) -> u64 {
    let (period, tick) = (timing.renew_every_ms, timing.tick_ms);
    let Some((ticks, ticked_ms)) = ticks else {
        return period;
    };
    let groups = (nodes / GROUP_SIZE + 1) as u64;
    let offset = period * (node.0 % groups) / groups;
    let since_shared_tick = ticks % (period / tick).max(1) * tick;
    // One of this group's slots, shifted a quarter tick early. The others are whole periods away.
    let slot = ticked_ms + 2 * period + offset - since_shared_tick - tick / 4;
    // Return the delay until the first slot that is at least a quarter period from now.
    let earliest = now_ms + period / 4;
    period / 4 + (slot + (earliest / period + 1) * period - earliest) % period
}
