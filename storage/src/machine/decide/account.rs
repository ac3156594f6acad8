//! Decides accounts: their settings, payments and corrections, what they admit, and what follows when they run out.

use holdfast_proto::billing::account::{
    AccountChange, BUDGETS_MAX, Cause, Movement, REFERENCE_BYTES_MAX, Scope, Status, Transaction,
};
use holdfast_proto::billing::ledger::{Entry, Item, Kind, Subject};
use holdfast_proto::billing::money::signed;
use holdfast_proto::billing::month::Month;
use holdfast_proto::billing::month::STANDARD_MONTH;
use holdfast_proto::billing::policy::billed_grace;
use holdfast_proto::command::CreateLease;
use holdfast_proto::condition::{self, Condition};
use holdfast_proto::event::Event;
use holdfast_proto::id::{LeaseId, ProjectId, TenantId};
use holdfast_proto::lease::EndReason;
use holdfast_proto::limits::{CAP_MICROS_MAX, TEXT_BYTES_MAX};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tariff::amount_micros;
use holdfast_proto::tenant::Role;
use holdfast_proto::time::{Span, Timestamp};

use super::super::billing::Refunded;
use super::super::billing::review::Step;
use super::super::draft::Draft;
use super::{checkpoint, fees, settle, shape};

/// The largest balance that payments and corrections may bring about: a hundred of the largest, far from overflow.
const BALANCE_MICROS_MAX: i128 = 100 * CAP_MICROS_MAX as i128;

/// Writes micro-units as an amount, for a rejection.
fn shown(micros: i128, currency: &str) -> String {
    let exact = format!("{}.{:06}", micros.abs() / 1_000_000, micros.abs() % 1_000_000);
    let kept = exact.trim_end_matches('0').len().max(exact.len() - 4);
    format!("{}{} {currency}", if micros < 0 { "-" } else { "" }, &exact[..kept])
}

/// Checks a postal address, which may have several lines.
pub(super) fn check_address(field: &str, address: &str) -> Result<(), Rejection> {
    shape::within(&format!("bytes of the {field}"), address.len(), 0..=TEXT_BYTES_MAX)?;
    address.split('\n').try_for_each(|line| shape::text(field, line))
}

pub(super) fn set(draft: &mut Draft, tenant: &TenantId, change: &AccountChange) -> Result<(), Rejection> {
    draft.tenant(tenant)?;
    let before = draft.state().books.account(tenant);
    let mut account = Box::new((*before).clone());
    match change {
        AccountChange::Status(Status::Suspended) => {
            check_open(draft, tenant)?;
            account.status = Status::Suspended;
        }
        AccountChange::Status(status) => account.status = *status,
        AccountChange::CreditLimit(limit) => {
            shape::within("credit limit in micro-units", limit.unwrap_or(0), 0..=CAP_MICROS_MAX)?;
            account.credit_limit_micros = *limit;
        }
        AccountChange::Budget { project, budget } => {
            shape::within(
                "budget in micro-units",
                budget.map_or(0, |budget| budget.micros),
                0..=CAP_MICROS_MAX,
            )?;
            project
                .iter()
                .try_for_each(|project| shape::name(draft.level(), "project", project))?;
            match (project, budget) {
                (None, _) => account.budget = *budget,
                (Some(project), None) => drop(account.projects.remove(project)),
                (Some(project), Some(budget)) => drop(account.projects.insert(project.clone(), *budget)),
            }
            shape::within("number of project budgets", account.projects.len(), 0..=BUDGETS_MAX)?;
        }
        AccountChange::Address(address) => {
            check_address("address", address)?;
            account.address.clone_from(address);
        }
    }
    let closes = account.status == Status::Closed && before.status != Status::Closed;
    if closes {
        check_idle(draft, tenant)?;
    }
    if *account != *before {
        let tenant = tenant.clone();
        draft.emit(Event::AccountSet { tenant, account });
    }
    if closes {
        close(draft, tenant);
    }
    review(draft, Some(tenant));
    Ok(())
}

