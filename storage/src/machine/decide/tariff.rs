//! Decides tariffs with their policy and effective date, and floating spot prices.
//!
//! `books` is the billing state, and `draft.level()` is the cluster version.

use holdfast_proto::billing::money::{WHOLE_PPM, part};
use holdfast_proto::billing::policy::{
    COMMITMENT_DISCOUNT_PPM, COMMITMENT_MONTHS_MAX, DUE_DAYS_MAX, FREE_GRACE, LOST_WORK_MAX, Policy, SLA_TIERS_MAX,
    SPOT_FLOOR_PPM, SpotPrice, TariffChange, split_invoice_number,
};
use holdfast_proto::billing::terms::SERVICE_NOTICE_MAX;
use holdfast_proto::billing::zone::{OFFSET_SECONDS_MAX, OFFSETS_MAX};
use holdfast_proto::device::ModelName;
use holdfast_proto::event::Event;
use holdfast_proto::lease::Plan;
use holdfast_proto::limits::CAP_MICROS_MAX;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::reservation::{AHEAD_MS_MAX, RESERVATIONS_MAX, WINDOW_MS_MAX, WINDOW_MS_MIN};
use holdfast_proto::tariff::Tariff;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::ACCOUNTING;
use holdfast_proto::volume::KEEP_UNPAID;

use super::super::billing::review::metered_at;
use super::super::draft::Draft;
use super::super::state::Lease;
use super::tenant::{PRICE_MICROS_MAX, check_tariff};
use super::{account, fees, reprice, validate};

const HOUR: Span = Span::seconds(3_600);
const DAY: Span = Span::seconds(86_400);

/// How far ahead a tariff can be scheduled.
const LEAD_TIME_MAX: Span = Span(400 * DAY.0);

pub(super) fn set(draft: &mut Draft, change: &TariffChange) -> Result<(), Rejection> {
    check_tariff(&change.tariff)?;
    let next = draft.state().cluster.tariff.saturating_add(1);
    validate::within("version", change.tariff.version, next..=next)?;
    check_policy(draft, &change.policy)?;
    let Some(effective) = change.effective.filter(|effective| *effective != draft.at()) else {
        check_currency(draft, &change.tariff, false)?;
        apply(draft, change);
        return Ok(());
    };
    validate::within("effective date", effective, draft.at()..=draft.at().plus(LEAD_TIME_MAX))?;
    check_currency(draft, &change.tariff, true)?;
    let change = Some(Box::new(change.clone()));
    draft.emit(Event::TariffScheduled { change });
    Ok(())
}

pub(super) fn cancel(draft: &mut Draft) -> Result<(), Rejection> {
    if draft.state().books.scheduled().is_none() {
        return Err(validate::out_of_range(
            "scheduled tariff",
            "absent",
            "set to be cancelled",
        ));
    }
    draft.emit(Event::TariffScheduled { change: None });
    Ok(())
}

/// Rejects a change of currency that would relabel limits, budgets or a `scheduled` tariff.
pub(super) fn check_currency(draft: &Draft, tariff: &Tariff, scheduled: bool) -> Result<(), Rejection> {
    let state = draft.state();
    let current = state.currency(state.cluster.tariff);
    let reason = match state.books.accounts.values().any(|account| account.is_limited()) {
        _ if tariff.currency == current => return Ok(()),
        true => "tenants have credit limits or budgets",
        false if scheduled => "the change has an effective date or another is scheduled",
        false => return Ok(()),
    };
    Err(validate::out_of_range(
        "currency",
        &tariff.currency,
        &format!("{current} while {reason}"),
    ))
}

