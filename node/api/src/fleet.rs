//! `/v1/health` and `/v1/maintenance`, and their metrics.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::response::Response;
use holdfast_base::exposition::{Exposition, Kind};
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::fleet::{FleetHealth, GpuHealth, MaintenanceNode, MaintenanceOrder, MaintenanceView};
use holdfast_proto::check::CheckOutcome;
use holdfast_proto::device::{DeviceKind, Grade};
use holdfast_proto::fleet::{FleetAction, HealthPolicy, MaintenanceTerms, StepPhase};
use holdfast_proto::id::DeviceId;
use holdfast_storage::machine::state::{Slot, State as Machine};

use crate::Api;
use crate::auth::Caller;
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::issue;
use crate::node::find;
use crate::problem::Failure;
use crate::read::{Reading, fresh};

/// The number of consecutive lease failures that counts against a GPU, and the risk score per failure. Tenants can
/// cause failures, so these never trigger a warning.
const FAILURES_MIN: u8 = 3;
const FAILURE_SCORE: u8 = 10;
const FAILURES_SCORE_MAX: u8 = 50;

/// Counts each GPU's consecutive failed leases, up to the most recently ended one.
fn failures_in_a_row(state: &Machine) -> BTreeMap<DeviceId, u8> {
    let mut counts: BTreeMap<DeviceId, u8> = BTreeMap::new();
    for lease in state.ended.values().filter_map(|lease| state.leases.get(lease)) {
        // Skip failed array tasks: one bug in the workload fails all of them.
        if state.task_id(lease.id()).is_some() && lease.exit_code != Some(0) {
            continue;
        }
        let Some((code, placement)) = lease.exit_code.zip(lease.placement.as_ref()) else {
            continue;
        };
        let has_failed = code != 0 && lease.end_reason() == Some(holdfast_proto::lease::EndReason::Failed);
        for device in placement
            .members
            .iter()
            .flat_map(|member| &member.allocation.devices)
            .filter(|_| has_failed || code == 0)
        {
            let count = counts.entry(*device).or_default();
            *count = if has_failed { count.saturating_add(1) } else { 0 };
        }
    }
    counts
}

fn view(state: &Machine) -> FleetHealth {
    let failures = failures_in_a_row(state);
    let row = |(node, slot): (&holdfast_proto::id::Name, &Slot)| {
        let (gpu, risk) = (slot.device.id, state.risk_of(slot.device.id));
        let (mut score, mut evidence) = risk.map(|risk| (risk.score, risk.evidence.clone())).unwrap_or_default();
        if let Some(count) = failures.get(&gpu).filter(|count| **count >= FAILURES_MIN) {
            score = score.max(count.saturating_mul(FAILURE_SCORE).min(FAILURES_SCORE_MAX));
            evidence.push(format!("its last {count} leases failed"));
        }
        if slot.grade != Grade::Healthy {
            // A health grade that stops the GPU's workloads gets the maximum risk score.
            score = if slot.grade.ends_work() {
                100
            } else {
                score.max(FAILURES_SCORE_MAX)
            };
            evidence.insert(0, slot.reason.clone());
        }
        let warned_ms = risk.and_then(|risk| risk.warned).map(|at| at.0);
        GpuHealth {
            gpu,
            model: slot.device.model.clone(),
            node: node.clone(),
            grade: slot.grade,
            score,
            warned_ms,
            evidence,
        }
    };
    let slots = state
        .present_nodes()
        .flat_map(|node| state.devices_of(node.spec.node).map(|slot| (&node.spec.label, &**slot)));
    let mut gpus: Vec<_> = slots
        .filter(|(_, slot)| slot.device.kind == DeviceKind::Gpu)
        .map(row)
        .collect();
    gpus.sort_by(|one, other| (other.score, &one.node).cmp(&(one.score, &other.node)));
    let idle = state
        .live_leases()
        .filter(|lease| state.idle_warned(lease).is_some() && state.is_idle(lease));
    FleetHealth {
        gpus,
        idle_leases: idle.map(|lease| lease.id()).collect(),
        policy: state.health_policy(),
    }
}

/// Returns each GPU's risk score with its evidence, and the idle leases.
#[utoipa::path(get, path = "/v1/health", tag = "nodes", operation_id = "fleet_health",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Risks", body = FleetHealth)))]
pub(crate) async fn health(reading: Reading) -> Response {
    reading.respond(&view(&reading.state))
}

/// Replaces the policy for GPUs at risk and for idle leases.
#[utoipa::path(put, path = "/v1/health/policy", tag = "nodes", operation_id = "set_health_policy", request_body = HealthPolicy,
    responses((status = 200, description = "Policy set", body = Applied)))]
pub(crate) async fn set_policy(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    JsonBody(policy): JsonBody<HealthPolicy>,
) -> Result<Response, Failure> {
    Ok(issue(&api, &caller, request, FleetAction::Policy(policy).into())
        .await?
        .applied())
}

