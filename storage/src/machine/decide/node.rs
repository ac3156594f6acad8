//! Decides the node lifecycle (join, register, unreachable, lost, return) and its effect on leases.
//!
//! `draft.level()` is the cluster version. A returning node's `work` lists its workloads and how long each was frozen.

use holdfast_proto::command::Command;
use holdfast_proto::event::{Event, NodeWork};
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{Digest, Generation, Incarnation, Name, NodeId, TokenId};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::limits::NODE_QUIET_MS_MAX;
use holdfast_proto::node::{BootProof, NodeAddress, NodeRole, NodeSpec, NodeStatus};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::{ACCOUNTING, FLEETS};

use super::super::draft::Draft;
use super::super::state::{Lease, Node};
use super::node_lease::keep_announced_downtime;
use super::settle::{migrate, settle};
use super::{fields, removal, validate};

pub(super) fn decide(draft: &mut Draft, command: &Command, fields: &Fields) -> Result<(), Rejection> {
    match command {
        Command::AdmitNode { token, secret, spec } => admit(draft, *token, *secret, spec),
        Command::RegisterNode {
            node,
            incarnation,
            replaces,
            boot,
            address,
        } => register(draft, *node, *incarnation, *replaces, *boot, address),
        Command::MarkNodeUnreachable { node, generation } => {
            // `last_heard` is when the node last responded.
            mark_unreachable(draft, *node, *generation, fields.last_heard)
        }
        Command::MarkNodeLost { node, generation } => mark_lost(draft, *node, *generation),
        // The leader has checked the nonce. Only it knows which one it sent when it rejected the renewal.
        Command::ReturnNode {
            node,
            incarnation,
            generation,
            nonce: _,
            work,
        } => mark_returned(draft, *node, *incarnation, *generation, work),
        Command::CordonNode { node, cordoned, reason } => cordon(draft, *node, *cordoned, reason),
        Command::RemoveNode { node } => removal::remove(draft, *node, fields.accept_data_loss == Some(true)),
        // The node announces planned downtime.
        Command::QuietNode {
            node,
            incarnation,
            span,
        } => announce_downtime(draft, *node, *incarnation, *span),
        Command::ReportClockSuspect { node, offset_ms } => {
            draft.node(*node)?;
            draft.emit(Event::ClockSuspected {
                node: *node,
                offset_ms: *offset_ms,
            });
            Ok(())
        }
        _ => unreachable!("decide.rs routes node commands only"),
    }
}

/// Checks that `given` is the node's current incarnation.
pub(super) fn check_incarnation(node: &Node, given: Incarnation) -> Result<(), Rejection> {
    match node.incarnation == Some(given) {
        true => Ok(()),
        false => Err(Rejection::IncarnationStale {
            node: node.spec.node,
            given,
            present: node.incarnation,
        }),
    }
}

/// Validates a node spec. The ID must be a prefix of the key's digest, so that no node can claim another's ID.
pub(super) fn check_spec(cluster_version: u32, spec: &NodeSpec) -> Result<(), Rejection> {
    validate::name(cluster_version, "label", &spec.label)?;
    validate::name(cluster_version, "zone", &spec.zone)?;
    validate::address(&spec.address)?;
    let id_from_key = spec.key.0.first_chunk().map(|head| u64::from_be_bytes(*head));
    match id_from_key == Some(spec.node.0) {
        true => Ok(()),
        false => Err(Rejection::NodeKeyMismatch { node: spec.node }),
    }
}

fn role_name(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Replica => "replica",
        NodeRole::Worker => "worker",
        NodeRole::Witness => "witness",
    }
}

fn admit(draft: &mut Draft, token: TokenId, secret: Digest, spec: &NodeSpec) -> Result<(), Rejection> {
    let join = draft
        .state()
        .join_tokens
        .get(&token)
        .cloned()
        .ok_or(Rejection::TokenUnknown { token })?;
    if join.token.secret != secret {
        return Err(Rejection::TokenWrongSecret { token });
    }
    if join.revoked {
        return Err(Rejection::TokenRevoked { token });
    }
    let token_uses = draft.state().fleet_token(token);
    // Joining is idempotent, because a node retries if the response is lost.
    let is_retry = match draft.level() {
        ..FLEETS => join.used_by == Some(spec.node),
        _ => is_admitted(draft, spec) && (join.used_by == Some(spec.node) || join.token.expires > draft.at()),
    };
    match (join.used_by, token_uses) {
        _ if is_retry => return Ok(()),
        (Some(by), None) => return Err(Rejection::TokenUsed { token, by }),
        (_, Some((used, uses))) if used >= uses => {
            let allowed = format!("at most {uses}; create another token with `holdfast token create`");
            return Err(validate::out_of_range(
                "number of nodes joined with this token",
                used + 1,
                &allowed,
            ));
        }
        _ => {}
    }
    let expired = join.token.expires;
    if expired <= draft.at() {
        return Err(Rejection::TokenExpired { token, expired });
    }
    if join.token.role != spec.role {
        return Err(Rejection::TokenWrongRole {
            token,
            admits: role_name(join.token.role).to_owned(),
            asked: role_name(spec.role).to_owned(),
        });
    }
    check_spec(draft.level(), spec)?;
    match draft.node(spec.node) {
        Ok(_) => return Err(Rejection::NodeExists { node: spec.node }),
        Err(Rejection::NodeUnknown { .. }) => {}
        Err(removed) => return Err(removed),
    }
    check_label_unused(draft, &spec.label)?;
    draft.emit(Event::NodeJoined {
        spec: spec.clone(),
        token: Some(token),
    });
    crate::machine::disk_wait::prolong(draft, 1);
    if let Some((used, _)) = token_uses {
        let mut count = Fields::default();
        count.used = Some(used + 1);
        fields::set(draft, Entity::Token(token), count);
    }
    Ok(())
}

