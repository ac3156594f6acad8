//! Handles the results of active GPU health checks: which failures count, and how they change a GPU's health status
//! (its `grade`).

use holdfast_proto::check::{CheckOutcome, CheckResult, DETAIL_BYTES_MAX, RESULTS_MAX};
use holdfast_proto::device::Grade;
use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{DeviceId, NodeId};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::telemetry::HealthEdge;
use holdfast_proto::version;

use super::super::draft::Draft;
use super::super::state::{Slot, State};
use super::{fields, validate};

/// A check command may take GPUs out of service on at most `1 / FAILED_NODES_ONE_IN` of the nodes that run it, rounded
/// up.
const FAILED_NODES_ONE_IN: usize = 4;

pub(super) fn report(draft: &mut Draft, node: NodeId, reported: &[CheckResult]) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), version::ACCOUNTING, "this setting")?;
    draft.node(node)?;
    validate::within("number of check results", reported.len(), 1..=RESULTS_MAX)?;
    let mut results = draft.state().checks_on(node).to_vec();
    for mut result in reported.iter().cloned() {
        validate::within("bytes of evidence", result.detail.len(), 0..=DETAIL_BYTES_MAX)?;
        validate::text("evidence", &result.detail)?;
        let is_same = |old: &mut CheckResult| (&old.check, old.device) == (&result.check, result.device);
        let old = results.extract_if(.., is_same).next();
        result.at = Some(draft.at());
        let had_failed = old.as_ref().is_some_and(awaits_pass);
        let is_changed = |old: &CheckResult| old.revision != result.revision && result.outcome != CheckOutcome::Skipped;
        result.retest = had_failed
            && !is_excused(draft.state(), node, &result)
            && !matches!(result.outcome, CheckOutcome::Passed | CheckOutcome::Failed);
        result.passed = match old {
            // A failure may be intermittent, so it persists until an operator clears the GPU or changes the command.
            Some(old) if had_failed && !old.retest && !is_changed(&old) => {
                results.push(old);
                continue;
            }
            _ if result.outcome == CheckOutcome::Skipped => continue,
            _ if result.outcome == CheckOutcome::Passed => result.at,
            old => old
                .filter(|old| old.revision == result.revision)
                .and_then(|old| old.passed),
        };
        if !had_failed && awaits_pass(&result) && is_widespread_failure(draft.state(), node, &result) {
            let detail = format!("the command fails on too many nodes; {}", result.detail);
            result.set(CheckOutcome::Inconclusive, &detail);
        }
        results.push(result);
    }
    validate::within("number of check results", results.len(), 0..=RESULTS_MAX)?;
    results.sort_by(|left, right| (left.device, &left.check).cmp(&(right.device, &right.check)));
    // Compute this before storing the results: a hold is recognized by its reason, which derives from the old results.
    let healthy = passively_healthy(draft.state(), node);
    store(draft, node, results);
    regrade(draft, node, &healthy);
    Ok(())
}

/// Whether a GPU has failed a check command, and not passed it since.
fn awaits_pass(result: &CheckResult) -> bool {
    result.retest || (result.outcome == CheckOutcome::Failed && !result.is_kernel())
}

/// Whether a quarantined GPU of the same run explains why this one has not passed.
fn is_excused(state: &State, node: NodeId, result: &CheckResult) -> bool {
    let mut others = state.devices_of(node).filter(|slot| slot.device.id != result.device);
    result.whole_node
        && result.outcome == CheckOutcome::Inconclusive
        && others.any(|slot| slot.grade == Grade::Quarantined)
}

/// Whether a check command fails on so many nodes that the command is more likely broken than the GPU.
fn is_widespread_failure(state: &State, node: NodeId, result: &CheckResult) -> bool {
    let nodes_with = |test: &dyn Fn(&CheckResult) -> bool| -> Vec<NodeId> {
        let matches = |other: &CheckResult| other.check == result.check && test(other);
        let nodes = state.present_nodes().map(|known| known.spec.node);
        nodes.filter(|id| state.checks_on(*id).iter().any(matches)).collect()
    };
    let failed = nodes_with(&awaits_pass);
    let limit = nodes_with(&|_| true).len().div_ceil(FAILED_NODES_ONE_IN).max(1);
    !failed.contains(&node) && failed.len() >= limit
}

/// Schedules retests for a GPU that an operator clears: its kernel check and every check that it failed. A whole-node
/// check is repeated on all GPUs that failed it.
pub(super) fn clear(draft: &mut Draft, slot: &Slot, reason: &str) {
    let (state, device) = (draft.state(), slot.device.id);
    let is_in_use = slot.grade == Grade::Healthy && state.is_held(slot);
    if is_in_use || state.checks_of(device).next().is_none() {
        return;
    }
    let mut results = state.checks_on(slot.node).to_vec();
    for result in &mut results {
        let shares_run = |own: &CheckResult| own.whole_node && own.check == result.check && awaits_pass(own);
        let is_own = result.device == device;
        if (is_own && result.is_kernel())
            || (awaits_pass(result) && (is_own || state.checks_of(device).any(shares_run)))
        {
            result.set(CheckOutcome::Pending, reason);
            (result.at, result.retest) = (Some(draft.at()), !result.is_kernel());
        }
    }
    let mut others = passively_healthy(state, slot.node);
    others.retain(|other| *other != device);
    store(draft, slot.node, results);
    regrade(draft, slot.node, &others);
}

fn store(draft: &mut Draft, node: NodeId, results: Vec<CheckResult>) {
    let mut changed = Fields::default();
    changed.checks = Some(results);
    fields::set(draft, Entity::Node(node), changed);
}

/// Returns a node's GPUs that are healthy apart from holds by active checks.
pub(super) fn passively_healthy(state: &State, node: NodeId) -> Vec<DeviceId> {
    let healthy = state
        .devices_of(node)
        .filter(|slot| state.passive_grade(slot) == Grade::Healthy);
    healthy.map(|slot| slot.device.id).collect()
}

/// Applies or lifts the holds of GPUs that are otherwise healthy.
pub(super) fn regrade(draft: &mut Draft, node: NodeId, devices: &[DeviceId]) {
    for &device in devices {
        let reason = "back in service".to_owned();
        let edge = with_hold(
            draft.state(),
            HealthEdge {
                device,
                grade: Grade::Healthy,
                xid: None,
                reason,
            },
        );
        let slot = draft.state().devices.get(&device).expect("the node has this device");
        if slot.grade != edge.grade || (edge.grade != Grade::Healthy && slot.reason != edge.reason) {
            draft.emit(Event::DeviceGraded { node, edge });
        }
    }
}

/// Replaces a transition to healthy with a transition to suspect if a check holds the GPU out of service.
pub(super) fn with_hold(state: &State, edge: HealthEdge) -> HealthEdge {
    match state.check_hold(edge.device).filter(|_| edge.grade == Grade::Healthy) {
        Some(reason) => HealthEdge {
            device: edge.device,
            grade: Grade::Suspect,
            xid: None,
            reason,
        },
        None => edge,
    }
}
