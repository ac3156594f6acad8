//! Decides lease requests, releases, renewals, expiry and checkpoints.
//!
//! `draft.level()` is the cluster version, and a reservation record's `made` is the reservation itself.

use std::sync::Arc;

use holdfast_proto::billing::account::Cause;
use holdfast_proto::command::{Command, CreateLease, CreateLeaseWith};
use holdfast_proto::condition::{self, Claim, Condition};
use holdfast_proto::device::ModelName;
use holdfast_proto::event::{Event, LeaseRequested};
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::gate::GateProblem;
use holdfast_proto::id::{Fence, LeaseId, ProjectId, ReservationId};
use holdfast_proto::lease::{EndReason, LeaseStatus, Plan, ResourceRequest};
use holdfast_proto::limits::DEVICE_MILLI;
use holdfast_proto::placement::Allocation;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::reservation::{CLAIM_LEVEL, LEVEL};
use holdfast_proto::tenant::{Limit, Principal};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version;
use holdfast_proto::workload::Checkpoint;

use super::super::array::{Array, precedes_tasks};
use super::super::draft::Draft;
use super::super::quota::LimitUsage;
use super::super::state::{Lease, State};
use super::attempt::wrong_state;
use super::fields::set;
use super::settle::end;
use super::{account, admission, mail, owner, reprice, validate};

/// Maximum number of nodes that a checkpoint may list as holders.
const HOLDERS_MAX: usize = 64;

pub(super) fn decide(draft: &mut Draft, principal: &Principal, command: &Command) -> Result<(), Rejection> {
    match command {
        Command::ReleaseLease { lease } => {
            let latest = draft.state().array(*lease).map_or(*lease, Array::run);
            let found = draft
                .own_lease(latest, principal)
                .map_err(|_| Rejection::LeaseUnknown { lease: *lease })?;
            check_not_ending(&found)?;
            end(draft, latest, EndReason::Released);
            Ok(())
        }
        Command::RenewLease { lease, more } => renew(draft, principal, *lease, *more),
        Command::EndLease { lease, reason, renewal } => end_when_due(draft, *lease, *reason, *renewal),
        Command::CommitCheckpoint {
            lease,
            fence,
            checkpoint,
        } => commit_checkpoint(draft, principal, *lease, *fence, checkpoint),
        // A rank reports that it skipped an invalid checkpoint.
        Command::PassOverCheckpoint {
            lease,
            fence,
            step,
            reason,
        } => {
            validate::cluster_version(draft.state().cluster.level, LEVEL, "checkpoints that are passed over")?;
            check_reporting_rank(draft, principal, *lease, *fence)?;
            validate::text("reason", reason)?;
            draft.emit(Event::CheckpointPassedOver {
                lease: *lease,
                fence: *fence,
                step: *step,
                reason: reason.clone(),
            });
            Ok(())
        }
        _ => unreachable!("decide.rs routes lease commands only"),
    }
}

/// Rejects a change to a lease that is ending or has ended.
pub(super) fn check_not_ending(lease: &Lease) -> Result<(), Rejection> {
    match lease.status {
        LeaseStatus::Ending(_) | LeaseStatus::Ended(_) => {
            Err(wrong_state(lease, "only a lease that goes on can be changed"))
        }
        _ => Ok(()),
    }
}

/// Decides a new lease. It starts pending: devices are granted later, by a placement.
pub(super) fn create(
    draft: &mut Draft,
    project: Option<&ProjectId>,
    create: &CreateLease,
    fields: &Fields,
) -> Result<(), Rejection> {
    request_with_conditions(draft, project, create, Vec::new(), fields)
}