pub(super) fn check_open(draft: &Draft, tenant: &TenantId) -> Result<(), Rejection> {
    match draft.state().books.account(tenant).status {
        Status::Closed => Err(Rejection::AccountBlocked {
            tenant: tenant.clone(),
            cause: Cause::Closed,
        }),
        Status::Active | Status::Suspended => Ok(()),
    }
}

fn check_idle(draft: &Draft, tenant: &TenantId) -> Result<(), Rejection> {
    let state = draft.state();
    let leases = state
        .live_leases()
        .filter(|lease| lease.requested.tenant == *tenant)
        .count();
    match leases + state.reservations_of(tenant).count() {
        0 => Ok(()),
        live => Err(shape::out_of_range(
            "number of the tenant's leases and reservations",
            live,
            "0: release and cancel them first",
        )),
    }
}

/// Revokes a tenant's tokens and deletes its stored files, which would go on costing money.
fn close(draft: &mut Draft, tenant: &TenantId) {
    let state = draft.state();
    // An operator's token may name a default tenant, and is not that tenant's.
    let own = state.access_tokens.values().filter(|access| {
        !access.revoked && access.token.tenant.as_ref() == Some(tenant) && access.token.role != Role::Operator
    });
    let tokens: Vec<_> = own.map(|access| access.token.token).collect();
    let files: Vec<_> = state
        .checkpoint_sets()
        .filter(|(_, set)| set.tenant == *tenant)
        .map(|(lease, _)| lease)
        .collect();
    tokens
        .into_iter()
        .for_each(|token| draft.emit(Event::TokenRevoked { token }));
    files.into_iter().for_each(|lease| checkpoint::remove_all(draft, lease));
}

pub(super) fn transact(draft: &mut Draft, asked: &Transaction) -> Result<(), Rejection> {
    let Transaction {
        tenant,
        currency,
        reference,
        ..
    } = asked;
    draft.tenant(tenant)?;
    shape::within("amount in micro-units", asked.micros, 1..=CAP_MICROS_MAX)?;
    shape::within(
        "bytes of the reference",
        reference.trim().len(),
        1..=REFERENCE_BYTES_MAX,
    )?;
    shape::text("reference", reference)?;
    shape::text("note", &asked.note)?;
    let (state, reference) = (draft.state(), reference.trim().to_owned());
    if state.books.references.contains_key(&reference) {
        return Err(Rejection::ReferenceUsed { reference });
    }
    let current = state.currency(state.cluster.tariff);
    if currency != current
        && !state
            .books
            .statements()
            .any(|(_, of, used, _)| of == tenant && used == currency)
    {
        return Err(shape::out_of_range("currency", currency, current));
    }
    let (kind, micros) = match asked.movement {
        Movement::Payment => (Kind::Payment, -signed(asked.micros)),
        Movement::Payout => (Kind::Payout, signed(asked.micros)),
        Movement::Adjustment => (Kind::Adjustment, signed(asked.micros)),
        Movement::RefundMonth(_) | Movement::RefundLease { .. } => (Kind::Refund, -signed(asked.micros)),
    };
    let (most, what) = most(draft, asked);
    if i128::from(asked.micros) > most {
        let allowed = format!("at most {}, {what}", shown(most.max(0), currency));
        return Err(shape::out_of_range(
            "amount",
            shown(asked.micros.into(), currency),
            &allowed,
        ));
    }
    let (item, month) = (
        Item::account(tenant.clone(), currency.clone()),
        state.books.month().unwrap_or_default(),
    );
    let mut entry = Entry::new(item, month, kind, draft.at(), 0, micros);
    (entry.reference, entry.note) = (reference, asked.note.clone());
    match asked.movement {
        Movement::RefundMonth(month) => (entry.from, entry.until) = (month.start(), month.end().min(draft.at())),
        Movement::RefundLease { lease, months, .. } => {
            entry.item.subject = Subject::Lease(lease);
            (entry.from, entry.until) = (months.0.start(), months.1.end().min(draft.at()));
        }
        _ => {}
    }
    fees::post(draft, [entry]);
    review(draft, Some(tenant));
    Ok(())
}