fn maintenance_view(state: &Machine) -> MaintenanceView {
    let Some(run) = state.maintenance() else {
        return MaintenanceView {
            status: "none".to_owned(),
            ..MaintenanceView::default()
        };
    };
    let status = match &run.stopped {
        _ if run.is_active() => "running",
        _ if run.steps.iter().any(|step| step.phase == StepPhase::Failed) => "failed",
        Some(_) if run.steps.iter().any(|step| step.phase != StepPhase::Done) => "stopped",
        _ => "done",
    };
    let nodes = run.steps.iter().map(|step| MaintenanceNode {
        node: step.node,
        label: state
            .nodes
            .get(&step.node)
            .map(|node| node.spec.label.to_string())
            .unwrap_or_default(),
        phase: step.phase,
        waits_for: state.maintenance_waits_for(run, step).map(str::to_owned),
        since_ms: step.since.0,
    });
    MaintenanceView {
        status: status.to_owned(),
        reason: run.stopped.clone(),
        nodes: nodes.collect(),
    }
}

/// Returns the current or the last maintenance run.
#[utoipa::path(get, path = "/v1/maintenance", tag = "nodes", operation_id = "show_maintenance",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The run", body = MaintenanceView)))]
pub(crate) async fn maintenance(reading: Reading) -> Response {
    reading.respond(&maintenance_view(&reading.state))
}

/// Starts rolling maintenance: each node is drained, runs the command from its own configuration, and is checked and uncordoned.
#[utoipa::path(post, path = "/v1/maintenance", tag = "nodes", operation_id = "start_maintenance", request_body = MaintenanceOrder,
    responses((status = 200, description = "Started", body = Applied)))]
pub(crate) async fn start(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    JsonBody(order): JsonBody<MaintenanceOrder>,
) -> Result<Response, Failure> {
    // `standing` is this node's consensus status.
    let (state, leader) = (fresh(&api).await?.state, api.parts().standing.leadership().leader);
    let mut nodes = order
        .nodes
        .iter()
        .map(|name| find(&state, name))
        .collect::<Result<Vec<_>, _>>()?;
    if nodes.is_empty() {
        let mut all: Vec<_> = state.present_nodes().map(|node| &node.spec).collect();
        // Non-voters first and the leader last, to avoid needless elections.
        all.sort_by_key(|spec| {
            (
                Some(spec.node) == leader,
                state.cluster.voters.contains(&spec.node),
                &spec.label,
            )
        });
        nodes.extend(all.iter().map(|spec| spec.node));
    }
    let terms = MaintenanceTerms {
        parallel: order.parallel,
        deadline_ms: order.deadline_ms,
        timeout_ms: order.timeout_ms,
    };
    Ok(issue(&api, &caller, request, FleetAction::Start(nodes, terms).into())
        .await?
        .applied())
}

/// Stops rolling maintenance. Commands that are running finish.
#[utoipa::path(delete, path = "/v1/maintenance", tag = "nodes", operation_id = "stop_maintenance",
    responses((status = 200, description = "Stopping", body = Applied)))]
pub(crate) async fn stop(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
) -> Result<Response, Failure> {
    Ok(issue(&api, &caller, request, FleetAction::Stop.into()).await?.applied())
}

pub(crate) fn write_metrics(out: &mut Exposition, state: &Machine) {
    let (health, run) = (view(state), maintenance_view(state));
    out.family(
        "holdfast_risk_score",
        Kind::Gauge,
        "Risk score of each GPU that has one above 0, up to 100.",
    );
    for gpu in health.gpus.iter().filter(|gpu| gpu.score > 0) {
        out.sample(&[("gpu", &gpu.gpu.to_string()), ("node", gpu.node.as_str())], gpu.score);
    }
    out.family(
        "holdfast_gpu_checks",
        Kind::Gauge,
        "Active checks whose latest run on a GPU did not pass.",
    );
    for (name, outcome) in [
        ("failed", CheckOutcome::Failed),
        ("inconclusive", CheckOutcome::Inconclusive),
    ] {
        let results = state.present_nodes().flat_map(|node| state.checks_on(node.spec.node));
        out.sample(
            &[("outcome", name)],
            results.filter(|result| result.outcome == outcome).count(),
        );
    }
    let warned = health.gpus.iter().filter(|gpu| gpu.warned_ms.is_some()).count();
    out.gauge(
        "holdfast_risk_warnings",
        "GPUs with a trend that crosses a limit within 48 hours.",
        warned,
    );
    out.gauge(
        "holdfast_idle_leases",
        "Leases that have been warned that they are idle.",
        health.idle_leases.len(),
    );
    out.family(
        "holdfast_maintenance_nodes",
        Kind::Gauge,
        "Nodes of the current or last maintenance run, by phase.",
    );
    use StepPhase::{Done, Draining, Failed, Running, Waiting};
    for (name, phase) in [
        ("waiting", Waiting),
        ("draining", Draining),
        ("running", Running),
        ("done", Done),
        ("failed", Failed),
    ] {
        // Uncordoning a failed node is how an operator says that it is repaired.
        let is_unresolved = |node: &&MaintenanceNode| phase != Failed || state.drains.contains_key(&node.node);
        out.sample(
            &[("phase", name)],
            run.nodes
                .iter()
                .filter(|node| node.phase == phase)
                .filter(is_unresolved)
                .count(),
        );
    }
}
