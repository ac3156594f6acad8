//! `/v1/payments`: online payments, and for operators the money that could not be credited.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Mutex, PoisonError};

use axum::extract::State;
use axum::response::Response;
use holdfast_proto::billing::ledger::Record;
use holdfast_proto::customer::payment::OnlinePayment;
use holdfast_proto::tenant::Role;
use holdfast_storage::machine::state::State as Machine;

use super::ledger;
use super::wire::{PaymentList, PaymentView, UncreditedPayment};
use crate::Api;
use crate::auth::Caller;
use crate::problem::Failure;
use crate::read::{Reading, off_runtime};
use crate::report::unreadable;

/// Caches when each payment was credited, which is recorded only in the on-disk ledger.
#[derive(Default)]
pub(super) struct Dates(Mutex<BTreeMap<String, Option<u64>>>);

impl Dates {
    fn fill(&self, state: &Machine, views: &mut [PaymentView]) -> io::Result<()> {
        let mut dates = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut months: BTreeSet<_> = state.books.statements().map(|(month, ..)| month).collect();
        while views.iter().any(|view| !dates.contains_key(&view.reference))
            && let Some(month) = months.pop_last()
        {
            state.books.records(month, |record| {
                if let Record::Entry(entry) = record
                    && !entry.reference.is_empty()
                {
                    dates.insert(entry.reference, Some(entry.until.0));
                }
            })?;
        }
        for view in views {
            view.at_ms = *dates.entry(view.reference.clone()).or_default();
        }
        Ok(())
    }
}

/// Lists online payments. A token that is bound to a tenant sees only that tenant's.
#[utoipa::path(get, path = "/v1/payments", tag = "payments",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Payments", body = PaymentList)))]
pub(crate) async fn list(State(api): State<Api>, caller: Caller, reading: Reading) -> Result<Response, Failure> {
    off_runtime(move || {
        let state = &*reading.state;
        let mut payments: Vec<_> = state
            .payments()
            .filter_map(|(reference, payment)| view(&caller, reference, payment))
            .collect();
        api.payments.dates.fill(state, &mut payments).map_err(unreadable)?;
        payments.sort_by_key(|payment| Reverse(payment.at_ms));
        let uncredited = ledger::uncredited(state)
            .filter(|payment| caller.role == Role::Operator && !is_settled(state, payment))
            .collect();
        Ok(reading.respond(&PaymentList { payments, uncredited }))
    })
    .await
}

fn view(caller: &Caller, reference: &str, payment: &OnlinePayment) -> Option<PaymentView> {
    let receipt = payment
        .receipt
        .as_ref()
        .filter(|receipt| caller.sees(&receipt.tenant))?;
    Some(PaymentView {
        reference: reference.to_owned(),
        method: ledger::method_of(reference).to_owned(),
        tenant: receipt.tenant.clone(),
        at_ms: None,
        amount_micros: receipt.micros,
        currency: receipt.currency.clone(),
        refunded_micros: reversed(payment, false),
        disputed_micros: reversed(payment, true),
    })
}

fn reversed(payment: &OnlinePayment, is_dispute: bool) -> u64 {
    let effective = payment
        .reversals
        .values()
        .filter(|reversal| reversal.is_dispute == is_dispute && !reversal.is_returned);
    effective.map(|reversal| reversal.micros).sum()
}

/// Whether the money has since gone back to its payer, or into the ledger.
fn is_settled(state: &Machine, payment: &UncreditedPayment) -> bool {
    let returned =
        ledger::find(state, &payment.reference).map_or(0, |known| reversed(known, false) + reversed(known, true));
    ledger::receipt(state, &payment.reference).is_some() || returned >= payment.amount_micros
}
