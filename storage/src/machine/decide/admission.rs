//! Decides whether a tenant's account can pay for a new lease or reservation.
//!
//! `books` is the billing state, and `draft.level()` is the cluster version. A reservation record's `made` is the
//! reservation itself.

use holdfast_proto::billing::account::{Cause, Scope};
use holdfast_proto::billing::money::signed;
use holdfast_proto::billing::month::STANDARD_MONTH;
use holdfast_proto::billing::policy::billed_grace;
use holdfast_proto::command::CreateLease;
use holdfast_proto::condition::{self, Condition};
use holdfast_proto::id::{ProjectId, ReservationId, TenantId};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::reservation::Window;
use holdfast_proto::tariff::amount_micros;
use holdfast_proto::time::Span;
use holdfast_proto::version::ACCOUNTING;

use super::super::billing::holdback::FUNDED_MIN;
use super::super::draft::Draft;
use super::account::format_amount;
use super::validate;

/// Checks a new lease's grace period against the policy and its cap, and that the account can pay for it. The account
/// need not pay for a guest, but its cap must allow for being billed on demand later.
pub(super) fn admit_lease(
    draft: &Draft,
    project: Option<&ProjectId>,
    create: &CreateLease,
    conditions: &[Condition],
    (is_unbilled, is_guest): (bool, bool),
) -> Result<(), Rejection> {
    let (state, terms, tariff) = (draft.state(), &create.terms, draft.state().cluster.tariff);
    validate::within("grace", terms.grace, Span(0)..=state.current_policy().grace_max)?;
    if is_unbilled || condition::claimed(conditions).is_some() {
        return admit(draft, &create.tenant, project, None);
    }
    let minimum = if draft.level() >= ACCOUNTING && state.books.account(&create.tenant).is_limited() {
        state.current_policy().minimum.max(FUNDED_MIN)
    } else {
        Span(0)
    };
    let (mut grace_micros, mut minimum_micros) = (0, 0);
    if billed_grace(terms.grace).max(minimum) > Span(0) {
        let accepts = |model: &_| create.request.models.is_empty() || create.request.models.contains(model);
        let highest_price = state
            .models()
            .into_iter()
            .filter(accepts)
            .filter_map(|model| state.price(tariff, &model, terms.plan))
            .max();
        let list_rate = match create.request.is_cpu_only() {
            true => state.cpu_price(tariff, &create.request).unwrap_or(0),
            false => highest_price
                .unwrap_or(0)
                .saturating_mul(create.request.devices_max.into()),
        };
        let billed = state.billed_range(&create.request, conditions, None);
        let rate = state.billed_rate(tariff, &create.tenant, list_rate, *billed.end());
        grace_micros = amount_micros(billed_grace(terms.grace), rate).unwrap_or(u64::MAX);
        minimum_micros = amount_micros(minimum, rate)
            .unwrap_or(u64::MAX)
            .min(terms.cap_micros.unwrap_or(u64::MAX));
    }
    if let Some(cap) = terms.cap_micros.filter(|cap| *cap <= grace_micros) {
        let format_amount = |micros: u64| format_amount(micros.into(), state.currency(tariff));
        let allowed = format!(
            "above {}, which a grace period of {} can cost",
            format_amount(grace_micros),
            terms.grace
        );
        return Err(validate::out_of_range("cap", format_amount(cap), &allowed));
    }
    let cost = (!is_guest).then_some(grace_micros.max(minimum_micros));
    admit(draft, &create.tenant, project, cost)
}

