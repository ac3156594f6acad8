//! Tenants' accounts: balances, credit limits, budgets, status and billing address.
//!
//! Operators change an account, and its administrators its address and their own budget.
//! Every token that sees a tenant's leases and events also reads its account.

pub(crate) mod auto_top_up;
mod forecast;
pub(crate) mod notice;
#[cfg(test)]
mod tests;
pub(crate) mod transaction;

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::{FromRequestParts, Path, Query};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use holdfast_client::wire::account::{
    AccountList, AccountView, AddressOrder, BudgetOrder, CreditLimitOrder, SpendLimitKind, SpendLimitView, StatusOrder,
};
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::problem::code;
use holdfast_proto::billing::Action;
use holdfast_proto::billing::account::{AccountChange, Budget, Level, Scope};
use holdfast_proto::billing::ledger::Book;
use holdfast_proto::billing::money::round;
use holdfast_proto::billing::month::Month;
use holdfast_proto::command::Command;
use holdfast_proto::customer::CustomerAction;
use holdfast_proto::id::{ProjectId, RequestId, ReservationId, TenantId};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tenant::Role;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version;
use holdfast_storage::machine::billing::funds::Gauge;
use holdfast_storage::machine::state::State as Machine;
use serde::Deserialize;

use self::forecast::RateChanges;
use crate::Api;
use crate::auth::Caller;
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::issue;
use crate::problem::Failure;
use crate::read::{Reading, off_runtime};

/// A century. Storage alone can make funds last beyond what a date can hold.
const FORECAST_MS_MAX: u64 = 36_525 * 86_400_000;

/// Lists accounts. A token that is bound to a tenant sees only that tenant's.
#[utoipa::path(get, path = "/v1/accounts", tag = "accounts",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Accounts", body = AccountList)))]
pub(crate) async fn list(caller: Caller, reading: Reading) -> Result<Response, Failure> {
    off_runtime(move || {
        let accounts = views_for(&caller, &reading, None)?;
        Ok(reading.respond(&AccountList { accounts }))
    })
    .await
}

/// Shows a tenant's balance, spend and limits.
#[utoipa::path(get, path = "/v1/tenants/{tenant}/account", tag = "accounts",
    params(("tenant" = String, Path, description = "Tenant name"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The account", body = AccountView)))]
pub(crate) async fn show(caller: Caller, reading: Reading, Path(tenant): Path<TenantId>) -> Result<Response, Failure> {
    off_runtime(move || match views_for(&caller, &reading, Some(&tenant))?.first() {
        Some(account) => Ok(reading.respond(account)),
        None => Err(Failure::rejected(Rejection::TenantUnknown { tenant }, None)),
    })
    .await
}

/// Suspends, closes or reactivates a tenant. Closing revokes its tokens and deletes its checkpoints and outputs.
#[utoipa::path(put, path = "/v1/tenants/{tenant}/status", tag = "accounts", request_body = StatusOrder,
    params(("tenant" = String, Path, description = "Tenant name")),
    responses((status = 200, description = "Status set", body = Applied)))]
pub(crate) async fn set_status(target: Target, JsonBody(order): JsonBody<StatusOrder>) -> Result<Response, Failure> {
    target.change(AccountChange::Status(order.status)).await
}

/// Sets how far a tenant's balance may go below zero before its workloads stop.
#[utoipa::path(put, path = "/v1/tenants/{tenant}/credit-limit", tag = "accounts", request_body = CreditLimitOrder,
    params(("tenant" = String, Path, description = "Tenant name")),
    responses((status = 200, description = "Credit limit set", body = Applied)))]
pub(crate) async fn set_limit(
    target: Target,
    JsonBody(order): JsonBody<CreditLimitOrder>,
) -> Result<Response, Failure> {
    let limit = Some(order.amount_micros);
    target.change(AccountChange::CreditLimit(limit)).await
}

/// Removes a tenant's credit limit, so that its balance stops no workload.
#[utoipa::path(delete, path = "/v1/tenants/{tenant}/credit-limit", tag = "accounts",
    params(("tenant" = String, Path, description = "Tenant name")),
    responses((status = 200, description = "Credit limit removed", body = Applied)))]
