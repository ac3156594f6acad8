//! `/v1/leases`: create, read, renew, resize, migrate and release leases.

mod charge;
pub(crate) mod list;
mod outage;

use std::collections::BTreeMap;

use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse, Response};
use holdfast_client::history::{memory_advice, sentence_naming, wording};
use holdfast_client::wire::checkpoint::Migration;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::event::{HistoryLine, HistoryWithOutages};
use holdfast_client::wire::goodput::StallView;
use holdfast_client::wire::lease::{
    LeaseAccepted, LeaseList, LeaseOrder, LeaseRenewal, LeaseSize, LeaseView, MemberView,
};
use holdfast_client::wire::options::LeaseRequest;
use holdfast_client::wire::pricing::NextRate;
use holdfast_proto::command::Command;
use holdfast_proto::device::DeviceKind;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{Cursor, DeviceId, LeaseId};
use holdfast_proto::lease::Plan;
use holdfast_proto::limits::DEVICE_MILLI;
use holdfast_proto::rejection::{Rejection, status_name};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version;
use holdfast_proto::version::{ACCOUNTING, BILLING};
use holdfast_scheduler::gates;
use holdfast_storage::machine::array::Array;
use holdfast_storage::machine::state::{Lease, Member, Run, State as Machine};
use serde::Deserialize;

pub use self::list::ListQuery;
use crate::account::notice;
use crate::auth::Caller;
#[doc(hidden)]
pub use crate::auth::tenant_of;
use crate::body::{IdempotencyKey, JsonBody};
use crate::checkpoint::failover;
use crate::cluster::currency_of;
use crate::command::issue;
use crate::event::present;
use crate::event::redact::{redacted, redacted_view};
use crate::order::alias::Resolved;
use crate::order::claim::claim;
use crate::order::plan::{self, Planned};
use crate::order::{accepted, shares};
#[doc(hidden)]
pub use crate::order::{command, conditions, resources};
use crate::problem::Failure;
use crate::quote::{check_rack_power, explain_constraints};
use crate::read::{Reading, fresh};
use crate::{Api, archive, array, gate, volume};

/// Maximum events per history response.
const HISTORY_MAX: usize = 10_000;

/// Creates a lease, which is queued until GPUs are available. `GET` returns its status.
#[utoipa::path(post, path = "/v1/leases", tag = "leases", request_body = LeaseOrder,
    params(("Holdfast-Request-Id" = Option<String>, Header, description = "Idempotency key; a retry does not create a second lease")),
    responses((status = 201, description = "Lease created", body = LeaseAccepted)))]
pub async fn create(
    api: State<Api>,
    caller: Caller,
    request: IdempotencyKey,
    spec: Resolved<LeaseOrder>,
) -> Result<Response, Failure> {
    create_with_options(api, caller, request, Planned(spec.with_default_options(), true)).await
}

pub(crate) async fn create_with_options(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Planned(body, names_plan): Planned<LeaseRequest>,
) -> Result<Response, Failure> {
    let (mut spec, options) = (body.order, body.options);
    let caller = caller.in_project(options.project.as_ref())?;
    let tenant = tenant_of(&caller, spec.tenant.clone())?;
    if spec.resume_from.is_some() && spec.checkpoint_dir.is_none() {
        spec.checkpoint_dir = crate::order::resume::inherited_dir(&fresh(&api).await?.state, &tenant, &spec);
    }
    let option_fields = gate::admit(&api, &caller, Some(request), &tenant, &options).await?;
    let user = crate::secret::user_for(&api, &caller, None);
    let mut fields = crate::image::admit(&api, &tenant, user, &mut spec, volume::copied_root(&options)).await?;
    volume::sync_mounts(&api, &caller, request, &tenant, &fields).await?;
    crate::upload::measure(&api, &tenant, &mut spec.job).await?;
    // From cluster version (`level`) 19, the state machine chooses the reservation.
    if spec.plan == Plan::Reserved && (BILLING..ACCOUNTING).contains(&api.parts().committed.state().cluster.level) {
        // A stale replica would miss a new reservation and bill overage. A retry may choose differently here, but it is
        // deduplicated by its request ID.
        let reading = fresh(&api).await?;
        claim(&reading.state, &tenant, &mut spec, reading.now);
    }
    let (resource_request, constraints) = (resources(spec.clone()), conditions(&spec));
    check_rack_power(&api.parts().committed.state(), &resource_request, &constraints)?;
    fields.merge(&shares(&spec, api.parts().committed.state().cluster.level));
    fields.merge(&option_fields);
    fields.merge(&crate::lease_token::seal(&api, &tenant, &options).await?);
    fields.merge(&plan::fields(&api.parts().committed.state(), &spec, names_plan));
    fields.merge(&crate::link::of_request(&api, &tenant, &spec, &options).await?);
    let done = issue(&api, &caller, request, command(spec, tenant).with_fields(fields))
        .await
        .map_err(|failure| {
            explain_constraints(&api.parts().committed.state(), &resource_request, &constraints, failure)
        })?;
    Ok(accepted(&done))
}

