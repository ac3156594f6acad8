//! Assigns IMEX channels. On a multi-node NVLink system, processes that open the same channel can map each other's GPU memory.

use std::collections::BTreeSet;

use holdfast_proto::fields::Entity;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::placement::Allocation;

use super::super::draft::Draft;
use super::super::state::{Lease, State};
use super::fields;

/// A process outside a container opens whatever channel the host has, which is 0 by default.
const FIRST_CHANNEL: u32 = 1;

/// Gives a newly placed gang of containers a channel, if all its nodes have it. The choice is replicated, so that all
/// ranks agree. Nodes report channels only from the cluster version that has this rule.
pub(super) fn assign(draft: &mut Draft, lease: &Lease, allocations: &[Allocation]) {
    let (state, stored) = (draft.state(), draft.state().lease_fields(lease.id()));
    let is_eligible = allocations.len() > 1 && state.is_contained(state.needs_of(lease));
    let of_node = |allocation: &Allocation| state.host_of(allocation.node)?.imex_channels;
    let count = allocations.iter().map(of_node).min().flatten().filter(|_| is_eligible);
    // A lease keeps its number, because ranks of an earlier placement may still have it open.
    let channel = count.and_then(|count| {
        let channel = stored.imex_channel.or_else(|| free_channel(state, count))?;
        (channel < count).then_some(channel)
    });
    if channel.is_some() != stored.uses_imex.unwrap_or(false) {
        fields::change(draft, Entity::Lease(lease.id()), |fields| {
            (fields.imex_channel, fields.uses_imex) = (channel, Some(channel.is_some()));
        });
    }
}

fn free_channel(state: &State, count: u32) -> Option<u32> {
    // A lost node may be cut off only from the network, with its ranks frozen and its NVLinks up.
    let may_have_ranks = |lease: &Lease| {
        let mut members = lease.placements().flat_map(|placement| &placement.members);
        !lease.status.is_ended()
            || members
                .any(|member| member.lost.is_some() && state.status_of(member.allocation.node) == NodeStatus::Lost)
    };
    let leases = state.leases.values().filter(|lease| may_have_ranks(lease));
    let taken: BTreeSet<u32> = leases
        .filter_map(|lease| state.lease_fields(lease.id()).imex_channel)
        .collect();
    (FIRST_CHANNEL..count).find(|channel| !taken.contains(channel))
}