fn check_policy(draft: &Draft, policy: &Policy) -> Result<(), Rejection> {
    validate::within(
        "storage price in micro-units",
        policy.storage_micros_per_gb_month,
        0..=PRICE_MICROS_MAX,
    )?;
    validate::within(
        "transfer price in micro-units",
        policy.transfer_micros_per_gb,
        0..=PRICE_MICROS_MAX,
    )?;
    validate::within("minimum charge", policy.minimum, Span(0)..=DAY)?;
    validate::within("longest grace period", policy.grace_max, FREE_GRACE..=HOUR)?;
    validate::within("notice of spot prices", policy.spot_notice, Span::seconds(1)..=DAY)?;
    validate::within("reclaim notice", policy.reclaim_notice, Span(0)..=HOUR)?;
    validate::within("stop notice", policy.stop_notice, Span(0)..=DAY)?;
    validate::within("months of retention", policy.keep_months.unwrap_or(1), 1..=u32::MAX)?;
    let mut shortest = 1;
    for term in &policy.commitments {
        validate::within("months of a commitment", term.months, shortest..=COMMITMENT_MONTHS_MAX)?;
        validate::within(
            "commitment discount in parts per million",
            term.discount_ppm,
            if draft.level() >= ACCOUNTING {
                0..=WHOLE_PPM
            } else {
                COMMITMENT_DISCOUNT_PPM
            },
        )?;
        shortest = term.months + 1;
    }
    for (tenant, ppm) in policy.discounts.iter().chain(&policy.tenant_tax) {
        draft.tenant(tenant)?;
        validate::within("discount or tax in parts per million", *ppm, 0..=WHOLE_PPM)?;
    }
    validate::within("tax in parts per million", policy.tax_ppm, 0..=WHOLE_PPM)?;
    validate::text("name of the tax", &policy.tax_name)?;
    account::check_address("seller", &policy.seller)?;
    validate::cluster_version(draft.level(), policy.version(), "this tariff")?;
    validate::within(
        "trial credit in micro-units",
        policy.trial_credit_micros.unwrap_or(0),
        0..=CAP_MICROS_MAX,
    )?;
    let storage = policy.new_tenant_storage_bytes_max.unwrap_or(0);
    validate::within("storage quota", storage, 0..=holdfast_proto::limits::STORAGE_BYTES_MAX)?;
    let limit = policy.new_tenant_credit_limit_micros.unwrap_or(0);
    validate::within("credit limit in micro-units", limit, 0..=CAP_MICROS_MAX)?;
    for price in [policy.cpu.core_micros_per_hour, policy.cpu.gib_micros_per_hour] {
        validate::within("CPU price in micro-units", price.unwrap_or(0), 0..=PRICE_MICROS_MAX)?;
    }
    if let Some(keep) = policy.keep_unpaid {
        validate::within("retention of unpaid volumes", keep, KEEP_UNPAID)?;
    }
    check_terms(policy)?;
    check_credits(policy)?;
    check_zone(policy)?;
    check_invoicing(draft, policy)
}

fn check_terms(policy: &Policy) -> Result<(), Rejection> {
    let (shortest, ahead_max, per_tenant) = policy.reservations.limits(false);
    validate::within(
        "shortest reservation",
        shortest,
        Span(WINDOW_MS_MIN)..=Span(WINDOW_MS_MAX),
    )?;
    validate::within("lead time of a reservation", ahead_max, Span(0)..=Span(AHEAD_MS_MAX))?;
    validate::within("reservations per tenant", per_tenant, 0..=RESERVATIONS_MAX)?;
    let notice = policy.service_notice.unwrap_or_default();
    validate::within("notice for services", notice, Span(0)..=SERVICE_NOTICE_MAX)
}

fn check_credits(policy: &Policy) -> Result<(), Rejection> {
    let objective = policy.sla_objective();
    validate::within(
        "credited lost work",
        policy.lost_work_max.unwrap_or_default(),
        Span(0)..=LOST_WORK_MAX,
    )?;
    validate::within("SLA objective in parts per million", objective, 0..=WHOLE_PPM)?;
    validate::within("number of SLA tiers", policy.sla_tiers.len(), 0..=SLA_TIERS_MAX)?;
    // Better availability never earns a larger credit.
    let (mut lowest, mut credit_max) = (1, WHOLE_PPM);
    for tier in &policy.sla_tiers {
        validate::within("SLA tier in parts per million", tier.below_ppm, lowest..=objective)?;
        validate::within("SLA credit in parts per million", tier.credit_ppm, 0..=credit_max)?;
        (lowest, credit_max) = (tier.below_ppm + 1, tier.credit_ppm);
    }
    Ok(())
}

fn check_zone(policy: &Policy) -> Result<(), Rejection> {
    validate::text("time zone", policy.time_zone.as_deref().unwrap_or_default())?;
    let count = if policy.time_zone.is_none() {
        0..=0
    } else {
        1..=OFFSETS_MAX
    };
    validate::within("number of UTC offsets", policy.utc_offsets.len(), count)?;
    let mut earliest = 0;
    for offset in &policy.utc_offsets {
        validate::within("start of a UTC offset", offset.from.0, earliest..=u64::MAX)?;
        validate::within(
            "UTC offset in seconds",
            offset.seconds,
            -OFFSET_SECONDS_MAX..=OFFSET_SECONDS_MAX,
        )?;
        earliest = offset.from.0.saturating_add(1);
    }
    Ok(())
}

