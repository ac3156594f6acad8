//! `holdfast member resources` and `transfer`.

use clap::Args;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::member::{Holding, HoldingList, ShareKind, TransferOrder};
use holdfast_client::{Client, segment};
use holdfast_proto::billing::display;
use reqwest::Method;
use serde_json::json;

use super::{User, user_name};
use crate::command::error::CliError;
use crate::command::render::{self, plain, variant_name};
use crate::command::terminal::Console;

/// Arguments of `holdfast member transfer`.
#[derive(Debug, Args)]
pub struct TransferArgs {
    #[command(flatten)]
    from: User,
    /// The new owner.
    #[arg(value_name = "TO", value_parser = user_name)]
    to: String,
    /// Transfer only these, as `holdfast member resources` names them [default: everything but secrets].
    #[arg(value_name = "NAME")]
    names: Vec<String>,
}

async fn of(user: &User, client: &Client) -> Result<HoldingList, CliError> {
    Ok(client.get(&user.path("/resources")).await?.body)
}

pub(super) async fn show(user: &User, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let list = of(user, client).await?;
    let count = |number: u64| if number > 0 { number.to_string() } else { String::new() };
    let rows = list.resources.iter().map(|holding| {
        let stored = if holding.bytes > 0 {
            render::size(holding.bytes)
        } else {
            String::new()
        };
        let (leases, devices) = (count(holding.leases.into()), count(holding.devices.into()));
        vec![
            variant_name(&holding.kind),
            holding.name.clone(),
            leases,
            devices,
            stored,
        ]
    });
    let bytes: u128 = list.resources.iter().map(|holding| u128::from(holding.bytes)).sum();
    let monthly =
        i64::try_from(bytes * u128::from(list.storage_micros_per_gb_month) / 1_000_000_000).unwrap_or(i64::MAX);
    let [spent, monthly] = [list.spent_micros, monthly].map(|micros| display::amount(micros, &list.currency));
    console.show(&list, |console, _| {
        let table = match list.resources.is_empty() {
            true => format!("{} owns nothing", plain(&list.user)),
            false => render::table(console.width, &["kind", "name", "live leases", "GPUs", "stored"], rows),
        };
        format!(
            "{}\nSpent this month: {spent}. Storage costs up to {monthly} a month.",
            table.trim_end()
        )
    })
}

pub(super) async fn transfer(args: TransferArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let mut moved = of(&args.from, client).await?.resources;
    moved.retain(|holding| holding.kind != ShareKind::Secret);
    if let Some(name) = args
        .names
        .iter()
        .find(|name| moved.iter().all(|holding| holding.name != **name))
    {
        let (user, name) = (plain(&args.from.name), plain(name));
        return Err(CliError::NotTaken(format!(
            "{user} owns nothing named {name} that can be transferred; see `holdfast member resources {user}`"
        )));
    }
    moved.retain(|holding| args.names.is_empty() || args.names.contains(&holding.name));
    let path = args.from.of.path(&format!("members/{}/resources", segment(&args.to)));
    let line = |holding: &Holding| {
        let kind = variant_name(&holding.kind);
        format!("{kind} {} now belongs to {}", holding.name, plain(&args.to))
    };
    for (done, Holding { kind, name, .. }) in moved.iter().enumerate() {
        let order = TransferOrder::new(*kind, name.clone());
        if let Err(error) = client.command::<Applied>(Method::POST, &path, &order).await {
            moved[..done].iter().for_each(|holding| console.note(&line(holding)));
            let left = Vec::from_iter(moved[done..].iter().map(|holding| holding.name.as_str()));
            console.note(&format!("not transferred: {}", left.join(", ")));
            return Err(error.into());
        }
        if *kind == ShareKind::Service {
            let user = plain(&args.from.name);
            console.note(&format!(
                "Unless {user} is an administrator, their API keys work only while {name} is shared"
            ));
        }
    }
    console.show(&json!({ "resources": moved }), |_, _| match moved.is_empty() {
        true => format!("{} owns nothing that can be transferred", plain(&args.from.name)),
        false => Vec::from_iter(moved.iter().map(line)).join("\n"),
    })
}
