//! Creates, starts and stops workspaces. A start is a lease that writes the workspace, and a stop is its release.

use std::collections::BTreeSet;

use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::lease::{LeaseAccepted, LeaseOrder};
use holdfast_client::wire::options::{LeaseRequest, Options};
use holdfast_client::wire::workspace::{WorkspaceOrder, WorkspaceStart};
use holdfast_proto::command::Command;
use holdfast_proto::failover::{WAIT_DEFAULT, WORKSPACE_WAIT_DEFAULT};
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{LeaseId, RequestId, TenantId};
use holdfast_proto::job::IDLE_COMMAND;
use holdfast_proto::lease::{Isolation, Plan};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Span;
use holdfast_proto::version::RESILIENCE;
use holdfast_proto::volume::{Mount, REQUEST_BYTES_MAX, VolumeAction, VolumeKind, VolumeName, VolumeSource};
use holdfast_scheduler::explain;
use holdfast_storage::machine::calendar::START_MS;
use holdfast_storage::machine::{Precedence, State as Machine};
use serde_json::{Value, json};

use super::{Target, unchanged};
use crate::admission::require_active;
use crate::auth::{Caller, OfTenant, tenant_of};
use crate::body::{self, IdempotencyKey, JsonBody};
use crate::command::{AppliedCommand, issue, simulate};
use crate::order::alias::NamesModels;
use crate::order::claim::billed_plan;
use crate::order::{self, conditions, resources, shares};
use crate::problem::Failure;
use crate::quote::{check_rack_power, explain_constraints};
use crate::read::fresh;
use crate::volume::{Defaults, Step, find_for, outcome, propose_action, sync_mounts};
use crate::{Api, image, link, upload};

/// Lease request fields that a workspace does not accept.
pub(crate) const FIXED: [&str; 18] = [
    "tenant",
    "kind",
    "label",
    "single_node",
    "nodes",
    "from_workspace",
    "array",
    "matrix",
    "after",
    "after_any",
    "lease_inputs",
    "wait_for_quota",
    "begin_ms",
    "after_failure",
    "restart",
    "secret_environment",
    "project",
    "slurm",
];
const MINUTE_MS: u64 = 60_000;

fn check_fields(start: &WorkspaceStart) -> Result<(), Failure> {
    match FIXED.into_iter().find(|field| start.0.contains_key(*field)) {
        Some("tenant") => Err(Failure::bad_request(
            "invalid field `tenant`: pass it as a query parameter",
        )),
        Some(field) => Err(Failure::bad_request(format!(
            "invalid field `{field}`: it does not apply to a workspace"
        ))),
        None => Ok(()),
    }
}

fn parse(state: &Machine, requested: WorkspaceStart) -> Result<LeaseRequest, Failure> {
    let mut request: LeaseRequest = body::parse_value(&requested.lease_request())?;
    request.resolve(state);
    Ok(request)
}

/// The lease request for one start of a workspace.
struct Launch {
    tenant: TenantId,
    order: LeaseOrder,
    fields: Fields,
}

