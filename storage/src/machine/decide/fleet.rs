//! Handles nodes' reports of at-risk GPUs and idle leases, raises warnings and applies the health policy.

use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::fleet::{EVIDENCE_MAX, FleetAction, HealthPolicy, HealthWarning, NodeHealth, WarningKind};
use holdfast_proto::id::{DeviceId, LeaseId, NodeId};
use holdfast_proto::lease::EndReason;
use holdfast_proto::limits::NODE_DEVICES_MAX;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version;

use super::super::draft::Draft;
use super::attempt::{check_epoch, wrong_state};
use super::settle::{abandon, end};
use super::{fields, maintenance, stall, validate};

/// Maximum number of idle leases in a report; far more than one node runs.
const IDLE_LEASES_MAX: usize = 10_000;

pub(super) fn decide(draft: &mut Draft, action: &FleetAction) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), version::FLEET_HEALTH, "fleet health")?;
    match action {
        FleetAction::Policy(policy) => set_policy(draft, *policy),
        FleetAction::Report(node, health) => report(draft, *node, health),
        FleetAction::ReportQuiet(node, stalled_ranks) => stall::report(draft, *node, stalled_ranks),
        FleetAction::Evacuate(id, epoch) => {
            let lease = draft.lease(*id)?;
            check_epoch(&lease, *epoch)?;
            let device = draft
                .state()
                .evacuates(&lease)
                .ok_or_else(|| wrong_state(&lease, "it need not leave its GPUs"))?;
            abandon(draft, &lease, &format!("{device} is at risk of failing"));
            Ok(())
        }
        FleetAction::ReleaseIdle(id) => {
            let lease = draft.lease(*id)?;
            if !draft.state().is_idle_too_long(&lease, draft.at()) {
                return Err(wrong_state(&lease, "it has not been idle for long enough"));
            }
            let node = lease.nodes().next().expect("an active lease has a node");
            warn_idle(draft, node, *id, "its GPUs stayed idle, so it is released".to_owned());
            end(draft, *id, EndReason::Released);
            Ok(())
        }
        FleetAction::Start(nodes, terms) => maintenance::start(draft, nodes, terms),
        FleetAction::Stop => maintenance::stop(draft),
        FleetAction::Advance => maintenance::advance(draft),
        FleetAction::Finish(node, run, problem) => maintenance::finish(draft, *node, *run, problem.as_deref()),
    }
}

fn set_policy(draft: &mut Draft, policy: HealthPolicy) -> Result<(), Rejection> {
    for ms in policy.idle_warn_ms.into_iter().chain(policy.idle_release_ms) {
        validate::within("idle time", Span(ms), Span::seconds(1)..=Span::seconds(30 * 86_400))?;
    }
    if policy.idle_warn_ms.is_none() && policy.idle_release_ms.is_some() {
        return Err(validate::out_of_range(
            "the idle warning",
            "off",
            "set before idle leases can be released",
        ));
    }
    let mut changed = Fields::default();
    changed.health_policy = Some(Box::new(policy));
    fields::set(draft, Entity::Cluster, changed);
    Ok(())
}

fn store(draft: &mut Draft, node: NodeId, health: NodeHealth) {
    let mut changed = Fields::default();
    changed.health = Some(Box::new(health));
    fields::set(draft, Entity::Node(node), changed);
}

/// Clears the failure risk of a GPU that an operator has returned to service.
pub(super) fn clear(draft: &mut Draft, node: NodeId, device: DeviceId) {
    if let Some(mut health) = draft.state().health_of(node).cloned() {
        health.risks.retain(|risk| risk.device != device);
        store(draft, node, health);
    }
}

fn warn_idle(draft: &mut Draft, node: NodeId, lease: LeaseId, text: String) {
    let (kind, lease) = (WarningKind::IdleLease, Some(lease));
    draft.emit(Event::HealthWarned(Box::new(HealthWarning {
        kind,
        node,
        device: None,
        lease,
        text,
    })));
}

fn report(draft: &mut Draft, node: NodeId, health: &NodeHealth) -> Result<(), Rejection> {
    draft.node(node)?;
    validate::within("number of risks", health.risks.len(), 0..=NODE_DEVICES_MAX)?;
    validate::within("number of idle leases", health.idle.len(), 0..=IDLE_LEASES_MAX)?;
    let mut warnings = Vec::new();
    for risk in &health.risks {
        if draft
            .state()
            .devices
            .get(&risk.device)
            .is_none_or(|slot| slot.node != node)
        {
            return Err(validate::out_of_range("device", risk.device, "one of this node"));
        }
        validate::within("score", risk.score, 0..=100)?;
        validate::within("number of reasons", risk.evidence.len(), 1..=EVIDENCE_MAX)?;
        risk.evidence
            .iter()
            .try_for_each(|text| validate::text("evidence", text))?;
        if risk.warned.is_some()
            && draft
                .state()
                .risk_of(risk.device)
                .is_none_or(|known| known.warned.is_none())
        {
            let (kind, device, text) = (WarningKind::GpuRisk, Some(risk.device), risk.evidence[0].clone());
            warnings.push(HealthWarning {
                kind,
                node,
                device,
                lease: None,
                text,
            });
        }
    }
    store(draft, node, health.clone());
    warnings
        .into_iter()
        .for_each(|warning| draft.emit(Event::HealthWarned(Box::new(warning))));
    for id in draft.state().leases_on(node) {
        let (lease, policy, mut changed) = (draft.lease(id)?, draft.state().health_policy(), Fields::default());
        match (draft.state().is_idle(&lease), draft.state().idle_warned(&lease)) {
            (true, None) => {
                let next = policy
                    .idle_release_ms
                    .map(|ms| format!("; it is released in {} unless it uses them", Span(ms)));
                let idle = Span(policy.idle_warn_ms.unwrap_or(0));
                warn_idle(
                    draft,
                    node,
                    id,
                    format!("its GPUs have been idle for {idle}{}", next.unwrap_or_default()),
                );
                changed.idle_warned = Some(draft.at());
            }
            // A zero timestamp clears the warning.
            (false, Some(_)) => changed.idle_warned = Some(Timestamp(0)),
            _ => continue,
        }
        fields::set(draft, Entity::Lease(id), changed);
    }
    Ok(())
}
