//! `/v1/tenants`: tenants, their quotas and their limits.

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use axum::response::Response;
use holdfast_client::wire::account::{TenantStatusList, TenantWithStatus};
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::options::{Options, TenantOptions, TenantRequest};
use holdfast_client::wire::token::{GuaranteeView, LimitsOrder, ModelLimitView, TenantList, TenantOrder, TenantView};
use holdfast_proto::catalog;
use holdfast_proto::command::Command;
use holdfast_proto::id::{Name, TenantId};
use holdfast_proto::tenant::{Limit, ModelLimit, PriorityLimit, Quota, SpendLimit};
use holdfast_proto::version;
use holdfast_storage::machine::quota::LimitUsage;
use holdfast_storage::machine::state::State as Machine;

use crate::Api;
use crate::auth::Caller;
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::issue;
use crate::order::alias::Resolved;
use crate::problem::Failure;
use crate::read::{Reading, fresh};

/// Creates a tenant, or updates its quotas or trust.
#[utoipa::path(put, path = "/v1/tenants/{tenant}", tag = "tenants", request_body = TenantOrder,
    params(("tenant" = String, Path, description = "Tenant name")),
    responses((status = 200, description = "Quota set", body = Applied)))]
pub async fn set(
    api: State<Api>,
    caller: Caller,
    request: IdempotencyKey,
    name: Path<String>,
    JsonBody(order): JsonBody<TenantOrder>,
) -> Result<Response, Failure> {
    let order = TenantRequest::new(order, TenantOptions::default());
    set_with_options(api, caller, request, name, JsonBody(order)).await
}

pub(crate) async fn set_with_options(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<String>,
    JsonBody(TenantRequest { order, options, .. }): JsonBody<TenantRequest>,
) -> Result<Response, Failure> {
    let tenant: TenantId = name.parse()?;
    let state = fresh(&api).await?.state;
    let existing = state.tenants.get(&tenant);
    let initial = state.current_policy().new_tenant_devices_max.unwrap_or(u32::MAX);
    let devices_max = match order.devices_max {
        Some(requested) => requested.unwrap_or(u32::MAX),
        // An omitted quota is unchanged.
        None => existing.map_or(initial, |existing| existing.quota.devices_max),
    };
    // Sandbox support depends on the cluster version (`level`).
    let has_sandboxes = state.cluster.level >= version::JOBS;
    let sandbox_by_default = has_sandboxes && existing.is_none() && tenant.as_str() != "default";
    let mut fields = options.fields();
    fields.sandboxed = match order.trusted {
        Some(trusted) => Some(!trusted).filter(|sandboxed| *sandboxed || has_sandboxes),
        None => sandbox_by_default.then_some(true),
    };
    for (model, devices) in options.guarantees.iter().flatten() {
        let model = catalog::resolve(&model.parse()?, &state.models());
        fields.guarantees.get_or_insert_default().insert(model, *devices);
    }
    let quota = Quota { devices_max };
    let command = Command::SetTenant { tenant, quota }.with_fields(fields);
    Ok(issue(&api, &caller, request, command).await?.applied())
}

/// Sets a tenant's per-model, hourly spending and priority limits. Omitted limits are unchanged.
#[utoipa::path(put, path = "/v1/tenants/{tenant}/limits", tag = "tenants", request_body = LimitsOrder,
    params(("tenant" = String, Path, description = "Tenant name")),
    responses((status = 200, description = "Limits updated", body = Applied)))]
pub async fn limit(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<String>,
    Resolved(order): Resolved<LimitsOrder>,
) -> Result<Response, Failure> {
    let models = order.models.into_iter().map(|(model, max)| {
        Limit::Model(Box::new(ModelLimit {
            model,
            devices_max: max.unwrap_or(u32::MAX),
        }))
    });
    let spend = order
        .micros_per_hour_max
        .map(|micros_per_hour_max| Limit::Spend(Box::new(SpendLimit { micros_per_hour_max })));
    let priority = order
        .priority_max
        .map(|priority_max| Limit::Priority(Box::new(PriorityLimit { priority_max })));
    let command = Command::SetLimits {
        tenant: name.parse()?,
        limits: models.chain(spend).chain(priority).collect(),
    };
    Ok(issue(&api, &caller, request, command).await?.applied())
}

