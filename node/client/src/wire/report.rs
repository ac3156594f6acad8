//! Invoices, usage and availability reports.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use holdfast_proto::billing::ledger::{Kind, LeaseMonth, Subject};
use holdfast_proto::billing::month::Month;
use holdfast_proto::device::ModelName;
use holdfast_proto::id::{Cursor, LeaseId, Name, ProjectId, ReservationId, TenantId};
use holdfast_proto::lease::Plan;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::bill::BillEntry;
use super::lease::is_default;

/// A month as a request names it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum Period {
    /// The open month, by the cluster's clock.
    #[default]
    Current,
    /// The month before it.
    Last,
    /// A calendar month in the billing time zone.
    Month(Month),
}

impl Period {
    /// The text that [`FromStr`] accepts.
    pub const PATTERN: &str = "^(current|last|[2-9][0-9]{3}-(0?[1-9]|1[0-2]))$";
}

impl FromStr for Period {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let plausible = text.len() <= 7 && text.find('-') == Some(4) && text >= "2000";
        match (text, text.parse()) {
            ("current", _) => Ok(Self::Current),
            ("last", _) => Ok(Self::Last),
            (_, Ok(month)) if plausible => Ok(Self::Month(month)),
            _ => Err("expected a month such as 2027-01, `current` or `last`"),
        }
    }
}

impl TryFrom<String> for Period {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl fmt::Display for Period {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Current => out.write_str("current"),
            Self::Last => out.write_str("last"),
            Self::Month(month) => month.fmt(out),
        }
    }
}

/// A tenant's invoice for one month and currency.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Invoice {
    /// Unique in the cluster, such as `2027-01-blue-USD`, or a consecutive number once the month is closed.
    pub number: String,
    /// The tenant that is billed.
    pub tenant: TenantId,
    /// The billing period.
    pub month: Month,
    /// ISO 4217 code; empty in a closed month before the tenant's first charge or payment.
    pub currency: String,
    /// The currencies of the tenant's other invoices for this month.
    pub other_currencies: Vec<String>,
    /// The month is closed, and this invoice no longer changes.
    pub is_final: bool,
    /// The month precedes the ledger. It has no tax, and the balance carries `total_micros`.
    pub is_rebuilt: bool,
    /// The cluster's time up to which a draft is counted.
    pub as_of_ms: Option<u64>,
    /// The operator's name and address.
    pub seller: String,
    /// The tenant's name and address.
    pub buyer: String,
    /// One per subject, kind and rate, and one per correction. Any rounding difference and included tax come last.
    pub lines: Vec<InvoiceLine>,
    /// The exact sum of the lines, before rounding and tax.
    pub total_micros: i64,
    /// The sum of the rounded lines.
    pub subtotal_micros: i64,
    /// The name of the tax.
    pub tax_name: String,
    /// Its rate, in parts per million; see `taxes` if there are several.
    pub tax_ppm: u32,
    /// The tax on the subtotal.
    pub tax_micros: i64,
    /// The subtotal and its tax.
    pub gross_micros: i64,
    /// The balance when the month began; negative when the tenant owes money.
    pub opening_balance_micros: i64,
    /// The month's payments and payouts.
    pub payments: Vec<InvoicePayment>,
    /// The balance after this invoice and its payments.
    pub closing_balance_micros: i64,
    /// The tax by rate, if there are several or prices include it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub taxes: Vec<InvoiceTax>,
    /// The IANA time zone of the month and its dates; empty for UTC.
    #[serde(default, skip_serializing_if = "is_default")]
    pub time_zone: String,
    /// The operator's tax ID.
    #[serde(default, skip_serializing_if = "is_default")]
    pub seller_tax_id: String,
    /// The tenant's tax ID.
    #[serde(default, skip_serializing_if = "is_default")]
    pub buyer_tax_id: String,
    /// The total is negative, and the tariff issues credit notes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_credit_note: bool,
    /// The amount due when it was issued, if the tariff has a payment term.
    #[serde(default, skip_serializing_if = "is_default")]
    pub due: Option<InvoiceDue>,
}

