//! `holdfast top-up` and `holdfast payment`.

use clap::{Args, Subcommand};
use holdfast_client::Client;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::options::{TopUpOptions, WithOptions};
use holdfast_client::wire::payment::{AutoTopUpView, PaymentList, TopUpMethods, TopUpOrder, TopUpPage};
use holdfast_proto::billing::display;
use holdfast_proto::customer::auto_top_up::Stop;
use holdfast_proto::id::Name;
use reqwest::Method;

use super::parse_amount;
use crate::command::error::CliError;
use crate::command::terminal::Console;
use crate::command::{page, render, web_console};

/// Arguments of `holdfast top-up`.
#[derive(Debug, Args)]
#[command(allow_negative_numbers = true)]
pub struct TopUpArgs {
    /// Amount, such as 50 or '19.90 USD'; without it, list the methods and limits.
    amount: Option<String>,
    /// Payment method [default: the first].
    #[arg(long, requires = "amount")]
    method: Option<String>,
    /// Save the card, and charge it the same amount whenever the available funds fall below this.
    #[arg(long, requires = "amount", value_name = "AMOUNT")]
    auto_below: Option<String>,
    /// Tenant whose balance gets the funds, when an operator runs the command.
    #[arg(long)]
    tenant: Option<Name>,
    /// Print the link without opening a browser.
    #[arg(long)]
    no_open: bool,
}

/// Subcommands of `holdfast payment`.
#[derive(Debug, Subcommand)]
#[non_exhaustive]
pub enum PaymentCommand {
    /// List online payments with their refunds and disputes, and any that could not be credited.
    List {
        /// Filter by tenant.
        #[arg(long)]
        tenant: Option<Name>,
        /// Most payments to list, or `all`.
        #[arg(long, default_value = "100", value_parser = page::limit)]
        limit: u32,
    },
    /// Show automatic top-up, or turn it off; `top-up --auto-below` turns it on.
    Auto {
        /// Turn it off.
        #[arg(long)]
        off: bool,
        /// Tenant, when an operator runs the command.
        #[arg(long)]
        tenant: Option<Name>,
    },
}

pub(super) async fn methods(client: &Client) -> Result<TopUpMethods, CliError> {
    Ok(client.get("/v1/top-ups/methods").await?.body)
}

pub(in crate::command) async fn top_up(
    args: TopUpArgs,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let Some(amount) = args.amount else {
        return console.show(&methods(client).await?, method_table);
    };
    let order = TopUpOrder {
        amount_micros: parse_amount(&amount, None, client).await?,
        method: args.method,
        language: None,
    };
    let mut options = TopUpOptions::default();
    if let Some(below) = &args.auto_below {
        options.auto_below_micros = Some(parse_amount(below, None, client).await?);
    }
    let request = WithOptions::new(order, options);
    let path = format!("/v1/top-ups?{}", page::parameter("tenant", args.tenant));
    let checkout: TopUpPage = client.command(Method::POST, &path, &request).await?.body;
    console.show(&checkout, |_, checkout| checkout.url.clone())?;
    if !console.json {
        console.note("Pay at this link. `holdfast balance` shows the money once the provider confirms it.");
        if args.auto_below.is_some() {
            console.note(
                "Paying also turns on automatic top-up, on the terms that the page shows. \
                 `holdfast payment auto --off` turns it off.",
            );
        }
        if !args.no_open {
            web_console::open_browser(&checkout.url, console);
        }
    }
    Ok(())
}

fn method_table(console: &Console<'_>, offer: &TopUpMethods) -> String {
    if offer.methods.is_empty() {
        return "online payments are off; ask the operator how to pay".to_owned();
    }
    let rows = offer.methods.iter().map(|method| {
        let [min, max] = [offer.min_micros, offer.max_micros].map(|micros| display::amount(micros, &offer.currency));
        vec![method.id.clone(), method.name.clone(), min, max]
    });
    render::table(console.width, &["method", "name", "minimum", "maximum"], rows)
}

pub(in crate::command) async fn payment(
    command: PaymentCommand,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    match command {
        PaymentCommand::List { tenant, limit } => list(tenant, limit, client, console).await,
        PaymentCommand::Auto { off, tenant } => {
            let path = format!("/v1/top-ups/automatic?{}", page::parameter("tenant", tenant));
            if off {
                client
                    .command::<Applied>(Method::DELETE, &path, &serde_json::json!({}))
                    .await?;
            }
            let view: AutoTopUpView = client.get(&path).await?.body;
            console.show(&view, |_, view| auto_top_up_status(view))
        }
    }
}

fn auto_top_up_status(view: &AutoTopUpView) -> String {
    if let Some((micros, below)) = view.amount_micros.zip(view.below_micros).filter(|_| view.enabled) {
        let [amount, below] = [micros, below].map(|micros| display::amount(micros, &view.currency));
        return format!(
            "Automatic top-up is on: {amount} whenever the available funds fall below {below}, at most {} times in 24 hours.",
            view.charges_per_day_max
        );
    }
    let status = match view.stopped {
        Some(stop) => format!("Automatic top-up has stopped: {}.", stop_reason(stop)),
        None => "Automatic top-up is off.".to_owned(),
    };
    match view.offered && view.stopped != Some(Stop::AccountInactive) {
        true => format!("{status}\nTurn it on with `holdfast top-up AMOUNT --auto-below AMOUNT`."),
        false => status,
    }
}

fn stop_reason(stop: Stop) -> &'static str {
    match stop {
        Stop::Declined => "the card was declined",
        Stop::AuthenticationRequired => "the bank requires the cardholder to authenticate",
        Stop::Disputed => "a payment was disputed",
        Stop::Refunded => "a payment was refunded",
        Stop::AccountInactive => "the account is suspended or closed",
        Stop::CurrencyChanged => "the currency has changed",
        Stop::Restored => "the cluster was restored",
        Stop::Unavailable => "the operator no longer offers it",
        _ => "the charge failed",
    }
}

async fn list(tenant: Option<Name>, limit: u32, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let query = page::parameter("tenant", tenant);
    let found =
        page::fetch::<PaymentList, _>(client, ("/v1/payments", &query), limit, |list| &mut list.payments).await?;
    console.show(&found, |console, found| tables(console, &found.list))?;
    page::report_rest(console, &found, found.list.payments.len(), "payments");
    Ok(())
}

fn tables(console: &Console<'_>, list: &PaymentList) -> String {
    let rows = list.payments.iter().map(|payment| {
        let money = |micros: u64| match micros {
            0 => String::new(),
            _ => display::amount(micros, &payment.currency),
        };
        vec![
            payment
                .at_ms
                .map(|ms| render::timestamp(ms, &console.zone))
                .unwrap_or_default(),
            payment.tenant.to_string(),
            money(payment.amount_micros),
            money(payment.refunded_micros),
            money(payment.disputed_micros),
            payment.reference.clone(),
        ]
    });
    let head = ["time", "tenant", "amount", "refunded", "disputed", "reference"];
    let credited = render::table(console.width, &head, rows);
    if list.uncredited.is_empty() {
        return credited;
    }
    let rows = list.uncredited.iter().cloned().map(|payment| {
        let amount = display::price(payment.amount_micros, &payment.currency);
        vec![payment.tenant, amount, payment.cause, payment.reference]
    });
    format!(
        "{}\n\nReceived but not credited; settle with `holdfast credit add TENANT AMOUNT --reference REFERENCE`:\n{}",
        credited.trim_end(),
        render::table(console.width, &["tenant", "amount", "cause", "reference"], rows)
    )
}
