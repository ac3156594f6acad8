//! Decides accounts: their settings, payments and corrections, and the handling of exhausted funds.
//!
//! `books` is the billing state, including the ledger, and `draft.level()` is the cluster version.

use holdfast_proto::billing::account::{
    AccountChange, BUDGETS_MAX, Budget, Cause, Movement, REFERENCE_BYTES_MAX, Status, Transaction,
};
use holdfast_proto::billing::ledger::{Entry, Item, Kind, Subject};
use holdfast_proto::billing::money::{minor_unit, signed};
use holdfast_proto::billing::month::Month;
use holdfast_proto::customer::mail::MailTopic;
use holdfast_proto::event::Event;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::lease::EndReason;
use holdfast_proto::limits::{CAP_MICROS_MAX, TEXT_BYTES_MAX};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::tenant::Role;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::{ACCOUNTING, RELEASE_0_4, RESILIENCE};

use super::super::billing::RefundTarget;
use super::super::billing::review::Step;
use super::super::draft::Draft;
use super::super::meter;
use super::admission::booked;
use super::{checkpoint, fees, refund, settle, validate};

/// Maximum balance after a payment or correction: 100 times the largest single amount, far from overflow.
const BALANCE_MICROS_MAX: i128 = 100 * CAP_MICROS_MAX as i128;

/// Formats micro-units for a rejection, with two to six decimals.
pub(super) fn format_amount(micros: i128, currency: &str) -> String {
    let exact = format!("{}.{:06}", micros.abs() / 1_000_000, micros.abs() % 1_000_000);
    let length = exact.trim_end_matches('0').len().max(exact.len() - 4);
    format!("{}{} {currency}", if micros < 0 { "-" } else { "" }, &exact[..length])
}

/// Checks a postal address, which may have several lines.
pub(super) fn check_address(field: &str, address: &str) -> Result<(), Rejection> {
    validate::within(&format!("bytes of the {field}"), address.len(), 0..=TEXT_BYTES_MAX)?;
    address.split('\n').try_for_each(|line| validate::text(field, line))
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
            validate::within("credit limit in micro-units", limit.unwrap_or(0), 0..=CAP_MICROS_MAX)?;
            account.credit_limit_micros = *limit;
        }
        AccountChange::Budget { project, budget } => {
            check_budget(*budget)?;
            project
                .iter()
                .try_for_each(|project| validate::name(draft.level(), "project", project))?;
            match (project, budget) {
                (None, _) => account.budget = *budget,
                (Some(project), None) => drop(account.projects.remove(project)),
                (Some(project), Some(budget)) => drop(account.projects.insert(project.clone(), *budget)),
            }
            validate::within("number of project budgets", account.projects.len(), 0..=BUDGETS_MAX)?;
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

fn check_budget(budget: Option<Budget>) -> Result<(), Rejection> {
    let micros = budget.map_or(0, |budget| budget.micros);
    validate::within("budget in micro-units", micros, 0..=CAP_MICROS_MAX)
}

pub(super) fn set_own_budget(draft: &mut Draft, tenant: &TenantId, budget: Option<Budget>) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), RELEASE_0_4, "a tenant's own budget")?;
    draft.tenant(tenant)?;
    check_budget(budget)?;
    let mut account = Box::new((*draft.state().books.account(tenant)).clone());
    if account.own_budget != budget {
        account.own_budget = budget;
        let tenant = tenant.clone();
        draft.emit(Event::AccountSet { tenant, account });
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
        live => Err(validate::out_of_range(
            "number of the tenant's leases and reservations",
            live,
            "0: release and cancel them first",
        )),
    }
}