/// Checks that a tenant is active and, unless the request is free, has more than `micros` left of every hard limit.
pub(super) fn admit(
    draft: &Draft,
    tenant: &TenantId,
    project: Option<&ProjectId>,
    micros: Option<u64>,
) -> Result<(), Rejection> {
    let (state, spender) = (draft.state(), (project, draft.owner.as_deref()));
    let shortfall_cause = |micros: u64| {
        // Alert levels are at most a second old, so most requests rely on them and skip scanning the running leases.
        let limited = state
            .books
            .accounts
            .get(tenant)
            .is_some_and(|account| account.is_limited());
        if !limited || (micros == 0 && state.blocked(tenant, spender, false).is_none()) {
            return None;
        }
        let mut gauges = state
            .funds_of(tenant, draft.at())
            .gauges
            .into_iter()
            .filter(|gauge| gauge.binds(spender));
        gauges.find_map(|gauge| match gauge.scope {
            Scope::Funds => {
                (i128::from(gauge.left_micros) <= state.with_tax(tenant, micros.into())).then_some(Cause::Funds)
            }
            _ => (gauge.left_micros <= signed(micros)).then_some(Cause::Budget),
        })
    };
    match state
        .blocked(tenant, spender, true)
        .or_else(|| shortfall_cause(micros?))
    {
        Some(cause) => Err(Rejection::AccountBlocked {
            tenant: tenant.clone(),
            cause,
        }),
        None => Ok(()),
    }
}

/// Returns what a tenant's reservations will still cost with tax, as far as funds must cover them, plus `more_micros`.
pub(super) fn booked(draft: &Draft, tenant: &TenantId, more_micros: u64) -> i128 {
    let state = draft.state();
    let costs = draft.state().reservations_of(tenant).map(|reserved| {
        let reservation = &reserved.made;
        let left = reservation.window.until.since(draft.at().max(reservation.window.from));
        amount_micros(
            left.min(draft.state().funded_term(tenant, reservation.reservation)),
            reservation.micros_per_hour,
        )
        .unwrap_or(u64::MAX)
    });
    if draft.level() >= ACCOUNTING {
        let taxed: i128 = state
            .reservations_of(tenant)
            .map(|reserved| state.earmark(&reserved.made, draft.at()))
            .sum();
        return taxed + state.with_tax(tenant, more_micros.into());
    }
    state.with_tax(tenant, costs.chain([more_micros]).map(i128::from).sum())
}

/// Checks that every hard limit covers a reservation's first month, and that the tenant's funds cover the period that
/// must be funded in advance.
pub(super) fn admit_reservation(
    draft: &Draft,
    tenant: &TenantId,
    project: Option<&ProjectId>,
    window: Window,
    micros_per_hour: u64,
) -> Result<(), Rejection> {
    let state = draft.state();
    let terms =
        [STANDARD_MONTH, state.funded_term(tenant, ReservationId(draft.index()))].map(|term| term.min(window.length()));
    let [first_micros, funded_micros] = terms.map(|term| amount_micros(term, micros_per_hour).unwrap_or(u64::MAX));
    let rounding = (draft.level() >= ACCOUNTING)
        .then(|| state.tax_rounding(state.current_policy().tax_rate(tenant), window.from, terms[1]));
    let budgets_cover = || {
        let mut gauges = state.funds_of(tenant, draft.at()).gauges.into_iter();
        gauges.all(|gauge| {
            gauge.scope == Scope::Funds
                || !gauge.binds((project, draft.owner.as_deref()))
                || gauge.left_micros >= signed(first_micros)
        })
    };
    if rounding == Some(0) && state.covers_as_invoiced(tenant, funded_micros, draft.at()) && budgets_cover() {
        return admit(draft, tenant, project, None);
    }
    admit(draft, tenant, project, Some(first_micros.saturating_sub(1)))?;
    cover_reservations(draft, tenant, funded_micros.saturating_add(rounding.unwrap_or(0)))
}

/// Checks that a tenant's funds cover a new reservation in addition to its existing ones.
fn cover_reservations(draft: &Draft, tenant: &TenantId, micros: u64) -> Result<(), Rejection> {
    let gauges = draft.state().funds_of(tenant, draft.at()).gauges;
    // `left_micros` already excludes the funds earmarked for existing reservations, so add them back.
    let reservations = draft
        .state()
        .reservations_of(tenant)
        .filter(|_| draft.level() >= ACCOUNTING);
    let earmarked: i128 = reservations
        .map(|reserved| draft.state().earmark(&reserved.made, draft.at()))
        .sum();
    match gauges.iter().find(|gauge| gauge.scope == Scope::Funds) {
        Some(funds) if i128::from(funds.left_micros) + earmarked < booked(draft, tenant, micros) => {
            Err(Rejection::AccountBlocked {
                tenant: tenant.clone(),
                cause: Cause::Funds,
            })
        }
        _ => Ok(()),
    }
}
