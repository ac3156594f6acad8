//! `holdfast price`: lists and sets device prices.

use clap::Subcommand;
use holdfast_client::Client;
use holdfast_client::wire::cluster::{Applied, TariffView};
use holdfast_client::wire::pricing::{PricingView, SpotView};
use holdfast_client::wire::problem::code;
use holdfast_proto::catalog;
use holdfast_proto::id::Name;
use holdfast_proto::lease::Plan;
use holdfast_proto::tariff::{Price, Tariff};
use holdfast_proto::time::Timestamp;
use reqwest::Method;
use serde::Serialize;

use super::error::CliError;
use super::lease::PlanArg;
use super::show::money;
use super::terminal::Console;
use super::{amount, render, resource};

/// Subcommands of `holdfast price`.
#[derive(Debug, Subcommand)]
pub enum PriceCommand {
    /// List prices per GPU and hour, with the spot prices that are charged now.
    List,
    /// Set a model's price per device-hour for new leases; existing leases keep their prices.
    Set {
        /// Device model, such as h100, 'RTX 4090' or a100:1g.10gb.
        #[arg(value_parser = resource::model)]
        model: Name,
        /// Price in the cluster's currency, such as 2.90 or '2.90 USD'.
        #[arg(value_name = "AMOUNT", value_parser = amount::money)]
        amount: u64,
        /// Pricing plan.
        #[arg(long, value_enum, default_value = "on-demand")]
        plan: PlanArg,
    },
}

/// Runs a `price` subcommand.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects the request.
pub async fn price(command: PriceCommand, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let (tariff, pricing) = match client.get::<PricingView>("/v1/pricing").await {
        Ok(response) => (response.body.tariff.clone(), Some(response.body)),
        // During an upgrade, the node or the cluster has only the listed prices.
        Err(error)
            if error
                .problem()
                .is_some_and(|problem| [code::NO_SUCH_PATH, code::LEVEL_TOO_LOW].contains(&&*problem.code)) =>
        {
            (client.get::<TariffView>("/v1/tariff").await?.body.tariff, None)
        }
        Err(error) => return Err(error.into()),
    };
    let scheduled = pricing.as_ref().and_then(|pricing| pricing.scheduled.as_ref());
    let scheduled = scheduled.map(|next| Timestamp(next.effective_ms));
    let PriceCommand::Set { model, amount, plan } = command else {
        let cpu = pricing.as_ref().and_then(cpu_prices);
        let spot = pricing.map(|pricing| pricing.spot);
        console.show(&Prices { tariff, spot, cpu }, table)?;
        if let Some(at) = scheduled {
            console.note(&format!("another tariff applies from {at}; see `holdfast tariff show`"));
        }
        return Ok(());
    };
    let mut shown = TariffView { tariff };
    let present = resource::present(client).await?;
    let (model, plan) = (catalog::resolve(&model, &present), Plan::from(plan));
    let tariff = &mut shown.tariff;
    tariff.version += 1;
    tariff
        .prices
        .retain(|price| (&price.model, price.plan) != (&model, plan));
    tariff.prices.push(Price {
        model: model.clone(),
        plan,
        micros_per_device_hour: amount,
    });
    tariff
        .prices
        .sort_by(|a, b| (&a.model, a.plan).cmp(&(&b.model, b.plan)));
    let done: Applied = client.command(Method::PUT, "/v1/tariff", &shown).await?.body;
    let costs = money(amount, &shown.tariff.currency);
    let plan_suffix = match plan {
        Plan::OnDemand => "",
        Plan::Reserved => " reserved",
        Plan::Spot => " as spot",
    };
    resource::warn_absent([&model], &present, console);
    if let Some(at) = scheduled {
        console.note(&format!(
            "warning: the tariff scheduled for {at} will replace this price"
        ));
    }
    let listed = |plan| {
        shown
            .tariff
            .prices
            .iter()
            .find(|price| price.model == model && price.plan == plan)
    };
    if let Some((spot, list)) = listed(Plan::Spot)
        .zip(listed(Plan::OnDemand))
        .filter(|_| pricing.is_some())
        && spot.micros_per_device_hour > list.micros_per_device_hour
    {
        console.note("warning: the spot price is above the on-demand price, which is charged instead");
    }
    console.show(&done, |_, _| format!("{model} now costs {costs} per hour{plan_suffix}"))
}

/// The listed prices, and the spot prices that follow from them.
#[derive(Serialize)]
struct Prices {
    tariff: Tariff,
    #[serde(skip_serializing_if = "Option::is_none")]
    spot: Option<Vec<SpotView>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cpu: Option<CpuPrices>,
}

/// The prices of a lease without GPUs.
#[derive(Serialize)]
struct CpuPrices {
    core_micros_per_hour: u64,
    gib_micros_per_hour: u64,
}

fn cpu_prices(pricing: &PricingView) -> Option<CpuPrices> {
    let terms = Some(pricing.policy.cpu).filter(|terms| terms.leases_max != Some(0))?;
    let (core_micros_per_hour, gib_micros_per_hour) = terms.prices(&pricing.tariff.currency)?;
    Some(CpuPrices {
        core_micros_per_hour,
        gib_micros_per_hour,
    })
}

fn spot_cell(console: &Console<'_>, spot: &SpotView, currency: &str) -> String {
    let next = spot.next.as_ref().map(|next| {
        format!(
            ", {} from {}",
            money(next.micros, currency),
            render::timestamp(next.from.0, &console.zone)
        )
    });
    money(spot.micros_per_device_hour, currency) + &next.unwrap_or_default()
}

fn table(console: &Console<'_>, shown: &Prices) -> String {
    let tariff = &shown.tariff;
    let mut models: Vec<&Name> = tariff.prices.iter().map(|price| &price.model).collect();
    models.dedup();
    let row = |model: &Name| {
        let of = |plan| {
            let mut prices = tariff.prices.iter();
            let price = prices.find(|price| price.model == *model && price.plan == plan);
            price.map_or_else(String::new, |price| {
                money(price.micros_per_device_hour, &tariff.currency)
            })
        };
        let spot = shown.spot.iter().flatten().find(|spot| spot.model == *model);
        vec![
            model.to_string(),
            of(Plan::OnDemand),
            of(Plan::Reserved),
            spot.map_or_else(|| of(Plan::Spot), |spot| spot_cell(console, spot, &tariff.currency)),
        ]
    };
    let head = ["model", "on demand", "reserved", "spot"];
    let cpu = shown.cpu.as_ref().map(|cpu| {
        let [core, gib] =
            [cpu.core_micros_per_hour, cpu.gib_micros_per_hour].map(|micros| money(micros, &tariff.currency));
        format!("\nWith --no-gpu: {core} per core-hour and {gib} per GiB-hour.")
    });
    render::table(console.width, &head, models.into_iter().map(row)) + &cpu.unwrap_or_default()
}
