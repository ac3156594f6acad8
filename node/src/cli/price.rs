//! `holdfast price`: shows and changes what devices cost.

use clap::Subcommand;
use holdfast_client::Client;
use holdfast_client::wire::cluster::{Applied, TariffView};
use holdfast_device::catalog;
use holdfast_proto::id::Name;
use holdfast_proto::lease::Plan;
use holdfast_proto::tariff::Price;
use reqwest::Method;

use super::console::Console;
use super::error::CliError;
use super::lease::PlanWord;
use super::show::money;
use super::{amount, render, resource};

/// What to do with prices.
#[derive(Debug, Subcommand)]
pub enum PriceCommand {
    /// List prices.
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
        plan: PlanWord,
    },
}

/// Does it.
///
/// # Errors
/// When the cluster cannot be asked, or says no.
pub async fn price(command: PriceCommand, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let mut shown: TariffView = client.get("/v1/tariff").await?.body;
    let PriceCommand::Set { model, amount, plan } = command else {
        return console.show(&shown, |console, shown| table(console, shown));
    };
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
    let under = match plan {
        Plan::OnDemand => "",
        Plan::Reserved => " reserved",
        Plan::Spot => " as spot",
    };
    resource::warn_absent([&model], &present, console);
    console.show(&done, |_, _| format!("{model} now costs {costs} per hour{under}"))
}

fn table(console: &Console<'_>, shown: &TariffView) -> String {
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
        vec![
            model.to_string(),
            of(Plan::OnDemand),
            of(Plan::Reserved),
            of(Plan::Spot),
        ]
    };
    let head = ["model", "on demand", "reserved", "spot"];
    render::table(console.width, &head, models.into_iter().map(row))
}
