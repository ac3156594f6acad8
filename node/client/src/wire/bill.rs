//! The bill of a lease.

use holdfast_proto::billing::ledger::{Entry, Kind};
use holdfast_proto::billing::month::Month;
use holdfast_proto::id::{Cursor, LeaseId, Name};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The bill of a lease: closed lines, and the stretch that is still running.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Bill {
    /// The lease.
    pub lease: LeaseId,
    /// ISO 4217 code of the currency.
    pub currency: String,
    /// Version of the prices that the lease was requested under.
    pub tariff: u32,
    /// Closed lines, in log order.
    pub lines: Vec<BillLine>,
    /// Sum of the lines.
    pub total_micros: u64,
    /// The stretch that is running and not charged yet.
    pub open: Option<OpenStretch>,
    /// The cluster's time that `open` is counted to.
    #[serde(default)]
    pub as_of_ms: u64,
    /// The lease is over: the total is final.
    pub is_final: bool,
}

/// One line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BillLine {
    /// What was metered.
    pub meter: Name,
    /// The placement that ran.
    pub epoch: u32,
    /// First moment charged.
    pub from_ms: u64,
    /// First moment not charged any more.
    pub until_ms: u64,
    /// Time in between that is free: frozen, or not proven to have run.
    pub unpaid_ms: u64,
    /// Rate of all devices together.
    pub micros_per_hour: u64,
    /// The amount, rounded half up once.
    pub amount_micros: u64,
    /// Position of the event that opened the stretch.
    pub opened_at: Cursor,
    /// Position of the event that charged it; given when the bill is to be explained.
    pub charged_at: Option<Cursor>,
}

/// A stretch that is running.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OpenStretch {
    /// First moment charged.
    pub from_ms: u64,
    /// Time in it that is free so far.
    pub unpaid_ms: u64,
    /// Rate of all devices together.
    pub micros_per_hour: u64,
    /// What it comes to at `as_of_ms`: what would be charged if it ended then.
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
    /// What each of them comes to on its invoice.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_rounded_micros: Vec<i64>,
}

/// A ledger entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BillEntry {
    /// What it is for.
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