pub(crate) async fn remove_limit(target: Target) -> Result<Response, Failure> {
    target.change(AccountChange::CreditLimit(None)).await
}

/// Selects a budget. Unknown parameters are rejected, so that a misspelled `project` cannot select the tenant-wide
/// budget.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct BudgetQuery {
    project: Option<ProjectId>,
}

/// Sets the monthly budget of a tenant or of one of its projects.
///
/// A tenant's administrator sets the tenant's own budget, which applies beside the operator's.
#[utoipa::path(put, path = "/v1/tenants/{tenant}/budget", tag = "accounts", request_body = BudgetOrder,
    params(("tenant" = String, Path, description = "Tenant name"),
        ("project" = Option<String>, Query, description = "Project name; the whole tenant when absent")),
    responses((status = 200, description = "Budget set", body = Applied)))]
pub(crate) async fn set_budget(
    target: Target,
    Query(BudgetQuery { project }): Query<BudgetQuery>,
    JsonBody(order): JsonBody<BudgetOrder>,
) -> Result<Response, Failure> {
    let budget = Some(Budget {
        micros: order.amount_micros,
        stop: order.stop,
    });
    target.change_budget(project, budget).await
}

/// Removes the monthly budget of a tenant or of one of its projects. A tenant's administrator removes only its own.
#[utoipa::path(delete, path = "/v1/tenants/{tenant}/budget", tag = "accounts",
    params(("tenant" = String, Path, description = "Tenant name"),
        ("project" = Option<String>, Query, description = "Project name; the whole tenant when absent")),
    responses((status = 200, description = "Budget removed", body = Applied)))]
pub(crate) async fn remove_budget(
    target: Target,
    Query(BudgetQuery { project }): Query<BudgetQuery>,
) -> Result<Response, Failure> {
    target.change_budget(project, None).await
}

/// Sets a tenant's name and address on invoices. Closed months keep theirs.
#[utoipa::path(put, path = "/v1/tenants/{tenant}/address", tag = "accounts", request_body = AddressOrder,
    params(("tenant" = String, Path, description = "Tenant name")),
    responses((status = 200, description = "Address set", body = Applied)))]
pub(crate) async fn set_address(target: Target, JsonBody(order): JsonBody<AddressOrder>) -> Result<Response, Failure> {
    if target.caller.role == Role::Operator {
        return target.change(AccountChange::Address(order.address)).await;
    }
    let action = CustomerAction::SetAddress(target.tenant.clone(), order.address);
    target.issue(crate::member::command(action)).await
}

/// The account that a request changes, and who sent the request.
pub(crate) struct Target {
    api: Api,
    caller: Caller,
    request: RequestId,
    tenant: TenantId,
}

impl FromRequestParts<Api> for Target {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, api: &Api) -> Result<Self, Failure> {
        let path = Path::from_request_parts(parts, api).await;
        Ok(Self {
            api: api.clone(),
            caller: Caller::from_request_parts(parts, api).await?,
            request: IdempotencyKey::from_request_parts(parts, api).await?.0,
            tenant: path.map_err(|error| Failure::bad_request(error.body_text()))?.0,
        })
    }
}

impl Target {
    async fn issue(&self, action: impl Into<Command>) -> Result<Response, Failure> {
        let done = issue(&self.api, &self.caller, self.request, action.into()).await?;
        Ok(done.applied())
    }

    async fn change(&self, change: AccountChange) -> Result<Response, Failure> {
        let tenant = self.tenant.clone();
        self.issue(Action::SetAccount { tenant, change }).await
    }

    async fn change_budget(&self, project: Option<ProjectId>, budget: Option<Budget>) -> Result<Response, Failure> {
        if self.caller.role == Role::Operator {
            return self.change(AccountChange::Budget { project, budget }).await;
        }
        if project.is_some() {
            return Err(Failure::not_allowed("only an operator may change a project's budget"));
        }
        if let Some(project) = &self.caller.project {
            let detail = format!("the budget covers the whole tenant, and this token belongs to project {project}");
            return Err(Failure::not_allowed(detail));
        }
        let action = CustomerAction::SetBudget(self.tenant.clone(), budget);
        self.issue(crate::member::command(action)).await
    }
}

