//! `/v1/services`: create, change and delete services, and manage their API keys.

mod revise;
mod template;
mod view;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use holdfast_base::bearer::BearerToken;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::options::{ServiceRequestOptions, WithOptions};
use holdfast_client::wire::service::{
    KeyCreated, KeyRequest, RollbackOrder, ServiceList, ServiceOrder, ServiceUpdate, ServiceView,
};
use holdfast_proto::fields::Fields;
use holdfast_proto::id::TenantId;
use holdfast_proto::lease::LeaseKind;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::service::{ServiceAction, ServiceName, ServiceOptions, ServiceSettings};
use serde::Deserialize;

use crate::Api;
use crate::auth::{Caller, OfTenant, tenant_of};
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::issue;
use crate::order::plan::{self, Planned};
use crate::problem::Failure;
use crate::read::Reading;

/// Unlike [`OfTenant`], accepts unknown fields, so that read parameters such as `consistency` are not rejected.
#[derive(Deserialize)]
pub(crate) struct ShowQuery {
    tenant: Option<TenantId>,
}

fn name_of(caller: &Caller, tenant: Option<TenantId>, name: &str) -> Result<ServiceName, Failure> {
    Ok(ServiceName {
        tenant: tenant_of(caller, tenant)?,
        name: name.parse()?,
    })
}

fn unknown(name: &ServiceName) -> Failure {
    Failure::rejected(
        Rejection::ServiceUnknown {
            service: name.to_string(),
        },
        None,
    )
}

fn fields_of(given: ServiceRequestOptions) -> Fields {
    let (mut options, mut fields) = (ServiceOptions::default(), Fields::default());
    (options.origins, options.probation_ms) = (given.origins, given.probation_ms);
    (options.scale_on, options.latency_goal_ms) = (given.scale_on, given.latency_goal_ms);
    options.access = given.access;
    fields.service_options = (options != ServiceOptions::default()).then(|| options.into());
    fields
}

/// Validates the schedules' time zones here, because the state machine has no time zone database.
fn check_time_zones(settings: &ServiceSettings) -> Result<(), Failure> {
    match settings
        .schedules
        .iter()
        .position(|schedule| jiff::tz::TimeZone::get(&schedule.time_zone).is_err())
    {
        Some(at) => Err(Failure::bad_request(format!(
            "invalid field `settings.schedules[{at}].time_zone`: expected an IANA time zone such as Europe/Berlin"
        ))),
        None => Ok(()),
    }
}

/// Creates a service and starts its first instances.
#[utoipa::path(post, path = "/v1/services", tag = "services", operation_id = "create_service", request_body = ServiceOrder,
    responses((status = 201, description = "Service created", body = Applied)))]
pub(crate) async fn create(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Planned(WithOptions { order, options, .. }, names_plan): Planned<WithOptions<ServiceOrder, ServiceRequestOptions>>,
) -> Result<Response, Failure> {
    let ServiceOrder {
        name,
        mut instance,
        health,
        settings,
    } = order;
    let name = ServiceName {
        tenant: tenant_of(&caller, instance.tenant.clone())?,
        name,
    };
    check_time_zones(&settings)?;
    instance.kind = LeaseKind::Service;
    let user = crate::secret::user_for(&api, &caller, None);
    let mut admitted = crate::image::admit(&api, &name.tenant, user, &mut instance, None).await?;
    let mounts = admitted.mounts.as_deref_mut().unwrap_or_default();
    revise::pin(&api, (&caller, request), &name.tenant, mounts).await?;
    crate::upload::measure(&api, &name.tenant, &mut instance.job).await?;
    let declines = options.use_commitments.map_or(names_plan, |uses| !uses);
    let choice = plan::fields(&api.parts().committed.state(), &instance, declines);
    let mut template = template::of_order(&name, instance, health)?;
    template.fields.merge(&choice);
    (template.fields.cuda_min, template.fields.mounts) = (admitted.cuda_min, admitted.mounts);
    template.fields.own_network = options.own_network.filter(|own| *own);
    let done = issue(
        &api,
        &caller,
        request,
        ServiceAction::Create { settings, template }
            .on(name)
            .with_fields(fields_of(options)),
    )
    .await?;
    Ok(done.respond(StatusCode::CREATED, &Applied { index: done.index }))
}

/// Lists services.
#[utoipa::path(get, path = "/v1/services", tag = "services", operation_id = "list_services",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Services", body = ServiceList)))]
pub(crate) async fn list(State(api): State<Api>, caller: Caller, reading: Reading) -> Response {
    let gateways = view::gateways(&reading.state, api.parts().node);
    let visible = reading
        .state
        .services
        .iter()
        .filter(|(name, _)| caller.sees_service(&reading.state, name));
    let services = visible
        .filter_map(|(name, service)| view::of(&api, &reading, &caller, name, service, &gateways))
        .collect();
    reading.respond(&ServiceList { services })
}

/// Shows a service, with its requests of the last hour.
#[utoipa::path(get, path = "/v1/services/{service}", tag = "services", operation_id = "show_service",
    params(("service" = String, Path, description = "Service name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The service", body = ServiceView)))]
