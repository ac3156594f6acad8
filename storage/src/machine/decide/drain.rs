//! Handles node drains: starting one, evicting leases and finishing.
//!
//! The scheduler chooses which leases to evict and when, within the operator's deadline. A node is drained only once
//! every rank on it is confirmed to have exited.

use holdfast_proto::command::Command;
use holdfast_proto::condition::LEVEL;
use holdfast_proto::event::Event;
use holdfast_proto::id::{Epoch, LeaseId, NodeId};
use holdfast_proto::limits::DRAIN_MS_MAX;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Span;

use super::super::draft::Draft;
use super::super::state::Drain;
use super::attempt::{check_epoch, wrong_state};
use super::settle::migrate;
use super::validate;

pub(super) fn decide(draft: &mut Draft, command: &Command) -> Result<(), Rejection> {
    match command {
        Command::DrainNode { node, span, reason } => begin(draft, *node, *span, reason),
        Command::EvictLease { lease, epoch, node } => evict(draft, *lease, *epoch, *node),
        Command::FinishDrain { node } => finish(draft, *node),
        _ => unreachable!("decide.rs routes drain commands only"),
    }
}

/// Starts a drain, or changes the deadline of one in progress.
pub(super) fn begin(draft: &mut Draft, node: NodeId, span: Span, reason: &str) -> Result<(), Rejection> {
    draft.node(node)?;
    validate::text("reason", reason)?;
    validate::cluster_version(draft.state().cluster.level, LEVEL, "drain")?;
    if span.0 > DRAIN_MS_MAX {
        let allowed = format!("at most {}", Span(DRAIN_MS_MAX));
        return Err(validate::out_of_range("deadline", span, &allowed));
    }
    draft.emit(Event::NodeCordoned {
        node,
        cordoned: true,
        reason: reason.to_owned(),
    });
    draft.emit(Event::NodeDraining {
        node,
        until: draft.at().plus(span),
    });
    Ok(())
}

fn draining(draft: &Draft, node: NodeId) -> Result<Drain, Rejection> {
    draft.node(node)?;
    let drain = draft.state().drains.get(&node).filter(|drain| drain.drained.is_none());
    drain.copied().ok_or(Rejection::NodeState {
        node,
        status: "not being drained".to_owned(),
        needed: "an operator begins that".to_owned(),
    })
}

/// Evicts a lease with a rank on a draining node. The lease is placed again once that rank's exit is confirmed.
fn evict(draft: &mut Draft, id: LeaseId, epoch: Epoch, node: NodeId) -> Result<(), Rejection> {
    draining(draft, node)?;
    let lease = draft.lease(id)?;
    check_epoch(&lease, epoch)?;
    let member = lease.placement.as_ref().and_then(|placement| placement.member(node));
    if member.is_none_or(|member| member.released) {
        return Err(Rejection::NotAMember { lease: id, node });
    }
    if !lease.keeps_placement() {
        return Err(wrong_state(&lease, "only a lease that stays is sent away"));
    }
    let label = draft.node(node)?.spec.label.clone();
    draft.emit(Event::LeaseEvicted { lease: id, epoch, node });
    migrate(draft, id, &format!("node {label} is drained"));
    Ok(())
}

fn finish(draft: &mut Draft, node: NodeId) -> Result<(), Rejection> {
    let known = draft.node(node)?;
    draining(draft, node)?;
    let leases = draft.state().leases_on(node);
    if let Some(first) = leases.first() {
        return Err(Rejection::NodeInUse {
            node: known.spec.node,
            holds: format!("runs {first}"),
            next: "it is drained when that has ended there".to_owned(),
        });
    }
    draft.emit(Event::NodeDrained { node });
    Ok(())
}
