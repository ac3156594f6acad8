//! `/v1/leases/{lease}/rerun`: repeats an ended job, or the tasks of an array that did not succeed.

mod source;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use holdfast_client::wire::lease::{LeaseAccepted, LeaseOrder, Quote};
use holdfast_client::wire::options::{RerunOptions, WithOptions};
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::command::{Command, CreateLease, CreateLeaseWith};
use holdfast_proto::condition::{self, Condition};
use holdfast_proto::fields::Fields;
use holdfast_proto::gate::GateFailure;
use holdfast_proto::id::LeaseId;
use holdfast_proto::job::Job;
use holdfast_proto::lease::EndReason;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::time::Span;
use holdfast_storage::machine::State as Machine;
use holdfast_storage::machine::array::Array;

use self::source::Source;
use crate::array::Rerun;
use crate::auth::Caller;
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::{dry_run, issue};
use crate::order::accepted;
use crate::problem::Failure;
use crate::quote::{explain_constraints, price_tasks, require_billed, within};
use crate::read::fresh;
use crate::{Api, gate, lease_token, upload, volume};

type Changes = WithOptions<Rerun, RerunOptions>;

/// Reruns an ended job, or the failed and cancelled tasks of an ended array, at current prices.
#[utoipa::path(post, path = "/v1/leases/{lease}/rerun", tag = "leases", operation_id = "rerun", request_body = Rerun,
    params(("lease" = String, Path, description = "Lease ID of the job, or of any run of the array"),
        ("Holdfast-Request-Id" = Option<String>, Header, description = "Idempotency key; a retry does not create a second run")),
    responses((status = 201, description = "The lease of the new run", body = LeaseAccepted)))]
pub(crate) async fn create(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(id): Path<String>,
    JsonBody(changes): JsonBody<Changes>,
) -> Result<Response, Failure> {
    let state = fresh(&api).await?.state;
    if let Some(done) = volume::outcome(&state, &caller, request) {
        return Ok(accepted(&done?));
    }
    let mut run = Run::new(&api, caller, &state, id.parse()?, &changes).await?;
    let (changes, source) = (changes.order, run.source);
    if run.fields.token.is_some() {
        run.fields.token = Some(lease_token::issue(&api, &run.lease.tenant).await?);
    }
    if let Some(job) = &mut run.fields.job {
        let code = job.upload.iter_mut().filter(|_| changes.upload.is_none());
        let image = job.image.iter_mut().flat_map(|image| &mut image.archive);
        code.chain(image).try_for_each(|shard| locate(&state, source, shard))?;
    }
    if changes.upload.is_some() {
        let mut job = Job {
            upload: changes.upload,
            ..Job::default()
        };
        upload::measure(&api, &run.lease.tenant, &mut job).await?;
        run.fields.job.get_or_insert_default().upload = job.upload;
    }
    volume::sync_mounts(&api, &run.caller, request, &run.lease.tenant, &run.fields).await?;
    let done = issue(&api, &run.caller, request, run.command()).await;
    Ok(accepted(&done.map_err(|failure| run.explain(&state, failure))?))
}

/// Prices a rerun.
#[utoipa::path(post, path = "/v1/leases/{lease}/rerun/quote", tag = "leases", operation_id = "quote_rerun", request_body = Rerun,
    params(("lease" = String, Path, description = "Lease ID of the job, or of any run of the array")),
    responses((status = 200, description = "What it would cost", body = Quote)))]
pub(crate) async fn quote(
    State(api): State<Api>,
    caller: Caller,
    Path(id): Path<String>,
    JsonBody(changes): JsonBody<Changes>,
) -> Result<Response, Failure> {
    let reading = fresh(&api).await?;
    let state = &reading.state;
    let mut run = Run::new(&api, caller, state, id.parse()?, &changes).await?;
    run.fields.token = None;
    require_billed(run.fields.unbilled)?;
    if let Some(job) = &mut run.fields.job {
        // Clients request a quote before they upload.
        job.upload = None;
        let mut image = job.image.iter_mut().flat_map(|image| &mut image.archive);
        image.try_for_each(|shard| locate(state, run.source, shard))?;
    }
    dry_run(&api, &run.caller, state, run.command()).map_err(|failure| run.explain(state, failure))?;
    Ok(reading.respond(&price_tasks(state, run.order(), run.tasks)?))
}

/// Fills in the nodes that currently store an upload.
fn locate(state: &Machine, source: LeaseId, shard: &mut Shard) -> Result<(), Failure> {
    let mut stored = state.uploads_of(source).1.iter();
    let Some(stored) = stored.find(|stored| stored.root == shard.root && state.is_stored(stored)) else {
        let detail = format!("the uploaded files of {source} have expired or were lost; submit it again");
        return Err(Failure::new(StatusCode::GONE, "upload-expired", detail));
    };
    shard.holders.clone_from(&stored.holders);
    shard.holders.retain(|id| {
        state
            .nodes
            .get(id)
            .is_some_and(|node| node.status != NodeStatus::Removed)
    });
    Ok(())
}

/// The request for a job's or an array's next run.
struct Run {
    source: LeaseId,
    /// The caller, with its project set to the source's.
    caller: Caller,
    lease: CreateLease,
    conditions: Vec<Condition>,
    fields: Fields,
    tasks: u32,
}

