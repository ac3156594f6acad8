//! `/v1/previews` and `/v1/leases/{lease}/preview`: what would come of an order or of a lease that waits, planned now.
//!
//! The one rule: nothing is granted, kept or written by asking.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_client::wire::options::{LeaseRequest, Options};
use holdfast_client::wire::preview::{Preview, PreviewMember, Removed};
use holdfast_proto::placement::Allocation;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Span;
use holdfast_scheduler::explain::{Explanation, models_of};
use holdfast_scheduler::{explain, forecast};
use holdfast_storage::machine::Right;
use holdfast_storage::machine::state::State as Machine;

use crate::Api;
use crate::auth::Caller;
use crate::command::rehearse;
use crate::order::alias::Resolved;
use crate::order::claim::{billed_plan, claim};
use crate::order::{command, conditions, fields, resources, tenant_of};
use crate::problem::Failure;
use crate::quote::{limited, powered};
use crate::read::{Reading, off_runtime};

/// Previews the placement of a request without creating a lease.
#[utoipa::path(post, path = "/v1/previews", tag = "leases", request_body = LeaseOrder,
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Placement preview", body = Preview)))]
pub async fn preview(
    api: State<Api>,
    caller: Caller,
    reading: Reading,
    order: Resolved<LeaseOrder>,
) -> Result<Response, Failure> {
    preview_with_options(api, caller, reading, order.with_default_options()).await
}

pub(crate) async fn preview_with_options(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
    Resolved(LeaseRequest { mut order, options, .. }): Resolved<LeaseRequest>,
) -> Result<Response, Failure> {
    let tenant = tenant_of(&caller, order.tenant.clone())?;
    let mounts = crate::volume::take_mounts(
        &reading.state,
        &tenant,
        reading.state.user_of(caller.token),
        &mut order,
        crate::volume::copied_root(&options),
    )?;
    claim(&reading.state, &tenant, &mut order, reading.now);
    let (plan, priority) = (billed_plan(&reading.state, order.plan), order.priority);
    let (right, length) = (Right { plan, priority }, Span(order.duration_ms));
    let (wanted, conditions) = (resources(order.clone()), conditions(&order));
    let mut fields = fields(&order);
    fields.merge(&options.fields());
    fields.merge(&mounts);
    powered(&reading.state, &wanted, &conditions)?;
    let ports = crate::link::admit(&reading.state, &tenant, &order, &options)?;
    let command = command(order, tenant.clone())
        .with_fields(ports)
        .with_fields(options.fields())
        .with_fields(mounts);
    rehearse(&api, &caller, &reading.state, command)
        .map_err(|failure| limited(&reading.state, &wanted, &conditions, failure))?;
    let whole_nodes = reading.state.check_tenancy(&tenant, &wanted, &conditions, &fields);
    if let Ok(nodes) = whole_nodes
        && reading.state.is_sandboxed_rdma(&tenant, &fields)
    {
        (fields.nodes, fields.whole_nodes) = (nodes.or(fields.nodes), Some(nodes.is_some()));
    }
    let explanation = explain::extended_order(&reading.state, &tenant, (&wanted, &conditions, &fields), right, length);
    let preview = told(&reading.state, explanation);
    let mut response = (StatusCode::OK, axum::Json(&preview)).into_response();
    reading.mark(&mut response);
    Ok(response)
}

/// Previews the placement of a queued lease and explains why it is waiting.
#[utoipa::path(get, path = "/v1/leases/{lease}/preview", tag = "leases",
    params(("lease" = String, Path, description = "Lease ID"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Current placement preview", body = Preview)))]
pub async fn of_lease(caller: Caller, reading: Reading, Path(id): Path<String>) -> Result<Response, Failure> {
    off_runtime(move || explained(&caller, &reading, &id)).await
}

fn explained(caller: &Caller, reading: &Reading, id: &str) -> Result<Response, Failure> {
    let state = &reading.state;
    let lease = caller.lease(state, id)?;
    if lease.queue_key().is_none() {
        let needed = "only a lease that waits is planned";
        let rejection = Rejection::LeaseState {
            lease: lease.id(),
            status: lease.status,
            needed: needed.to_owned(),
        };
        return Err(Failure::refused(rejection, None));
    }
    let mut preview = told(state, explain::lease(state, lease));
    if let Some(at) = forecast::start(state, reading.now, lease.id()) {
        // As the queue has it.
        preview.earliest_ms = Some(at.0);
    }
    Ok(reading.answer(&preview))
}

/// What is planned on one node; `None` when the node is gone.
pub fn member(state: &Machine, allocation: &Allocation) -> Option<PreviewMember> {
    let node = state.nodes.get(&allocation.node)?;
    Some(PreviewMember {
        node: node.spec.label.to_string(),
        zone: node.spec.zone.clone(),
        devices: u32::try_from(allocation.devices.len()).unwrap_or(u32::MAX),
        models: models_of(state, allocation),
    })
}

fn told(state: &Machine, explanation: Explanation) -> Preview {
    let removed = explanation.removed.iter().map(|(what, nodes)| Removed {
        what: (*what).to_owned(),
        nodes: *nodes,
    });
    Preview {
        fits: explanation.reason.is_none(),
        members: explanation
            .allocations
            .iter()
            .filter_map(|part| member(state, part))
            .collect(),
        reason: explanation.reason.map(|reason| reason.to_string()),
        nodes: explanation.nodes,
        removed: removed.collect(),
        largest: explanation.largest,
        earliest_ms: explanation.earliest.map(|at| at.0),
        give_way: explanation.give_way,
        before: u32::try_from(explanation.before).unwrap_or(u32::MAX),
    }
}