/// Lists leases, newest first.
#[utoipa::path(get, path = "/v1/leases", tag = "leases",
    params(("ended" = Option<bool>, Query, description = "List ended leases instead of live ones"),
        ("tasks" = Option<bool>, Query, description = "List the leases of tasks in place of their arrays"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Leases", body = LeaseList)))]
pub async fn list(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
    Query(query): Query<ListQuery>,
) -> Result<Response, Failure> {
    Ok(reading.respond(&list::page(&api, &caller, &reading, &query).await?))
}

/// Shows a lease.
#[utoipa::path(get, path = "/v1/leases/{lease}", tag = "leases",
    params(("lease" = String, Path, description = "Lease ID"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The lease", body = LeaseView)))]
pub async fn show(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
    Path(id): Path<String>,
) -> Result<Response, Failure> {
    let state = &reading.state;
    let lease = id.parse()?;
    let found = find(&api, &caller, &reading, state.array(lease).map_or(lease, Array::run)).await?;
    let mut view = found.ok_or_else(|| Failure::rejected(Rejection::LeaseUnknown { lease }, None))?;
    view.idle_reservation = state
        .leases
        .get(&view.id)
        .and_then(|lease| state.idle_beside(lease, reading.now));
    view.goodput = crate::goodput::of_lease(&api, &reading, view.id).await;
    Ok(reading.respond(&notice::attach(state, view)))
}

/// Finds a lease in the state, in the archive, or else in the record of its array.
async fn find(api: &Api, caller: &Caller, reading: &Reading, id: LeaseId) -> Result<Option<LeaseView>, Failure> {
    let state = &reading.state;
    let found = if let Ok(lease) = caller.lease(state, &id.to_string()) {
        Some(view(state, lease, reading.now))
    } else if !reading.past
        && let Some(archived) = archive::find(api, caller, id).await?
    {
        Some(archived.view(state))
    } else {
        let recorded = array::enclosing(state, caller, id).and_then(|of| array::view::recorded(state, of, id));
        recorded.map(|lease| view(state, &lease, reading.now))
    };
    Ok(found.map(|view| redacted_view(view, caller)))
}

/// Releases a lease. Billing ends once its workload is confirmed stopped.
#[utoipa::path(delete, path = "/v1/leases/{lease}", tag = "leases",
    params(("lease" = String, Path, description = "Lease ID")),
    responses((status = 200, description = "Lease released", body = Applied)))]
pub async fn release(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(id): Path<String>,
) -> Result<Response, Failure> {
    let lease = id.parse()?;
    Ok(issue(&api, &caller, request, Command::ReleaseLease { lease })
        .await?
        .applied())
}

/// Extends a lease.
#[utoipa::path(post, path = "/v1/leases/{lease}/renew", tag = "leases", request_body = LeaseRenewal,
    params(("lease" = String, Path, description = "Lease ID")),
    responses((status = 200, description = "Lease renewed", body = Applied)))]
pub async fn renew(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(id): Path<String>,
    JsonBody(renewal): JsonBody<LeaseRenewal>,
) -> Result<Response, Failure> {
    let command = Command::RenewLease {
        lease: id.parse()?,
        more: Span(renewal.more_ms),
    };
    Ok(issue(&api, &caller, request, command).await?.applied())
}

/// Resizes an elastic lease. Its workload is stopped with its grace period and resumes from its checkpoint.
#[utoipa::path(post, path = "/v1/leases/{lease}/resize", tag = "leases", request_body = LeaseSize,
    params(("lease" = String, Path, description = "Lease ID")),
    responses((status = 200, description = "Resize accepted", body = Applied)))]
pub async fn resize(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(id): Path<String>,
    JsonBody(size): JsonBody<LeaseSize>,
) -> Result<Response, Failure> {
    let command = Command::ResizeLease {
        lease: id.parse()?,
        devices: size.devices,
    };
    Ok(issue(&api, &caller, request, command).await?.applied())
}

