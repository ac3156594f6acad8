//! Derives this node's assignments from the applied state.
//!
//! This is the only place that maps a placement to a [`PlacementStatus`], so the reconciler and the state machine agree on it.

use std::sync::Arc;

use holdfast_proto::event::LeaseRequested;
use holdfast_proto::id::NodeId;
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::limits::DEVICE_MILLI;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::{Lease, Run};
use holdfast_storage::machine::view;

use crate::assignment::{Assignment, Assignments, GpuFraction, PlacementStatus, RankSpec, RankStatus, RunKey};
use crate::supervisor::{checkpoint_path, expiry_signal};

/// Returns a node's assignments. `runs` are the runs that have a directory on it.
pub fn assignments(state: &State, node: NodeId, runs: &[RunKey]) -> Assignments {
    let assigned = state.assignments(node);
    let members = assigned
        .iter()
        .map(|entry| ((entry.lease.id(), entry.placement.epoch), assignment(state, entry)))
        .collect();
    let remembered = runs
        .iter()
        .map(|run| run.lease)
        .filter(|lease| state.leases.get(lease).is_some())
        .collect();
    Assignments { members, remembered }
}

fn assignment(state: &State, assigned: &view::Assignment<'_>) -> Assignment {
    let view::Assignment {
        lease,
        placement,
        member,
        ..
    } = assigned;
    let run = match &member.run {
        Run::Idle => RankStatus::Idle,
        Run::Accepted(incarnation) => RankStatus::Accepted(*incarnation),
        Run::Started(_) => RankStatus::Started,
        Run::Exited(_) => RankStatus::Exited,
    };
    let members: Vec<NodeId> = placement.members.iter().map(|member| member.allocation.node).collect();
    let first_rank_node = members.first().and_then(|node| state.nodes.get(node));
    Assignment {
        token: placement.token,
        standing: placement_status(assigned, run),
        attempt: placement.attempt,
        run,
        prepared: member.prepared,
        lost: member.lost.is_some(),
        work: Arc::new(RankSpec {
            requested: requested(state, lease, member.allocation.node),
            allocation: state.with_limits(lease.id(), &member.allocation),
            members,
            leader_host: first_rank_node
                .map(|node| node.spec.address.host.clone())
                .unwrap_or_default(),
            restore: placement.restore.clone(),
            gang_devices: placement.devices(),
            part: gpu_fraction(state, assigned),
        }),
    }
}

/// The request, with the variables that follow from its optional fields ahead of the tenant's own.
fn requested(state: &State, lease: &Lease, node: NodeId) -> Arc<LeaseRequested> {
    let fields = state.lease_fields(lease.id());
    let mut defaults = Vec::new();
    defaults.extend(fields.master_port.map(|port| ("MASTER_PORT", port.to_string())));
    defaults.extend(
        fields
            .checkpoint_dir
            .clone()
            .map(|path| (checkpoint_path::VARIABLE, path)),
    );
    let warning = fields.expiry_signal.map(expiry_signal::encode);
    defaults.extend(warning.map(|value| (expiry_signal::VARIABLE, value)));
    if let Some(fabric) = state.fabric_of(node).filter(|_| fields.rdma == Some(true)) {
        let ports: Vec<_> = fabric
            .ports
            .iter()
            .map(|port| format!("{}:{}", port.device, port.port))
            .collect();
        // Without `=`, NCCL matches prefixes, and mlx5_1 would include mlx5_10. It pairs GPUs with adapters itself.
        defaults.extend([
            ("NCCL_IB_HCA", format!("={}", ports.join(","))),
            ("NCCL_IB_DISABLE", "0".to_owned()),
        ]);
    }
    let mut requested = Arc::clone(&lease.requested);
    let grace = state.granted_grace(lease);
    if grace < requested.terms.grace {
        Arc::make_mut(&mut requested).terms.grace = grace;
    }
    for (name, value) in defaults {
        Arc::make_mut(&mut requested)
            .workload
            .environment
            .insert(0, (name.to_owned(), value));
    }
    requested
}

/// Returns the rank's fractional GPU, or `None` if it has whole GPUs.
fn gpu_fraction(state: &State, assigned: &view::Assignment<'_>) -> Option<GpuFraction> {
    let milli = Some(state.milli_of(assigned.lease.id())).filter(|milli| *milli < DEVICE_MILLI)?;
    let device = assigned.member.allocation.devices.first()?;
    let total_mib = state.devices.get(device).map_or(0, |slot| slot.device.memory_mib);
    let memory_mib = u64::from(total_mib) * u64::from(milli) / u64::from(DEVICE_MILLI);
    Some(GpuFraction {
        milli,
        memory_mib: u32::try_from(memory_mib).unwrap_or(total_mib),
    })
}

fn placement_status(assigned: &view::Assignment<'_>, run: RankStatus) -> PlacementStatus {
    let view::Assignment { lease, placement, .. } = assigned;
    if placement.epoch != lease.epoch {
        return PlacementStatus::Replaced;
    }
    // An abandoned (`given_up`) placement never starts again.
    if lease.end_reason().is_some() || placement.given_up {
        return PlacementStatus::Ending;
    }
    match run {
        // The attempt is over, but this rank has yet to exit. Whether it is retried here is decided afterwards.
        RankStatus::Accepted(_) | RankStatus::Started if placement.over => PlacementStatus::Waiting,
        RankStatus::Accepted(_) | RankStatus::Started => PlacementStatus::Current,
        // An attempt can fail before it is accepted, so only the lease status shows whether another is expected.
        RankStatus::Idle | RankStatus::Exited if lease.status == LeaseStatus::Placed => PlacementStatus::Waiting,
        RankStatus::Idle | RankStatus::Exited => PlacementStatus::Current,
    }
}

released_names!(assigned);

#[cfg(test)]
mod tests;