/// Decides a request and records its conditions. The reservation of a lease that names none is chosen here, so
/// that the choice cannot race with another request.
fn request_with_conditions(
    draft: &mut Draft,
    project: Option<&ProjectId>,
    create: &CreateLease,
    mut conditions: Vec<Condition>,
    fields: &Fields,
) -> Result<(), Rejection> {
    let terms = &create.terms;
    if create.request.is_cpu_only() && draft.level() >= version::WORKSPACES {
        let state = draft.state();
        state.check_cpu_only(&create.tenant, (&create.request, &conditions), terms.plan, fields)?;
        state.check_cpu_quota(&create.tenant, fields.is_gated())?;
    }
    if draft.level() >= version::ACCOUNTING && terms.plan == Plan::Reserved && condition::claimed(&conditions).is_none()
    {
        validate::request(draft.level(), &create.request)?;
        let lengths = (terms.duration, terms.grace);
        let choose =
            |state: &State| state.reservation_for(&create.tenant, &create.request, &conditions, lengths, draft.at());
        let found =
            choose(draft.state()).or_else(|| choose(&fields.is_gated().then(|| draft.state().without_claims())?));
        let found = found.filter(|id| draft.state().spans_nodes(*id, create.request.devices_min, fields));
        conditions.extend(found.map(|reservation| Condition::Claim(Box::new(Claim { reservation }))));
    }
    // A gated lease looks for a commitment when its gate opens.
    let host = validate::request(draft.level(), &create.request).ok().and_then(|()| {
        let choose = |state: &State| {
            state.commitment_for(
                &create.tenant,
                (&create.request, terms, &conditions, fields),
                draft.at(),
            )
        };
        choose(draft.state()).or_else(|| choose(&fields.is_gated().then(|| draft.state().without_claims())?))
    });
    let guest_of = host.filter(|_| !fields.is_gated());
    conditions.extend(guest_of.map(|reservation| Condition::Claim(Box::new(Claim { reservation }))));
    request(draft, project, create, (&conditions, host.is_some()), fields)?;
    let lease = LeaseId::from_index(draft.index());
    if !conditions.is_empty() {
        draft.emit(Event::LeaseConditioned { lease, conditions });
    }
    super::fields::change(draft, Entity::Lease(lease), |fields| {
        fields.guest = guest_of.map(|_| true)
    });
    Ok(())
}

/// Admits a lease request. The caller has validated `conditions`. `is_guest` means that a commitment pays by default.
fn request(
    draft: &mut Draft,
    project: Option<&ProjectId>,
    create: &CreateLease,
    (conditions, is_guest): (&[Condition], bool),
    fields: &Fields,
) -> Result<(), Rejection> {
    let billed = draft.level() >= version::BILLING;
    if billed && create.terms.plan == Plan::Reserved {
        // The discount belongs to reservations, which pay for the leases inside them.
        let mut on_demand = create.clone();
        on_demand.terms.plan = Plan::OnDemand;
        return request(draft, project, &on_demand, (conditions, is_guest), fields);
    }
    draft.tenant(&create.tenant)?;
    validate::request(draft.level(), &create.request)?;
    validate::terms(&create.terms)?;
    let has_image = fields.job.as_ref().is_some_and(|job| job.image.is_some());
    validate::workload(&create.workload, has_image && draft.level() >= version::TENANCY)?;
    if let Some(label) = &create.label {
        validate::name(draft.level(), "label", label)?;
    }
    if let Some(project) = project {
        validate::name(draft.level(), "project", project)?;
    }
    check_priority(draft, create)?;
    owner::check_lease(draft, create, fields)?;
    if fields.notify == Some(true) {
        mail::check_reachable(draft, &create.tenant)?;
    }
    check_quota(draft, create, (conditions, is_guest), fields)?;
    if !create.request.is_cpu_only() {
        check_models(draft, create)?;
        check_capacity(draft, create, conditions)?;
    }
    let mut derived = Fields::default();
    derived.nodes = draft
        .state()
        .check_tenancy(&create.tenant, &create.request, conditions, fields)?;
    let is_sandboxed_rdma = draft.state().is_sandboxed_rdma(&create.tenant, fields);
    derived.whole_nodes = is_sandboxed_rdma.then_some(derived.nodes.is_some());
    // A guest may come to be billed on demand.
    let mut priced = conditions.to_vec();
    priced.retain(|one| !(is_guest && matches!(one, Condition::Claim(_))));
    let billed_milli = *draft.state().billed_range(&create.request, &priced, None).end();
    derived.billed_milli_max = Some(billed_milli).filter(|billed| *billed > condition::milli(conditions).into());
    match condition::claimed(conditions) {
        Some(reservation) => check_claim(draft, create, reservation)?,
        None => check_limits(draft, create, billed_milli, fields.is_gated())?,
    }
    if billed {
        let payer = (fields.unbilled == Some(true), is_guest);
        admission::admit_lease(draft, project, create, &priced, payer)?;
    }
    draft.emit(Event::LeaseRequested(Box::new(LeaseRequested {
        // The ID is the log index, so all replicas assign the same one.
        lease: LeaseId::from_index(draft.index()),
        tenant: create.tenant.clone(),
        project: project.cloned(),
        kind: create.kind,
        label: create.label.clone(),
        request: create.request.clone(),
        terms: create.terms.clone(),
        workload: create.workload.clone(),
        tariff: draft.state().cluster.tariff,
    })));
    set(draft, Entity::Lease(LeaseId::from_index(draft.index())), derived);
    owner::record(draft, Entity::Lease(LeaseId::from_index(draft.index())));
    if draft
        .state()
        .blocked(&create.tenant, (project, draft.owner.as_deref()), false)
        .is_some()
    {
        // Funds may have been freed since the last alert.
        account::review(draft, Some(&create.tenant));
    }
    Ok(())
}

