//! `/v1/previews` and `/v1/leases/{lease}/preview`: dry-run scheduling of a request or a queued lease.
//!
//! A preview reserves nothing and writes nothing to the log.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use holdfast_client::history::wording;
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_client::wire::options::LeaseRequest;
use holdfast_client::wire::preview::{Preview, PreviewMember, Removed};
use holdfast_proto::id::LeaseId;
use holdfast_proto::placement::Allocation;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Span;
use holdfast_scheduler::explain::{Explanation, models_of};
use holdfast_scheduler::{explain, forecast, gates};
use holdfast_storage::machine::Precedence;
use holdfast_storage::machine::gate::{Room, Step, Wait};
use holdfast_storage::machine::state::{Lease, State as Machine};

use crate::auth::{Caller, tenant_of};
use crate::command::simulate;
use crate::order::alias::Resolved;
use crate::order::claim::{billed_plan, claim_with};
use crate::order::plan::{self, Planned};
use crate::order::{command, conditions, fields, resources};
use crate::problem::Failure;
use crate::quote::{check_rack_power, explain_constraints};
use crate::read::{Reading, off_runtime};
use crate::{Api, array, gate};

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
    preview_with_options(api, caller, reading, Planned(order.with_default_options(), true)).await
}

pub(crate) async fn preview_with_options(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
    Planned(LeaseRequest { mut order, options, .. }, names_plan): Planned<LeaseRequest>,
) -> Result<Response, Failure> {
    let caller = caller.in_project(options.project.as_ref())?;
    let tenant = tenant_of(&caller, order.tenant.clone())?;
    let mut option_fields = gate::admit(&api, &caller, None, &tenant, &options).await?;
    option_fields.merge(&plan::fields(&reading.state, &order, names_plan));
    let mounts = crate::volume::take_mounts(
        &reading.state,
        &tenant,
        reading.state.user_of(caller.token),
        &mut order,
        crate::volume::copied_root(&options),
    )?;
    claim_with(&reading.state, &tenant, &mut order, &option_fields, reading.now);
    let (plan, priority) = (billed_plan(&reading.state, order.plan), order.priority);
    let (precedence, duration) = (Precedence { plan, priority }, Span(order.duration_ms));
    let (resource_request, conditions) = (resources(order.clone()), conditions(&order));
    let mut fields = fields(&order);
    fields.merge(&option_fields);
    fields.merge(&mounts);
    check_rack_power(&reading.state, &resource_request, &conditions)?;
    let ports = crate::link::admit(&reading.state, &tenant, &order, &options)?;
    let command = command(order, tenant.clone())
        .with_fields(ports)
        .with_fields(option_fields)
        .with_fields(mounts);
    let after = simulate(&api, &caller, &reading.state, command)
        .map_err(|failure| explain_constraints(&reading.state, &resource_request, &conditions, failure))?;
    let whole_nodes = reading
        .state
        .check_tenancy(&tenant, &resource_request, &conditions, &fields);
    if let Ok(nodes) = whole_nodes
        && reading.state.is_sandboxed_rdma(&tenant, &fields)
    {
        (fields.nodes, fields.whole_nodes) = (nodes.or(fields.nodes), Some(nodes.is_some()));
    }
    let after = after.state();
    let lease = after.leases.get(&LeaseId::from_index(reading.state.applied.index + 1));
    // They may include a home directory.
    fields.mounts = lease.map_or(fields.mounts, |lease| after.lease_fields(lease.id()).mounts.clone());
    // Only a lease has a share of the guarantee.
    let explanation = match lease.filter(|lease| after.is_guaranteed(lease) || after.refuses_to_borrow(lease)) {
        Some(lease) if after.gate(lease).is_none() => explain::lease(after, lease),
        _ => {
            let request = (&resource_request, &conditions[..], &fields);
            explain::new_lease_with_fields(&reading.state, &tenant, request, precedence, duration)
        }
    };
    let mut preview = to_preview(&reading.state, explanation);
    if let Some(lease) = lease {
        apply_gate(after, lease, &mut preview);
    }
    let mut response = (StatusCode::OK, axum::Json(&preview)).into_response();
    reading.add_headers(&mut response);
    Ok(response)
}

