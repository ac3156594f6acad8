//! Commits verified payments and reversals.

use axum::http::StatusCode;
use holdfast_client::wire::problem::code;
use holdfast_consensus::Outcome;
use holdfast_proto::billing::account::REFERENCE_BYTES_MAX;
use holdfast_proto::command::{Command, by_node};
use holdfast_proto::customer::CustomerAction;
use holdfast_proto::customer::payment::{OnlinePayment, Receipt, Reversal, UNCREDITED};
use holdfast_proto::fields::Entity;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::setting::Setting;
use holdfast_proto::version::SELF_SERVICE;
use holdfast_storage::machine::state::State;

use super::wire::UncreditedPayment;
use crate::Api;
use crate::problem::Failure;

/// Most uncredited payments that are stored per provider; every node keeps them in memory. Further ones are only logged.
const UNCREDITED_MAX: usize = 1_000;

/// A payment as its provider reports it.
pub(super) struct ReportedPayment {
    /// `METHOD:ID`. No method's ID has a colon, so providers cannot collide.
    pub reference: String,
    pub tenant: String,
    pub micros: u64,
    pub currency: String,
}

pub(super) fn method_of(reference: &str) -> &str {
    reference.split(':').next().unwrap_or_default()
}

pub(super) fn find<'a>(state: &'a State, reference: &str) -> Option<&'a OnlinePayment> {
    state
        .fields_of(&Entity::Payment(reference.to_owned()))
        .payment
        .as_deref()
}

pub(super) fn receipt<'a>(state: &'a State, reference: &str) -> Option<&'a Receipt> {
    find(state, reference)?.receipt.as_ref()
}

/// Returns the keys (slots) under which a payment may be stored: its reference, then `REFERENCE 2`, `REFERENCE 3` and
/// so on if that is taken. Provider references contain no spaces, so they cannot collide with these.
fn slots(reference: &str) -> impl Iterator<Item = String> {
    let numbered = (2..=UNCREDITED_MAX + 2).map(move |number| format!("{reference} {number}"));
    std::iter::once(reference.to_owned()).chain(numbered)
}

/// Returns the reference under which a payment is known, if its provider never reuses one.
pub(super) fn resolve(state: &State, reference: &str) -> String {
    let second = slots(reference)
        .nth(1)
        .filter(|slot| state.rejected_payment(slot).is_some());
    second.unwrap_or_else(|| reference.to_owned())
}

impl ReportedPayment {
    /// Returns the name of this payment's uncredited record: `CAUSE:TENANT`.
    fn name(&self, cause: &str) -> String {
        let mut name = format!("{cause}:{}", self.tenant.escape_debug());
        name.truncate(name.floor_char_boundary(REFERENCE_BYTES_MAX));
        name
    }

    fn is_for(&self, receipt: &Receipt) -> bool {
        self.tenant.parse().ok().as_ref() == Some(&receipt.tenant)
    }

    /// Whether this payment is the rejected one stored under `slot`. Ignores the currency, which the provider may have
    /// corrected since.
    fn matches_uncredited(&self, state: &State, slot: &str) -> bool {
        let mut reversals = find(state, &format!("{UNCREDITED}:{slot}"))
            .into_iter()
            .flat_map(|payment| &payment.reversals);
        reversals.any(|(name, reversal)| {
            reversal.micros == self.micros && name.split_once(':').is_some_and(|(cause, _)| *name == self.name(cause))
        })
    }

    /// Returns the first slot, after `skipped` ones, that is free or holds this payment.
    fn slot(&self, state: &State, skipped: usize) -> String {
        let fits = |slot: &String| state.rejected_payment(slot).is_none() || self.matches_uncredited(state, slot);
        slots(&self.reference)
            .skip(skipped)
            .find(fits)
            .unwrap_or_else(|| self.reference.clone())
    }

    /// Whether this payment is in the ledger as reported, or was rejected and has since been credited by an operator.
    fn is_credited(&self, state: &State) -> bool {
        let is_same =
            |known: &Receipt| self.is_for(known) && (known.micros, &known.currency) == (self.micros, &self.currency);
        let is_settled = |slot: &String| self.matches_uncredited(state, slot) && receipt(state, slot).is_some();
        receipt(state, &self.reference).is_some_and(is_same)
            || is_settled(&self.reference)
            || is_settled(&self.slot(state, 1))
    }
}

pub(super) fn check_version(state: &State) -> Result<(), Failure> {
    let version = state.cluster.level;
    if version >= SELF_SERVICE {
        return Ok(());
    }
    let detail = format!(
        "online payments require cluster version {SELF_SERVICE}, but the cluster is at {version}; upgrade every node first"
    );
    Err(Failure::new(StatusCode::CONFLICT, code::LEVEL_TOO_LOW, detail))
}

