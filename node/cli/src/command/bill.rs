//! `holdfast lease bill`: a lease's itemized charges.

use clap::Args;
use holdfast_client::Client;
use holdfast_client::wire::bill::{Bill, BillEntry, BillLine, FullBill};
use holdfast_client::words;
use holdfast_proto::billing::display;
use holdfast_proto::billing::ledger::{DEVICE_TIME, GRACE_TIME, MINIMUM_TIME, REPORTED_TIME};
use holdfast_proto::billing::money::{round, signed};
use holdfast_proto::id::{LeaseId, Name};
use holdfast_proto::time::Span;

use super::error::CliError;
use super::lease_ref::{self, LeaseRef, LeaseTarget};
use super::render;
use super::terminal::Console;

/// Arguments of `holdfast lease bill`.
#[derive(Debug, Args)]
pub struct BillArgs {
    /// Lease ID, such as lease-12, or the name set with `lease create --name`.
    #[arg(value_parser = lease_ref::parse)]
    pub lease: LeaseRef,
    /// Show the events behind each line item.
    #[arg(long)]
    pub explain: bool,
}

/// Shows the bill.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects the request.
pub async fn bill(args: BillArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let located = args.lease.locate(client).await?;
    let lease = located.lease()?;
    if let LeaseTarget::Task(_, task) = &located {
        for earlier in task.earlier.iter().filter(|earlier| **earlier != lease) {
            console.note(&format!(
                "note: `holdfast lease bill {earlier}` shows an earlier run of this task"
            ));
        }
    }
    if !console.json
        && let (LeaseRef::Label(name), LeaseTarget::Lease(_)) = (&args.lease, &located)
        && may_share_name(lease, name, client).await
    {
        console.note(&format!(
            "note: this is {lease} only; `holdfast invoice show` includes other leases named {name}"
        ));
    }
    let bill: FullBill = client
        .get(&format!("/v1/leases/{lease}/bill?explain={}", args.explain))
        .await?
        .body;
    if bill.bill.lines.is_empty()
        && !console.json
        && let Some(tasks) = super::array::lookup(lease, client).await?.and_then(|view| view.array)
    {
        let count = super::array::format_task_count(tasks.progress.tasks);
        console.note(&format!("the sum of {count}; --task INDEX shows the lines of one"));
    }
    console.show(&bill, |console, full| {
        format_bill(console, &full.bill, args.explain) + &other_entries(console, full, args.explain)
    })
}

/// Whether another ended lease has this name, or the lookup failed. Several live ones would make the name ambiguous.
async fn may_share_name(lease: LeaseId, name: &Name, client: &Client) -> bool {
    match lease_ref::labelled(name, None, true, client).await {
        Ok(ended) => ended.iter().any(|other| other.id != lease),
        Err(_) => true,
    }
}

/// Rounds the running total instead of each line, as an invoice does, so that the lines add up.
struct RunningTotal<'a> {
    micros: i64,
    currency: &'a str,
}

impl RunningTotal<'_> {
    /// Adds a line and returns its rounded amount.
    fn add(&mut self, micros: i64) -> i64 {
        let before = round(self.micros, self.currency);
        self.micros = self.micros.saturating_add(micros);
        round(self.micros, self.currency).saturating_sub(before)
    }
}

fn line_description(line: &BillLine) -> String {
    // `meter` names the kind of usage.
    match line.meter.as_str() {
        DEVICE_TIME => format!("run time (epoch {})", line.epoch),
        GRACE_TIME => format!("grace period (epoch {})", line.epoch),
        REPORTED_TIME => format!("reported run time (epoch {})", line.epoch),
        MINIMUM_TIME => "top-up to the minimum charge".to_owned(),
        meter => format!("{meter} (epoch {})", line.epoch),
    }
}

