//! What a user owns and what that costs, and its transfer to another user.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::{Path, Query, State};
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::storage::LeaseStorage;
use holdfast_proto::customer::member::split_secret;
use holdfast_proto::customer::{CustomerAction, CustomerProblem};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::volume::VolumeKind;
use holdfast_storage::machine::State as Machine;

use super::wire::{Holding, HoldingList, ShareKind, TransferOrder};
use super::{command, resource, user_name};
use crate::Api;
use crate::auth::{Caller, OfTenant, tenant_of};
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::issue;
use crate::problem::Failure;
use crate::read::{Reading, off_runtime};
use crate::secret::ListQuery;

/// Lists what a user owns, also a removed one, with its GPUs and stored bytes. Requires an administrator.
#[utoipa::path(get, path = "/v1/members/{user}/resources", tag = "tenants", operation_id = "list_member_resources",
    params(("user" = String, Path, description = "User name or email address"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Their resources", body = HoldingList)))]
pub(crate) async fn list(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
    Path(user): Path<String>,
    Query(of): Query<ListQuery>,
) -> Result<Response, Failure> {
    let tenant = tenant_of(&caller, of.tenant)?;
    let user = user_name(&api, &tenant, &user);
    if reading.state.membership(&tenant, &user).is_none() {
        return Err(Failure::rejected(CustomerProblem::MemberUnknown.into(), None));
    }
    off_runtime(move || {
        let (state, mut list) = (&reading.state, HoldingList::default());
        list.resources = holdings(state, &tenant, &user);
        list.storage_micros_per_gb_month = state.current_policy().storage_micros_per_gb_month;
        list.spent_micros = state.spent_by_user(&tenant, reading.now).remove(&user).unwrap_or(0);
        (list.currency, list.user) = (state.currency(state.cluster.tariff).to_owned(), user);
        Ok(reading.respond(&list))
    })
    .await
}

/// Adds what a lease or a volume holds and stores to the resource that it belongs to.
fn add_usage(state: &Machine, id: LeaseId, holding: &mut Holding) {
    if let Some(lease) = state.leases.get(&id).filter(|lease| !lease.status.is_ended()) {
        holding.leases += 1;
        holding.devices += lease.placement.as_ref().map_or(0, |placement| placement.devices());
    }
    if let Some(volume) = state.volume_by_id(id) {
        holding.bytes += state.volume_bytes(volume);
    } else if let Some(files) = state.checkpoints_of(id).map(|set| LeaseStorage::of(id, set)) {
        holding.bytes += files.output_bytes + files.checkpoint_bytes;
    }
}

fn describe(entity: &Entity) -> Option<Holding> {
    let (kind, name) = match entity {
        Entity::Lease(id) => (ShareKind::Lease, id.to_string()),
        Entity::Volume(volume) if volume.kind == VolumeKind::Workspace => {
            (ShareKind::Workspace, volume.name.to_string())
        }
        Entity::Volume(volume) if volume.kind == VolumeKind::Image => (ShareKind::Image, volume.name.to_string()),
        Entity::Volume(volume) => (ShareKind::Volume, volume.name.to_string()),
        Entity::Service(_, name) => (ShareKind::Service, name.to_string()),
        Entity::Secret(_, stored) => (ShareKind::Secret, split_secret(stored).0.to_owned()),
        _ => return None,
    };
    Some(Holding::new(kind, name))
}

fn holdings(state: &Machine, tenant: &TenantId, user: &str) -> Vec<Holding> {
    let volumes = state.volumes().filter(|volume| volume.name.tenant == *tenant);
    let volumes = volumes.map(|volume| (Entity::Volume(volume.name.clone()), Some(volume.id())));
    let services = state.services_of(tenant);
    let services = services.map(|(name, _)| (Entity::Service(tenant.clone(), name.name.clone()), None));
    let secrets = state.secrets_of(tenant).into_iter();
    let secrets = secrets.map(|(name, _)| (Entity::Secret(tenant.clone(), name.to_owned()), None));
    let live = state.live_leases().filter(|lease| lease.requested.tenant == *tenant);
    let stored = state.checkpoint_sets();
    let stored =
        stored.filter(|(id, set)| set.tenant == *tenant && !set.is_empty() && state.volume_by_id(*id).is_none());
    let leases = BTreeSet::from_iter(live.map(|lease| lease.id()).chain(stored.map(|(id, _)| id))).into_iter();
    let leases = leases.map(|id| (state.parent_resource(id).unwrap_or(Entity::Lease(id)), Some(id)));
    let mut owned = BTreeMap::new();
    for (entity, id) in volumes.chain(services).chain(secrets).chain(leases) {
        if let Some(holding) = describe(&entity).filter(|_| state.ownership(&entity).owner == Some(user)) {
            let holding = owned.entry(entity).or_insert(holding);
            id.inspect(|id| add_usage(state, *id, holding));
        }
    }
    owned.into_values().collect()
}

/// Makes a user the owner of a lease, workspace, volume, saved image or service. Requires an administrator.
#[utoipa::path(post, path = "/v1/members/{user}/resources", tag = "tenants", operation_id = "transfer_resource", request_body = TransferOrder,
    params(("user" = String, Path, description = "The new owner's user name or email address"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Owner changed", body = Applied)))]
pub(crate) async fn transfer(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(user): Path<String>,
    Query(of): Query<OfTenant>,
    JsonBody(order): JsonBody<TransferOrder>,
) -> Result<Response, Failure> {
    let tenant = tenant_of(&caller, of.tenant)?;
    let (user, resource) = (user_name(&api, &tenant, &user), resource(order.kind, order.name)?);
    let action = CustomerAction::Transfer(tenant, resource, user);
    Ok(issue(&api, &caller, request, command(action)).await?.applied())
}