/// Stops a lease with its grace period, replicates its last checkpoint, and resumes it on other nodes if there is room.
#[utoipa::path(post, path = "/v1/leases/{lease}/migrate", tag = "leases", request_body = Migration,
    params(("lease" = String, Path, description = "Lease ID")),
    responses((status = 200, description = "Migration started", body = Applied)))]
pub(crate) async fn migrate(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(id): Path<String>,
    JsonBody(Migration { from }): JsonBody<Migration>,
) -> Result<Response, Failure> {
    let lease = id.parse()?;
    Ok(issue(&api, &caller, request, Command::MigrateLease { lease, from })
        .await?
        .applied())
}

/// The start position in a lease's history.
#[derive(Debug, Default, Deserialize)]
pub struct HistoryQuery {
    after: Option<String>,
}

/// Returns a lease's human-readable history.
#[utoipa::path(get, path = "/v1/leases/{lease}/events", tag = "leases",
    params(("lease" = String, Path, description = "Lease ID"),
        ("after" = Option<String>, Query, description = "Only events after this position"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Lease history", body = HistoryWithOutages)))]
pub async fn history(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
    Path(id): Path<String>,
    Query(query): Query<HistoryQuery>,
) -> Result<Response, Failure> {
    let lease: LeaseId = id.parse()?;
    let tariff = match caller.lease(&reading.state, &id) {
        Ok(lease) => lease.requested.tariff,
        Err(_) if let Some(array) = array::enclosing(&reading.state, &caller, lease) => array.template.requested.tariff,
        Err(unknown) => archive::find(&api, &caller, lease).await?.ok_or(unknown)?.tariff(),
    };
    let currency = currency_of(&reading.state, tariff);
    let after: Cursor = query.after.as_deref().map(str::parse).transpose()?.unwrap_or_default();
    let mut records = api.parts().committed.lease_events(lease, after, HISTORY_MAX).await?;
    if reading.past {
        records.retain(|record| record.cursor <= reading.state.cluster.cursor);
    }
    let next = records.last().map_or(after, |record| record.cursor);
    let name = |node| reading.state.nodes.get(&node).map(|node| node.spec.label.to_string());
    let current = reading
        .state
        .leases
        .get(&lease)
        .map(|lease| view(&reading.state, lease, reading.state.applied.stamp));
    // Progress events are newer than the default reader version and so are omitted, but the last one says why a
    // preparation or a save failed.
    let progress = current
        .as_ref()
        .and_then(|current| current.progress.clone())
        .filter(|text| !text.is_empty());
    let warnings: BTreeMap<_, _> = records
        .iter()
        .filter_map(|record| match &record.event {
            Event::HealthWarned(warning) => Some((record.cursor.index, &warning.text)),
            _ => None,
        })
        .collect();
    let cause_suffix = |record: &EventRecord| match (&record.event, &progress, warnings.get(&record.cursor.index)) {
        // Likewise for the warning in the entry that stops an idle or stalled lease.
        (Event::LeaseEnding { .. } | Event::AttemptEnded { .. }, _, Some(text)) => format!("; {text}"),
        (Event::LeaseEnded { .. }, Some(text), _) => format!("; last report: {text}"),
        _ => String::new(),
    };
    let members = current.map(|current| current.members).unwrap_or_default();
    let billing_cause = notice::end_cause(&records);
    let mut fields = archive::fields(lease, &records);
    fields.merge(reading.state.lease_fields(lease));
    let checkpoints = crate::checkpoint::Names::new(reading.state.checkpoints_of(lease), &records);
    let isolation = outage::isolation(&reading.state, lease, &records);
    let mut charged_micros = 0;
    let lines = records
        .iter()
        .filter(|record| record.event.reader_version() <= version::READER_DEFAULT)
        .map(|record| HistoryLine {
            cursor: record.cursor,
            at_ms: record.at.0,
            checkpoint: checkpoints.of(&record.event).map(str::to_owned),
            text: notice::end_sentence(&record.event, billing_cause)
                .or_else(|| charge::sentence(&record.event, &mut charged_micros, &currency))
                .or_else(|| gate_sentence(&record.event, &fields))
                .or_else(|| outage::isolation_sentence(&record.event, isolation?, &name))
                .unwrap_or_else(|| sentence_naming(&record.event, &name, &currency, checkpoints.of(&record.event)))
                + &memory_advice(&record.event, &members)
                + &cause_suffix(record)
                + &array_note(&record.event, &fields),
            event: present(
                &reading.state,
                redacted(record, Some(&caller)).as_ref().unwrap_or(record),
            ),
        })
        .collect();
    let outages = fields.outages.iter().flatten();
    let outages = Vec::from_iter(outages.map(|recorded_outage| outage::view(recorded_outage, &records, &name)));
    let history = HistoryWithOutages { lines, next, outages };
    Ok(reading.respond(&history).into_response())
}

/// Describes the end of a lease that was held out of the queue (gated), where the end reason alone would mislead.
fn gate_sentence(event: &Event, fields: &Fields) -> Option<String> {
    match (event, &fields.gate_failure) {
        (Event::LeaseEnding { .. }, Some(failure)) => Some(format!("ending: {failure}")),
        (Event::LeaseEnded { .. }, Some(failure)) => Some(format!("ended: {failure}")),
        (Event::LeaseEnding { .. }, None) if fields.array.is_some() => {
            Some("the array starts no more tasks".to_owned())
        }
        _ => None,
    }
}

fn array_note(event: &Event, fields: &Fields) -> String {
    match event {
        Event::LeaseRequested(_) if let Some(task) = fields.task => format!("; task {} of {}", task.index, task.array),
        Event::LeaseRequested(_) if let Some(array) = fields.rerun => format!("; a rerun of {array}"),
        Event::LeaseRequested(_) if let Some(spec) = &fields.array => format!("; an array of size {}", spec.count()),
        Event::LeaseEnded { .. } if let Some(result) = &fields.array_result => {
            format!("; {} of {} tasks succeeded", result.succeeded, result.tasks)
        }
        _ => String::new(),
    }
}

/// Returns a lease's API representation.
pub fn view(state: &Machine, lease: &Lease, now: Timestamp) -> LeaseView {
    let (requested, placement) = (&lease.requested, lease.placement.as_ref());
    let members = placement.into_iter().flat_map(|placement| &placement.members);
    let ownership = state.ownership(&Entity::Lease(lease.id()));
    let (fields, checked) = (state.lease_fields(lease.id()), state.checks_passed(devices(lease)));
    let bill = state.bill(lease, now);
    let view = LeaseView {
        owner: ownership.owner.map(str::to_owned),
        shared: ownership.is_shared,
        array: None,
        task: fields.task.or_else(|| state.task_id(lease.id())),
        after: fields.after.clone().unwrap_or_default(),
        after_any: fields.after_any.clone().unwrap_or_default(),
        lease_inputs: fields.lease_inputs.clone().unwrap_or_default(),
        ended_because: fields.gate_failure.as_ref().map(ToString::to_string),
        end_cause: notice::ended_by(state, lease),
        // Placed and not ending, but no time is being charged.
        unmetered: placement.is_some() && lease.end_reason().is_none() && !lease.meter.runs(),
        id: lease.id(),
        tenant: requested.tenant.clone(),
        project: requested.project.clone(),
        kind: requested.kind,
        label: requested.label.clone(),
        status: status_name(state.reported_status(lease, state.applied.stamp)).to_owned(),
        since_ms: lease.since.0,
        end_reason: lease.end_reason(),
        waits_because: waits_because(state, lease),
        exit_code: lease.exit_code,
        requested_ms: lease.requested_at.0,
        duration_ms: lease.duration.0,
        expires_ms: state.expiry(lease, now).map(|at| at.0),
        start_by_ms: state.start_by(lease).map(|at| at.0),
        devices_min: requested.request.devices_min,
        devices_max: Some(state.most_devices(lease)).filter(|most| *most > requested.request.devices_min),
        reservation: state.claim_of(lease.id()),
        share_milli: Some(state.milli_of(lease.id())).filter(|milli| *milli < DEVICE_MILLI),
        devices: lease.devices_now(),
        models: requested.request.models.clone(),
        plan: requested.terms.plan,
        guest: state.is_guest(lease.id()),
        idle_reservation: None,
        next_rate: state.next_rate(lease).map(|(from, rate)| NextRate::new(from.0, rate)),
        guaranteed: state.is_guaranteed(lease),
        reclaimable_from_ms: state.reclaimable_from(lease).map(|from| from.0),
        mount_problem: state.mount_problem_of(lease),
        isolation: requested.terms.isolation,
        cap_micros: requested.terms.cap_micros,
        currency: currency_of(state, requested.tariff),
        micros_per_hour: placement.map(|placement| placement.micros_per_hour),
        charged_micros: lease.meter.charged_micros,
        so_far_micros: bill.total_micros,
        // An ended lease's cost is final.
        as_of_ms: if lease.status.is_ended() { lease.since.0 } else { now.0 },
        command: requested.workload.command.clone(),
        epoch: lease.epoch.0,
        attempt: placement.map_or(0, |placement| placement.attempt.0),
        members: members.map(|of| member(state, lease.id(), of)).collect(),
        checkpoint_step: lease.checkpoints.last().map(|checkpoint| checkpoint.step),
        failover: failover(state, lease, now),
        job: state.job_of(lease.id()).cloned(),
        mounts: crate::volume::shown(state.mounts_of(lease.id())),
        progress: state.lease_fields(lease.id()).progress.clone(),
        stall: stall(state, lease),
        failover_after_ms: Some(state.failover_after(lease).0).filter(|ms| *ms > 0 && !lease.status.is_ended()),
        failover_at_ms: state.failover_wait(lease, state.applied.stamp).map(|(at, _)| at.0),
        standby: standby(state, lease),
        drain_deadline_ms: drain_deadline(state, lease),
        goodput: None,
        elapsed_ms: crate::archive::elapsed_ms(bill.lines.iter()).filter(|_| lease.status.is_ended()),
        peak_memory_mib: fields.peak_memory_mib,
        gpus_checked_ms: checked.filter(|_| lease.keeps_placement()).map(|at| at.0),
    };
    array::view::with_totals(state, fields, now, view)
}

fn waits_because(state: &Machine, lease: &Lease) -> Option<String> {
    let gate = gates::reason(state, lease).filter(|_| lease.end_reason().is_none());
    gate.or_else(|| lease.reason.clone()).as_deref().map(wording::reason)
}

fn devices(lease: &Lease) -> impl Iterator<Item = DeviceId> {
    let members = lease.placement.iter().flat_map(|placement| &placement.members);
    members.flat_map(|member| member.allocation.devices.iter().copied())
}

fn standby(state: &Machine, lease: &Lease) -> Vec<String> {
    let planned = state.standby_of(lease).iter().filter_map(|node| state.nodes.get(node));
    let added = planned.filter(|node| lease.nodes().all(|member| member != node.spec.node));
    added.map(|node| node.spec.label.to_string()).collect()
}

fn drain_deadline(state: &Machine, lease: &Lease) -> Option<u64> {
    let members = &lease.placement.as_ref().filter(|_| lease.keeps_placement())?.members;
    let drains = members
        .iter()
        .filter_map(|member| state.drains.get(&member.allocation.node));
    let deadline = drains.map(|drain| drain.until).min()?;
    lease
        .expires
        .is_none_or(|expires| deadline < expires)
        .then_some(deadline.0)
}

fn stall(state: &Machine, lease: &Lease) -> Option<StallView> {
    let mut stall = StallView::default();
    stall.timeout_ms = state.lease_fields(lease.id()).stall_ms;
    stall.since_ms = state.stalled_since(lease).map(|since| since.0);
    stall.timeout_ms.or(stall.since_ms)?;
    stall.undetectable = devices(lease).any(|id| {
        state.gpu_details(id).is_some_and(|gpu| gpu.mig_parent.is_some())
            || state
                .devices
                .get(&id)
                .is_some_and(|slot| slot.device.kind != DeviceKind::Gpu)
    });
    Some(stall)
}

fn member(state: &Machine, lease: LeaseId, member: &Member) -> MemberView {
    let node = state.nodes.get(&member.allocation.node);
    let text =
        |of: &dyn Fn(&holdfast_storage::machine::state::Node) -> String| node.map(|node| of(node)).unwrap_or_default();
    let limits = state.with_limits(lease, &member.allocation);
    MemberView {
        rank: member.allocation.rank,
        node: member.allocation.node,
        label: text(&|node| node.spec.label.to_string()),
        zone: text(&|node| node.spec.zone.to_string()),
        devices: member.allocation.devices.clone(),
        state: match (&member.run, member.lost, member.prepared) {
            (Run::Exited(exit), _, _) => holdfast_client::history::describe_exit(exit),
            (_, Some(_), _) => "lost".to_owned(),
            (Run::Started(_), None, _) => "running".to_owned(),
            (Run::Accepted(_), None, _) => "starting".to_owned(),
            (Run::Idle, None, Some(_)) => "prepared".to_owned(),
            (Run::Idle, None, None) => "preparing".to_owned(),
        },
        cpu_limit_milli: Some(limits.cpu_milli).filter(|milli| *milli > 0),
        memory_limit_mib: Some(limits.memory_mib).filter(|mib| *mib > 0),
    }
}