fn check_invoicing(draft: &Draft, policy: &Policy) -> Result<(), Rejection> {
    validate::within(
        "days until payment is due",
        policy.due_days.unwrap_or(0),
        0..=DUE_DAYS_MAX,
    )?;
    validate::text("tax ID", policy.seller_tax_id.as_deref().unwrap_or_default())?;
    for (tenant, id) in &policy.tenant_tax_ids {
        draft.tenant(tenant)?;
        validate::text("tax ID", id)?;
    }
    if let Some(first) = &policy.first_invoice_number
        && split_invoice_number(first).is_none()
    {
        let allowed = "up to 40 letters, digits and -_./ that end in digits, such as INV-000001";
        return Err(validate::out_of_range("first invoice number", first, allowed));
    }
    Ok(())
}

fn apply(draft: &mut Draft, change: &TariffChange) {
    let version = draft.state().cluster.tariff.saturating_add(1);
    let policy = (*draft.state().current_policy() != change.policy).then(|| Box::new(change.policy.clone()));
    post_volumes(
        draft,
        &change.tariff,
        &change.policy,
        change.effective.unwrap_or(draft.at()),
    );
    if draft.state().books.scheduled().is_some() {
        draft.emit(Event::TariffScheduled { change: None });
    }
    draft.emit(Event::TariffSet(Tariff {
        version,
        ..change.tariff.clone()
    }));
    if let Some(policy) = policy {
        draft.emit(Event::PolicySet(policy));
    }
}

/// Posts the storage up to `until` of the volumes whose price, currency or tax a new tariff changes.
pub(super) fn post_volumes(draft: &mut Draft, tariff: &Tariff, policy: &Policy, until: Timestamp) {
    let (state, month) = (draft.state(), draft.state().books.month().unwrap_or_default());
    let changed = state.books.stores.values().filter(|store| {
        let terms = |policy: &Policy| (policy.storage_micros_per_gb_month, policy.tax_rate(&store.item.tenant));
        let differs = store.item.currency != tariff.currency || terms(state.current_policy()) != terms(policy);
        differs && store.item.volume().is_some()
    });
    let entries: Vec<_> = changed
        .flat_map(|store| state.store_entries(store, month, until))
        .collect();
    fees::post(draft, entries);
}

pub(super) fn announce(draft: &mut Draft, model: &ModelName, micros: u64) -> Result<(), Rejection> {
    let (state, policy) = (draft.state(), draft.state().current_policy());
    let list = state.price(state.cluster.tariff, model, Plan::OnDemand);
    let list = list.ok_or_else(|| Rejection::PriceUnknown { model: model.clone() })?;
    if !policy.spot_floating || state.books.spot(model).is_some_and(|spot| spot.next.is_some()) {
        return Err(validate::out_of_range(
            "model",
            model,
            "one whose spot price floats and has no pending change",
        ));
    }
    validate::within("spot price in micro-units", micros, part(list, SPOT_FLOOR_PPM)..=list)?;
    let (model, from) = (model.clone(), draft.at().plus(policy.spot_notice));
    draft.emit(Event::SpotPriceAnnounced(Box::new(SpotPrice { model, micros, from })));
    Ok(())
}

/// Applies the scheduled tariff and the announced spot prices whose time has come.
pub(super) fn apply_due(draft: &mut Draft) {
    let (books, now) = (&draft.state().books, draft.at());
    let change = books
        .scheduled()
        .filter(|change| change.effective <= Some(now))
        .cloned();
    let announced = books.spot.values().filter_map(|spot| spot.next.clone());
    let mut prices: Vec<SpotPrice> = announced.filter(|price| price.from <= now).collect();
    prices.sort_by_key(|price| price.from);
    if let Some(change) = change {
        apply(draft, &change);
    }
    for price in prices {
        let from = metered_at(price.from, now);
        draft.emit(Event::SpotPriceChanged(Box::new(price)));
        let floats = |lease: &Lease| {
            lease.requested.terms.plan == Plan::Spot && draft.state().policy(lease.requested.tariff).spot_floating
        };
        let leases: Vec<_> = draft
            .state()
            .placed_leases()
            .filter(|lease| floats(lease))
            .cloned()
            .collect();
        leases.iter().for_each(|lease| reprice::follow_spot(draft, lease, from));
    }
}