/// Lists storage, transfer, credits and refunds, and the total with them.
fn other_entries(console: &Console<'_>, full: &FullBill, explain: bool) -> String {
    if full.other_entries.is_empty() {
        return String::new();
    }
    let (bill, currency) = (&full.bill, full.bill.currency.as_str());
    let amount = format!("amount {currency}");
    let mut head = vec!["other entries", "invoice", "quantity", "rate", &amount];
    head.extend(explain.then_some("posted at"));
    let running = bill.open.map_or(0, |open| open.so_far_micros);
    let mut total_micros = round(signed(bill.total_micros.saturating_add(running)), currency);
    // An older node reports only exact amounts.
    let mut invoiced = full.other_rounded_micros.iter().copied();
    let row = |entry: &BillEntry| {
        let micros = round(invoiced.next().unwrap_or(entry.amount_micros), currency);
        total_micros = total_micros.saturating_add(micros);
        let what = words::annotated(words::title(entry.kind), &entry.reference, &entry.note);
        let mut cells = vec![what, entry.month.to_string()];
        cells.extend(words::metered(entry.kind, entry.quantity, entry.unit_micros, currency));
        cells.push(display::rounded(micros, currency));
        cells.extend(explain.then(|| entry.posted_at.map(|at| at.to_string()).unwrap_or_default()));
        cells
    };
    let table = render::table(console.width, &head, full.other_entries.iter().map(row));
    format!(
        "\n{table}with other entries {} {currency}\n",
        display::rounded(total_micros, currency)
    )
}

fn format_bill(console: &Console<'_>, bill: &Bill, explain: bool) -> String {
    let (per_hour, amount) = (
        format!("{} per hour", bill.currency),
        format!("amount {}", bill.currency),
    );
    let mut head = vec!["what", "from", "for", "unmetered", per_hour.trim(), amount.trim()];
    if explain {
        head.extend(["opened at", "charged at"]);
    }
    let mut total = RunningTotal {
        micros: 0,
        currency: &bill.currency,
    };
    let row = |line: &BillLine| {
        let span = line.until_ms.saturating_sub(line.from_ms);
        let mut cells = vec![
            line_description(line),
            render::timestamp(line.from_ms, &console.zone),
            Span(span).to_string(),
            Span(line.unpaid_ms).to_string(),
            display::exact(line.micros_per_hour, &bill.currency),
            display::rounded(total.add(signed(line.amount_micros)), &bill.currency),
        ];
        if explain {
            cells.push(line.opened_at.to_string());
            cells.push(line.charged_at.map(|at| at.to_string()).unwrap_or_default());
        }
        cells
    };
    let mut text = match bill.lines.is_empty() {
        true => String::new(),
        false => render::table(console.width, &head, bill.lines.iter().map(row)),
    };
    if let Some(open) = &bill.open {
        text.push_str(&format!(
            "running since {}: {}",
            render::timestamp(open.from_ms, &console.zone),
            display::amount(total.add(signed(open.so_far_micros)), &bill.currency)
        ));
        if open.unpaid_ms > 0 {
            text.push_str(&format!(" ({} of it unmetered)", Span(open.unpaid_ms)));
        }
        if explain {
            text.push_str(&format!(", opened at {}", open.opened_at));
        }
        text.push('\n');
    }
    let open_unmetered_ms = bill.open.as_ref().map_or(0, |open| open.unpaid_ms);
    if open_unmetered_ms > 0 || bill.lines.iter().any(|line| line.unpaid_ms > 0) {
        text.push_str(
            "unmetered time (an outage or a daemon restart) is free, unless it is listed as reported run time\n",
        );
    }
    text.push_str(&match bill.is_final {
        true => format!("total {}\n", display::amount(bill.total_micros, &bill.currency)),
        false => format!(
            "so far {}, as of {}\n",
            display::amount(total.micros, &bill.currency),
            render::timestamp(bill.as_of_ms, &console.zone)
        ),
    });
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounded_lines_add_up_to_the_rounded_total() {
        let mut total = RunningTotal {
            micros: 0,
            currency: "USD",
        };
        assert_eq!([4_000; 4].map(|micros| total.add(micros)), [0, 10_000, 0, 10_000]);
    }
}