/// Decides a new lease that has conditions.
pub(super) fn create_with(
    draft: &mut Draft,
    project: Option<&ProjectId>,
    command: &CreateLeaseWith,
    fields: &Fields,
) -> Result<(), Rejection> {
    validate::conditions(draft.state().cluster.level, &command.lease.request, &command.conditions)?;
    if let Some(late) = condition::start_by(&command.conditions).filter(|at| *at <= draft.at()) {
        let allowed = format!("after {}", draft.at());
        return Err(validate::out_of_range("latest start", late, &allowed));
    }
    request_with_conditions(draft, project, &command.lease, command.conditions.clone(), fields)
}

/// Checks that a lease fits the reservation that it claims. Model and spend limits were checked when the reservation
/// was created.
fn check_claim(draft: &Draft, create: &CreateLease, reservation: ReservationId) -> Result<(), Rejection> {
    let known = draft.state().reservations.get(&reservation);
    let reserved = known
        .filter(|known| known.made.tenant == create.tenant)
        .ok_or(Rejection::ReservationUnknown { reservation })?;
    if create.terms.plan == Plan::Spot {
        let allowed = "on-demand: nobody else can have the devices of a reservation";
        return Err(validate::out_of_range("plan", "spot", allowed));
    }
    if draft.state().is_suspended(reservation) {
        let (tenant, cause) = (create.tenant.clone(), Cause::Funds);
        return Err(Rejection::AccountBlocked { tenant, cause });
    }
    let (asked, most) = (create.request.devices_min, reserved.made.request.devices_min);
    if asked > most {
        return Err(Rejection::CannotFit { asked, most });
    }
    if draft.level() >= version::TENANCY {
        fits_reserved(&create.request, reservation, &reserved.made.allocations)?;
    }
    let (accepted, reserved_models) = (&create.request.models, draft.state().models_reserved(reserved));
    let is_model_accepted = accepted.is_empty()
        || reserved_models.is_empty()
        || accepted.iter().any(|model| reserved_models.contains(model));
    if is_model_accepted || draft.state().cluster.level < CLAIM_LEVEL {
        return Ok(());
    }
    let reserved_models: Vec<&str> = reserved_models.iter().map(ModelName::as_str).collect();
    let problem = format!(
        "{reservation} has {} only: accept a model of it, or lease without the reservation",
        reserved_models.join(" and ")
    );
    Err(Rejection::ReservationConflict { problem })
}

