//! Decides a lease's wait before a failover, and its standby nodes.

use holdfast_proto::command::CreateLease;
use holdfast_proto::failover::{WAIT_DEFAULT, WAIT_MAX};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{Epoch, LeaseId, NodeId};
use holdfast_proto::lease::{Isolation, LeaseKind, LeaseStatus, Plan};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Span;
use holdfast_proto::version::RESILIENCE;

use super::super::draft::Draft;
use super::attempt::{check_epoch, wrong_state};
use super::{fields, validate};

pub(super) fn check_wait(create: &CreateLease, wait: Span) -> Result<(), Rejection> {
    let (most, case) = match (create.kind, create.terms.isolation, create.terms.plan) {
        (LeaseKind::Service, ..) => (Span(0), "failover wait of a service"),
        (_, Isolation::Stop, _) => (Span(0), "failover wait with isolation `stop`"),
        // A lease cannot be preempted while it waits.
        (.., Plan::Spot) => (WAIT_DEFAULT, "failover wait of a spot lease"),
        _ => (WAIT_MAX, "failover wait"),
    };
    validate::within(case, wait, Span(0)..=most)
}

pub(super) fn set_standby(draft: &mut Draft, id: LeaseId, epoch: Epoch, nodes: &[NodeId]) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), RESILIENCE, "standby nodes")?;
    let lease = draft.lease(id)?;
    check_epoch(&lease, epoch)?;
    if lease.status != LeaseStatus::Migrating {
        return Err(wrong_state(
            &lease,
            "only a lease that has lost a node has standby nodes",
        ));
    }
    validate::within("number of standby nodes", nodes.len(), 0..=draft.state().nodes.len())?;
    nodes.iter().try_for_each(|node| draft.node(*node).map(drop))?;
    fields::change(draft, Entity::Lease(id), |fields| fields.standby = Some(nodes.to_vec()));
    Ok(())
}

/// Releases the standby nodes of a lease that has resumed or failed over.
pub(super) fn clear_standby(draft: &mut Draft, id: LeaseId) {
    if draft.state().lease_fields(id).standby.is_some() {
        fields::change(draft, Entity::Lease(id), |fields| fields.standby = Some(Vec::new()));
    }
}