pub(crate) async fn show(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
    Path(name): Path<String>,
    Query(query): Query<ShowQuery>,
) -> Result<Response, Failure> {
    let name = name_of(&caller, query.tenant, &name)?;
    let service = reading
        .state
        .services
        .get(&name)
        .filter(|_| caller.sees_service(&reading.state, &name))
        .ok_or_else(|| unknown(&name))?;
    let gateways = view::gateways(&reading.state, api.parts().node);
    let shown = view::of(&api, &reading, &caller, &name, service, &gateways).ok_or_else(|| unknown(&name))?;
    Ok(reading.respond(&ServiceView {
        minutes: view::minutes(service, reading.now),
        ..shown
    }))
}

/// Changes a service's settings, or rolls out a new revision. A failed or stopped service tries again.
#[utoipa::path(post, path = "/v1/services/{service}/update", tag = "services", operation_id = "update_service", request_body = ServiceUpdate,
    params(("service" = String, Path, description = "Service name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Update accepted", body = Applied)))]
pub(crate) async fn update(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<String>,
    Query(query): Query<OfTenant>,
    Planned(WithOptions { order, options, .. }, names_plan): Planned<WithOptions<ServiceUpdate, ServiceRequestOptions>>,
) -> Result<Response, Failure> {
    let (name, settings) = (name_of(&caller, query.tenant, &name)?, order.settings.clone());
    settings.iter().try_for_each(check_time_zones)?;
    let template = revise::next(&api, (&caller, request), &name, (order, names_plan), &options).await?;
    Ok(issue(
        &api,
        &caller,
        request,
        ServiceAction::Update { settings, template }
            .on(name)
            .with_fields(fields_of(options)),
    )
    .await?
    .applied())
}

/// Rolls out an earlier revision.
#[utoipa::path(post, path = "/v1/services/{service}/rollback", tag = "services", operation_id = "rollback_service", request_body = RollbackOrder,
    params(("service" = String, Path, description = "Service name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Rollback accepted", body = Applied)))]
pub(crate) async fn rollback(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<String>,
    Query(query): Query<OfTenant>,
    JsonBody(order): JsonBody<RollbackOrder>,
) -> Result<Response, Failure> {
    let command = ServiceAction::Rollback(order.revision).on(name_of(&caller, query.tenant, &name)?);
    Ok(issue(&api, &caller, request, command).await?.applied())
}

/// Deletes a service once its open requests have finished.
#[utoipa::path(delete, path = "/v1/services/{service}", tag = "services", operation_id = "delete_service",
    params(("service" = String, Path, description = "Service name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Deletion accepted", body = Applied)))]
pub(crate) async fn delete(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<String>,
    Query(query): Query<OfTenant>,
) -> Result<Response, Failure> {
    let command = ServiceAction::Delete.on(name_of(&caller, query.tenant, &name)?);
    Ok(issue(&api, &caller, request, command).await?.applied())
}

/// Creates an API key, which may call this service and do nothing else.
#[utoipa::path(post, path = "/v1/services/{service}/keys", tag = "services", operation_id = "create_service_key", request_body = KeyRequest,
    params(("service" = String, Path, description = "Service name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 201, description = "Key created", body = KeyCreated)))]
pub(crate) async fn create_key(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<String>,
    Query(query): Query<OfTenant>,
    JsonBody(order): JsonBody<KeyRequest>,
) -> Result<Response, Failure> {
    let bearer = BearerToken::generate(&*api.parts().entropy);
    let (mut limits, mut fields) = (
        holdfast_proto::service::KeyLimits::default(),
        holdfast_proto::fields::Fields::default(),
    );
    if order.life_ms == Some(0) {
        return Err(Failure::bad_request("invalid field `life_ms`: expected at least 1"));
    }
    limits.expires = order
        .life_ms
        .map(|ms| crate::auth::token_time(&api).plus(holdfast_proto::time::Span(ms)));
    (limits.requests_per_minute, limits.tokens_max) = (order.requests_per_minute, order.tokens_max);
    fields.key_limits = (limits != Default::default()).then(|| vec![(bearer.id, limits)]);
    let action = ServiceAction::CreateKey {
        key: bearer.id,
        secret: bearer.digest(),
        note: order.note,
    };
    let done = issue(
        &api,
        &caller,
        request,
        action.on(name_of(&caller, query.tenant, &name)?).with_fields(fields),
    )
    .await?;
    if done.events.is_empty() {
        let detail = "an earlier copy of this request created a key whose secret cannot be shown again; revoke it and create another";
        return Err(Failure::new(StatusCode::CONFLICT, "key-already-created", detail));
    }
    Ok(done.respond(
        StatusCode::CREATED,
        &KeyCreated {
            id: bearer.id,
            key: bearer.reveal_as_key().expose().clone(),
        },
    ))
}

/// Revokes an API key, and ends its open streams.
#[utoipa::path(delete, path = "/v1/services/{service}/keys/{token}", tag = "services", operation_id = "revoke_service_key",
    params(("token" = String, Path, description = "Key ID"),
        ("service" = String, Path, description = "Service name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Key revoked", body = Applied)))]
pub(crate) async fn revoke_key(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path((name, key)): Path<(String, String)>,
    Query(query): Query<OfTenant>,
) -> Result<Response, Failure> {
    let command = ServiceAction::RevokeKey(key.parse()?).on(name_of(&caller, query.tenant, &name)?);
    Ok(issue(&api, &caller, request, command).await?.applied())
}