impl Launch {
    async fn plan(
        api: &Api,
        caller: &Caller,
        state: &Machine,
        name: &VolumeName,
        start: &WorkspaceStart,
    ) -> Result<Self, Failure> {
        let requested = Defaults::of(find_for(state, caller, name)?.record).start.merged(start);
        let (has_duration, tenant) = (requested.0.contains_key("duration_ms"), name.tenant.clone());
        let names_plan = requested.0.contains_key("plan");
        let LeaseRequest { mut order, options, .. } = parse(state, requested)?;
        order.label = Some(name.name.clone());
        if order.command.is_empty() && options.entrypoint.is_none() && options.image_args != Some(true) {
            order.command = IDLE_COMMAND.map(str::to_owned).into();
        }
        let root = Mount::new(name.kind, name.name.clone(), String::new(), true);
        let user = crate::secret::user_for(api, caller, None);
        let (mut fields, _) = image::admit_in(api, state, &tenant, user, &mut order, Some(root)).await?;
        check_rack_power(state, &resources(order.clone()), &conditions(&order))?;
        fields.merge(&link::admit(state, &tenant, &order, &options)?);
        // `order` is the lease request, and `level` the cluster version.
        fields.merge(&order::fields(&order));
        fields.merge(&shares(&order, state.cluster.level));
        fields.merge(&options.fields());
        fields.merge(&order::plan::fields(state, &order, names_plan));
        if state.cluster.level >= RESILIENCE && order.isolation != Isolation::Stop {
            let wait = if order.plan == Plan::Spot {
                WAIT_DEFAULT
            } else {
                WORKSPACE_WAIT_DEFAULT
            };
            fields.failover_after_ms.get_or_insert(wait.0);
        }
        fields.merge(&crate::lease_token::seal(api, &tenant, &options).await?);
        let mut launch = Self { tenant, order, fields };
        // The planner takes only valid requests.
        let after = simulate(api, caller, state, launch.command()).map_err(|failure| launch.explain(state, failure))?;
        if !has_duration && !after.state().is_guest(LeaseId::from_index(state.applied.index + 1)) {
            launch.order.duration_ms = launch.until_reservation(api, state).unwrap_or(launch.order.duration_ms);
        }
        Ok(launch)
    }

    /// If only an upcoming reservation blocks the lease, returns the longest duration in milliseconds that lets it
    /// start now.
    fn until_reservation(&self, api: &Api, state: &Machine) -> Option<u64> {
        // Cluster time: the later of the last applied entry's timestamp and the consensus layer's (`standing`) time.
        let (order, now) = (&self.order, state.applied.stamp.max(api.parts().standing.time()));
        let margin = order.grace_ms.saturating_add(START_MS + MINUTE_MS);
        // The time until each reservation (a record's `made`) starts.
        let gaps = state
            .reservations
            .values()
            .map(|reserved| reserved.made.window.from.since(now).0);
        let durations = gaps.map(|gap| gap.saturating_sub(margin) / MINUTE_MS * MINUTE_MS);
        let durations = Vec::from_iter(BTreeSet::from_iter(
            durations.filter(|duration| (1..order.duration_ms).contains(duration)),
        ));
        let (wanted, constraints) = (resources(order.clone()), conditions(order));
        let precedence = Precedence {
            plan: billed_plan(state, order.plan),
            priority: order.priority,
        };
        let fits = |duration: &u64| {
            let demand = (&wanted, &constraints[..], &self.fields);
            explain::new_lease_with_fields(state, &self.tenant, demand, precedence, Span(*duration))
                .reason
                .is_none()
        };
        if durations.is_empty() || order.reservation.is_some() || fits(&order.duration_ms) {
            return None;
        }
        durations[..durations.partition_point(fits)].last().copied()
    }

    fn command(&self) -> Command {
        order::command(self.order.clone(), self.tenant.clone()).with_fields(self.fields.clone())
    }

    fn explain(&self, state: &Machine, failure: Failure) -> Failure {
        explain_constraints(state, &resources(self.order.clone()), &conditions(&self.order), failure)
    }
}

/// Submits a start, or returns the outcome of an earlier copy of the request.
async fn launch(
    api: &Api,
    caller: &Caller,
    request: RequestId,
    state: &Machine,
    name: &VolumeName,
    start: &WorkspaceStart,
) -> Result<AppliedCommand, Failure> {
    if let Some(earlier) = outcome(state, caller, request) {
        return earlier;
    }
    let launch = Launch::plan(api, caller, state, name, start).await?;
    sync_mounts(api, caller, request, &name.tenant, &launch.fields).await?;
    issue(api, caller, request, launch.command()).await
}

fn accepted(done: &AppliedCommand) -> Response {
    let (lease, index) = (LeaseId::from_index(done.index), done.index);
    done.respond(StatusCode::CREATED, &LeaseAccepted { lease, index })
}

fn without_image(mut start: WorkspaceStart) -> WorkspaceStart {
    if let Some(Value::Object(job)) = start.0.get_mut("job") {
        job.remove("image");
    }
    // A null would reset the image's default templates.
    start.0.retain(|_, value| !value.is_null());
    start
}

