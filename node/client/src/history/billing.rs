//! Billing events as text.

use holdfast_proto::billing::account::{Alert, Level, Scope, Status};
use holdfast_proto::billing::display;
use holdfast_proto::billing::ledger::{Entry, Kind};
use holdfast_proto::event::Event;
use holdfast_proto::volume::{UnpaidNotice, UnpaidStage};

pub(super) fn describe(event: &Event, currency: &str) -> Option<String> {
    let price = |micros: u64| display::price(micros, currency);
    Some(match event {
        Event::LedgerPosted(entry) => describe_entry(entry),
        Event::MonthClosed { month, .. } => format!("the invoices of {month} are final"),
        Event::AccountSet { tenant, account } => match account.status {
            Status::Active => format!("the account of {tenant} was changed; it is active"),
            Status::Suspended => format!("tenant {tenant} is suspended"),
            Status::Closed => format!("tenant {tenant} is closed"),
        },
        Event::SpendAlerted(alert) => describe_alert(alert),
        Event::VolumeUnpaid(notice) => describe_unpaid(notice),
        Event::TariffScheduled { change } => match change.as_ref().and_then(|change| change.effective) {
            Some(effective) => format!("a new tariff applies from {effective}"),
            None => "no tariff change is pending".to_owned(),
        },
        Event::PolicySet(_) => "the tariff's fees and billing rules changed".to_owned(),
        Event::SpotPriceAnnounced(spot) => format!(
            "spot {} will cost {} per hour from {}",
            spot.model,
            price(spot.micros),
            spot.from
        ),
        Event::SpotPriceChanged(spot) => format!("spot {} now costs {} per hour", spot.model, price(spot.micros)),
        Event::LeaseRepriced { micros_per_hour, .. } => {
            format!("the price changed; now {} per hour", price(*micros_per_hour))
        }
        Event::TransferMetered { bytes, .. } => format!("{bytes} bytes of checkpoints copied to other zones"),
        Event::BillsImported(import) => format!("{} earlier billing records added to the ledger", import.records.len()),
        _ => return None,
    })
}

fn describe_entry(entry: &Entry) -> String {
    let what = match entry.kind {
        Kind::Gpu | Kind::Grace | Kind::Minimum => "charged for GPU time so far",
        Kind::Reservation | Kind::Cancellation => "charged for a reservation so far",
        Kind::Storage => "charged for storage",
        Kind::Transfer => "charged for transfer between zones",
        Kind::SpotCredit => "credited for a spot lease reclaimed in its first hour",
        Kind::SlaCredit => "credited for missed availability",
        Kind::LostWorkCredit => "credited for work lost in a failover",
        Kind::IncludedTax => "of tax was included in prices",
        Kind::Refund => "refunded",
        Kind::Adjustment => "charged by an operator",
        Kind::Rounding => "of rounding",
        Kind::Tax => "of tax",
        Kind::TrialCredit => "of trial credit",
        Kind::Payment => "received",
        Kind::Payout => "paid back",
    };
    let (micros, item) = (entry.amount_micros.unsigned_abs(), &entry.item);
    let amount = match entry.kind {
        Kind::Rounding => display::exact(micros, &item.currency),
        _ => display::rounded(micros, &item.currency),
    };
    let volume = item.volume().map(|volume| format!(" ({volume})")).unwrap_or_default();
    format!("tenant {}: {amount} {} {what}{volume}", item.tenant, item.currency)
}

fn describe_unpaid(
    UnpaidNotice {
        volume,
        stage,
        deadline,
    }: &UnpaidNotice,
) -> String {
    let tenant = &volume.tenant;
    let warning = format!("{volume} will be deleted at {deadline} unless tenant {tenant} pays; see `holdfast balance`");
    match stage {
        UnpaidStage::Warning => warning,
        UnpaidStage::LastWarning => format!("last warning: {warning}"),
        UnpaidStage::Cancelled => format!("{volume} of tenant {tenant} is no longer due for deletion"),
        UnpaidStage::Deleted => format!("{volume} was deleted because tenant {tenant} did not pay"),
    }
}

fn describe_alert(alert: &Alert) -> String {
    let what = match &alert.scope {
        Scope::Funds => "its funds".to_owned(),
        Scope::Budget => "its budget".to_owned(),
        Scope::OwnBudget => "its own budget".to_owned(),
        Scope::Member(user) => format!("the budget of {user}"),
        Scope::Project(project) => format!("the budget of project {project}"),
    };
    let (tenant, left) = (
        &alert.tenant,
        display::rounded(alert.left_micros.max(0), &alert.currency),
    );
    match alert.level {
        Level::Exhausted => format!("tenant {tenant} has used up {what}"),
        Level::Ok => format!("tenant {tenant} has {left} {} left of {what}", alert.currency),
        Level::Low | Level::Critical => format!("tenant {tenant} has only {left} {} left of {what}", alert.currency),
    }
}
