//! Tenants' accounts, payments, and the notice that a workload will be stopped.

use std::collections::BTreeMap;

use holdfast_proto::billing::account::{Cause, Level, Status};
use holdfast_proto::billing::month::Month;
use holdfast_proto::id::{LeaseId, Name, ReservationId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::lease::LeaseView;
use super::token::TenantView;

/// A tenant's account, including what its running workloads have cost so far.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AccountView {
    /// The tenant.
    pub tenant: Name,
    /// Whether it may run workloads.
    pub status: Status,
    /// Its name and address on invoices.
    pub address: String,
    /// The currency of the amounts.
    pub currency: String,
    /// Payments less all charges and their tax, which is the draft invoice's closing balance; negative when the tenant owes money.
    pub balance_micros: i64,
    /// Balances in the currencies of earlier tariffs, where they are not zero.
    pub other_balances_micros: BTreeMap<String, i64>,
    /// The open month.
    pub month: Month,
    /// That month's charges, before tax.
    pub spent_micros: i64,
    /// The draft invoice's subtotal, which is without included tax too; absent without charges and below cluster version 19.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub billed_micros: Option<i64>,
    /// The rate of its running leases, reservations and storage, before tax.
    pub micros_per_hour: u64,
    /// The part of that rate that is for storage.
    #[serde(default)]
    pub storage_micros_per_hour: u64,
    /// The part of the funds that is held for reservations, and for stopping the running leases; with tax.
    #[serde(default)]
    pub held_micros: u64,
    /// Its reservations that have idle GPUs while a lease pays for the same model.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub idle_reservations: Vec<ReservationId>,
    /// Its reservations that are suspended until its funds cover them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub suspended_reservations: Vec<ReservationId>,
    /// Time until its funds or its own budget stop its workloads at this rate; null if neither will.
    pub lasts_ms: Option<u64>,
    /// Its credit limit and budgets.
    pub limits: Vec<SpendLimitView>,
    /// The cluster time that this is counted to.
    pub as_of_ms: u64,
}

/// The type of a spending limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum SpendLimitKind {
    /// The balance plus the credit limit.
    Funds,
    /// A monthly budget.
    Budget,
}

/// A credit limit or budget, and what is left of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SpendLimitView {
    /// Its type.
    pub kind: SpendLimitKind,
    /// The project of a budget; null for the whole tenant.
    pub project: Option<Name>,
    /// The credit limit, which is 0 for prepaid, or the budget.
    pub limit_micros: u64,
    /// The amount left after the billed grace periods of running workloads; negative when overdrawn.
    pub left_micros: i64,
    /// The rate at which that falls.
    pub micros_per_hour: u64,
    /// How long it lasts at that rate; null while nothing is spent.
    pub lasts_ms: Option<u64>,
    /// Whether workloads stop when nothing is left.
    pub stop: bool,
    /// The level of the latest `spend-alerted` event, but never `exhausted` while something is left.
    pub level: Level,
    /// The user of a member's budget.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The tenant's administrators have set this budget, and can change it.
    #[serde(default, skip_serializing_if = "super::lease::is_default")]
    pub own: bool,
}

/// A list of accounts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AccountList {
    /// Ordered by tenant.
    pub accounts: Vec<AccountView>,
}

/// Suspends, closes or reactivates a tenant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StatusOrder {
    /// The new status.
    pub status: Status,
}

/// A credit limit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreditLimitOrder {
    /// How far the balance may go below zero; 0 for prepaid.
    pub amount_micros: u64,
}

/// A monthly budget.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BudgetOrder {
    /// The limit on a month's charges before tax.
    pub amount_micros: u64,
    /// Stop workloads when it is spent, rather than only warn.
    #[serde(default)]
    pub stop: bool,
}

/// A tenant's name and address on invoices.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddressOrder {
    /// Lines separated by `\n`; empty to remove it.
    pub address: String,
}

/// The type of a transaction that an operator records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum TransactionKind {
    /// Money received.
    Payment,
    /// Money paid back, up to the balance.
    Payout,
    /// An additional charge.
    Adjustment,
    /// A credit against the charges of a lease or a month, up to their total.
    Refund,
}

/// A payment or correction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TransactionOrder {
    /// Its type.
    pub kind: TransactionKind,
    /// The amount.
    pub amount_micros: u64,
    /// The tariff's currency when absent; otherwise one in which the tenant was billed earlier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub currency: Option<String>,
    /// Unique in the cluster, such as a bank transfer's ID. A second use is rejected with `reference-used`.
    pub reference: String,
    /// Shown on the invoice.
    #[serde(default)]
    pub note: String,
    /// The refunded lease. A refund has either this or `month`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseId>,
    /// The refunded month, such as `2027-01`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub month: Option<Month>,
}

/// Why and when a workload will be stopped, or was. Its notice file has the same members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NoticeView {
    /// Why.
    pub cause: Cause,
    /// The expected time of SIGTERM, in RFC 3339.
    pub stop: String,
    /// The same time.
    pub stop_ms: u64,
    /// The time from SIGTERM to SIGKILL.
    pub grace_ms: u64,
}

/// A lease as `GET /v1/leases/{lease}` returns it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseWithNotice {
    /// The lease.
    #[serde(flatten)]
    pub lease: LeaseView,
    /// The notice in force. Once the lease is ending, it is present only if it is the cause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notice: Option<NoticeView>,
}

/// A tenant as `GET /v1/tenants` returns it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantWithStatus {
    /// The tenant.
    #[serde(flatten)]
    pub tenant: TenantView,
    /// Whether it may run workloads.
    #[serde(default)]
    pub status: Status,
}

/// The response of `GET /v1/tenants`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantStatusList {
    /// Ordered by name.
    pub tenants: Vec<TenantWithStatus>,
}
