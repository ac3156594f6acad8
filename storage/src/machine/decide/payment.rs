//! Decides online payments. Provider reports are idempotent and may arrive in any order.
//!
//! `books` is the billing state, and `draft.level()` is the cluster version.

use holdfast_proto::billing::account::{Movement, REFERENCE_BYTES_MAX, Transaction};
use holdfast_proto::billing::ledger::{Entry, Item, Kind};
use holdfast_proto::billing::money::{minor_unit, scale, signed};
use holdfast_proto::customer::mail::MailTopic;
use holdfast_proto::customer::payment::{OnlinePayment, REVERSALS_MAX, Receipt, Reversal, UNCREDITED};
use holdfast_proto::fields::Entity;
use holdfast_proto::limits::CAP_MICROS_MAX;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::version::SELF_SERVICE;

use super::super::draft::Draft;
use super::{account, fees, fields, mail, suspension, validate};

fn load(draft: &Draft, reference: &str) -> Result<OnlinePayment, Rejection> {
    check_reference(reference)?;
    let fields = draft.state().fields_of(&Entity::Payment(reference.to_owned()));
    Ok(fields.payment.as_deref().cloned().unwrap_or_default())
}

fn check_reference(reference: &str) -> Result<(), Rejection> {
    validate::within("bytes of the reference", reference.len(), 1..=REFERENCE_BYTES_MAX)?;
    validate::text("reference", reference)
}

pub(super) fn pay(draft: &mut Draft, reference: &str, receipt: &Receipt) -> Result<(), Rejection> {
    let payment = load(draft, reference)?;
    let Receipt {
        tenant,
        micros,
        currency,
        note,
    } = receipt.clone();
    if payment
        .receipt
        .as_ref()
        .is_some_and(|known| (known.micros, &known.tenant, &known.currency) == (micros, &tenant, &currency))
    {
        return Ok(());
    }
    let transaction = Transaction {
        tenant,
        movement: Movement::Payment,
        micros,
        currency,
        reference: reference.to_owned(),
        note,
    };
    account::transact(draft, &transaction, None)?;
    receive(draft, reference, payment, receipt.clone());
    Ok(())
}

/// Posts an operator's transaction. A payment with the reference `METHOD:ID` is attributed to that provider, so that
/// the provider's refunds and disputes apply to it.
pub(super) fn post(draft: &mut Draft, posted: &Transaction, tax_ppm: Option<u32>) -> Result<(), Rejection> {
    let reference = posted.reference.trim();
    if posted.movement != Movement::Payment && draft.state().rejected_payment(reference).is_some() {
        let reference = reference.to_owned();
        return Err(Rejection::ReferenceUsed { reference });
    }
    account::transact(draft, posted, tax_ppm)?;
    let is_online = reference
        .split_once(':')
        .is_some_and(|(method, _)| method != UNCREDITED);
    if is_online && posted.movement == Movement::Payment && draft.level() >= SELF_SERVICE {
        let receipt = Receipt {
            tenant: posted.tenant.clone(),
            micros: posted.micros,
            currency: posted.currency.clone(),
            note: posted.note.clone(),
        };
        let mut payment = load(draft, reference)?;
        payment.is_manual = true;
        receive(draft, reference, payment, receipt);
    }
    Ok(())
}

fn receive(draft: &mut Draft, reference: &str, mut payment: OnlinePayment, receipt: Receipt) {
    payment.reversals.retain(|_, reversal| {
        convert(draft, reference, &receipt, reversal);
        reversal.currency == receipt.currency
    });
    payment.receipt = Some(receipt);
    settle(draft, reference, payment);
}

/// Scales a reversal to the amount credited, because an operator may credit a rejected payment with another amount or
/// currency.
fn convert(draft: &Draft, payment_reference: &str, receipt: &Receipt, reversal: &mut Reversal) {
    let rejected = draft.state().rejected_payment(payment_reference);
    if let Some(received) = rejected.filter(|received| received.currency == reversal.currency) {
        let share = scale(receipt.micros, reversal.micros.min(received.micros), received.micros);
        // Rounded down, so that the parts do not exceed the whole.
        let unit = minor_unit(&receipt.currency).unsigned_abs();
        reversal.micros = (share - share % unit).max(unit).min(receipt.micros);
        reversal.currency.clone_from(&receipt.currency);
    }
}

pub(super) fn reverse(
    draft: &mut Draft,
    payment_reference: &str,
    reference: &str,
    reversal: &Reversal,
) -> Result<(), Rejection> {
    let mut payment = load(draft, payment_reference)?;
    check_reference(reference)?;
    validate::within("amount in micro-units", reversal.micros, 1..=CAP_MICROS_MAX)?;
    validate::within("bytes of the currency", reversal.currency.len(), 3..=3)?;
    let mut reversal = reversal.clone();
    if let Some(receipt) = &payment.receipt {
        convert(draft, payment_reference, receipt, &mut reversal);
        if receipt.currency != reversal.currency {
            return Err(validate::out_of_range(
                "currency",
                &reversal.currency,
                &receipt.currency,
            ));
        }
    }
    let known = payment
        .reversals
        .entry(reference.to_owned())
        .or_insert_with(|| reversal.clone());
    known.is_returned |= reversal.is_returned;
    validate::within("number of refunds", payment.reversals.len(), 1..=REVERSALS_MAX)?;
    settle(draft, payment_reference, payment);
    Ok(())
}

/// Posts the reversals that the ledger lacks. The money has left already, so they may overdraw the account.
fn settle(draft: &mut Draft, payment_reference: &str, payment: OnlinePayment) {
    if let Some(receipt) = &payment.receipt {
        let (books, mut entries) = (&draft.state().books, Vec::new());
        let mut add = |kind, micros, reference: String, note: &str| {
            if !books.references.contains_key(&reference) {
                let item = Item::account(receipt.tenant.clone(), receipt.currency.clone());
                let entry = Entry::new(item, books.month().unwrap_or_default(), kind, draft.at(), 0, micros);
                entries.push(Entry {
                    reference,
                    note: format!("{note} {payment_reference}"),
                    ..entry
                });
            }
        };
        for (reference, reversal) in &payment.reversals {
            let [payout_note, return_note] = if reversal.is_dispute {
                ["Dispute of", "Closed dispute of"]
            } else {
                ["Refund of", "Failed refund of"]
            };
            add(Kind::Payout, signed(reversal.micros), reference.clone(), payout_note);
            if reversal.is_returned {
                add(
                    Kind::Payment,
                    -signed(reversal.micros),
                    format!("{reference}/returned"),
                    return_note,
                );
            }
        }
        let is_new = |reference: &String| entries.iter().any(|entry| entry.reference == *reference);
        let taken = payment
            .reversals
            .iter()
            .filter(|(reference, reversal)| is_new(reference) && !reversal.is_returned);
        let taken = Vec::from_iter(taken.map(|(_, reversal)| reversal));
        fees::post(draft, entries);
        for dispute in taken.iter().filter(|reversal| reversal.is_dispute) {
            let topic = MailTopic::Disputed {
                micros: dispute.micros,
                currency: dispute.currency.clone(),
                reference: payment_reference.to_owned(),
            };
            mail::to_operator(draft, &receipt.tenant, &topic);
        }
        if !taken.is_empty() {
            suspension::suspend_uncovered(draft, &receipt.tenant);
        }
        account::review(draft, Some(&receipt.tenant));
    }
    fields::change(draft, Entity::Payment(payment_reference.to_owned()), |fields| {
        fields.payment = Some(Box::new(payment))
    });
}