/// Whether this exact node has already joined. The address is ignored, because a node reports it again at every start.
fn is_admitted(draft: &Draft, spec: &NodeSpec) -> bool {
    draft.node(spec.node).is_ok_and(|node| {
        let address = spec.address.clone();
        *spec
            == NodeSpec {
                address,
                ..node.spec.clone()
            }
    })
}

fn check_label_unused(draft: &Draft, label: &Name) -> Result<(), Rejection> {
    let mut present = draft
        .state()
        .nodes
        .values()
        .filter(|node| node.status != NodeStatus::Removed);
    match present.any(|node| node.spec.label == *label) {
        true => Err(Rejection::LabelTaken { label: label.clone() }),
        false => Ok(()),
    }
}

fn register(
    draft: &mut Draft,
    node: NodeId,
    incarnation: Incarnation,
    replaces: Option<Incarnation>,
    boot: BootProof,
    address: &NodeAddress,
) -> Result<(), Rejection> {
    let node_state = draft.node(node)?;
    validate::address(address)?;
    if node_state.incarnation == Some(incarnation) {
        return Ok(());
    }
    if node_state.incarnation != replaces {
        return Err(Rejection::IncarnationStale {
            node,
            given: incarnation,
            present: node_state.incarnation,
        });
    }
    draft.emit(Event::NodeRegistered {
        node,
        incarnation,
        boot,
        address: address.clone(),
    });
    keep_announced_downtime(draft, &node_state);
    Ok(())
}

fn check_generation(node: &Node, given: Generation) -> Result<(), Rejection> {
    match node.generation == given {
        true => Ok(()),
        false => Err(Rejection::GenerationStale {
            node: node.spec.node,
            given,
            present: node.generation,
        }),
    }
}

fn status_name(status: NodeStatus) -> &'static str {
    match status {
        NodeStatus::Joined => "joined",
        NodeStatus::Ready => "ready",
        NodeStatus::Unreachable => "unreachable",
        NodeStatus::Lost => "lost",
        NodeStatus::Removed => "removed",
    }
}

/// Builds the rejection for a command that the node's status does not allow.
pub(super) fn wrong_state(node: &Node, needed: &str) -> Rejection {
    Rejection::NodeState {
        node: node.spec.node,
        status: status_name(node.status).to_owned(),
        needed: needed.to_owned(),
    }
}

/// Marks a node unreachable and suspends billing for its leases. They are not rescheduled yet, because their workloads
/// may still be running.
fn mark_unreachable(
    draft: &mut Draft,
    node: NodeId,
    generation: Generation,
    last_contact: Option<Timestamp>,
) -> Result<(), Rejection> {
    let node_state = draft.node(node)?;
    check_generation(&node_state, generation)?;
    match node_state.status {
        NodeStatus::Ready => {}
        NodeStatus::Unreachable | NodeStatus::Lost => return Ok(()),
        NodeStatus::Joined | NodeStatus::Removed => {
            return Err(wrong_state(&node_state, "only a ready node can fall silent"));
        }
    }
    if node_state.quiet_until.is_some_and(|until| until > draft.at()) {
        return Err(wrong_state(
            &node_state,
            "its silence is planned and does not count yet",
        ));
    }
    let credits = last_contact
        .filter(|_| draft.level() >= ACCOUNTING)
        .map(|last_contact| draft.state().posted_after(node, last_contact, draft.at()));
    draft.emit(Event::NodeUnreachable { node, generation });
    super::fees::post(draft, credits.unwrap_or_default());
    for lease in draft.state().leases_on(node) {
        let is_affected = |lease: &Lease| {
            let member = lease.placement.as_ref().and_then(|placement| placement.member(node));
            lease.status == LeaseStatus::Active && member.is_some_and(|member| member.may_run())
        };
        if draft.state().leases.get(&lease).is_some_and(|lease| is_affected(lease)) {
            draft.emit(Event::LeaseFrozen { lease, node });
        }
    }
    Ok(())
}