/// Revokes a tenant's tokens and deletes its stored files, which would otherwise keep accruing charges.
fn close(draft: &mut Draft, tenant: &TenantId) {
    let state = draft.state();
    // An operator's token may name a default tenant, and is not that tenant's.
    let tenant_tokens = state.access_tokens.values().filter(|access| {
        !access.revoked && access.token.tenant.as_ref() == Some(tenant) && access.token.role != Role::Operator
    });
    let tokens: Vec<_> = tenant_tokens.map(|access| access.token.token).collect();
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

pub(super) fn transact(draft: &mut Draft, transaction: &Transaction, tax_ppm: Option<u32>) -> Result<(), Rejection> {
    let Transaction {
        tenant,
        currency,
        reference,
        ..
    } = transaction;
    draft.tenant(tenant)?;
    validate::within("amount in micro-units", transaction.micros, 1..=CAP_MICROS_MAX)?;
    validate::within(
        "bytes of the reference",
        reference.trim().len(),
        1..=REFERENCE_BYTES_MAX,
    )?;
    validate::text("reference", reference)?;
    validate::text("note", &transaction.note)?;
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
        return Err(validate::out_of_range("currency", currency, current));
    }
    let (kind, micros) = match transaction.movement {
        Movement::Payment => (Kind::Payment, -signed(transaction.micros)),
        Movement::Payout => (Kind::Payout, signed(transaction.micros)),
        Movement::Adjustment => (Kind::Adjustment, signed(transaction.micros)),
        Movement::RefundMonth(_) | Movement::RefundLease { .. } => (Kind::Refund, -signed(transaction.micros)),
    };
    let paid = state.deposits_of(tenant, currency).filter(|_| kind == Kind::Payout);
    let paid = paid.map(|micros| (micros.into(), "which is what the tenant has paid"));
    let (most, limit_reason) = paid.into_iter().fold(max_amount(draft, transaction, tax_ppm), Ord::min);
    if i128::from(transaction.micros) > most {
        let allowed = format!("at most {}, {limit_reason}", format_amount(most.max(0), currency));
        return Err(validate::out_of_range(
            "amount",
            format_amount(transaction.micros.into(), currency),
            &allowed,
        ));
    }
    let (item, month) = (
        Item::account(tenant.clone(), currency.clone()),
        state.books.month().unwrap_or_default(),
    );
    let mut entry = Entry::new(item, month, kind, draft.at(), 0, micros);
    (entry.reference, entry.note) = (reference, transaction.note.clone());
    match transaction.movement {
        Movement::RefundMonth(month) => (entry.from, entry.until) = (month.start(), month.end().min(draft.at())),
        Movement::RefundLease { lease, months, .. } => {
            entry.item.subject = Subject::Lease(lease);
            (entry.from, entry.until) = (months.0.start(), months.1.end().min(draft.at()));
        }
        _ => {}
    }
    match kind == Kind::Refund && draft.level() >= ACCOUNTING {
        true => fees::post(draft, refund::split(draft, transaction, tax_ppm, &entry)),
        false => fees::post(draft, [entry]),
    }
    send_receipt(draft, transaction);
    review(draft, Some(tenant));
    Ok(())
}

fn send_receipt(draft: &mut Draft, transaction: &Transaction) {
    if transaction.movement == Movement::Payment {
        let receipt = MailTopic::Receipt {
            micros: transaction.micros,
            currency: transaction.currency.clone(),
            reference: transaction.reference.trim().to_owned(),
        };
        super::mail::to_administrators(draft, &transaction.tenant, &receipt);
    }
}

/// Returns the maximum amount of a transaction and the reason for that limit.
fn max_amount(draft: &Draft, transaction: &Transaction, tax_ppm: Option<u32>) -> (i128, &'static str) {
    let (state, tenant, currency) = (draft.state(), &transaction.tenant, transaction.currency.as_str());
    let books = &state.books;
    let owed = books.owed(tenant, currency);
    let refundable = |months, most: u64| {
        let left: i128 = match draft.level() >= ACCOUNTING {
            true => refund::sources(books, transaction, tax_ppm)
                .iter()
                .map(|(.., left)| i128::from(*left))
                .sum(),
            false => books
                .refundable(tenant, currency, months)
                .map(|(_, left)| i128::from(left))
                .sum(),
        };
        (left.min(most.into()), "which is what was charged and not yet refunded")
    };
    match transaction.movement {
        Movement::Payment => (BALANCE_MICROS_MAX + owed, "or the balance would be too large"),
        Movement::Adjustment => (BALANCE_MICROS_MAX - owed, "or the debt would be too large"),
        Movement::Payout if currency != state.currency(state.cluster.tariff) => {
            (state.balance_in(tenant, currency, draft.at()), "the balance")
        }
        Movement::Payout => {
            let (balance, booked) = (
                state.funds_of(tenant, draft.at()).balance_micros,
                booked(draft, tenant, 0),
            );
            let held = state.held_back(tenant, draft.at());
            let limit_reason = if held > 0 {
                "the balance less what its leases and reservations will cost"
            } else if booked > 0 {
                "the balance less the cost of its reservations"
            } else {
                "the balance"
            };
            let (set_aside, unit) = (booked + held, i128::from(minor_unit(currency)));
            // Round up to a whole minor unit.
            let set_aside = if draft.level() >= ACCOUNTING {
                (set_aside + unit - 1) / unit * unit
            } else {
                set_aside
            };
            (i128::from(balance) - set_aside, limit_reason)
        }
        Movement::RefundLease {
            lease,
            charged_micros,
            months,
        } => {
            let refunded = books.refunded.get(&(tenant.clone(), RefundTarget::Lease(lease)));
            refundable(
                months.0..=months.1,
                charged_micros.saturating_sub(refunded.copied().unwrap_or(0)),
            )
        }
        Movement::RefundMonth(month) => refundable(month..=month.min(Month::of(draft.at())), u64::MAX),
    }
}

