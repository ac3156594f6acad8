//! `/v1/gpus`: devices, their health grades and their leases.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::node::{CheckView, GpuList, GpuView, GradeOrder, PartView};
use holdfast_proto::command::Command;
use holdfast_proto::id::{DeviceId, LeaseId};
use holdfast_proto::telemetry::HealthEdge;
use holdfast_storage::machine::state::{Sharer, Slot, State as Machine};

use crate::Api;
use crate::auth::Caller;
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::issue;
use crate::peer::CheckLog;
use crate::problem::Failure;
use crate::read::Reading;

/// Lists GPUs. Details of other tenants' leases are hidden.
#[utoipa::path(get, path = "/v1/gpus", tag = "nodes",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Devices", body = GpuList)))]
pub async fn list(caller: Caller, reading: Reading) -> Result<Response, Failure> {
    let state = &reading.state;
    let mut gpus: Vec<GpuView> = state.devices.values().map(|slot| view(state, slot, &caller)).collect();
    gpus.sort_by(|left, right| (&left.label, left.id).cmp(&(&right.label, right.id)));
    Ok(reading.respond(&GpuList { gpus }))
}

/// Sets a GPU's health grade, taking it out of service or returning it to service.
///
/// A GPU that is set to `healthy` is `suspect` until it has passed the kernel check, and any check that it had failed.
#[utoipa::path(post, path = "/v1/gpus/{gpu}/grade", tag = "nodes", request_body = GradeOrder,
    params(("gpu" = String, Path, description = "GPU UUID")),
    responses((status = 200, description = "Health grade updated", body = Applied)))]
pub async fn grade(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(id): Path<String>,
    JsonBody(body): JsonBody<GradeOrder>,
) -> Result<Response, Failure> {
    let device: DeviceId = id.parse()?;
    let state = api.parts().committed.state();
    let slot = state.devices.get(&device).ok_or_else(|| {
        Failure::new(
            StatusCode::NOT_FOUND,
            "device-unknown",
            format!("device {device} not found; list devices with `holdfast gpu list`"),
        )
    })?;
    let edge = HealthEdge {
        device,
        grade: body.grade,
        xid: None,
        reason: body.reason,
    };
    Ok(
        issue(&api, &caller, request, Command::GradeDevice { node: slot.node, edge })
            .await?
            .applied(),
    )
}

/// Returns the latest result of an active check on a GPU, with its output.
#[utoipa::path(get, path = "/v1/gpus/{gpu}/checks/{name}", tag = "nodes",
    params(("gpu" = String, Path, description = "GPU UUID"), ("name" = String, Path, description = "Check name")),
    responses((status = 200, description = "The result", body = CheckView)))]
pub(crate) async fn check(
    State(api): State<Api>,
    reading: Reading,
    Path((id, name)): Path<(String, String)>,
) -> Result<Response, Failure> {
    let log = CheckLog {
        gpu: id.parse()?,
        check: name.parse()?,
    };
    let result = reading
        .state
        .checks_of(log.gpu)
        .find(|result| result.check == log.check);
    let (result, slot) = result.zip(reading.state.devices.get(&log.gpu)).ok_or_else(|| {
        let detail = format!(
            "{} has no result of the check `{}`; see `holdfast check list`",
            log.gpu, log.check
        );
        Failure::new(StatusCode::NOT_FOUND, "check-unknown", detail)
    })?;
    let mut view = CheckView::from(result);
    view.output = log
        .fetch(&api, slot.node)
        .await
        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    Ok(reading.respond(&view))
}

/// Returns a device's API representation, without the leases that `caller` may not see.
pub fn view(state: &Machine, slot: &Slot, caller: &Caller) -> GpuView {
    let node = state.nodes.get(&slot.node);
    let sees = |lease: &LeaseId| {
        let lease = state.leases.get(lease);
        lease.is_some_and(|lease| caller.sees_lease(state, &lease.requested.tenant, lease.id()))
    };
    let part = |sharer: &Sharer| PartView {
        milli: sharer.milli,
        lease: Some(sharer.lease).filter(sees),
    };
    let holder = slot.holder.map(|holder| holder.lease);
    let details = state.gpu_details(slot.device.id);
    GpuView {
        id: slot.device.id,
        kind: slot.device.kind,
        model: slot.device.model.clone(),
        memory_mib: slot.device.memory_mib,
        node: slot.node,
        label: node.map(|node| node.spec.label.to_string()).unwrap_or_default(),
        zone: node.map(|node| node.spec.zone.to_string()).unwrap_or_default(),
        grade: slot.grade,
        since_ms: slot.since.0,
        reason: slot.reason.clone(),
        xid: slot.xid,
        leased: state.is_held(slot),
        lease: holder.filter(sees),
        parts: state.sharers(slot.device.id).iter().map(part).collect(),
        uuid: details.map(|details| details.uuid()),
        island: slot.device.island,
        numa: slot.device.numa,
        details: details.cloned(),
        checks: state.checks_of(slot.device.id).map(CheckView::from).collect(),
    }
}
