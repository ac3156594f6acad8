//! `holdfast reservation`: reserves devices for a time window, or commits to them for months.

use clap::Args;
use clap::builder::ArgPredicate;
use holdfast_base::moment::Moment;
use holdfast_base::{duration, moment};
use holdfast_client::Client;
use holdfast_client::wire::preview::PreviewMember;
use holdfast_client::wire::reservation::{
    ReservationAccepted, ReservationCancelled, ReservationList, ReservationOrder, ReservationQuote, ReservationView,
};
use holdfast_proto::billing::display;
use holdfast_proto::billing::policy::COMMITMENT_MONTHS_MAX;
use holdfast_proto::id::{Name, ReservationId};
use holdfast_proto::lease::Plan;
use holdfast_proto::time::Span;
use reqwest::Method;
use serde_json::json;

use super::amount::rounded;
use super::error::CliError;
use super::quote::{fee_notes, plan_name, plus_tax};
use super::render;
use super::shape::PlaceArgs;
use super::show::money;
use super::terminal::Console;

const RESERVE_HELP: &str = "\
Shows the price and asks for confirmation. The devices are exclusively yours during the window. Before it, they can run
leases that are preemptible or will end in time, allowing five minutes for startup. The whole window is billed, used or
not; leases on the reservation cost nothing extra:

  holdfast reservation create 8xh100 --from 18:00 --for 4h
  holdfast lease create 8xh100 --reservation reservation-12 --for 4h --yes -- python3 train.py

Such a lease waits for the window and cannot outlast it. Failed devices and nodes are replaced; billing pauses while no
replacement is available. `holdfast reservation delete` cancels and charges for the time held, at least
10 % of the total.

With --months it is a commitment at a discount (see `holdfast quote`), and cancelling owes the remaining term. Leases with
--plan reserved run on it while it has room, and on demand beyond that:

  holdfast reservation create 8xh100 --months 12";

/// Arguments of `holdfast reservation create`.
#[derive(Debug, Args)]
#[command(after_help = RESERVE_HELP)]
pub struct ReserveArgs {
    /// Resources and placement constraints: a fixed number of whole devices.
    #[command(flatten)]
    pub place: PlaceArgs,
    /// Start time: now, a delay such as 2h, 18:00, or '2027-01-15 18:00'. At a daylight saving change, a repeated time means
    /// its first occurrence, and a skipped time uses the previous UTC offset.
    #[arg(long, value_name = "TIME", value_parser = moment::parse, default_value = "now")]
    pub from: Moment,
    /// Reservation duration, such as 4h.
    #[arg(long = "for", value_name = "DURATION", value_parser = duration::parse)]
    #[arg(
        required = false,
        required_unless_present = "months",
        default_value_if("months", ArgPredicate::IsPresent, "0s")
    )]
    pub length: Span,
    /// Commit for this many months of 730 hours, at a discount.
    #[arg(long, value_name = "N", conflicts_with = "length", value_parser = clap::value_parser!(u32).range(1..=i64::from(COMMITMENT_MONTHS_MAX)))]
    pub months: Option<u32>,
    /// Name for `reservation list` and `reservation show`; other commands take the ID.
    #[arg(long)]
    pub name: Option<Name>,
    /// Accept the price without confirmation.
    #[arg(long, short)]
    pub yes: bool,
}

/// Arguments of `holdfast reservation delete`.
#[derive(Debug, Args)]
pub struct UnreserveArgs {
    /// Reservation ID, such as reservation-12.
    pub reservation: ReservationId,
    /// Cancel a commitment without confirmation, although its remaining term is owed.
    #[arg(long, short)]
    pub yes: bool,
    /// Charge only the time served, and no cancellation fee (operators only).
    #[arg(long)]
    pub waive_fee: bool,
}

/// Creates a reservation once the user accepts its price.
///
/// # Errors
/// If the request fails or the user declines.
pub async fn reserve(args: ReserveArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let request = build_request(&args, console)?;
    args.place.optional_models().warn(client, console).await;
    if !args.yes {
        if !console.is_terminal {
            let message = "cannot prompt for confirmation: pass --yes to accept the price";
            return Err(CliError::Usage(message.to_owned()));
        }
        let quote: ReservationQuote = client.query("/v1/reservations/quote", &request).await?.body;
        console.note(&describe_quote(&quote, console));
        let notes = quote.fees.iter().flat_map(|fees| fee_notes(fees, &quote.currency));
        notes.for_each(|note| console.note(&note));
        if !console.confirm("reserve?")? {
            return Err(CliError::Declined);
        }
    }
    let accepted: ReservationAccepted = client.command(Method::POST, "/v1/reservations", &request).await?.body;
    if args.yes && !console.json {
        console.note("`holdfast reservation list` shows its window, its price and the cost of cancelling");
    }
    console.show(&accepted, |_, accepted| accepted.reservation.to_string())
}

fn build_request(args: &ReserveArgs, console: &Console<'_>) -> Result<ReservationOrder, CliError> {
    let place = &args.place;
    if place.devices.share_milli.is_some() || place.devices.most.is_some() {
        let message = "a reservation requires a fixed number of whole devices, such as 8xh100";
        return Err(CliError::Usage(message.to_owned()));
    }
    let from_ms = match args.from {
        Moment::After(Span(0)) => None,
        _ => {
            let from = args.from.ms(console.clock.wall_ms(), &console.zone);
            Some(from.ok_or_else(|| CliError::Usage("--from is out of range".to_owned()))?)
        }
    };
    let mut shape = place.clone().order(args.length.0, Vec::new())?;
    shape.label = args.name.clone();
    Ok(ReservationOrder {
        months: args.months,
        ..ReservationOrder::of(shape, from_ms)
    })
}

