//! `/v1/secrets`: values that only a tenant's workloads can read.

use std::collections::BTreeSet;

use axum::extract::{Path, Query, State};
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::job::{SecretList, SecretOrder, SecretView};
use holdfast_proto::command::Command;
use holdfast_proto::customer::CustomerProblem;
use holdfast_proto::customer::member::{personal_secret, split_secret};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::TenantId;
use holdfast_proto::setting::{SECRET_BYTES_MAX, Setting};
use holdfast_storage::machine::State as Machine;
use serde::Deserialize;

use crate::Api;
use crate::auth::{Caller, tenant_of};
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::issue;
use crate::problem::Failure;
use crate::read::{Reading, fresh};

/// Unlike [`OfUser`], accepts unknown fields, so that list parameters are not rejected.
#[derive(Deserialize)]
pub(crate) struct ListQuery {
    pub(crate) tenant: Option<TenantId>,
}

/// Selects the tenant and user that own the secret.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct OfUser {
    tenant: Option<TenantId>,
    user: Option<String>,
}

impl OfUser {
    /// Returns the tenant and the secret's stored name.
    async fn locate(self, api: &Api, caller: &Caller, name: String) -> Result<(TenantId, String), Failure> {
        let tenant = tenant_of(caller, self.tenant)?;
        if self.user.is_none() && !caller.is_member() {
            return Ok((tenant, name));
        }
        let state = fresh(api).await?.state;
        let member = member_of(&state, caller);
        let user = self.user.as_deref().or(member).unwrap_or_default();
        if member.is_some_and(|own| own != user) {
            return Err(Failure::rejected(CustomerProblem::OwnerOnly.into(), None));
        }
        if state.membership(&tenant, user).is_none() {
            return Err(Failure::rejected(CustomerProblem::MemberUnknown.into(), None));
        }
        Ok((tenant, personal_secret(&name, user)))
    }
}

/// Returns the caller's user if their role limits them to what they own and what is shared.
fn member_of<'a>(state: &'a Machine, caller: &Caller) -> Option<&'a str> {
    caller
        .is_member()
        .then(|| state.user_of(caller.token).unwrap_or_default())
}

/// Returns the user whose credentials a request uses: the owner of `changed`, or else the caller. Members always use
/// their own credentials. Otherwise a shared volume or service would expose all of its owner's buckets and images.
pub(crate) fn user_for(api: &Api, caller: &Caller, changed: Option<Entity>) -> Option<String> {
    let state = api.parts().committed.state();
    let owner = changed.and_then(|entity| state.ownership(&entity).owner);
    member_of(&state, caller)
        .or(owner)
        .or(state.user_of(caller.token))
        .map(str::to_owned)
}

/// Lists the names of the secrets that the caller can use. For an administrator, `owned` also has every member's.
#[utoipa::path(get, path = "/v1/secrets", tag = "tenants", operation_id = "list_secrets",
    params(("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Secrets", body = SecretList)))]
pub(crate) async fn list(
    caller: Caller,
    reading: Reading,
    Query(query): Query<ListQuery>,
) -> Result<Response, Failure> {
    let (state, tenant) = (&reading.state, tenant_of(&caller, query.tenant)?);
    let (member, mut list) = (member_of(state, &caller), SecretList::default());
    let mut usable = BTreeSet::new();
    for (stored, _) in state.secrets_of(&tenant) {
        let ownership = state.ownership(&Entity::Secret(tenant.clone(), stored.to_owned()));
        if member.is_some_and(|user| !ownership.admits(user)) {
            continue;
        }
        let (name, user) = split_secret(stored);
        if user.is_none() || ownership.is_shared || user == state.user_of(caller.token) {
            usable.insert(name.to_owned());
        }
        if ownership.owner.is_some() || ownership.is_shared {
            let mut view = SecretView::default();
            (view.name, view.personal) = (name.to_owned(), user.is_some());
            (view.owner, view.shared) = (ownership.owner.map(str::to_owned), ownership.is_shared);
            list.owned.push(view);
        }
    }
    list.secrets.extend(usable);
    Ok(reading.respond(&list))
}

/// Sets a secret. Running workloads keep the old value until they restart.
#[utoipa::path(put, path = "/v1/secrets/{name}", tag = "tenants", operation_id = "set_secret", request_body = SecretOrder,
    params(("name" = String, Path, description = "Variable name"),
        ("user" = Option<String>, Query, description = "The member whose secret it is, for an administrator"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Secret set", body = Applied)))]
pub(crate) async fn set(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<String>,
    Query(query): Query<OfUser>,
    JsonBody(SecretOrder { value }): JsonBody<SecretOrder>,
) -> Result<Response, Failure> {
    let (tenant, name) = query.locate(&api, &caller, name).await?;
    if value.len() > SECRET_BYTES_MAX || value.contains('\0') {
        return Err(Failure::bad_request(format!(
            "invalid field `value`: a secret must be text of at most {} KiB",
            SECRET_BYTES_MAX >> 10
        )));
    }
    let sealed = Some(api.jobs()?.clone().seal(tenant.clone(), name.clone(), value).await?);
    let setting = Box::new(Setting::Secret { tenant, name, sealed });
    Ok(issue(&api, &caller, request, Command::Set { setting }).await?.applied())
}

/// Removes a secret. A lease that uses it fails at its next start.
#[utoipa::path(delete, path = "/v1/secrets/{name}", tag = "tenants", operation_id = "remove_secret",
    params(("name" = String, Path, description = "Variable name"),
        ("user" = Option<String>, Query, description = "The member whose secret it is, for an administrator"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Secret removed", body = Applied)))]
pub(crate) async fn remove(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<String>,
    Query(query): Query<OfUser>,
) -> Result<Response, Failure> {
    let (tenant, name) = query.locate(&api, &caller, name).await?;
    let setting = Box::new(Setting::Secret {
        tenant,
        name,
        sealed: None,
    });
    Ok(issue(&api, &caller, request, Command::Set { setting }).await?.applied())
}
