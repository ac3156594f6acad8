//! `holdfast quote`, and the wording of prices and fees in every confirmation.

use clap::Args;
use holdfast_base::duration;
use holdfast_client::Client;
use holdfast_client::wire::lease::{BilledShare, LeaseOrder, Offer, Quote};
use holdfast_client::wire::options::{ComparisonOptions, WithOptions};
use holdfast_client::wire::pricing::PricingView;
use holdfast_client::wire::pricing::{Comparison, ComparisonOrder, Fees, PlanCost};
use holdfast_proto::billing::display;
use holdfast_proto::billing::money::scale;
use holdfast_proto::catalog;
use holdfast_proto::id::{Name, ReservationId};
use holdfast_proto::lease::Plan;
use holdfast_proto::time::Span;
use holdfast_proto::time::Timestamp;

use super::amount::{self, percent, rounded};
use super::error::CliError;
use super::render;
use super::resource::{Devices, OptionalModels, shape_name};
use super::show::money;
use super::terminal::Console;

const QUOTE_HELP: &str = "\
The grace period counts as fully used. Checkpoints count as evenly spaced, with the three newest kept. A commitment is
priced for its whole term, which is billed used or not. Nothing is reserved.

  holdfast quote 8xh100 --for 30d --checkpoint-size 200GB --checkpoint-count 60";

/// The usage to price.
#[derive(Debug, Args)]
#[command(after_help = QUOTE_HELP)]
pub struct QuoteArgs {
    /// GPUs, such as 8xh100, '4x(a100|h100)' or 1xa100:40%; an elastic range is priced at its largest size.
    #[arg(value_name = "GPUS", default_value = "1xany")]
    devices: Devices,
    /// Price a lease without GPUs. --cpu and --memory are then totals [default: 1 core and 2G].
    #[arg(long, conflicts_with = "devices")]
    no_gpu: bool,
    /// How long the workload runs, such as 2h or 30d.
    #[arg(long = "for", value_name = "DURATION", value_parser = duration::parse)]
    length: Span,
    /// Grace period between SIGTERM and SIGKILL.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, default_value = "10s")]
    grace: Span,
    /// CPU cores per GPU, such as 4; more than the GPU's share of a node is billed.
    #[arg(long, value_parser = amount::cpu)]
    cpu: Option<u32>,
    /// Host memory per GPU, such as 16G; more than the GPU's share of a node is billed.
    #[arg(long, value_parser = amount::memory)]
    memory: Option<u32>,
    /// Size of one checkpoint, such as 200GB.
    #[arg(long, value_name = "SIZE", value_parser = amount::bytes)]
    checkpoint_size: Option<u64>,
    /// How many checkpoints the workload writes.
    #[arg(
        long,
        value_name = "N",
        alias = "checkpoints",
        requires = "checkpoint_size",
        default_value_t = 1
    )]
    checkpoint_count: u32,
    /// How long checkpoints are kept after the lease ends [default: 7d].
    #[arg(long, value_name = "DURATION", requires = "checkpoint_size", value_parser = duration::parse)]
    keep_checkpoints: Option<Span>,
    /// Tenant whose discount and tax apply.
    #[arg(long)]
    tenant: Option<Name>,
}

pub(super) async fn quote(args: QuoteArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let request = ComparisonOrder {
        tenant: args.tenant,
        devices: if args.no_gpu {
            0
        } else {
            args.devices.most.unwrap_or(args.devices.count)
        },
        share_milli: args.devices.share_milli,
        models: args.devices.models,
        duration_ms: args.length.0,
        grace_ms: args.grace.0,
        checkpoints: args.checkpoint_count,
        checkpoint_bytes: args.checkpoint_size.unwrap_or(0),
        keep_checkpoints_ms: args.keep_checkpoints.map(|span| span.0),
    };
    let mut options = ComparisonOptions::default();
    (options.cpu_milli_per_device, options.memory_mib_per_device) = (args.cpu, args.memory);
    let comparison: Comparison = client
        .query("/v1/quotes/compare", &WithOptions::new(&request, options))
        .await?
        .body;
    if request.models.len() > 1 {
        OptionalModels(request.models.clone()).warn(client, console).await;
    }
    let pricing: PricingView = client.get("/v1/pricing").await?.body;
    if let Some(at) = pricing.scheduled.map(|next| Timestamp(next.effective_ms)) {
        console.note(&format!(
            "note: prices and tax may change at {at}; see `holdfast tariff show`"
        ));
    }
    console.show(&comparison, |console, comparison| table(console, comparison, &request))
}