impl Run {
    async fn new(
        api: &Api,
        mut caller: Caller,
        state: &Machine,
        id: LeaseId,
        WithOptions {
            order: changes,
            options,
            ..
        }: &Changes,
    ) -> Result<Self, Failure> {
        let Source {
            id: source,
            requested,
            mut conditions,
            mut fields,
            tasks,
        } = Source::find(api, &caller, state, id, options).await?;
        // A project's token must not spend outside its budget.
        if let Some(own) = caller.project.as_ref().filter(|_| caller.project != requested.project) {
            return Err(Failure::not_allowed(format!(
                "this token belongs to project {own}, and {source} does not"
            )));
        }
        caller.project = requested.project;
        let (mut terms, mut request) = (requested.terms, requested.request);
        terms.duration = changes.duration_ms.map_or(terms.duration, Span);
        terms.cap_micros = changes.cap_micros.or(terms.cap_micros);
        if let Some(mib) = changes.memory_mib_per_device {
            (request.memory_mib_per_device, fields.memory_share) = (mib, None);
        }
        if let Some((spec, running_max)) = fields.array.as_mut().zip(changes.running_max) {
            within("running_max", running_max, 1..=u32::MAX).map_err(|rejection| Failure::rejected(rejection, None))?;
            spec.running_max = Some(running_max);
        }
        gate::resolve(api, &caller, state, &requested.tenant, &mut fields).await?;
        check_dependencies(state, &fields)?;
        let fresh = changes.fresh.filter(|is_fresh| *is_fresh);
        match fields.array {
            Some(_) => fields.fresh = fresh,
            None if fresh.is_some() => fields.resume_from = None,
            None => {}
        }
        let mut workload = requested.workload;
        if let Some(set) = &changes.environment {
            workload.environment.retain(|(name, _)| !set.contains_key(name));
            workload.environment.extend(set.clone());
        }
        conditions.retain(|condition| match condition {
            Condition::StartBy(_) => false,
            // If the reservation no longer exists, drop the claim and use on-demand prices.
            Condition::Claim(claim) => state.reservations.contains_key(&claim.reservation),
            _ => true,
        });
        let lease = CreateLease {
            tenant: requested.tenant,
            kind: requested.kind,
            label: requested.label,
            workload,
            terms,
            request,
        };
        Ok(Self {
            source,
            caller,
            lease,
            conditions,
            fields,
            tasks,
        })
    }

    fn command(&self) -> Command {
        let (lease, conditions) = (self.lease.clone(), self.conditions.clone());
        let base = match conditions.is_empty() {
            true => Command::CreateLease(Box::new(lease)),
            false => Command::CreateLeaseWith(Box::new(CreateLeaseWith { lease, conditions })),
        };
        base.with_fields(self.fields.clone())
    }

    fn explain(&self, state: &Machine, failure: Failure) -> Failure {
        explain_constraints(state, &self.lease.request, &self.conditions, failure)
    }

    /// Returns a lease request with every field that affects a task's price.
    fn order(&self) -> LeaseOrder {
        let CreateLease {
            tenant, request, terms, ..
        } = self.lease.clone();
        let filter = condition::only(&self.conditions).cloned().unwrap_or_default();
        let mut order = LeaseOrder {
            tenant: Some(tenant),
            devices_max: Some(request.devices_max),
            models: request.models,
            same_model: request.same_model,
            single_node: request.single_node,
            cpu_milli_per_device: request.cpu_milli_per_device,
            memory_mib_per_device: request.memory_mib_per_device,
            zones: request.zones,
            spread: request.spread,
            plan: terms.plan,
            cap_micros: terms.cap_micros,
            grace_ms: terms.grace.0,
            device_kind: filter.kind,
            device_memory_mib_min: filter.memory_mib_min,
            compute_capability_min: filter.compute_capability_min,
            same_island: filter.same_island,
            device_ids: filter.devices,
            reservation: condition::claimed(&self.conditions),
            nodes: self.fields.nodes,
            rdma: self.fields.rdma == Some(true),
            spot_ceiling_micros: self.fields.spot_ceiling_micros,
            ..LeaseOrder::new(request.devices_min, terms.duration.0, Vec::new())
        };
        for condition in &self.conditions {
            match condition {
                Condition::Share(share) => order.share_milli = Some(share.milli),
                Condition::Labelled(labelled) => order.labels.clone_from(&labelled.labels),
                _ => {}
            }
        }
        order
    }
}

/// Rejects a run that a dependency would cancel at once.
fn check_dependencies(state: &Machine, fields: &Fields) -> Result<(), Failure> {
    for (lease, label, reason) in fields.dependencies().filter_map(|id| state.outcome_of(id)) {
        let is_in = |ids: &Option<Vec<LeaseId>>| {
            ids.iter()
                .flatten()
                .any(|id| state.array(*id).map_or(*id, Array::run) == lease)
        };
        if let Some(reason) = reason.filter(|reason| *reason != EndReason::Completed)
            && (is_in(&fields.after) || !is_in(&fields.after_any))
        {
            let advice = match state.array(lease).is_some_and(|array| !array.is_purged) {
                true => format!("run `holdfast lease rerun {lease}` first"),
                false => "submit both again".to_owned(),
            };
            let label = label.cloned();
            let failure = GateFailure::Dependency { lease, label, reason };
            let detail = format!("the rerun could never start: {failure}; {advice}");
            return Err(Failure::new(StatusCode::CONFLICT, "dependency-failed", detail));
        }
    }
    Ok(())
}
