//! `/v1/members` and `/v1/shares`: a tenant's users, and what they share.

pub(crate) mod holdings;

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::{Path, Query, Request, State};
use axum::response::Response;
use holdfast_base::bearer::BearerToken;
use holdfast_client::segment;
use holdfast_client::wire::cluster::Applied;
pub use holdfast_client::wire::member as wire;
use holdfast_client::wire::token::TokenMade;
use holdfast_proto::command::Command;
use holdfast_proto::customer::CustomerAction;
use holdfast_proto::customer::member::{MemberChange, MembershipStatus, Resource, personal_secret};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::TenantId;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::setting::Setting;
use holdfast_proto::tenant::{AccessToken, Role};
use holdfast_proto::time::Span;
use holdfast_proto::volume::VolumeKind;
use holdfast_storage::machine::State as Machine;

use self::wire::{MemberList, MemberOrder, MemberRole, MemberTokenOrder, ShareKind, ShareOrder, TenantMember};
use crate::auth::{Caller, OfTenant, cookie, tenant_of, token_time};
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::issue;
use crate::problem::Failure;
use crate::read::{Reading, fresh, off_runtime};
use crate::secret::ListQuery;
use crate::sign_in::is_same_name;
use crate::{Api, token, voter};

pub(crate) fn command(action: CustomerAction) -> Command {
    let setting = Box::new(Setting::Customer(Box::new(action)));
    Command::Set { setting }
}

/// Returns the stored form of a user name as entered. A new email address is stored in lowercase.
fn user_name(api: &Api, tenant: &TenantId, typed: &str) -> String {
    let state = api.parts().committed.state();
    match typed.trim() {
        _ if state.membership(tenant, typed).is_some() => typed.to_owned(),
        name if let Some((user, _)) = state.members_of(tenant).find(|(user, _)| is_same_name(user, name)) => {
            user.to_owned()
        }
        address if address.contains('@') => address.to_lowercase(),
        name => name.to_owned(),
    }
}

/// Lists a tenant's users with their GPUs, spending and limits. A member sees only their own entry.
#[utoipa::path(get, path = "/v1/members", tag = "tenants",
    params(("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Members", body = MemberList)))]
pub(crate) async fn list(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
    Query(of): Query<ListQuery>,
    request: Request,
) -> Result<Response, Failure> {
    let (state, tenant) = (reading.state.clone(), tenant_of(&caller, of.tenant)?);
    if !state.tenants.contains_key(&tenant) {
        return Err(Failure::rejected(Rejection::TenantUnknown { tenant }, None));
    }
    if api.oidc.is_none() && state.may_invite(&tenant) && !voter::is_voter(&api) {
        return voter::relay(&api, request).await;
    }
    let origin = state.storefront().and_then(|storefront| storefront.url.clone());
    let sign_in_url = origin
        .or_else(|| Some(format!("https://{}", cookie::authority(&request)?)))
        .filter(|_| api.oidc.is_some() && state.may_invite(&tenant))
        .map(|origin| format!("{origin}/v1/sign-in/oidc?tenant={}", segment(tenant.as_str())));
    off_runtime(move || {
        Ok(reading.respond(&MemberList {
            currency: state.currency(state.cluster.tariff).to_owned(),
            trusted: state.sandbox_uid(&tenant).is_none(),
            sign_in_url,
            members: views(&caller, &reading, &tenant),
            tenant,
        }))
    })
    .await
}

fn views(caller: &Caller, reading: &Reading, tenant: &TenantId) -> Vec<TenantMember> {
    let (state, now) = (&*reading.state, reading.now);
    // `books` is the billing state.
    let (spent, account) = (state.spent_by_user(tenant, now), state.books.account(tenant));
    let mut devices = BTreeMap::<_, u32>::new();
    for lease in state.live_leases().filter(|lease| lease.requested.tenant == *tenant) {
        *devices.entry(state.owner_of(lease.id().index)).or_default() += lease.devices;
    }
    let valid = state.access_tokens.values().filter(|access| {
        !access.revoked
            && access.token.tenant.as_ref() == Some(tenant)
            && access.token.expires.is_none_or(|at| at > now)
    });
    let with_token: BTreeSet<_> = valid.filter_map(|access| state.user_of(access.token.token)).collect();
    let visible = state
        .members_of(tenant)
        .filter(|(user, _)| caller.acts_for(state, Some(user)));
    let views = visible.map(|(user, member)| TenantMember {
        user: user.to_owned(),
        role: if member.is_admin {
            MemberRole::Admin
        } else {
            MemberRole::Member
        },
        status: match member.status {
            MembershipStatus::Invited if with_token.contains(user) => MembershipStatus::Active,
            status => status,
        },
        mapped: member.is_mapped,
        signed_in_ms: member.signed_in.map(|at| at.0),
        devices: devices.get(&Some(user)).copied().unwrap_or(0),
        devices_max: member.devices_max,
        spent_micros: spent.get(user).copied().unwrap_or(0),
        budget_micros: account.members.get(user).copied(),
    });
    views.collect()
}