pub(super) async fn commit(api: &Api, action: CustomerAction) -> Result<(), Failure> {
    let parts = api.parts();
    check_version(&parts.committed.state())?;
    let setting = Setting::Customer(Box::new(action)).into();
    let proposal = parts.propose.propose(by_node(parts.node, Command::Set { setting }));
    match tokio::time::timeout(parts.limits.propose_timeout, proposal).await {
        Ok(Outcome::Applied { .. }) => Ok(()),
        Ok(Outcome::Refused { rejection, index }) => Err(Failure::rejected(rejection, Some(index))),
        Ok(Outcome::Unknown { .. }) | Err(_) => {
            let detail = "the cluster has not confirmed this report; send it again";
            Err(Failure::new(
                StatusCode::SERVICE_UNAVAILABLE,
                code::OUTCOME_UNKNOWN,
                detail,
            ))
        }
    }
}

/// Credits a payment once. `checked` is the result of the provider's own rules, which do not apply to a repeat.
pub(super) async fn credit(api: &Api, received: &ReportedPayment, checked: Result<(), Failure>) -> Result<(), Failure> {
    let ReportedPayment {
        reference,
        tenant,
        micros,
        currency,
    } = received;
    if received.is_credited(&api.parts().committed.state()) {
        return Ok(());
    }
    let attempt = async {
        if receipt(&api.parts().committed.state(), reference).is_some() {
            let reference = reference.clone();
            return Err(Failure::rejected(Rejection::ReferenceUsed { reference }, None));
        }
        checked?;
        let receipt = Receipt {
            tenant: tenant.parse()?,
            micros: *micros,
            currency: currency.clone(),
            note: String::new(),
        };
        commit(api, CustomerAction::Pay(reference.clone(), receipt)).await
    };
    let Err(failure) = attempt.await else { return Ok(()) };
    let problem = failure.problem();
    let is_taken = matches!(problem.rejection, Some(Rejection::ReferenceUsed { .. }));
    if is_taken {
        let state = crate::read::fresh(api).await?.state;
        if received.is_credited(&state) {
            return Ok(());
        }
        // An operator may have credited this payment manually with a different amount, such as net of fees. Store the
        // provider's amount too, because refunds need it.
        let manual =
            find(&state, reference).filter(|known| known.is_manual && state.rejected_payment(reference).is_none());
        if manual
            .and_then(|known| known.receipt.as_ref())
            .is_some_and(|known| received.is_for(known))
        {
            tracing::warn!(
                ?reference,
                micros,
                ?currency,
                "an operator has credited this payment with another amount"
            );
            return store_uncredited(api, reference, received, &problem.code).await;
        }
    }
    let slot = received.slot(&api.parts().committed.state(), is_taken.into());
    tracing::error!(?reference, ?tenant, micros, ?currency, cause = ?problem.detail, "cannot credit a payment");
    if problem.code != code::OUTCOME_UNKNOWN {
        store_uncredited(api, &slot, received, &problem.code).await?;
    }
    Err(failure)
}

async fn store_uncredited(api: &Api, reference: &str, received: &ReportedPayment, cause: &str) -> Result<(), Failure> {
    let (state, payment) = (api.parts().committed.state(), format!("{UNCREDITED}:{reference}"));
    let count = uncredited(&state)
        .filter(|other| method_of(&other.reference) == method_of(&received.reference))
        .count();
    if count >= UNCREDITED_MAX || find(&state, &payment).is_some() {
        return Ok(());
    }
    let reference = received.name(cause);
    // An uncredited payment is stored as a reversal without a receipt, under the `UNCREDITED` prefix.
    let reversal = Reversal {
        micros: received.micros,
        currency: received.currency.clone(),
        is_dispute: false,
        is_returned: false,
    };
    commit(
        api,
        CustomerAction::Reverse {
            payment,
            reference,
            reversal,
        },
    )
    .await
}

/// Returns every payment that was once rejected, including those that are settled by now.
pub(super) fn uncredited(state: &State) -> impl Iterator<Item = UncreditedPayment> {
    state.payments().filter_map(|(key, payment)| {
        let reference = key.strip_prefix(UNCREDITED)?.strip_prefix(':')?;
        let (name, reversal) = payment.reversals.first_key_value()?;
        let (cause, tenant) = name.split_once(':')?;
        Some(UncreditedPayment {
            reference: reference.to_owned(),
            tenant: tenant.to_owned(),
            amount_micros: reversal.micros,
            currency: reversal.currency.clone(),
            cause: cause.to_owned(),
        })
    })
}