/// Pins a new workspace's image, and returns the action that creates it.
async fn create_action(
    api: &Api,
    caller: &Caller,
    state: &Machine,
    tenant: &TenantId,
    start: WorkspaceStart,
) -> Result<VolumeAction, Failure> {
    let LeaseRequest {
        mut order, mut options, ..
    } = parse(state, start.clone())?;
    require_active(api, tenant).await?;
    let user = crate::secret::user_for(api, caller, None);
    let (fields, require_cuda) = image::admit_in(api, state, tenant, user, &mut order, None).await?;
    link::workspace_defaults(state, &order, &mut options);
    let mut start = WorkspaceStart::default().after(&without_image(start));
    start
        .0
        .extend(options.templates.map(|names| ("templates".to_owned(), json!(names))));
    let saved = fields.mounts.into_iter().flatten().find(Mount::is_root);
    let source = saved.map(|Mount { kind, name, .. }| VolumeSource {
        kind,
        name,
        snapshot: None,
    });
    order.job.image.take_if(|_| source.is_some());
    upload::measure(api, tenant, &mut order.job).await?;
    let defaults = Defaults {
        start,
        require_cuda,
        ..Defaults::default()
    };
    let (image, request) = (order.job.image, defaults.encode());
    Ok(VolumeAction::Create { image, request, source })
}