/// Checks that a reservation's CPU and memory are enough. A lease inside it gets no more, so it would wait for ever.
fn fits_reserved(request: &ResourceRequest, reservation: ReservationId, parts: &[Allocation]) -> Result<(), Rejection> {
    let count = |part: &Allocation| u32::try_from(part.devices.len()).unwrap_or(u32::MAX);
    let fit = |part: &Allocation| {
        let by_cpu = part.cpu_milli.checked_div(request.cpu_milli_per_device);
        let by_memory = part.memory_mib.checked_div(request.memory_mib_per_device);
        by_cpu.into_iter().chain(by_memory).fold(count(part), u32::min)
    };
    let sum = |each: &dyn Fn(&Allocation) -> u32| parts.iter().map(each).fold(0, u32::saturating_add);
    // A reservation that has lost GPUs may get them back.
    if sum(&fit) >= request.devices_min.min(sum(&count)) {
        return Ok(());
    }
    let problem = format!(
        "{reservation} has {} millicores and {} MiB of memory for {} GPUs: ask for less, or reserve with --cpu and --memory",
        sum(&|part| part.cpu_milli),
        sum(&|part| part.memory_mib),
        sum(&count)
    );
    Err(Rejection::ReservationConflict { problem })
}

/// Checks the requested priority against the tenant's maximum.
fn check_priority(draft: &Draft, create: &CreateLease) -> Result<(), Rejection> {
    let tenant = &create.tenant;
    let priority_max = draft.state().limits_of(tenant).iter().find_map(|limit| match limit {
        Limit::Priority(limit) => limit.priority_max,
        Limit::Model(_) | Limit::Spend(_) => None,
    });
    let priority_max = priority_max.unwrap_or(u8::MAX);
    validate::within(
        &format!("priority for tenant {tenant}"),
        create.terms.priority,
        0..=priority_max,
    )
}

/// Checks the tenant's device quota. A lease that waits at a scheduling gate only has to fit the quota on its own.
fn check_quota(
    draft: &Draft,
    create: &CreateLease,
    (conditions, is_guest): (&[Condition], bool),
    fields: &Fields,
) -> Result<(), Rejection> {
    let Some(tenant) = draft.state().tenants.get(&create.tenant) else {
        return Ok(());
    };
    let claimed = condition::claimed(conditions);
    let reserved = draft.state().unclaimed(&create.tenant, claimed, draft.at());
    let yielding = draft.state().guest_devices(claimed.filter(|_| !is_guest));
    let held = match tenant.held.saturating_sub(yielding).saturating_add(reserved) {
        _ if fields.is_gated() => 0,
        held if precedes_tasks(create.kind, fields) => held.saturating_sub(draft.state().task_devices(&create.tenant)),
        held => held,
    };
    let left = tenant.quota.devices_max.saturating_sub(held);
    let asked = create.request.devices_min;
    match asked > left {
        true => Err(Rejection::QuotaExceeded {
            tenant: create.tenant.clone(),
            asked,
            left,
        }),
        false => Ok(()),
    }
}

/// Checks that the models exist, and that each one that may be granted has a price.
fn check_models(draft: &Draft, create: &CreateLease) -> Result<(), Rejection> {
    let state = draft.state();
    let present = state.models();
    let requested_models = &create.request.models;
    let accepted: Vec<_> = match requested_models.is_empty() {
        true => present.clone(),
        false => requested_models
            .iter()
            .filter(|model| present.contains(model))
            .cloned()
            .collect(),
    };
    if accepted.is_empty() && !requested_models.is_empty() {
        let asked = requested_models.clone();
        return Err(Rejection::ModelUnknown { asked, present });
    }
    let plan = create.terms.plan;
    let priced = |model: &ModelName| state.price(state.cluster.tariff, model, plan).is_some();
    // One unpriced GPU must not block every request for any model; the scheduler skips it.
    if requested_models.is_empty() && state.cluster.level >= version::FIELDS && accepted.iter().any(priced) {
        return Ok(());
    }
    match accepted.iter().find(|model| !priced(model)) {
        Some(model) => Err(Rejection::PriceUnknown { model: model.clone() }),
        None => Ok(()),
    }
}