fn describe_quote(quote: &ReservationQuote, console: &Console<'_>) -> String {
    let price = |micros| display::amount(micros, &quote.currency);
    let cancelling = match quote.months {
        Some(months) => format!("cancelling this {months}-month commitment owes the remaining term"),
        None => format!("at least {} if cancelled", price(quote.cancelled_micros)),
    };
    format!(
        "{} from {} until {}: {} per hour, {} in total{}, used or not; {cancelling}.",
        format_placement(&quote.members),
        render::timestamp(quote.from_ms, &console.zone),
        render::timestamp(quote.until_ms, &console.zone),
        money(quote.micros_per_hour, &quote.currency),
        price(quote.total_micros),
        plus_tax(quote.tax_micros, quote.fees.as_ref(), &quote.currency)
    )
}

/// Formats devices and their nodes, such as `4xh100 on n1, 4xh100 on n2`.
fn format_placement(members: &[PreviewMember]) -> String {
    let place = |member: &PreviewMember| {
        let models: Vec<&str> = member.models.iter().map(Name::as_str).collect();
        format!("{}x{} on {}", member.devices, models.join("+"), member.node)
    };
    members.iter().map(place).collect::<Vec<_>>().join(", ")
}

/// Lists reservations.
///
/// # Errors
/// If the cluster is unreachable or rejects the request.
pub async fn reservations(client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let list: ReservationList = client.get("/v1/reservations").await?.body;
    console.show(&list, |console, list| {
        let row = |one: &ReservationView| {
            // An older node reports no totals.
            let cost = |micros| match one.total_micros {
                0 => String::new(),
                _ => rounded(micros, &one.currency),
            };
            let leases: Vec<String> = one.leases.iter().map(ToString::to_string).collect();
            let placement = match one.members.iter().map(|member| member.devices).sum::<u32>() {
                0 if one.suspended => format!("none of {}: suspended", one.devices),
                0 => format!("none of {} available now", one.devices),
                up if up < one.devices => format!(
                    "{} ({up} of {} available now)",
                    format_placement(&one.members),
                    one.devices
                ),
                _ => format_placement(&one.members),
            };
            vec![
                one.id.to_string(),
                one.tenant.to_string(),
                render::timestamp(one.from_ms, &console.zone),
                render::timestamp(one.until_ms, &console.zone),
                placement,
                leases.join(", "),
                format!("{} per hour", money(one.micros_per_hour, &one.currency)),
                one.months.map(|months| format!("{months} mo")).unwrap_or_default(),
                cost(one.total_micros),
                cost(one.cancelled_micros),
                one.label.as_ref().map(ToString::to_string).unwrap_or_default(),
            ]
        };
        let head = [
            "reservation",
            "tenant",
            "from",
            "until",
            "devices",
            "leases",
            "rate",
            "term",
            "total",
            "if cancelled",
            "name",
        ];
        render::table(console.width, &head, list.reservations.iter().map(row))
    })
}

/// Cancels a reservation. Cancelling a commitment needs confirmation, unless the fee is waived.
///
/// # Errors
/// If the cluster is unreachable or rejects the request.
pub async fn unreserve(args: UnreserveArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let id = args.reservation;
    let list: ReservationList = client.get("/v1/reservations").await?.body;
    let found = list.reservations.iter().find(|one| one.id == id);
    if let Some(commitment) = found.filter(|one| one.months.is_some() && !args.yes && !args.waive_fee) {
        confirm_cancel(commitment, console)?;
    }
    let (method, path) = match args.waive_fee {
        true => (Method::POST, format!("/v1/reservations/{id}/waive")),
        false => (Method::DELETE, format!("/v1/reservations/{id}")),
    };
    let done: ReservationCancelled = client.command(method, &path, &json!({})).await?.body;
    if !args.waive_fee && !console.json && found.is_some_and(|one| one.cancelled_micros > one.so_far_micros) {
        console.note("The charge includes a cancellation fee");
    }
    console.show(&done, |_, done| match done.charged_micros {
        Some(amount) => format!(
            "{id} ended; charged {}",
            display::amount(amount, found.map_or("", |one| &one.currency))
        ),
        None => format!("{id} ended"),
    })
}

fn confirm_cancel(commitment: &ReservationView, console: &mut Console<'_>) -> Result<(), CliError> {
    let price = |micros| display::amount(micros, &commitment.currency);
    let cost = format!(
        "{} is a {}: cancelling releases its GPUs and still owes the remaining term, {} of {} in all, before any added tax",
        commitment.id,
        plan_name(Plan::Reserved, commitment.months),
        price(commitment.cancelled_micros.saturating_sub(commitment.so_far_micros)),
        price(commitment.cancelled_micros),
    );
    if !console.is_terminal {
        return Err(CliError::Usage(format!("{cost}; pass --yes to cancel it")));
    }
    console.note(&format!("{cost}."));
    console.confirm("cancel it?")?.then_some(()).ok_or(CliError::Declined)
}
