//! The bill of a lease.

use holdfast_proto::billing::ledger::{Entry, Kind};
use holdfast_proto::billing::month::Month;
use holdfast_proto::id::{Cursor, LeaseId, Name};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The bill of a lease: charged lines and the open billing interval.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Bill {
    /// The lease.
    pub lease: LeaseId,
    /// ISO 4217 code of the currency.
    pub currency: String,
    /// Version of the prices that the lease was requested under.
    pub tariff: u32,
    /// Charged intervals, in log order.
    pub lines: Vec<BillLine>,
    /// Sum of the lines.
    pub total_micros: u64,
    /// The current interval, not yet charged.
    pub open: Option<OpenStretch>,
    /// The cluster time up to which `open` is computed.
    #[serde(default)]
    pub as_of_ms: u64,
    /// The lease has ended, so the total is final.
    pub is_final: bool,
}

/// A charged billing interval.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BillLine {
    /// The kind of usage.
    pub meter: Name,
    /// The placement's epoch.
    pub epoch: u32,
    /// Start of the interval, inclusive.
    pub from_ms: u64,
    /// End of the interval, exclusive.
    pub until_ms: u64,
    /// Unbilled time within it, when the workload was frozen or not known to be running.
    pub unpaid_ms: u64,
    /// Hourly rate for all devices.
    pub micros_per_hour: u64,
    /// The amount, rounded half up once.
    pub amount_micros: u64,
    /// Position of the event that opened the interval.
    pub opened_at: Cursor,
    /// Position of the event that charged it; present if an explanation was requested.
    pub charged_at: Option<Cursor>,
}

/// An open billing interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OpenStretch {
    /// Start of the interval, inclusive.
    pub from_ms: u64,
    /// Unbilled time so far.
    pub unpaid_ms: u64,
    /// Hourly rate for all devices.
    pub micros_per_hour: u64,
    /// The amount that would be charged if it ended at `as_of_ms`.
    pub so_far_micros: u64,
    /// Position of the event that opened it.
    pub opened_at: Cursor,
}

/// A [`Bill`] with the lease's other ledger entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FullBill {
    /// Its GPU time.
    #[serde(flatten)]
    pub bill: Bill,
    /// Storage, transfer, credits and refunds, in log order. `total_micros` does not include them.
    #[serde(default)]
    pub other_entries: Vec<BillEntry>,
    /// Their sum.
    #[serde(default)]
    pub other_micros: i64,
    /// The amount of each, as rounded on its invoice.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_rounded_micros: Vec<i64>,
}

/// A ledger entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BillEntry {
    /// The type of charge or credit.
    pub kind: Kind,
    /// The invoice that it is on.
    pub month: Month,
    /// Start of the period that it covers.
    pub from_ms: u64,
    /// End of that period.
    pub until_ms: u64,
    /// Milliseconds billed; byte-months for storage; bytes for transfer; otherwise 0.
    pub quantity: u64,
    /// The price of an hour of all its GPUs, of a GB-month or of a GB; otherwise 0.
    pub unit_micros: u64,
    /// The exact amount; negative for a credit.
    pub amount_micros: i64,
    /// Position of the event that started the metered interval.
    pub opened_at: Option<Cursor>,
    /// Position of the event that posted it; unset while it accrues, and for some entries from before the ledger.
    pub posted_at: Option<Cursor>,
    /// The operator's reference for a correction.
    pub reference: String,
    /// The operator's note.
    pub note: String,
}

impl From<&Entry> for BillEntry {
    fn from(entry: &Entry) -> Self {
        // A refund keeps its tax rate in these two.
        let metered = |value| if entry.kind == Kind::Refund { 0 } else { value };
        Self {
            kind: entry.kind,
            month: entry.month,
            from_ms: entry.from.0,
            until_ms: entry.until.0,
            quantity: metered(entry.quantity),
            unit_micros: metered(entry.unit_micros),
            amount_micros: entry.amount_micros,
            opened_at: entry.opened_at,
            posted_at: entry.posted_at,
            reference: entry.reference.clone(),
            note: entry.note.clone(),
        }
    }
}