/// Checks the tenant's limits: one accepted model must have quota for all devices, and the lowest possible rate must
/// fit the spend limit.
fn check_limits(draft: &Draft, create: &CreateLease, billed_milli: u32, is_gated: bool) -> Result<(), Rejection> {
    let (state, tenant, request) = (draft.state(), &create.tenant, &create.request);
    if state.limits_of(tenant).is_empty() {
        return Ok(());
    }
    let used = if is_gated {
        LimitUsage::default()
    } else {
        state.used_by(tenant)
    };
    let left = state.left(tenant, &used, None);
    let present = state.models();
    let accepts = |model: &&ModelName| request.models.is_empty() || request.models.contains(model);
    let models: Vec<ModelName> = present.iter().filter(accepts).cloned().collect();
    let most = models.iter().map(|model| left.of(model)).max().unwrap_or(u32::MAX);
    if request.devices_min > most {
        return Err(Rejection::ModelQuotaExceeded {
            tenant: tenant.clone(),
            models,
            asked: request.devices_min,
            left: most,
        });
    }
    let list_rate = state.least_rate(request, create.terms.plan, state.cluster.tariff, DEVICE_MILLI);
    let asked_micros = state.billed_rate(state.cluster.tariff, tenant, list_rate, billed_milli);
    match left.micros_per_hour.filter(|left| asked_micros > *left) {
        Some(left_micros) => Err(Rejection::SpendQuotaExceeded {
            tenant: tenant.clone(),
            asked_micros,
            left_micros,
        }),
        None => Ok(()),
    }
}

fn check_capacity(draft: &Draft, create: &CreateLease, conditions: &[Condition]) -> Result<(), Rejection> {
    let most = draft.state().most_that_fits(&create.request, conditions);
    let asked = create.request.devices_min;
    match most < asked {
        true => Err(Rejection::CannotFit { asked, most }),
        false => Ok(()),
    }
}

fn renew(draft: &mut Draft, principal: &Principal, id: LeaseId, more: Span) -> Result<(), Rejection> {
    let lease = draft.own_lease(id, principal)?;
    let is_capped_task = draft
        .state()
        .task_id(id)
        .and(lease.requested.terms.cap_micros)
        .is_some();
    if is_capped_task || draft.state().array(id).is_some() {
        return Err(GateProblem::Fixed.into());
    }
    draft
        .state()
        .check_fraction(&lease.requested.tenant, draft.state().milli_of(id))?;
    extend(draft, id, more)
}

/// Renews a lease without checking ownership.
pub(super) fn extend(draft: &mut Draft, id: LeaseId, more: Span) -> Result<(), Rejection> {
    let lease = draft.lease(id)?;
    check_not_ending(&lease)?;
    if draft.state().lease_fields(id).unbilled == Some(true) {
        return Err(wrong_state(&lease, "an unbilled lease cannot be renewed"));
    }
    if draft
        .state()
        .expiry(&lease, draft.at())
        .is_some_and(|expires| expires <= draft.at())
    {
        // The supervisors already stopped the workload at the expiry time.
        return Err(wrong_state(&lease, "its time was up before this renewal"));
    }
    validate::duration(more)?;
    let duration = Span(lease.duration.0.saturating_add(more.0));
    validate::duration(duration)?;
    let expires = lease.expires.map(|expires| expires.plus(more));
    let leaves_by = draft.state().leaves_by(&lease, draft.at());
    if let Some((expires, by)) = expires.zip(leaves_by) {
        let grace = lease.requested.terms.grace;
        if expires.plus(grace) > by {
            let until = Timestamp(by.0.saturating_sub(grace.0));
            return Err(Rejection::DevicesReserved { lease: id, until });
        }
    }
    reprice::renew(draft, &lease)?;
    draft.emit(Event::LeaseRenewed {
        lease: id,
        duration,
        expires,
    });
    Ok(())
}