/// Previews the placement of a queued lease and explains why it is waiting.
#[utoipa::path(get, path = "/v1/leases/{lease}/preview", tag = "leases",
    params(("lease" = String, Path, description = "Lease ID"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Current placement preview", body = Preview)))]
pub async fn of_lease(caller: Caller, reading: Reading, Path(id): Path<String>) -> Result<Response, Failure> {
    off_runtime(move || preview_lease(&caller, &reading, &id)).await
}

fn preview_lease(caller: &Caller, reading: &Reading, id: &str) -> Result<Response, Failure> {
    let state = &reading.state;
    let lease = match array::find(state, caller, id.parse()?) {
        Ok(array) => {
            let queued = array::view::live_tasks(state, array).find(|task| task.queue_key().is_some());
            queued.map_or_else(|| caller.lease(state, &array.run().to_string()), Ok)?
        }
        Err(_) => caller.lease(state, id)?,
    };
    if lease.queue_key().is_none() {
        let needed = "only a queued lease can be planned";
        let rejection = Rejection::LeaseState {
            lease: lease.id(),
            status: lease.status,
            needed: needed.to_owned(),
        };
        return Err(Failure::rejected(rejection, None));
    }
    if state.gate(lease).is_some() {
        return Ok(reading.respond(&of_gated(state, lease)));
    }
    let mut preview = to_preview(state, explain::lease(state, lease));
    if let Some(at) = forecast::start(state, reading.now, lease.id()) {
        // Report the same start time as `/v1/queue`.
        preview.earliest_ms = Some(at.0);
    }
    Ok(reading.respond(&preview))
}

/// A gated lease (held back by dependencies, its array or quota) is not queued yet, so it is planned as a new request.
fn of_gated(state: &Machine, lease: &Lease) -> Preview {
    let (id, requested) = (lease.id(), &lease.requested);
    let (plan, priority) = (requested.terms.plan, requested.terms.priority);
    let request = (&requested.request, state.conditions_of(id), state.lease_fields(id));
    let explanation = explain::new_lease_with_fields(
        state,
        &requested.tenant,
        request,
        Precedence { plan, priority },
        lease.duration,
    );
    let mut preview = to_preview(state, explanation);
    apply_gate(state, lease, &mut preview);
    preview
}

/// If the lease's gate blocks it, replaces the planned placement with the reason.
fn apply_gate(state: &Machine, lease: &Lease, preview: &mut Preview) {
    let step = state
        .gate(lease)
        .and_then(|_| state.gate_step(lease, &Room::of(state, &lease.requested.tenant), 0));
    let all_tasks_started = || state.array(lease.id()).is_some_and(|array| array.unstarted() == 0);
    let reason = match step {
        None => return,
        Some(Step::End(_, Some(failure))) => failure.to_string(),
        _ if let Some(reason) = gates::reason(state, lease) => wording::reason(&reason),
        Some(Step::Admit | Step::Spawn(_)) => return,
        Some(Step::End(..)) => "the array is ending".to_owned(),
        Some(Step::Wait(Wait::Tasks)) if all_tasks_started() => "all of its tasks have started".to_owned(),
        Some(Step::Wait(Wait::Tasks)) => "the array is at its limit of running tasks".to_owned(),
        Some(Step::Wait(Wait::Volume(name))) => format!("volume {name} is being written or saved"),
        Some(Step::Wait(Wait::Account(cause))) => cause.to_string(),
        Some(Step::Wait(Wait::Reservation)) => "its reservation has not started".to_owned(),
        Some(Step::Wait(_)) => "it would exceed the quota".to_owned(),
    };
    (preview.fits, preview.reason, preview.earliest_ms) = (false, Some(reason), None);
    // `give_way` counts the leases to preempt, and `before` those ahead in the queue.
    (preview.members, preview.give_way, preview.before) = (Vec::new(), 0, 0);
}

/// Builds the view of an allocation, or `None` if its node is unknown.
pub fn member(state: &Machine, allocation: &Allocation) -> Option<PreviewMember> {
    let node = state.nodes.get(&allocation.node)?;
    Some(PreviewMember {
        node: node.spec.label.to_string(),
        zone: node.spec.zone.clone(),
        devices: u32::try_from(allocation.devices.len()).unwrap_or(u32::MAX),
        models: models_of(state, allocation),
    })
}

fn to_preview(state: &Machine, explanation: Explanation) -> Preview {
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
        reason: explanation.reason.map(|reason| reason.describe(state)),
        nodes: explanation.nodes,
        removed: removed.collect(),
        largest: explanation.largest,
        earliest_ms: explanation.earliest.map(|at| at.0),
        give_way: explanation.give_way,
        before: u32::try_from(explanation.before).unwrap_or(u32::MAX),
    }
}