/// Emits the spending alerts, warnings and stops that are due for all tenants, or for the one whose account changed.
pub(super) fn review(draft: &mut Draft, changed: Option<&TenantId>) {
    for step in draft.state().review(draft.at(), changed) {
        match step {
            Step::Alert(alert) => draft.emit(Event::SpendAlerted(Box::new(alert))),
            // A suspension in this review has stopped it, and its notice now says why.
            Step::Warn(lease, _) if is_ending(draft, lease) => {}
            Step::Warn(lease, notice) => fees::notify(draft, lease, notice),
            Step::Suspend(reservation) => super::suspension::suspend(draft, reservation),
            Step::Reinstate(reservation) => super::suspension::reinstate(draft, reservation),
            Step::Stop(lease, cause, at) => stop(draft, lease, cause, at),
            Step::Unpaid(notice) => super::volume::unpaid::advance(draft, notice),
        }
    }
}

/// Stops the leases whose funds ran out before a month's end. Otherwise posting the month's accruals would bill their
/// overdraft.
pub(super) fn stop_unfunded(draft: &mut Draft, end: Timestamp) {
    if draft.level() < holdfast_proto::version::ARRAYS {
        return;
    }
    for step in draft.state().review(draft.at(), None) {
        if let Step::Stop(lease, Cause::Funds, at) = step
            && at <= end
        {
            stop(draft, lease, Cause::Funds, at);
        }
    }
}

fn is_ending(draft: &Draft, id: LeaseId) -> bool {
    draft.level() >= RELEASE_0_4 && draft.lease(id).is_ok_and(|lease| lease.end_reason().is_some())
}

/// Whether this log entry has taken a payment back, which a tenant can do at will.
fn has_paid_out(draft: &Draft) -> bool {
    let is_payout = |event: &Event| matches!(event, Event::LedgerPosted(entry) if entry.kind == Kind::Payout);
    draft.level() >= RELEASE_0_4 && draft.events().any(is_payout)
}

/// Stops a workload gracefully, so that it can write a last checkpoint. Time after `at` is not billed.
fn stop(draft: &mut Draft, id: LeaseId, cause: Cause, at: Timestamp) {
    let Ok(lease) = draft.lease(id) else { return };
    // An earlier step of the same review may have ended it.
    if is_ending(draft, id) {
        return;
    }
    fees::warn(draft, &lease, cause, draft.at());
    if cause == Cause::PriceCeiling {
        let (epoch, avoid) = (lease.epoch, Vec::new());
        draft.emit(Event::PlacementAbandoned {
            lease: id,
            epoch,
            avoid,
        });
        return settle::preempt(draft, id, "the spot price is above its ceiling");
    }
    if cause == Cause::Funds && has_paid_out(draft) {
        // The time so far was funded when it ran, so none of it is forgiven as the delay of this stop.
        if let Some(line) = meter::line(&lease, draft.at()) {
            draft.emit(Event::LeaseCharged(line));
        }
        return settle::end(draft, id, EndReason::Capped);
    }
    // Close the billing interval at `at`. If a metering pause prevents that, emit no line here: ending the lease
    // deducts the overdraft from its last line.
    let has_paused = |cut| {
        cause == Cause::Funds && draft.level() >= ACCOUNTING && (cut > at || at == draft.at() || !lease.meter.runs())
    };
    let (state, exhausted) = (draft.state(), matches!(cause, Cause::Funds | Cause::Budget));
    let (cut, mut line) = state.cut(&lease, at);
    if exhausted && at < draft.at() && draft.level() >= RESILIENCE {
        // `at` is too late if the burn rate includes leases that spend nothing further, having prepaid a minimum charge.
        let mut funds = state.funds_of(&lease.requested.tenant, cut);
        funds.gauges.retain(|gauge| !state.is_self_imposed(&gauge.scope));
        // Without a line the interval would stay open, so keep 1 ms. Other leases' lines absorb the rest of the excess.
        line = line.map(|line| state.within_limits(&lease, line, &funds, Span(1)));
    }
    if let Some(line) = line.filter(|_| !has_paused(cut)) {
        draft.emit(Event::LeaseCharged(line));
    }
    settle::end(
        draft,
        id,
        if exhausted {
            EndReason::Capped
        } else {
            EndReason::Released
        },
    );
}