/// Invites a user, also a removed one, or changes their role and limits.
#[utoipa::path(put, path = "/v1/members/{user}", tag = "tenants", request_body = MemberOrder,
    params(("user" = String, Path, description = "User name or email address"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Member stored", body = Applied)))]
pub(crate) async fn set(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(user): Path<String>,
    Query(of): Query<OfTenant>,
    JsonBody(order): JsonBody<MemberOrder>,
) -> Result<Response, Failure> {
    let (tenant, mut change) = (tenant_of(&caller, of.tenant)?, MemberChange::default());
    change.is_admin = order.role.map(|role| role == MemberRole::Admin);
    change.devices_max = order.devices_max.map(|limit| limit.unwrap_or(u32::MAX));
    change.budget_micros = order.budget_micros.map(|limit| limit.unwrap_or(u64::MAX));
    let user = user_name(&api, &tenant, &user);
    if user.contains('@') && user.contains([',', ';', ' ', '<']) {
        return Err(Failure::bad_request(
            "expected one email address, without a display name",
        ));
    }
    let action = CustomerAction::SetMember(tenant, user, change);
    Ok(issue(&api, &caller, request, command(action)).await?.applied())
}

/// Removes a user, and revokes their tokens and keys. Their workloads and files stay.
#[utoipa::path(delete, path = "/v1/members/{user}", tag = "tenants",
    params(("user" = String, Path, description = "User name or email address"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Member removed", body = Applied)))]
pub(crate) async fn remove(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(user): Path<String>,
    Query(of): Query<OfTenant>,
) -> Result<Response, Failure> {
    let tenant = tenant_of(&caller, of.tenant)?;
    let user = user_name(&api, &tenant, &user);
    let action = CustomerAction::RemoveMember(tenant, user);
    Ok(issue(&api, &caller, request, command(action)).await?.applied())
}

/// Creates a token with the `member` role for an invited user.
#[utoipa::path(post, path = "/v1/members/{user}/tokens", tag = "tenants", request_body = MemberTokenOrder,
    params(("user" = String, Path, description = "User name or email address"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 201, description = "The token, with its secret", body = TokenMade)))]
pub(crate) async fn create_token(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(user): Path<String>,
    Query(of): Query<OfTenant>,
    JsonBody(order): JsonBody<MemberTokenOrder>,
) -> Result<Response, Failure> {
    let (tenant, lifetime) = (tenant_of(&caller, of.tenant)?, order.life_ms.map(Span));
    let (user, bearer) = (
        user_name(&api, &tenant, &user),
        BearerToken::generate(&*api.parts().entropy),
    );
    let mut access = AccessToken {
        token: bearer.id,
        secret: bearer.digest(),
        role: Role::Member,
        tenant: Some(tenant),
        project: None,
        note: user.clone(),
        expires: lifetime.map(|lifetime| token_time(&api).plus(lifetime)),
    };
    if caller.role != Role::Operator {
        access = token::own::bounded(&api, &caller, access, lifetime)?;
    }
    let action = CustomerAction::MemberToken(user, access);
    token::reveal(&api, &issue(&api, &caller, request, command(action)).await?, &bearer)
}

/// Shares a resource with all members of its tenant, or makes it private. Requires its owner or an administrator.
#[utoipa::path(put, path = "/v1/shares", tag = "tenants", request_body = ShareOrder,
    params(("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Sharing changed", body = Applied)))]
pub(crate) async fn share(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Query(of): Query<OfTenant>,
    JsonBody(ShareOrder { kind, name, shared }): JsonBody<ShareOrder>,
) -> Result<Response, Failure> {
    let state = fresh(&api).await?.state;
    // A lease's ID implies its tenant.
    let lease = caller.lease(&state, &name).ok().filter(|_| kind == ShareKind::Lease);
    let id = name.parse().ok().filter(|_| kind == ShareKind::Lease);
    let recorded = || Some(&crate::array::enclosing(&state, &caller, id?)?.template.requested);
    let requested = lease.map(|lease| &*lease.requested).or_else(recorded);
    let tenant = tenant_of(
        &caller,
        of.tenant.or(requested.map(|requested| requested.tenant.clone())),
    )?;
    let own = (kind == ShareKind::Secret).then(|| own_secret(&state, &caller, &tenant, &name));
    let resource = resource(kind, own.flatten().unwrap_or(name))?;
    let action = CustomerAction::Share(tenant, resource, shared);
    Ok(issue(&api, &caller, request, command(action)).await?.applied())
}

fn resource(kind: ShareKind, name: String) -> Result<Resource, Failure> {
    Ok(match kind {
        ShareKind::Lease => Resource::Lease(name.parse()?),
        ShareKind::Workspace => Resource::Volume(VolumeKind::Workspace, name.parse()?),
        ShareKind::Volume => Resource::Volume(VolumeKind::Volume, name.parse()?),
        ShareKind::Image => Resource::Volume(VolumeKind::Image, name.parse()?),
        ShareKind::Service => Resource::Service(name.parse()?),
        ShareKind::Secret => Resource::Secret(name),
    })
}

/// Returns the stored name of the caller's personal secret, if they have one of this name.
fn own_secret(state: &Machine, caller: &Caller, tenant: &TenantId, name: &str) -> Option<String> {
    let stored = personal_secret(name, state.user_of(caller.token)?);
    let fields = state.fields_of(&Entity::Secret(tenant.clone(), stored.clone()));
    fields.secret.is_some().then_some(stored)
}
