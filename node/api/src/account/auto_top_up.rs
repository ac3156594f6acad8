//! Turns automatic top-up off. Any node can do that, because it needs no payment settings.

use axum::extract::{Query, State};
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
use holdfast_proto::customer::CustomerAction;
use holdfast_proto::customer::auto_top_up::AutoTopUpAction;

use crate::Api;
use crate::auth::{Caller, OfTenant, tenant_of};
use crate::body::IdempotencyKey;
use crate::command::issue;
use crate::problem::Failure;

/// Turns a tenant's automatic top-up off. A checkout that is already open no longer turns it on.
#[utoipa::path(delete, path = "/v1/top-ups/automatic", tag = "payments", operation_id = "turn_off_auto_top_up",
    params(("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "It is off", body = Applied)))]
pub(crate) async fn turn_off(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Query(of): Query<OfTenant>,
) -> Result<Response, Failure> {
    let action = CustomerAction::AutoTopUp(tenant_of(&caller, of.tenant)?, AutoTopUpAction::TurnOff);
    Ok(issue(&api, &caller, request, action.into()).await?.applied())
}