/// The tax at one rate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InvoiceTax {
    /// The rate, in parts per million.
    pub ppm: u32,
    /// Whether the prices of its lines include it.
    pub included: bool,
    /// The amount that is taxed.
    pub net_micros: i64,
    /// The tax.
    pub tax_micros: i64,
}

/// The amount due on an invoice. Payments settle the oldest invoice first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InvoiceDue {
    /// The last day for payment in the billing time zone, such as `2027-03-03`.
    pub date: String,
    /// The amount; 0 if the invoice is paid.
    pub amount_micros: i64,
}

/// A line's quantity and rate for one GPU.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InvoiceGpuHours {
    /// GPU-milliseconds billed.
    pub gpu_ms: u64,
    /// The price of one GPU for one hour, after the tenant's discount.
    pub unit_micros: u64,
}

/// One line of an invoice.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InvoiceLine {
    /// Its purpose.
    pub kind: Kind,
    /// The lease, if it is about one.
    pub lease: Option<LeaseId>,
    /// The reservation, if it is about one.
    pub reservation: Option<ReservationId>,
    /// The name of either.
    pub label: Option<Name>,
    /// The project.
    pub project: Option<ProjectId>,
    /// The plan.
    pub plan: Option<Plan>,
    /// The GPU models.
    #[schema(value_type = Vec<String>)]
    pub models: Vec<ModelName>,
    /// The most GPUs held at once, in thousandths.
    pub gpu_milli: u32,
    /// The tenant's discount, which GPU rates already include.
    pub discount_ppm: u32,
    /// Start of its first entry.
    pub from_ms: u64,
    /// End of its last entry.
    pub until_ms: u64,
    /// Milliseconds billed; byte-months for storage; bytes for transfer; otherwise 0.
    pub quantity: u64,
    /// The price of an hour of all its GPUs, of a GB-month or of a GB; otherwise 0.
    pub unit_micros: u64,
    /// The exact amount; negative for a credit.
    pub amount_micros: i64,
    /// The amount as printed.
    pub rounded_micros: i64,
    /// The operator's reference for a correction.
    pub reference: String,
    /// The operator's note.
    pub note: String,
    /// With `explain`: the ledger entries behind it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub entries: Vec<BillEntry>,
    /// With `explain`: the command that prints their events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub events_command: Option<String>,
    /// Its tax rate, if the invoice has several.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tax_ppm: Option<u32>,
    /// Its amount includes tax.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tax_included: bool,
    /// Set if the tariff bills in GPU hours.
    #[serde(default, skip_serializing_if = "is_default")]
    pub gpu_hours: Option<InvoiceGpuHours>,
    /// The earlier invoices that a refund corrects, if the tariff issues credit notes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub corrects: Vec<String>,
    /// Set if it is about a volume, workspace or saved image, which `label` names.
    #[serde(default, skip_serializing_if = "is_default")]
    pub volume: Option<holdfast_proto::volume::VolumeKind>,
}

/// Money received from a tenant or paid back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InvoicePayment {
    /// When it was recorded.
    pub at_ms: u64,
    /// The amount added to the balance; negative for a payout.
    pub amount_micros: i64,
    /// The operator's reference.
    pub reference: String,
    /// The operator's note.
    pub note: String,
    /// Position of its event.
    pub posted_at: Option<Cursor>,
}

/// Monthly totals, by month, tenant and currency.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InvoiceList {
    /// The totals.
    pub invoices: Vec<InvoiceTotals>,
}

/// The totals of one invoice. They outlast the retention of its lines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InvoiceTotals {
    /// The billing period.
    pub month: Month,
    /// The tenant that is billed.
    pub tenant: TenantId,
    /// ISO 4217 code.
    pub currency: String,
    /// The month is closed.
    pub is_final: bool,
    /// The exact sum of the lines, before rounding and tax.
    pub total_micros: i64,
    /// The sum of the rounded lines.
    pub subtotal_micros: i64,
    /// The tax on the subtotal.
    pub tax_micros: i64,
    /// Payments less payouts.
    pub paid_micros: i64,
    /// The part of the subtotal that trial credit paid for.
    #[serde(default, skip_serializing_if = "is_default")]
    pub trial_micros: i64,
    /// The balance after this invoice, its tax and its payments; negative when the tenant owes money.
    pub closing_balance_micros: i64,
    /// Its consecutive number.
    #[serde(default, skip_serializing_if = "is_default")]
    pub number: Option<String>,
    /// The amount due now, if it was issued with a payment term.
    #[serde(default, skip_serializing_if = "is_default")]
    pub due: Option<InvoiceDue>,
    /// Its due date has passed, and it is not paid.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_overdue: bool,
}

