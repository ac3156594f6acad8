//! Decides the removal of a node. A removed node is disconnected, so a voter is demoted first, while it still counts
//! towards the quorum.

use holdfast_proto::event::Event;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::NodeId;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Span;
use holdfast_proto::version::{ACCOUNTING, RESILIENCE};

use super::super::draft::Draft;
use super::settle::migrate;
use super::{fields, validate};

/// If the removal does not follow within this time, the node may vote again.
const REMOVAL_TIMEOUT: Span = Span(60_000);

/// Cordons a voter that is otherwise removable, and marks it for the leader to demote.
pub(super) fn demote(draft: &mut Draft, node: NodeId, accept_data_loss: bool) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), RESILIENCE, "removing a voter")?;
    let node_state = draft.node(node)?;
    if draft.state().successors().all(|other| other == node) {
        let next = "no other node can take its vote, so join, start or uncordon one that is not a worker";
        return Err(in_use(node, "votes", next));
    }
    check_unused(draft, node, accept_data_loss)?;
    if node_state.cordoned.is_none() {
        draft.emit(Event::NodeCordoned {
            node,
            cordoned: true,
            reason: "for removal".to_owned(),
        });
    }
    let until = draft.at().plus(REMOVAL_TIMEOUT);
    fields::change(draft, Entity::Node(node), |fields| fields.leaving_until = Some(until));
    Ok(())
}

/// Removes a node permanently. Leases that were waiting for it to return migrate.
pub(super) fn remove(draft: &mut Draft, node: NodeId, accept_data_loss: bool) -> Result<(), Rejection> {
    let node_state = draft.node(node)?;
    if draft.state().cluster.voters.contains(&node) {
        return Err(in_use(node, "votes", "let another node vote in its place first"));
    }
    check_unused(draft, node, accept_data_loss)?;
    let leases = draft.state().leases_on(node);
    draft.emit(Event::NodeRemoved { node });
    for lease in leases {
        migrate(draft, lease, &format!("node {} was removed", node_state.spec.label));
    }
    Ok(())
}

fn check_unused(draft: &Draft, node: NodeId, accept_data_loss: bool) -> Result<(), Rejection> {
    let state = draft.state();
    let leases = state.leases_on(node);
    if !leases.is_empty() && state.status_of(node) != NodeStatus::Lost {
        let named: Vec<String> = leases.iter().take(8).map(ToString::to_string).collect();
        let holds = format!("runs {}", named.join(", "));
        return Err(in_use(node, &holds, "release its leases or let them end first"));
    }
    if draft.level() >= ACCOUNTING && !accept_data_loss {
        state.check_replicas(node)?;
    }
    if state.may_inherit_vote(node) {
        let next = "try again when the vote has moved";
        return Err(in_use(node, "stands by to replace a voter", next));
    }
    Ok(())
}

/// Builds a rejection. `holds` says what the node is doing, and `next` is the advice for the operator.
fn in_use(node: NodeId, holds: &str, next: &str) -> Rejection {
    let (holds, next) = (holds.to_owned(), next.to_owned());
    Rejection::NodeInUse { node, holds, next }
}
