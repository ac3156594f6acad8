//! `/v1/secrets`: values that only a tenant's workloads can read.

use axum::extract::{Path, Query, State};
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::job::{SecretList, SecretOrder};
use holdfast_proto::command::Command;
use holdfast_proto::id::TenantId;
use holdfast_proto::setting::{SECRET_BYTES_MAX, Setting};
use serde::Deserialize;

use crate::Api;
use crate::auth::Caller;
use crate::body::{Named, Posted};
use crate::command::issue;
use crate::order::{OfTenant, tenant_of};
use crate::problem::Failure;
use crate::read::Reading;

/// Unlike [`OfTenant`], it lets the parameters of a list pass.
#[derive(Deserialize)]
pub(crate) struct ListQuery {
    pub(crate) tenant: Option<TenantId>,
}

/// Lists the names of a tenant's secrets.
#[utoipa::path(get, path = "/v1/secrets", tag = "tenants", operation_id = "list_secrets",
    params(("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Secrets", body = SecretList)))]
pub(crate) async fn list(caller: Caller, reading: Reading, Query(of): Query<ListQuery>) -> Result<Response, Failure> {
    let secrets = reading.state.secrets_of(&tenant_of(&caller, of.tenant)?);
    let secrets = secrets.into_iter().map(|(name, _)| name.to_owned()).collect();
    Ok(reading.answer(&SecretList {
        secrets,
        owned: Vec::new(),
    }))
}

/// Sets a secret. Running workloads keep the old value until they restart.
#[utoipa::path(put, path = "/v1/secrets/{name}", tag = "tenants", operation_id = "set_secret", request_body = SecretOrder,
    params(("name" = String, Path, description = "Variable name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Secret set", body = Applied)))]
pub(crate) async fn set(
    State(api): State<Api>,
    caller: Caller,
    Named(request): Named,
    Path(name): Path<String>,
    Query(of): Query<OfTenant>,
    Posted(SecretOrder { value }): Posted<SecretOrder>,
) -> Result<Response, Failure> {
    let tenant = tenant_of(&caller, of.tenant)?;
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
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Secret removed", body = Applied)))]
pub(crate) async fn remove(
    State(api): State<Api>,
    caller: Caller,
    Named(request): Named,
    Path(name): Path<String>,
    Query(of): Query<OfTenant>,
) -> Result<Response, Failure> {
    let tenant = tenant_of(&caller, of.tenant)?;
    let setting = Box::new(Setting::Secret {
        tenant,
        name,
        sealed: None,
    });
    Ok(issue(&api, &caller, request, Command::Set { setting }).await?.applied())
}