/// Names a plan, such as `12-month commitment`.
pub(super) fn plan_name(plan: Plan, months: Option<u32>) -> String {
    match (plan, months) {
        (Plan::OnDemand, _) => "on demand".to_owned(),
        (Plan::Spot, _) => "spot".to_owned(),
        (Plan::Reserved, None) => "reservation".to_owned(),
        (Plan::Reserved, Some(months)) => format!("{months}-month commitment"),
    }
}

type Column = (&'static str, fn(&PlanCost) -> u64);

fn table(console: &Console<'_>, comparison: &Comparison, request: &ComparisonOrder) -> String {
    let Comparison { currency, plans, .. } = comparison;
    let parts: [Column; 6] = [
        (if request.devices == 0 { "cpu time" } else { "gpu time" }, |cost| {
            cost.gpu_micros
        }),
        ("grace", |cost| cost.grace_micros),
        ("minimum", |cost| cost.minimum_micros),
        ("storage", |cost| cost.storage_micros),
        ("transfer", |cost| cost.transfer_micros),
        ("tax", |cost| cost.tax_micros),
    ];
    let mut columns: Vec<Column> = parts.into();
    columns.retain(|(_, of)| plans.iter().any(|cost| of(cost) > 0));
    columns.push(("total", |cost| cost.total_micros));
    let price_can_rise = plans.iter().any(|cost| cost.most_micros > cost.total_micros);
    columns.extend(price_can_rise.then_some::<Column>(("at most", |cost| cost.most_micros)));
    let share = request
        .share_milli
        .map(|milli| format!(":{}", percent(u32::from(milli) * 1_000)));
    let row = |cost: &PlanCost| {
        let gpus = shape_name(request.devices, &cost.model) + share.as_deref().unwrap_or_default();
        let amounts = columns.iter().map(|(_, of)| rounded(of(cost), currency));
        let each = (request.devices > 1).then(|| per_gpu(cost.micros_per_hour, request.devices));
        let rates = each
            .into_iter()
            .chain([cost.micros_per_hour])
            .map(|rate| display::exact(rate, currency));
        let start = [gpus, plan_name(cost.plan, cost.months)];
        start.into_iter().chain(rates).chain(amounts).collect()
    };
    let titles = columns.iter().map(|(title, _)| *title);
    let rates = (request.devices > 1)
        .then_some("per gpu-hour")
        .into_iter()
        .chain(["per hour"]);
    let head: Vec<&str> = ["gpus", "plan"].into_iter().chain(rates).chain(titles).collect();
    render::table(console.width, &head, plans.iter().map(row)) + "\n" + &notes(comparison, request)
}

fn notes(comparison: &Comparison, request: &ComparisonOrder) -> String {
    let Comparison {
        currency, fees, plans, ..
    } = comparison;
    let mut notes = vec![format!("Amounts are in {currency}, for {}.", Span(request.duration_ms))];
    if plans.iter().any(|cost| cost.plan == Plan::Reserved) {
        notes.push("Reservations and commitments are billed for their whole term, used or not.".to_owned());
    }
    let shares = plans
        .iter()
        .filter_map(|cost| Some(share_note(cost.billed_share?, &cost.model, request.devices)));
    notes.extend(shares.collect::<std::collections::BTreeSet<_>>());
    let is_fixed = |cost: &PlanCost| cost.plan != Plan::Spot || cost.most_micros == cost.total_micros;
    notes.extend(
        (!plans.iter().all(is_fixed)).then(|| "Spot prices float, and can rise to the on-demand price.".to_owned()),
    );
    // An older node reports no highest rate.
    let spot = plans
        .iter()
        .filter(|cost| cost.plan == Plan::Spot && cost.most_micros_per_hour > 0);
    notes.extend(spot.map(|cost| {
        let highest = hourly(cost.most_micros_per_hour, request.devices, currency);
        format!("Spot {} costs at most {highest}.", cost.model)
    }));
    notes.extend(time_notes(fees).chain(fee_notes(fees, currency)));
    notes.extend((fees.tax_ppm > 0).then(|| format!("Totals include {}.", tax_name(fees))));
    let notes: Vec<String> = notes.iter().map(|note| render::plain(note)).collect();
    notes.join("\n")
}

fn per_gpu(micros_per_hour: u64, devices: u32) -> u64 {
    scale(micros_per_hour, 1, devices.into())
}

/// Formats the rate of all GPUs and, if there are several, of one: `5.80 USD per hour (2.90 per GPU)`.
fn hourly(micros_per_hour: u64, devices: u32, currency: &str) -> String {
    let all = money(micros_per_hour, currency);
    let each = display::exact(per_gpu(micros_per_hour, devices), currency);
    match devices {
        0 | 1 => format!("{all} per hour"),
        _ => format!("{all} per hour ({each} per GPU)"),
    }
}

/// Explains how many GPUs are billed when a lease's share of a node's CPU or memory exceeds its share of the GPUs.
fn share_note(share: BilledShare, model: &Name, devices: u32) -> String {
    let [least, most] = [share.milli, share.most_milli].map(|milli| f64::from(milli) * f64::from(devices) / 1e3);
    let gpus = match share.milli < share.most_milli {
        true => format!("{least} to {most} x {model}, depending on the node"),
        false => format!("{most} x {model}"),
    };
    format!("Its CPU or memory is the largest share of a node, so it is billed as {gpus}.")
}

fn tax_name(fees: &Fees) -> String {
    format!("{} at {}", fees.tax_name, percent(fees.tax_ppm))
}

/// Describes the time that a lease is billed beyond its duration.
fn time_notes(fees: &Fees) -> impl Iterator<Item = String> {
    let (grace, minimum) = (Span(fees.billed_grace_ms), Span(fees.minimum_ms));
    let grace = (grace.0 > 0).then(|| format!("Up to {grace} of the grace period is billed if the workload uses it."));
    let minimum = (minimum.0 > 0).then(|| format!("A lease that runs is billed for at least {minimum}."));
    grace.into_iter().chain(minimum)
}

/// Describes the discount, and the fees that apply under every plan.
pub(super) fn fee_notes(fees: &Fees, currency: &str) -> impl Iterator<Item = String> + use<> {
    let priced = |micros| (micros > 0).then(|| money(micros, currency));
    let (storage, transfer) = (
        priced(fees.storage_micros_per_gb_month),
        priced(fees.transfer_micros_per_gb),
    );
    let notes = [
        (fees.discount_ppm > 0).then(|| format!("Rates include a discount of {}.", percent(fees.discount_ppm))),
        (fees.included_tax_ppm > 0).then(|| {
            format!(
                "Prices include {} at {}.",
                fees.tax_name,
                percent(fees.included_tax_ppm)
            )
        }),
        storage.map(|price| format!("Stored checkpoints and outputs cost {price} per GB-month.")),
        transfer.map(|price| format!("Copying checkpoints to another zone costs {price} per GB.")),
    ];
    notes.into_iter().flatten()
}

/// Describes the tax on an amount, as the end of a sentence.
pub(super) fn plus_tax(tax_micros: u64, fees: Option<&Fees>, currency: &str) -> String {
    let taxed = fees.filter(|fees| fees.tax_ppm > 0);
    taxed.map_or_else(String::new, |fees| {
        format!(" plus {} ({})", display::amount(tax_micros, currency), tax_name(fees))
    })
}

/// The notice for a `reserved` lease that got no reservation.
pub(super) const OVERAGE: &str =
    "No current reservation has room for this lease, so it is billed on demand as overage.";

/// Returns the notice for a lease that runs on a reservation.
pub(super) fn reservation_notice(reservation: ReservationId, is_guest: bool) -> String {
    let end = match is_guest {
        true => ". It continues on demand if the commitment ends, or if a lease that names it needs the GPUs.",
        false => ", and cannot outlast it.",
    };
    format!("This lease runs on {reservation}, which pays for its GPUs{end}")
}

/// Returns the warning for a workload that pays beside an idle reservation.
pub(super) fn idle_notice(reservation: ReservationId) -> String {
    format!("warning: this is billed although {reservation} has idle GPUs; see `holdfast reservation list`")
}

/// Returns the lines that precede the confirmation of a lease.
pub(super) fn priced(quote: &Quote, request: &LeaseOrder) -> Vec<String> {
    let mut lines = Vec::from_iter(
        quote
            .offers
            .iter()
            .map(|offer| format_offer(offer, request, &quote.currency)),
    );
    let offered: Vec<Name> = quote.offers.iter().map(|offer| offer.model.clone()).collect();
    let requested = request.models.iter().map(|model| catalog::resolve(model, &offered));
    let absent = requested.filter(|model| !offered.contains(model));
    lines.extend(absent.map(|model| format!("This cluster has no {model}.")));
    with_terms(quote, request.devices_max.unwrap_or(request.devices), lines)
}

/// Describes the price of the time that a renewal has added.
pub(super) fn priced_renewal(quote: &Quote) -> Vec<String> {
    if let Some(reservation) = quote.reservation {
        return vec![reservation_notice(reservation, quote.guest)];
    }
    let (currency, rate) = (
        &quote.currency,
        quote.offers.iter().map(|offer| offer.micros_per_hour).max(),
    );
    let price = format!(
        "The added time has today's price, {} per hour: at most {}{}.",
        money(rate.unwrap_or(0), currency),
        display::amount(quote.most_micros, currency),
        plus_tax(quote.tax_micros, quote.fees.as_ref(), currency)
    );
    [price]
        .into_iter()
        .chain(quote.idle_reservation.map(idle_notice))
        .collect()
}

/// As [`priced`], for the tasks of an array.
pub(super) fn priced_tasks(quote: &Quote, tasks: u32, devices: u32, length: Span) -> Vec<String> {
    let (currency, tasks) = (&quote.currency, super::array::format_task_count(tasks));
    let mut lines = Vec::from_iter(quote.offers.iter().map(|offer| {
        let shape = match devices {
            0 => "without a GPU".to_owned(),
            _ => format!("on {devices}x{}", offer.model),
        };
        let (rate, total) = (
            hourly(offer.micros_per_hour, devices, currency),
            display::amount(offer.total_micros, currency),
        );
        format!("{tasks}, each {shape} for up to {length} at {rate}: {total} in total.")
    }));
    if quote
        .offers
        .iter()
        .any(|offer| offer.capped_after_ms.is_some() || offer.total_micros > quote.most_micros)
    {
        lines.push("The cap covers all tasks together, and may end the array before all have run.".to_owned());
    }
    with_terms(quote, devices, lines)
}

/// Adds the reservation notice before the offers' lines, and the fees and the maximum total after them.
fn with_terms(quote: &Quote, devices: u32, offers: Vec<String>) -> Vec<String> {
    let (currency, fees) = (&quote.currency, quote.fees.as_ref());
    let mut lines = Vec::from_iter(quote.overage.then(|| OVERAGE.to_owned()));
    lines.extend(
        quote
            .reservation
            .map(|reservation| reservation_notice(reservation, quote.guest)),
    );
    if quote.guest && quote.reservation.is_none() {
        lines.push("Your commitment pays while it has room. These prices apply when it has none.".to_owned());
    }
    lines.extend(quote.idle_reservation.map(idle_notice));
    lines.extend(offers);
    lines.extend(
        quote
            .offers
            .iter()
            .filter_map(|offer| Some(share_note(offer.billed_share?, &offer.model, devices))),
    );
    lines.extend(
        fees.filter(|_| quote.reservation.is_none())
            .into_iter()
            .flat_map(time_notes),
    );
    lines.extend(fees.into_iter().flat_map(|fees| fee_notes(fees, currency)));
    let has_extras = fees.is_some_and(|fees| fees.storage_micros_per_gb_month > 0 || fees.transfer_micros_per_gb > 0);
    lines.push(format!(
        "At most {}{}{}, billed per second.",
        display::amount(quote.most_micros, currency),
        plus_tax(quote.tax_micros, fees, currency),
        match (has_extras, devices) {
            (false, _) => "",
            (true, 0) => " for CPU and memory",
            (true, _) => " for GPU time",
        }
    ));
    lines
}

fn format_offer(offer: &Offer, request: &LeaseOrder, currency: &str) -> String {
    let mut text = match request.devices_max {
        _ if request.devices == 0 => {
            let (cpu_milli, memory_mib) = request.reserved_per_device();
            format!("No GPU, {} CPU and {memory_mib} MiB", f64::from(cpu_milli) / 1e3)
        }
        Some(most) => format!("with all {most}x{}", offer.model),
        None => format!("{}x{}", request.devices, offer.model),
    };
    let devices = request.devices_max.unwrap_or(request.devices);
    let (rate, total) = (
        hourly(offer.micros_per_hour, devices, currency),
        display::amount(offer.total_micros, currency),
    );
    text += &format!(": {rate}, {total} for {}", Span(request.duration_ms));
    if let Some(ms) = offer.capped_after_ms {
        text += &format!(", the cap ends it after {}", render::duration(ms));
    }
    if offer.most_micros_per_hour > offer.micros_per_hour {
        let by_node = offer.billed_share.is_some_and(|share| share.milli < share.most_milli);
        let why = if by_node {
            "nodes differ"
        } else {
            "the spot price floats"
        };
        text += &format!(
            "; {why}, up to {}",
            hourly(offer.most_micros_per_hour, devices, currency)
        );
    }
    if request
        .spot_ceiling_micros
        .is_some_and(|ceiling| offer.micros_per_device_hour > ceiling)
    {
        text += "; the lease does not start while this price is above --max-price";
    }
    match request.devices {
        0 => text + ".",
        _ => text + &format!("; {} free now.", offer.free),
    }
}
