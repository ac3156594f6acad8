//! Payments and corrections.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use holdfast_client::wire::account::{TransactionKind, TransactionOrder};
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::options::{Options, TransactionOptions, WithOptions};
use holdfast_client::wire::problem::code;
use holdfast_proto::billing::Action;
use holdfast_proto::billing::account::{Movement, Transaction};
use holdfast_proto::billing::ledger::{Kind, Record};
use holdfast_proto::command::Command;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::rejection::Rejection;
use holdfast_storage::machine::state::State as Machine;

use super::{Target, open_month};
use crate::body::JsonBody;
use crate::problem::Failure;
use crate::read::fresh;

/// Records a payment, payout, additional charge or refund.
#[utoipa::path(post, path = "/v1/tenants/{tenant}/transactions", tag = "accounts", request_body = TransactionOrder,
    params(("tenant" = String, Path, description = "Tenant name")),
    responses((status = 200, description = "Transaction recorded", body = Applied)))]
pub(crate) async fn post(
    target: Target,
    JsonBody(request): JsonBody<WithOptions<TransactionOrder, TransactionOptions>>,
) -> Result<Response, Failure> {
    // `order` is the request body without its options.
    let (order, fields) = (request.order, request.options.fields());
    if fields.tax_ppm.is_some() && order.month.is_none() {
        let detail = "a refund needs either `lease` or `month`, and `tax_ppm` needs `month`";
        return Err(Failure::bad_request(detail));
    }
    let state = fresh(&target.api).await?.state;
    open_month(&state)?;
    let currency = order
        .currency
        .unwrap_or_else(|| state.currency(state.cluster.tariff).to_owned());
    let movement = match (order.kind, order.lease, order.month) {
        (TransactionKind::Payment, None, None) => Movement::Payment,
        (TransactionKind::Payout, None, None) => Movement::Payout,
        (TransactionKind::Adjustment, None, None) => Movement::Adjustment,
        (TransactionKind::Refund, None, Some(month)) => Movement::RefundMonth(month),
        (TransactionKind::Refund, Some(lease), None) => refund_of(state, lease, &target.tenant, &currency).await?,
        _ => {
            let detail = "a refund needs either `lease` or `month`, and other transactions take neither";
            return Err(Failure::bad_request(detail));
        }
    };
    let transaction = Transaction {
        tenant: target.tenant.clone(),
        movement,
        micros: order.amount_micros,
        currency,
        reference: order.reference,
        note: order.note,
    };
    target
        .issue(Command::from(Action::Post(transaction)).with_fields(fields))
        .await
}

/// Reads a lease's posted charges net of automatic credits. The state machine subtracts earlier refunds, so that two
/// concurrent ones cannot both pass.
async fn refund_of(
    state: Arc<Machine>,
    lease: LeaseId,
    tenant: &TenantId,
    currency: &str,
) -> Result<Movement, Failure> {
    // Read the lease's records from the ledger (`books`).
    let reader = state.clone();
    let read = tokio::task::spawn_blocking(move || reader.books.records_of(lease)).await;
    let records = read.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
        let detail = format!("cannot read the charges of {lease}: {error}");
        Failure::new(StatusCode::INTERNAL_SERVER_ERROR, code::INTERNAL, detail)
    })?;
    let entries = records.iter().filter_map(|record| match record {
        Record::Entry(entry) if entry.kind != Kind::Refund => Some(entry),
        _ => None,
    });
    let in_ledger = entries.clone().next().map(|entry| &entry.item);
    let in_state = state.leases.get(&lease).map(|lease| &lease.requested);
    let (owner, billed_in) = in_ledger
        .map(|item| (&item.tenant, item.currency.as_str()))
        .or(in_state.map(|requested| (&requested.tenant, state.currency(requested.tariff))))
        .ok_or_else(|| Failure::rejected(Rejection::LeaseUnknown { lease }, None))?;
    check_equal("tenant", tenant.as_str(), owner.as_str(), lease)?;
    check_equal("currency", currency, billed_in, lease)?;
    let months = entries.clone().map(|entry| entry.month);
    let months = months.clone().min().zip(months.max()).unwrap_or_default();
    let (exact, rounded) = entries.fold((0_i64, 0_i64), |(exact, rounded), entry| {
        (
            exact.saturating_add(entry.amount_micros),
            rounded.saturating_add(entry.rounded_micros),
        )
    });
    // The invoice shows the rounded amount, which must be refundable too.
    let charged_micros = exact.max(rounded).max(0).unsigned_abs();
    Ok(Movement::RefundLease {
        lease,
        charged_micros,
        months,
    })
}

fn check_equal(field: &str, given: &str, expected: &str, lease: LeaseId) -> Result<(), Failure> {
    if given == expected {
        return Ok(());
    }
    let rejection = Rejection::OutOfRange {
        field: field.to_owned(),
        given: format!("{given:.64}"),
        allowed: format!("{expected}, the {field} of {lease}"),
    };
    Err(Failure::rejected(rejection, None))
}
