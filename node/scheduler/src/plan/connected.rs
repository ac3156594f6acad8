//! Keeps a gang off any two nodes between which its traffic is blocked. Either node may still run it with others.

use holdfast_proto::id::NodeId;
use holdfast_proto::placement::Allocation;

use super::find_preferred;
use crate::cluster_view::ClusterView;
use crate::demand::{Demand, LeaseContext};

/// The search is exponential in the blocked paths, so the lease waits after this many subsets of nodes were too small.
const DEAD_ENDS_MAX: u32 = 16;

/// Returns `plan` if all its nodes reach each other, or else another plan whose nodes do.
pub(super) fn repair(view: &ClusterView, demand: &Demand<'_>, plan: Vec<Allocation>) -> Option<Vec<Allocation>> {
    search(view, demand, plan, &mut 0)
}

fn search(
    view: &ClusterView,
    demand: &Demand<'_>,
    plan: Vec<Allocation>,
    dead_ends: &mut u32,
) -> Option<Vec<Allocation>> {
    let (Some(LeaseContext(state, lease)), inside) = (demand.context, demand.blocked_paths(&plan)) else {
        return Some(plan);
    };
    if inside.is_empty() {
        return Some(plan);
    }
    let all = state
        .blocked_paths()
        .filter(|(_, path)| state.is_stopped_by(lease, path.blockage));
    let pairs = Vec::from_iter(all.flat_map(|(from, path)| [(from, path.node), (path.node, from)]));
    let cut_off = |node: NodeId| {
        let others = pairs
            .iter()
            .filter(|(one, other)| *one == node && view.nodes.contains_key(other));
        Vec::from_iter(others.map(|(_, other)| *other))
    };
    let ends = inside.iter().flat_map(|(from, path)| [*from, path.node]);
    let suspect = ends.max_by_key(|node| cut_off(*node).len())?;
    // Every connected plan lacks either the suspect, or all the nodes that it cannot reach.
    for excluded in [vec![suspect], cut_off(suspect)] {
        if *dead_ends == DEAD_ENDS_MAX {
            break;
        }
        let mut nodes = view.nodes.clone();
        nodes.retain(|node, _| !excluded.contains(node));
        let view = view.with(nodes);
        let Some(plan) = find_preferred(&view, None, demand) else {
            *dead_ends += 1;
            continue;
        };
        if let Some(plan) = search(&view, demand, plan, dead_ends) {
            return Some(plan);
        }
    }
    None
}