/// Lists tenants. A tenant token sees only its own.
#[utoipa::path(get, path = "/v1/tenants", tag = "tenants",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Tenants", body = TenantList)))]
pub async fn list(caller: Caller, reading: Reading) -> Result<Response, Failure> {
    let with_status = |tenant: TenantView| TenantWithStatus {
        // The account's status in the billing state (`books`).
        status: reading.state.books.account(&tenant.tenant).status,
        tenant,
    };
    let tenants = views(&reading.state, &caller).into_iter().map(with_status).collect();
    Ok(reading.respond(&TenantStatusList { tenants }))
}

/// Returns the number of GPUs currently allocated to each tenant.
pub fn devices_of(state: &Machine) -> BTreeMap<&TenantId, u32> {
    let mut allocated = BTreeMap::new();
    for lease in state.live_leases() {
        *allocated.entry(&lease.requested.tenant).or_default() += lease.devices_now();
    }
    allocated
}

/// Returns what each tenant is guaranteed, uses of that and has borrowed, by model.
fn guarantees(state: &Machine) -> BTreeMap<&TenantId, BTreeMap<Name, GuaranteeView>> {
    let mut all = BTreeMap::<_, BTreeMap<Name, GuaranteeView>>::new();
    let mut add = |tenant, gpus: &BTreeMap<Name, u32>, counter: fn(&mut GuaranteeView) -> &mut u32| {
        for (model, count) in gpus {
            let view = all.entry(tenant).or_default().entry(model.clone()).or_default();
            view.model = model.to_string();
            *counter(view) += count;
        }
    };
    if state.lent_models().next().is_some() {
        for tenant in state.tenants.keys() {
            add(tenant, state.guarantees_of(tenant), |view| &mut view.devices);
        }
        for lease in state.live_leases() {
            add(&lease.requested.tenant, state.guaranteed_share(lease), |view| {
                &mut view.used
            });
            add(&lease.requested.tenant, &state.borrowed(lease), |view| {
                &mut view.borrowed
            });
        }
    }
    all
}

/// Builds the views of the tenants visible to `caller`.
pub fn views(state: &Machine, caller: &Caller) -> Vec<TenantView> {
    let visible = state.tenants.iter().filter(|(name, _)| caller.sees_common(name));
    // One pass over all leases, however many tenants there are.
    let mut used: BTreeMap<&TenantId, LimitUsage> = BTreeMap::new();
    let (allocated, mut guarantees) = (devices_of(state), guarantees(state));
    for lease in state.live_leases() {
        let tenant = &lease.requested.tenant;
        used.entry(tenant).or_default().add(&state.used(lease));
    }
    let views = visible.map(|(name, tenant)| {
        let mut used = used.remove(name).unwrap_or_default();
        used.add(&state.reserved_by(name));
        let held = |model: &Name| used.models.get(model).copied().unwrap_or(0);
        let limits = state.limits_of(name);
        let model = |limit: &Limit| match limit {
            Limit::Model(limit) => Some(ModelLimitView {
                model: limit.model.clone(),
                devices_max: limit.devices_max,
                devices_held: held(&limit.model),
            }),
            Limit::Spend(_) | Limit::Priority(_) => None,
        };
        let spend = |limit: &Limit| match limit {
            Limit::Spend(limit) => limit.micros_per_hour_max,
            Limit::Model(_) | Limit::Priority(_) => None,
        };
        let priority = |limit: &Limit| match limit {
            Limit::Priority(limit) => limit.priority_max,
            Limit::Model(_) | Limit::Spend(_) => None,
        };
        TenantView {
            tenant: name.clone(),
            trusted: state.sandbox_uid(name).is_none(),
            devices_max: Some(tenant.quota.devices_max).filter(|max| *max != u32::MAX),
            devices_held: tenant.held,
            devices: allocated.get(name).copied().unwrap_or(0),
            models: limits.iter().filter_map(model).collect(),
            micros_per_hour_max: limits.iter().find_map(spend),
            priority_max: limits.iter().find_map(priority),
            micros_per_hour: used.micros_per_hour,
            storage_bytes_max: state.storage_quota(name),
            fractions: Some(state.allows_fractions(name)),
            guarantees: guarantees.remove(name).unwrap_or_default().into_values().collect(),
            reclaim_wait_ms: (!state.guarantees_of(name).is_empty()).then(|| state.reclaim_wait(name).0),
        }
    });
    views.collect()
}