/// Returns the largest amount that a transaction may have, and what bounds it.
fn most(draft: &Draft, asked: &Transaction) -> (i128, &'static str) {
    let (state, tenant, currency) = (draft.state(), &asked.tenant, asked.currency.as_str());
    let books = &state.books;
    let owed = books.owed(tenant, currency);
    let refundable = |months, most: u64| {
        let left = books
            .refundable(tenant, currency, months)
            .map(|(_, left)| i128::from(left));
        (
            left.sum::<i128>().min(most.into()),
            "which is what was charged and not yet refunded",
        )
    };
    match asked.movement {
        Movement::Payment => (BALANCE_MICROS_MAX + owed, "or the balance would be too large"),
        Movement::Adjustment => (BALANCE_MICROS_MAX - owed, "or the debt would be too large"),
        Movement::Payout if currency != state.currency(state.cluster.tariff) => (-owed, "the balance"),
        Movement::Payout => {
            let (balance, booked) = (
                state.funds_of(tenant, draft.at()).balance_micros,
                booked(draft, tenant, 0),
            );
            let what = if booked > 0 {
                "the balance less the cost of its reservations"
            } else {
                "the balance"
            };
            (i128::from(balance) - booked, what)
        }
        Movement::RefundLease {
            lease,
            charged_micros,
            months,
        } => {
            let refunded = books.refunded.get(&(tenant.clone(), Refunded::Lease(lease)));
            refundable(
                months.0..=months.1,
                charged_micros.saturating_sub(refunded.copied().unwrap_or(0)),
            )
        }
        Movement::RefundMonth(month) => refundable(month..=month.min(Month::of(draft.at())), u64::MAX),
    }
}

/// Checks a new lease's grace period against the policy and its cap, and that the account can pay for it.
pub(super) fn admit_lease(
    draft: &Draft,
    project: Option<&ProjectId>,
    create: &CreateLease,
    conditions: &[Condition],
) -> Result<(), Rejection> {
    let (state, terms, tariff) = (draft.state(), &create.terms, draft.state().cluster.tariff);
    shape::within("grace", terms.grace, Span(0)..=state.current_policy().grace_max)?;
    if condition::claimed(conditions).is_some() {
        return admit(draft, &create.tenant, project, None);
    }
    let mut grace_micros = 0;
    if billed_grace(terms.grace) > Span(0) {
        let accepts = |model: &_| create.request.models.is_empty() || create.request.models.contains(model);
        let dearest = state
            .models()
            .into_iter()
            .filter(accepts)
            .filter_map(|model| state.price(tariff, &model, terms.plan))
            .max();
        let whole = dearest.unwrap_or(0).saturating_mul(create.request.devices_max.into());
        let billed = state.billed_range(&create.request, conditions, None);
        let rate = state.billed_rate(tariff, &create.tenant, whole, *billed.end());
        grace_micros = amount_micros(billed_grace(terms.grace), rate).unwrap_or(u64::MAX);
    }
    if let Some(cap) = terms.cap_micros.filter(|cap| *cap <= grace_micros) {
        let shown = |micros: u64| shown(micros.into(), state.currency(tariff));
        let allowed = format!(
            "above {}, which a grace period of {} can cost",
            shown(grace_micros),
            terms.grace
        );
        return Err(shape::out_of_range("cap", shown(cap), &allowed));
    }
    admit(draft, &create.tenant, project, Some(grace_micros))
}