/// GPU time and cost over some months.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UsageReport {
    /// The first month.
    pub month: Month,
    /// The last month.
    pub through: Month,
    /// All of them are closed.
    pub is_final: bool,
    /// One per group and currency.
    pub rows: Vec<UsageRow>,
}

/// The usage of one group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UsageRow {
    /// The value of each grouping; empty where it does not apply.
    pub group: BTreeMap<String, String>,
    /// ISO 4217 code.
    pub currency: String,
    /// GPU-milliseconds that leases ran, inside reservations too.
    pub gpu_ms: u64,
    /// GPU-milliseconds that were reserved, used or not.
    pub reserved_gpu_ms: u64,
    /// The exact cost before tax, net of credits and refunds.
    pub amount_micros: i64,
    /// The amount as rounded on invoices.
    pub rounded_micros: i64,
}

/// Availability per lease and month.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SlaReport {
    /// The objective, in parts per million.
    pub objective_ppm: u32,
    /// The availability of all rows together, weighted by time; unset if none was measured.
    pub availability_ppm: Option<u32>,
    /// Lowest availability first.
    pub leases: Vec<SlaRow>,
    /// Reservations and commitments, lowest availability first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reservations: Vec<ReservationSla>,
}

/// A reservation's availability in one month. Its downtime is not billed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ReservationSla {
    /// The reservation.
    pub reservation: ReservationId,
    /// Its name.
    pub label: Option<Name>,
    /// Its tenant.
    pub tenant: TenantId,
    /// The month.
    pub month: Month,
    /// The reservation or the month has ended.
    pub is_final: bool,
    /// The time measured: its part of the month.
    pub covered_ms: u64,
    /// How much of that its GPUs were unavailable. An outage of half of them counts half.
    pub down_ms: u64,
    /// The number of outages.
    pub outages: u32,
    /// In parts per million, rounded down.
    pub availability_ppm: u32,
}

impl ReservationSla {
    /// Returns the row of a record, if that is about a reservation.
    #[doc(hidden)]
    #[must_use]
    pub fn of(
        LeaseMonth {
            item, month, uptime, ..
        }: LeaseMonth,
        is_final: bool,
    ) -> Option<Self> {
        let Subject::Reservation(reservation) = item.subject else {
            return None;
        };
        Some(Self {
            reservation,
            label: item.label,
            tenant: item.tenant,
            month,
            is_final,
            covered_ms: uptime.covered.0,
            down_ms: uptime.down.0,
            outages: uptime.outages,
            availability_ppm: uptime.availability_ppm(),
        })
    }
}

/// A lease's availability in one month.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SlaRow {
    /// The lease.
    pub lease: LeaseId,
    /// Its name.
    pub label: Option<Name>,
    /// Its tenant.
    pub tenant: TenantId,
    /// The month.
    pub month: Month,
    /// The lease or the month has ended.
    pub is_final: bool,
    /// The time measured: the part of the month between its first start and its end.
    pub covered_ms: u64,
    /// How much of that it lost to faults of the platform.
    pub down_ms: u64,
    /// The number of outages.
    pub outages: u32,
    /// In parts per million, rounded down; unset if it was not measured.
    pub availability_ppm: Option<u32>,
    /// ISO 4217 code.
    pub currency: String,
    /// The credits that have been posted: for missed availability, and for lost work.
    pub credit_micros: i64,
    /// The part of them that is for work lost in a failover.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lost_work_micros: i64,
    /// The share of its fee that would be credited if it ended now, in parts per million.
    pub pending_credit_ppm: u32,
}