/// Ends a lease that has expired, reached its cost cap or missed its start deadline.
///
/// `renewal` is the last renewal that the proposer saw, so a stale proposal cannot end a renewed lease. The deadline is
/// compared with the entry's timestamp, not the proposer's clock.
fn end_when_due(draft: &mut Draft, id: LeaseId, reason: EndReason, renewal: u64) -> Result<(), Rejection> {
    let lease = draft.lease(id)?;
    check_not_ending(&lease)?;
    if let Some(node) = draft
        .state()
        .stops_with_node(&lease)
        .filter(|_| reason == EndReason::Released)
    {
        return super::volume::interruption::stop_after_wait(draft, &lease, node);
    }
    if !matches!(reason, EndReason::Expired | EndReason::Capped | EndReason::NotStarted) {
        // The text omits `NotStarted`, but it is hashed and must not change: old logs have to replay identically.
        return Err(validate::out_of_range(
            "reason",
            format!("{reason:?}"),
            "expired or capped",
        ));
    }
    if renewal != lease.renewal {
        return Err(Rejection::RenewalStale {
            lease: id,
            given: renewal,
            present: lease.renewal,
        });
    }
    if reason == EndReason::Expired && super::clock::release_at_expiry(draft, &lease) {
        return Ok(());
    }
    let due = match reason {
        EndReason::Capped => draft.state().capped_at(&lease),
        EndReason::NotStarted => draft.state().start_by(&lease),
        _ => draft.state().expiry(&lease, draft.at()),
    };
    let Some(due) = due else {
        let needed = match reason {
            EndReason::NotStarted => "only one that has not started, and was to by some time, ends for that",
            _ => "its time runs from its first start, and its money while it has a cap",
        };
        return Err(wrong_state(&lease, needed));
    };
    if draft.at() < due {
        return Err(Rejection::NotDue { lease: id, due });
    }
    end(draft, id, reason);
    Ok(())
}

/// Returns the lease if the calling node may report its checkpoints. Ranks that are lost, released or part of an
/// earlier placement are fenced off.
fn check_reporting_rank(
    draft: &Draft,
    principal: &Principal,
    id: LeaseId,
    fence: Fence,
) -> Result<Arc<Lease>, Rejection> {
    let lease = draft.lease(id)?;
    check_fence(draft, &lease, fence)?;
    let Principal::Node(node) = *principal else {
        return Err(Rejection::LeaseUnknown { lease: id });
    };
    let member = lease.placement.as_ref().and_then(|placement| placement.member(node));
    match member.is_none_or(|member| member.released || member.lost.is_some()) {
        true => Err(Rejection::NotAMember { lease: id, node }),
        false => Ok(lease),
    }
}

/// Commits a checkpoint from the attempt that holds the lease's fencing token.
fn commit_checkpoint(
    draft: &mut Draft,
    principal: &Principal,
    id: LeaseId,
    fence: Fence,
    checkpoint: &Checkpoint,
) -> Result<(), Rejection> {
    let lease = check_reporting_rank(draft, principal, id, fence)?;
    validate::within("holders", checkpoint.holders.len(), 1..=HOLDERS_MAX)?;
    for holder in &checkpoint.holders {
        draft.node(*holder)?;
    }
    if let Some(newest) = lease.checkpoints.last().filter(|newest| checkpoint.step <= newest.step) {
        return Err(Rejection::CheckpointStale {
            lease: id,
            given: checkpoint.step,
            committed: newest.step,
        });
    }
    draft.emit(Event::CheckpointCommitted {
        lease: id,
        fence,
        checkpoint: checkpoint.clone(),
    });
    Ok(())
}

fn check_fence(draft: &Draft, lease: &Lease, fence: Fence) -> Result<(), Rejection> {
    let present = draft.state().cluster.era;
    let id = lease.id();
    if fence.token.era != present {
        let given = fence.token.era;
        return Err(Rejection::EraStale { given, present });
    }
    let Some(placement) = lease.placement.as_ref().filter(|_| !lease.status.is_ended()) else {
        return Err(wrong_state(lease, "only a placed lease saves its state"));
    };
    if fence.epoch != placement.epoch || fence.token != placement.token {
        return Err(Rejection::EpochStale {
            lease: id,
            given: fence.epoch,
            present: placement.epoch,
        });
    }
    match fence.attempt == placement.attempt {
        true => Ok(()),
        false => Err(Rejection::AttemptStale {
            lease: id,
            given: fence.attempt,
            present: placement.attempt,
        }),
    }
}
