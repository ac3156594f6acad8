//! How reports format numbers, dates and kinds. Nothing here depends on a locale or a time zone.

use holdfast_proto::billing::display;
use holdfast_proto::billing::ledger::Kind;
use holdfast_proto::billing::money::{GB, scale};
use holdfast_proto::device::ModelName;
use holdfast_proto::lease::Plan;
use holdfast_proto::time::Timestamp;
use holdfast_proto::volume::VolumeKind;

pub const HOUR_MS: u64 = 3_600_000;

/// Writes `value / 10^places` exactly, with at least `decimals_min` decimals.
pub fn decimal(value: impl Into<i128>, places: u32, decimals_min: u32) -> String {
    let (value, unit) = (value.into(), 10_u128.pow(places));
    let (whole, rest) = (value.unsigned_abs() / unit, value.unsigned_abs() % unit);
    let sign = if value < 0 { "-" } else { "" };
    let fraction = format!("{rest:0width$}", width = places as usize);
    match fraction.trim_end_matches('0').len().max(decimals_min as usize) {
        0 => format!("{sign}{whole}"),
        kept => format!("{sign}{whole}.{}", &fraction[..kept]),
    }
}

/// Writes micro-units without rounding, with at least the currency's decimals.
pub fn amount(micros: impl Into<i128>, currency: &str) -> String {
    display::exact(micros, currency)
}

pub fn percent(ppm: u32) -> String {
    format!("{} %", decimal(ppm, 4, 0))
}

/// Writes milliseconds as hours with six decimals.
pub fn hours(ms: u64) -> String {
    decimal(scale(ms, 1_000_000, HOUR_MS), 6, 6)
}

/// Formats a timestamp to the second, such as `2027-01-15T08:00:00Z`.
pub fn moment(ms: u64) -> String {
    Timestamp(ms - ms % 1_000).to_string()
}

pub fn day(ms: u64) -> String {
    moment(ms).chars().take_while(|letter| *letter != 'T').collect()
}

/// Returns the unit that a kind is priced in, and the divisor that converts an entry's quantity to that unit.
pub fn unit(kind: Kind) -> Option<(&'static str, u64)> {
    match kind {
        Kind::Gpu | Kind::Grace | Kind::Minimum | Kind::Reservation => Some(("h", HOUR_MS)),
        Kind::Storage => Some(("GB-month", GB)),
        Kind::Transfer => Some(("GB", GB)),
        _ => None,
    }
}

/// Like [`title`], but labels compute time without a GPU (`gpu_milli` is 0) as CPU and memory time.
pub fn title_for(kind: Kind, gpu_milli: u32) -> &'static str {
    match (kind, gpu_milli) {
        (Kind::Gpu, 0) => "CPU and memory time",
        _ => title(kind),
    }
}

/// Writes an entry's quantity in its [`unit()`], without naming it.
pub fn units(kind: Kind, quantity: u64) -> String {
    unit(kind).map_or_else(String::new, |(_, per)| decimal(scale(quantity, 1_000_000, per), 6, 0))
}

/// Writes an entry's quantity and rate, such as `1.5 h` and `2.90/h`; both are empty for a kind that has none.
pub fn metered(kind: Kind, quantity: u64, unit_micros: u64, currency: &str) -> [String; 2] {
    unit(kind).map_or_else(Default::default, |(unit, _)| {
        [
            format!("{} {unit}", units(kind, quantity)),
            format!("{}/{unit}", amount(unit_micros, currency)),
        ]
    })
}

/// Returns what an entry is for, in words.
pub fn title(kind: Kind) -> &'static str {
    names(kind).1
}

/// Returns the title of the storage of a volume, workspace or saved image.
pub fn storage_title(kind: VolumeKind) -> &'static str {
    match kind {
        VolumeKind::Workspace => "Workspace storage",
        VolumeKind::Image => "Image storage",
        _ => "Volume storage",
    }
}

/// Returns a kind as JSON spells it.
pub fn key(kind: Kind) -> &'static str {
    names(kind).0
}

fn names(kind: Kind) -> (&'static str, &'static str) {
    match kind {
        Kind::Gpu => ("gpu", "GPU time"),
        Kind::Grace => ("grace", "Grace period"),
        Kind::Minimum => ("minimum", "Top-up to the minimum charge"),
        Kind::Reservation => ("reservation", "Reserved GPUs"),
        Kind::Cancellation => ("cancellation", "Cancellation fee"),
        Kind::Storage => ("storage", "Checkpoint and output storage"),
        Kind::Transfer => ("transfer", "Cross-zone transfer"),
        Kind::SpotCredit => ("spot-credit", "Credit for reclaimed spot GPUs"),
        Kind::SlaCredit => ("sla-credit", "SLA credit"),
        Kind::LostWorkCredit => ("lost-work-credit", "Credit for work lost in a failover"),
        Kind::IncludedTax => ("included-tax", "Tax included in prices"),
        Kind::Refund => ("refund", "Refund"),
        Kind::Adjustment => ("adjustment", "Adjustment"),
        Kind::Rounding => ("rounding", "Rounding"),
        Kind::Tax => ("tax", "Tax"),
        Kind::Payment => ("payment", "Payment"),
        Kind::TrialCredit => ("trial-credit", "Trial credit"),
        Kind::Payout => ("payout", "Payout"),
    }
}

pub fn plan(plan: Option<Plan>) -> &'static str {
    match plan {
        Some(Plan::OnDemand) => "on-demand",
        Some(Plan::Reserved) => "reserved",
        Some(Plan::Spot) => "spot",
        None => "",
    }
}

/// Writes a value, or nothing.
pub fn optional(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

pub fn models(models: &[ModelName]) -> String {
    let names: Vec<&str> = models.iter().map(|model| model.as_str()).collect();
    names.join("+")
}

/// Appends an operator's reference and note to a title.
pub fn annotated(title: &str, reference: &str, note: &str) -> String {
    let reference = optional((!reference.is_empty()).then(|| format!(" ({reference})")));
    format!("{title}{reference}{}{note}", if note.is_empty() { "" } else { ": " })
}

pub fn status(is_final: bool) -> String {
    if is_final { "final" } else { "draft" }.to_owned()
}
