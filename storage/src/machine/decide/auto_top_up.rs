//! Decides automatic top-up. An action that comes too late is a no-op, because voters and providers retry.

use holdfast_proto::billing::ledger::{Entry, Kind};
use holdfast_proto::customer::auto_top_up::{AutoTopUp, AutoTopUpAction, CHARGE_WINDOW, Mandate, Stop};
use holdfast_proto::event::Event;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::TenantId;
use holdfast_proto::limits::CAP_MICROS_MAX;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::version::RELEASE_0_4;

use super::super::State;
use super::super::draft::Draft;
use super::{fields, validate};

pub(super) fn decide(draft: &mut Draft, tenant: &TenantId, action: &AutoTopUpAction) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), RELEASE_0_4, "automatic top-up")?;
    draft.tenant(tenant)?;
    let (state, now) = (draft.state(), draft.at());
    let mut setting = state.auto_top_up(tenant).cloned().unwrap_or_default();
    match action {
        AutoTopUpAction::TurnOn(revision, mandate)
            if *revision == setting.revision && is_valid(state, tenant, mandate) =>
        {
            validate::within("amount in micro-units", mandate.micros, 1..=CAP_MICROS_MAX)?;
            // With a higher threshold, one shortfall would take several charges.
            validate::within("threshold in micro-units", mandate.below_micros, 1..=mandate.micros)?;
            revise(&mut setting, Some(mandate.clone()), None);
        }
        AutoTopUpAction::TurnOff => revise(&mut setting, None, None),
        AutoTopUpAction::Begin(charge) if charge.revision == setting.revision && state.is_top_up_due(tenant, now) => {
            validate::text("reference", &charge.payment)?;
            setting.recent.retain(|at| now.since(*at) < CHARGE_WINDOW);
            setting.recent.push(now);
            setting.charge = Some(charge.clone());
        }
        AutoTopUpAction::Finish(payment, failure) => {
            let Some(charge) = setting.charge.take_if(|charge| charge.payment == *payment) else {
                return Ok(());
            };
            if failure.is_some() && charge.revision == setting.revision {
                revise(&mut setting, None, *failure);
            }
        }
        AutoTopUpAction::Fail(revision) if *revision == setting.revision && setting.mandate.is_some() => {
            revise(&mut setting, None, Some(Stop::Failed));
        }
        _ => return Ok(()),
    }
    store(draft, tenant, setting);
    Ok(())
}

/// Whether consent was given in this timeline, with a payment that the tenant was credited and has kept.
fn is_valid(state: &State, tenant: &TenantId, mandate: &Mandate) -> bool {
    let payment = state
        .fields_of(&Entity::Payment(mandate.payment.clone()))
        .payment
        .as_deref();
    let kept = payment.filter(|payment| payment.reversals.is_empty());
    let receipt = kept.and_then(|payment| payment.receipt.as_ref());
    mandate.timeline == state.timeline() && receipt.is_some_and(|receipt| receipt.tenant == *tenant)
}

/// Turns it off for each tenant to which this log entry pays money back. Otherwise the lower funds would cause a charge
/// that takes the money again.
pub(super) fn stop_after_payouts(draft: &mut Draft) {
    let payouts = draft.events().filter_map(|event| match event {
        Event::LedgerPosted(entry) if entry.kind == Kind::Payout => {
            Some((entry.item.tenant.clone(), payout_cause(draft, entry)))
        }
        _ => None,
    });
    for (tenant, cause) in Vec::from_iter(payouts) {
        stop(draft, &tenant, Some(cause));
    }
}

/// Turns it off, if it is on.
pub(super) fn stop(draft: &mut Draft, tenant: &TenantId, cause: Option<Stop>) {
    let setting = draft.state().auto_top_up(tenant);
    if let Some(mut setting) = setting.filter(|setting| setting.mandate.is_some()).cloned() {
        revise(&mut setting, None, cause);
        store(draft, tenant, setting);
    }
}

fn payout_cause(draft: &Draft, payout: &Entry) -> Stop {
    let reversal = draft.events().find_map(|event| match event {
        Event::FieldsSet(set) => set.fields.payment.as_ref()?.reversals.get(&payout.reference),
        _ => None,
    });
    match reversal.is_some_and(|reversal| reversal.is_dispute) {
        true => Stop::Disputed,
        false => Stop::Refunded,
    }
}

fn revise(setting: &mut AutoTopUp, mandate: Option<Mandate>, stopped: Option<Stop>) {
    setting.revision += 1;
    (setting.mandate, setting.stopped) = (mandate, stopped);
}

fn store(draft: &mut Draft, tenant: &TenantId, setting: AutoTopUp) {
    fields::change(draft, Entity::Tenant(tenant.clone()), |fields| {
        fields.auto_top_up = Some(Box::new(setting))
    });
}