/// Returns the open month of the ledger (`books`), or why there are no accounts yet.
fn open_month(state: &Machine) -> Result<Month, Failure> {
    state.books.month().ok_or_else(|| {
        let detail = format!(
            "accounts require cluster version {}, but the cluster is at {}; upgrade every node first",
            version::BILLING,
            state.cluster.level
        );
        Failure::new(StatusCode::CONFLICT, code::LEVEL_TOO_LOW, detail)
    })
}

/// Returns the accounts of the selected tenants.
pub(crate) fn views(
    state: &Machine,
    now: Timestamp,
    is_selected: &dyn Fn(&TenantId) -> bool,
) -> Result<Vec<AccountView>, Failure> {
    let (month, currency) = (open_month(state)?, state.currency(state.cluster.tariff));
    let accruals = state.accruals(now, is_selected);
    // Non-zero balances in currencies other than the current tariff's.
    let mut other_balances: BTreeMap<&TenantId, BTreeMap<String, i64>> = BTreeMap::new();
    let posted = state.books.balances().filter_map(|(book, other, _)| match book {
        Book::Tenant(tenant) => Some((tenant, other)),
        _ => None,
    });
    let running = accruals
        .iter()
        .map(|entry| (&entry.item.tenant, entry.item.currency.as_str()));
    for (tenant, other) in posted.chain(running).collect::<BTreeSet<_>>() {
        if other != currency
            && is_selected(tenant)
            && let Ok(balance) = i64::try_from(state.balance_in(tenant, other, now))
            && balance != 0
        {
            other_balances
                .entry(tenant)
                .or_default()
                .insert(other.to_owned(), balance);
        }
    }
    let drafts = state.books.drafts(&accruals, is_selected);
    let mut storage = BTreeMap::<_, u64>::new();
    for (item, rate) in state.storage_rates(is_selected) {
        let sum = storage.entry(&item.tenant).or_default();
        *sum = sum.saturating_add(rate);
    }
    let changes = RateChanges::of(state, now);
    let accounts = state.funds(now, is_selected).into_iter().map(|(tenant, funds)| {
        let account = state.books.account(&tenant);
        let storage_rate = storage.get(&tenant).copied().unwrap_or(0);
        let is_idle = funds.micros_per_hour == storage_rate;
        let view = |gauge| limit(state, gauge, changes.runway(state, &tenant, gauge), is_idle);
        let limits: Vec<_> = funds.gauges.iter().map(view).collect();
        let reservations = state.reservations_of(&tenant).map(|reserved| reserved.made.reservation);
        let stopping = limits
            .iter()
            .filter(|limit| limit.stop && limit.project.is_none() && limit.user.is_none());
        let sums = drafts
            .get(&(tenant.clone(), currency.to_owned()))
            .map(|draft| draft.sums(currency));
        // Money that is gone cannot be held.
        let cover = account
            .credit_limit_micros
            .unwrap_or(0)
            .saturating_add_signed(funds.balance_micros);
        AccountView {
            status: account.status,
            address: account.address.clone(),
            currency: currency.to_owned(),
            balance_micros: funds.balance_micros,
            other_balances_micros: other_balances.remove(&tenant).unwrap_or_default(),
            month,
            spent_micros: funds.spent_micros,
            billed_micros: sums.map(|sums| sums.net_micros),
            micros_per_hour: funds.micros_per_hour,
            storage_micros_per_hour: storage_rate,
            held_micros: state.held_micros(&tenant, now).min(cover),
            idle_reservations: idle_reservations(state, &tenant, now),
            suspended_reservations: reservations.filter(|id| state.is_suspended(*id)).collect(),
            lasts_ms: stopping.filter_map(|limit| limit.lasts_ms).min(),
            limits,
            as_of_ms: now.0,
            tenant,
        }
    });
    Ok(accounts.collect())
}