/// Marks a node lost. Its node lease has expired, so its workloads are stopped or frozen and can safely resume
/// elsewhere.
fn mark_lost(draft: &mut Draft, node: NodeId, generation: Generation) -> Result<(), Rejection> {
    let node_state = draft.node(node)?;
    check_generation(&node_state, generation)?;
    match node_state.status {
        NodeStatus::Unreachable => {}
        NodeStatus::Lost => return Ok(()),
        _ => return Err(wrong_state(&node_state, "only an unreachable node can be lost")),
    }
    draft.emit(Event::NodeLost { node, generation });
    let reason = format!("node {} is lost", node_state.spec.label);
    for lease in draft.state().leases_on(node) {
        match draft.state().leases.get(&lease).is_some_and(|lease| lease.awaits(node)) {
            true => migrate(draft, lease, &reason),
            false => settle(draft, lease),
        }
    }
    Ok(())
}

/// Marks a node ready again and resumes its workloads, except those whose new placement was committed first.
fn mark_returned(
    draft: &mut Draft,
    node: NodeId,
    incarnation: Incarnation,
    generation: Generation,
    workloads: &[NodeWork],
) -> Result<(), Rejection> {
    let node_state = draft.node(node)?;
    check_incarnation(&node_state, incarnation)?;
    check_generation(&node_state, generation)?;
    if !matches!(node_state.status, NodeStatus::Unreachable | NodeStatus::Lost) {
        return Err(wrong_state(&node_state, "only an unreachable or lost node can return"));
    }
    let mut resumed: Vec<NodeWork> = workloads
        .iter()
        .filter(|reported| is_current(draft, node, reported))
        .copied()
        .collect();
    resumed.sort();
    resumed.dedup_by_key(|reported| reported.lease);
    draft.emit(Event::NodeReturned {
        node,
        generation: generation.next(),
        work: resumed,
    });
    keep_announced_downtime(draft, &node_state);
    for lease in draft.state().leases_on(node) {
        if let Some(found) = draft.lease(lease).ok().filter(|found| can_thaw(draft, found)) {
            super::clock::resume(draft, &found, Event::LeaseThawed { lease, node });
            super::failover::clear_standby(draft, lease);
            super::attempt::activate_thawed(draft, lease);
        }
        settle(draft, lease);
    }
    Ok(())
}

/// Whether a workload that a node reports is the current epoch and attempt of a lease placed there.
fn is_current(draft: &Draft, node: NodeId, reported: &NodeWork) -> bool {
    let lease = draft.state().leases.get(&reported.lease);
    let placement = lease.and_then(|lease| lease.placement.as_ref());
    placement.is_some_and(|placement| {
        let member = placement.member(node).is_some_and(|member| !member.released);
        placement.epoch == reported.epoch && placement.attempt == reported.attempt && member
    })
}

/// Whether a frozen or migrating lease can resume in place, because every node that it waits for is ready.
fn can_thaw(draft: &Draft, lease: &Lease) -> bool {
    let waits = matches!(lease.status, LeaseStatus::Frozen | LeaseStatus::Migrating);
    // An abandoned (`given_up`) placement never resumes.
    let Some(placement) = lease
        .placement
        .as_ref()
        .filter(|placement| waits && !placement.given_up)
    else {
        return false;
    };
    placement.members.iter().all(|member| {
        let node = draft.state().nodes.get(&member.allocation.node);
        let is_ready = member.lost.is_none() && node.is_some_and(|node| node.status == NodeStatus::Ready);
        is_ready || !lease.awaits(member.allocation.node)
    })
}

fn cordon(draft: &mut Draft, node: NodeId, cordoned: bool, reason: &str) -> Result<(), Rejection> {
    draft.node(node)?;
    validate::text("reason", reason)?;
    draft.emit(Event::NodeCordoned {
        node,
        cordoned,
        reason: reason.to_owned(),
    });
    Ok(())
}

/// Records planned downtime, such as a restart. The node cannot be marked unreachable until `quiet_until`.
fn announce_downtime(draft: &mut Draft, node: NodeId, incarnation: Incarnation, span: Span) -> Result<(), Rejection> {
    let node_state = draft.node(node)?;
    check_incarnation(&node_state, incarnation)?;
    if span.0 > NODE_QUIET_MS_MAX {
        let allowed = format!("at most {}", Span(NODE_QUIET_MS_MAX));
        return Err(validate::out_of_range("quiet time", span, &allowed));
    }
    let until = draft.at().plus(span);
    draft.emit(Event::NodeQuieted { node, until });
    Ok(())
}
