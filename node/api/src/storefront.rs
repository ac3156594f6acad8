//! `/v1/storefront` and `/v1/sign-ups`: the public storefront's settings, and sign-up approval.

pub(crate) mod branding;
pub(crate) mod catalog;
pub(crate) mod contact;
pub mod download;
pub(crate) mod public;
mod settings;

use axum::extract::{Path, State};
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
pub use holdfast_client::wire::storefront as wire;
use holdfast_proto::command::Command;
use holdfast_proto::customer::CustomerAction;
use holdfast_proto::customer::sign_up::Storefront;
use holdfast_proto::id::RequestId;
use holdfast_proto::setting::Setting;
use serde_json::Value;

use self::wire::{SignUpList, SignUpView};
use crate::Api;
use crate::auth::Caller;
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::issue;
use crate::problem::Failure;
use crate::read::{Reading, fresh};

/// Returns the storefront's settings.
#[utoipa::path(get, path = "/v1/storefront", tag = "tenants",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The settings", body = Storefront)))]
pub(crate) async fn show(reading: Reading) -> Response {
    reading.respond(&reading.state.storefront().cloned().unwrap_or_default())
}

/// Replaces the storefront's settings. Omitted settings are turned off.
#[utoipa::path(put, path = "/v1/storefront", tag = "tenants", request_body = Storefront,
    responses((status = 200, description = "Settings replaced", body = Applied)))]
pub(crate) async fn set(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    JsonBody(body): JsonBody<Value>,
) -> Result<Response, Failure> {
    apply(
        &api,
        &caller,
        request,
        CustomerAction::SetStorefront(settings::parse(&body)?),
    )
    .await
}

/// Lists the people who have signed up.
#[utoipa::path(get, path = "/v1/sign-ups", tag = "tenants",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Sign-ups", body = SignUpList)))]
pub(crate) async fn sign_ups(reading: Reading) -> Response {
    let state = &reading.state;
    let mut sign_ups = Vec::from_iter(state.applications().map(|(person, application)| SignUpView {
        person: person.to_owned(),
        email: state.contact_of(person).and_then(|contact| contact.email.clone()),
        tenant: application.tenant.clone(),
        status: application.status,
        created_ms: application.created.0,
    }));
    sign_ups.sort_by_key(|view| view.created_ms);
    reading.respond(&SignUpList { sign_ups })
}

/// Approves a pending or rejected sign-up, which creates its tenant.
#[utoipa::path(post, path = "/v1/sign-ups/{person}/approve", tag = "tenants",
    params(("person" = String, Path, description = "The person's name")),
    responses((status = 200, description = "Sign-up approved", body = Applied)))]
pub(crate) async fn approve(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(person): Path<String>,
) -> Result<Response, Failure> {
    let person = applicant(&api, &person).await?;
    apply(&api, &caller, request, CustomerAction::Review(person, true)).await
}

/// Rejects a pending sign-up. The person cannot apply again.
#[utoipa::path(post, path = "/v1/sign-ups/{person}/reject", tag = "tenants",
    params(("person" = String, Path, description = "The person's name")),
    responses((status = 200, description = "Sign-up rejected", body = Applied)))]
pub(crate) async fn reject(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(person): Path<String>,
) -> Result<Response, Failure> {
    let person = applicant(&api, &person).await?;
    apply(&api, &caller, request, CustomerAction::Review(person, false)).await
}

/// Returns the stored spelling of an applicant's name.
async fn applicant(api: &Api, given: &str) -> Result<String, Failure> {
    let state = fresh(api).await?.state;
    let mut people = state.applications().map(|(person, _)| person);
    let found = people.find(|person| crate::sign_in::is_same_name(person, given.trim()));
    Ok(found
        .filter(|_| state.application_of(given).is_none())
        .unwrap_or(given)
        .to_owned())
}

pub(crate) async fn apply(
    api: &Api,
    caller: &Caller,
    request: RequestId,
    action: CustomerAction,
) -> Result<Response, Failure> {
    let setting = Setting::Customer(action.into()).into();
    Ok(issue(api, caller, request, Command::Set { setting }).await?.applied())
}
