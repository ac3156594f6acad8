//! Decides the length of node leases, and ends their extension for announced downtime (a node's `quiet` period).

use holdfast_proto::fields::Entity;
use holdfast_proto::node_lease::NodeLeaseAction;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Timestamp;
use holdfast_proto::version::RESILIENCE;

use super::super::draft::Draft;
use super::super::state::Node;
use super::node::check_incarnation;
use super::{fields, validate};

pub(super) fn decide(draft: &mut Draft, action: NodeLeaseAction) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), RESILIENCE, "node lease settings")?;
    match action {
        NodeLeaseAction::ReportWan(node, incarnation, wan) => {
            check_incarnation(&*draft.node(node)?, incarnation)?;
            fields::change(draft, Entity::Node(node), |fields| fields.wan = Some(wan));
        }
        NodeLeaseAction::LeaveTiming(from) => {
            let state = draft.state();
            let next = state.next_lease_timing().filter(|_| state.lease_timing() == from);
            fields::change(draft, Entity::Cluster, |fields| fields.lease_timing = next);
        }
        NodeLeaseAction::Stopping(node, incarnation) => {
            check_incarnation(&*draft.node(node)?, incarnation)?;
            fields::change(draft, Entity::Node(node), |fields| fields.stopping = Some(incarnation));
        }
        NodeLeaseAction::Reconnect(node, incarnation, until) | NodeLeaseAction::EndQuiet(node, incarnation, until) => {
            let node_state = draft.node(node)?;
            check_incarnation(&node_state, incarnation)?;
            // A delayed command must not end a later announced downtime.
            if draft.state().restart_grace_end(node) != Some(until) {
                return Ok(());
            }
            let (index, ends_extension) = (draft.index(), matches!(action, NodeLeaseAction::EndQuiet(..)));
            fields::change(draft, Entity::Node(node), |fields| {
                // This daemon stayed up while the voters restarted. Billing resumes as after its own restart.
                fields.reconnected = node_state.quiet_until.and(Some(index));
                fields.extended_until = Some(if ends_extension { Timestamp(0) } else { until });
            });
        }
    }
    Ok(())
}

/// Keeps leaders honouring a returned node's announced downtime until the node has shortened its workloads' deadlines.
pub(super) fn keep_announced_downtime(draft: &mut Draft, before: &Node) {
    if draft.level() >= RESILIENCE {
        let node = Entity::Node(before.spec.node);
        fields::change(draft, node, |fields| fields.extended_until = before.quiet_until);
    }
}