/// Creates a workspace and starts it. If the start is rejected, nothing is created.
#[utoipa::path(post, path = "/v1/workspaces", tag = "workspaces", request_body = WorkspaceOrder,
    params(("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 201, description = "The lease of its first start", body = LeaseAccepted)))]
pub(crate) async fn create(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Query(query): Query<OfTenant>,
    JsonBody(order): JsonBody<WorkspaceOrder>,
) -> Result<Response, Failure> {
    let name = VolumeName::new(&tenant_of(&caller, query.tenant)?, VolumeKind::Workspace, &order.name);
    check_fields(&order.start)?;
    let (state, step, first) = (
        fresh(&api).await?.state,
        Step::Create.of(request),
        without_image(order.start.clone()),
    );
    let created = match outcome(&state, &caller, step) {
        Some(earlier) => earlier?,
        None => {
            let command = create_action(&api, &caller, &state, &name.tenant, order.start)
                .await?
                .on(name.clone());
            let dry_run = simulate(&api, &caller, &state, command.clone())?;
            let launch = Launch::plan(&api, &caller, dry_run.state(), &name, &first).await?;
            sync_mounts(&api, &caller, request, &name.tenant, &launch.fields).await?;
            issue(&api, &caller, step, command).await?
        }
    };
    let state = fresh(&api).await?.state;
    let is_new = |state: &Machine| {
        let own = state.volume_by_id(LeaseId::from_index(created.index));
        own.is_some_and(|volume| volume.status.writer.is_none() && volume.status.saved_index <= created.index)
    };
    if !is_new(&state) && outcome(&state, &caller, request).is_none() {
        let detail = format!("{name} was deleted or used since this request created it; send a new request");
        return Err(Failure::new(StatusCode::CONFLICT, "workspace-changed", detail));
    }
    let started = launch(&api, &caller, request, &state, &name, &first).await;
    // The start can still be rejected if the state changed after the dry run. If so, undo the creation.
    if started.as_ref().is_err_and(|failure| failure.problem().status < 500) && is_new(&fresh(&api).await?.state) {
        propose_action(&api, &caller, Step::Undo.of(request), &name, VolumeAction::Delete).await?;
    }
    Ok(accepted(&started?))
}

/// Stores the defaults for the next start. Retries once in case of an election.
async fn save_defaults(
    api: Api,
    caller: Caller,
    request: RequestId,
    name: VolumeName,
    defaults: String,
) -> Result<AppliedCommand, Failure> {
    let (step, action) = (Step::Remember.of(request), VolumeAction::SetRequest(defaults));
    match propose_action(&api, &caller, step, &name, action.clone()).await {
        Err(failure) if failure.problem().status >= 500 => propose_action(&api, &caller, step, &name, action).await,
        decided => decided,
    }
}

/// Takes `job.image` out of a start and gives it to the workspace, unless the start would be rejected.
async fn change_image(
    api: &Api,
    caller: &Caller,
    request: RequestId,
    name: &VolumeName,
    start: &mut WorkspaceStart,
) -> Result<(), Failure> {
    let with_image = start.clone();
    let job = start.0.get_mut("job").and_then(Value::as_object_mut);
    if job
        .and_then(|job| job.remove("image"))
        .is_none_or(|image| image.is_null())
    {
        return Ok(());
    }
    let (state, step) = (fresh(api).await?.state, Step::Create.of(request));
    if let Some(earlier) = outcome(&state, caller, step).or_else(|| outcome(&state, caller, request)) {
        return earlier.map(drop);
    }
    let workspace = find_for(&state, caller, name)?;
    let order = parse(&state, Defaults::of(workspace.record).start.merged(&with_image))?.order;
    if let Some(action) = super::image::change(api, caller, &state, workspace, order).await? {
        let command = action.on(name.clone());
        let dry_run = simulate(api, caller, &state, command.clone())?;
        let launch = Launch::plan(api, caller, dry_run.state(), name, start).await?;
        sync_mounts(api, caller, request, &name.tenant, &launch.fields).await?;
        issue(api, caller, step, command).await?;
    }
    Ok(())
}

/// Starts a stopped workspace, by default as it was last started.
///
/// `job.image` changes its image. It keeps `/workspace` and `/tmp`; its other files stay in an `old-image` snapshot.
#[utoipa::path(post, path = "/v1/workspaces/{name}/start", tag = "workspaces", request_body = WorkspaceStart,
    params(("name" = String, Path, description = "Its name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 201, description = "Its lease", body = LeaseAccepted)))]
pub(crate) async fn start(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Target(name): Target,
    JsonBody(mut requested): JsonBody<WorkspaceStart>,
) -> Result<Response, Failure> {
    check_fields(&requested)?;
    change_image(&api, &caller, request, &name, &mut requested).await?;
    let state = fresh(&api).await?.state;
    let volume = find_for(&state, &caller, &name)?;
    let mut defaults = Defaults::of(volume.record);
    defaults.start = defaults.start.after(&requested);
    let next = defaults.encode();
    if next.len() > REQUEST_BYTES_MAX {
        let limit = REQUEST_BYTES_MAX >> 10;
        return Err(Failure::bad_request(format!(
            "a workspace's options, with its `environment`, are limited to {limit} KiB"
        )));
    }
    let done = launch(&api, &caller, request, &state, &name, &requested).await?;
    // Another member's options apply to this start only.
    let is_owner = caller.acts_for(&state, state.owner_of(volume.id().index));
    // A late retry must not replace the defaults of a newer start.
    if is_owner && next != volume.record.request && volume.status.writer.is_none_or(|last| last.index <= done.index) {
        let lease = LeaseId::from_index(done.index);
        // Spawned, so that a client disconnect cannot cancel the update.
        if let Ok(Err(failure)) = tokio::spawn(save_defaults(api, caller, request, name, next)).await {
            return Err(failure.append_detail(&format!(
                "; the workspace starts as {lease}, but may not remember these options"
            )));
        }
    }
    Ok(accepted(&done))
}

/// Releases a workspace's lease, if it has one. Every file is saved once its `state` is `stopped`.
#[utoipa::path(post, path = "/v1/workspaces/{name}/stop", tag = "workspaces",
    params(("name" = String, Path, description = "Its name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "It is stopping or stopped", body = Applied)))]
pub(crate) async fn stop(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Target(name): Target,
) -> Result<Response, Failure> {
    let state = fresh(&api).await?.state;
    let writer = state.writer_of(find_for(&state, &caller, &name)?);
    if let Some(lease) = writer
        .filter(|lease| lease.end_reason().is_none())
        .map(|lease| lease.id())
    {
        match issue(&api, &caller, request, Command::ReleaseLease { lease }).await {
            // The lease has already ended.
            Err(failure) if matches!(failure.problem().rejection, Some(Rejection::LeaseState { .. })) => {}
            released => return Ok(released?.applied()),
        }
    }
    Ok(unchanged(request, state.applied.index))
}