/// Returns a tenant's reservations that have idle GPUs while its leases pay for the same models.
fn idle_reservations(state: &Machine, tenant: &TenantId, now: Timestamp) -> Vec<ReservationId> {
    if state.idle_reservation(tenant, &[], now).is_none() {
        return Vec::new();
    }
    let running = state
        .live_leases()
        .filter(|lease| lease.requested.tenant == *tenant && lease.meter.runs());
    // Leases of the same models have the same answer, and finding it takes a pass over all leases.
    let paying = running.filter(|lease| {
        lease
            .placement
            .as_ref()
            .is_some_and(|placed| placed.micros_per_hour > 0)
    });
    let by_models =
        BTreeMap::from_iter(paying.map(|lease| (state.used(lease).models.into_keys().collect::<Vec<_>>(), lease)));
    let idle = by_models.values().filter_map(|lease| state.idle_beside(lease, now));
    BTreeSet::from_iter(idle).into_iter().collect()
}

/// Returns the accounts that a caller sees. A member gets the tenant's funds, with their own spending and budget.
fn views_for(caller: &Caller, reading: &Reading, only: Option<&TenantId>) -> Result<Vec<AccountView>, Failure> {
    let (state, now) = (&*reading.state, reading.now);
    let is_selected = |tenant: &TenantId| caller.sees_common(tenant) && only.is_none_or(|only| only == tenant);
    let mut accounts = views(state, now, &is_selected)?;
    for account in accounts.iter_mut().filter(|_| caller.is_member()) {
        let is_own = |user: Option<&str>| caller.acts_for(state, user);
        account
            .limits
            .retain(|limit| limit.kind == SpendLimitKind::Funds || is_own(limit.user.as_deref()));
        let runways = account.limits.iter().filter_map(|limit| limit.lasts_ms);
        account.lasts_ms = runways.chain(account.lasts_ms).min();
        let spent = state.spent_by_user(&account.tenant, now);
        account.spent_micros = state
            .user_of(caller.token)
            .and_then(|user| spent.get(user).copied())
            .unwrap_or(0);
        // Sum the rates of the member's open billing intervals (`meter.open`).
        let running = state.live_leases().filter(|lease| {
            lease.requested.tenant == account.tenant && lease.meter.runs() && is_own(state.owner_of(lease.id().index))
        });
        let rates = running.filter_map(|lease| Some(lease.meter.open?.micros_per_hour));
        let is_tenant = |tenant: &TenantId| *tenant == account.tenant;
        let stored = state.storage_rates(&is_tenant);
        let own = stored.filter(|(item, _)| is_own(item.subject.index().and_then(|index| state.owner_of(index))));
        let storage_rate = own.map(|(_, rate)| rate).fold(0, u64::saturating_add);
        (account.micros_per_hour, account.storage_micros_per_hour) =
            (rates.fold(storage_rate, u64::saturating_add), storage_rate);
        (account.billed_micros, account.address) = (None, String::new());
    }
    Ok(accounts)
}

/// Describes one spend limit: the tenant's funds or a budget. An idle tenant pays only for storage.
fn limit(state: &Machine, gauge: &Gauge, runway: Option<Span>, is_idle: bool) -> SpendLimitView {
    let (kind, project) = match &gauge.scope {
        Scope::Funds => (SpendLimitKind::Funds, None),
        Scope::Budget | Scope::OwnBudget | Scope::Member(_) => (SpendLimitKind::Budget, None),
        Scope::Project(project) => (SpendLimitKind::Budget, Some(project.clone())),
    };
    // Stopping workloads for lack of funds can leave a remainder that rounds to zero. Report it as exhausted.
    let is_exhausted = gauge.scope == Scope::Funds
        && (is_idle || gauge.micros_per_hour == 0)
        && round(gauge.left_micros, state.currency(state.cluster.tariff)) <= 0;
    SpendLimitView {
        kind,
        user: match &gauge.scope {
            Scope::Member(user) => Some(user.clone()),
            _ => None,
        },
        project,
        own: gauge.scope == Scope::OwnBudget,
        limit_micros: gauge.limit_micros,
        left_micros: gauge.left_micros,
        micros_per_hour: gauge.micros_per_hour,
        lasts_ms: runway.map(|runway| runway.0.min(FORECAST_MS_MAX)),
        stop: gauge.stops,
        // The alert level.
        level: if is_exhausted {
            Level::Exhausted
        } else {
            gauge.level(state.current_policy().stop_notice)
        },
    }
}