/// Checks that a tenant is active and, unless the request is free, has more than `micros` left of every hard limit.
pub(super) fn admit(
    draft: &Draft,
    tenant: &TenantId,
    project: Option<&ProjectId>,
    micros: Option<u64>,
) -> Result<(), Rejection> {
    let state = draft.state();
    let short = |micros: u64| {
        // The alerts are current within a second, which spares most requests a pass over the running leases.
        let limited = state
            .books
            .accounts
            .get(tenant)
            .is_some_and(|account| account.is_limited());
        if !limited || (micros == 0 && state.blocked(tenant, project, false).is_none()) {
            return None;
        }
        let mut gauges = state
            .funds_of(tenant, draft.at())
            .gauges
            .into_iter()
            .filter(|gauge| gauge.binds(project));
        gauges.find_map(|gauge| match gauge.scope {
            Scope::Funds => {
                (i128::from(gauge.left_micros) <= state.with_tax(tenant, micros.into())).then_some(Cause::Funds)
            }
            _ => (gauge.left_micros <= signed(micros)).then_some(Cause::Budget),
        })
    };
    match state.blocked(tenant, project, true).or_else(|| short(micros?)) {
        Some(cause) => Err(Rejection::AccountBlocked {
            tenant: tenant.clone(),
            cause,
        }),
        None => Ok(()),
    }
}

/// Returns what a tenant's reservations will still cost with tax, counting at most a month of each, plus `more_micros`.
fn booked(draft: &Draft, tenant: &TenantId, more_micros: u64) -> i128 {
    let costs = draft.state().reservations_of(tenant).map(|reserved| {
        let made = &reserved.made;
        let left = made.window.until.since(draft.at().max(made.window.from));
        amount_micros(left.min(STANDARD_MONTH), made.micros_per_hour).unwrap_or(u64::MAX)
    });
    draft
        .state()
        .with_tax(tenant, costs.chain([more_micros]).map(i128::from).sum())
}

/// Checks that a tenant's funds cover a new reservation together with those that it has.
pub(super) fn cover_reservations(draft: &Draft, tenant: &TenantId, micros: u64) -> Result<(), Rejection> {
    let gauges = draft.state().funds_of(tenant, draft.at()).gauges;
    match gauges.iter().find(|gauge| gauge.scope == Scope::Funds) {
        Some(funds) if i128::from(funds.left_micros) < booked(draft, tenant, micros) => {
            Err(Rejection::AccountBlocked {
                tenant: tenant.clone(),
                cause: Cause::Funds,
            })
        }
        _ => Ok(()),
    }
}

/// Carries out a review of all tenants, or of the one whose account has changed.
pub(super) fn review(draft: &mut Draft, changed: Option<&TenantId>) {
    for step in draft.state().review(draft.at(), changed) {
        match step {
            Step::Alert(alert) => draft.emit(Event::SpendAlerted(Box::new(alert))),
            Step::Warn(lease, notice) => fees::notify(draft, lease, notice),
            Step::Stop(lease, cause, at) => stop(draft, lease, cause, at),
        }
    }
}

/// Stops a workload gracefully, so that it can write a last checkpoint. The moments since `at` are free.
fn stop(draft: &mut Draft, id: LeaseId, cause: Cause, at: Timestamp) {
    let Ok(lease) = draft.lease(id) else { return };
    fees::warn(draft, &lease, cause, draft.at());
    if cause == Cause::PriceCeiling {
        let (epoch, avoid) = (lease.epoch, Vec::new());
        draft.emit(Event::PlacementAbandoned {
            lease: id,
            epoch,
            avoid,
        });
        return settle::migrate(draft, id, "the spot price is above its ceiling");
    }
    if let (_, Some(line)) = draft.state().cut(&lease, at) {
        draft.emit(Event::LeaseCharged(line));
    }
    let spent = matches!(cause, Cause::Funds | Cause::Budget);
    settle::end(draft, id, if spent { EndReason::Capped } else { EndReason::Released });
}
