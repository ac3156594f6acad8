//! Runs `NOUN VERB` commands that wrap another command: `show` selects one item of a list, and `create` is a `set`
//! that fails if the item exists.

use clap::ArgMatches;
use holdfast_client::Client;
use holdfast_client::wire::account::TenantStatusList;
use holdfast_client::wire::cluster::TariffView;
use holdfast_proto::catalog;
use holdfast_proto::lease::Plan;

use super::account::budget::{self, BudgetCommand};
use super::error::{CliError, code};
use super::grammar::{Action, Spelling};
use super::price::PriceCommand;
use super::tenant::TenantCommand;
use super::terminal::Console;
use super::{Command, NodeCommands, dispatch, render, resource, runtime, subscribe};

/// Runs `command` with the extra action, if any, of the `NOUN VERB` form that the user typed (`spelling`).
pub(super) fn run(
    spelling: Option<&Spelling>,
    command: Command,
    matches: &ArgMatches,
    node: Option<NodeCommands<'_>>,
    console: &mut Console<'_>,
) -> Result<u8, CliError> {
    match (spelling.map(|one| (one, one.action)), command) {
        (Some((spelling, Action::Show(lookup))), list) => {
            lookup.show(spelling.path, matches, console, |console| dispatch(list, node, console))
        }
        (Some((_, Action::CreateSubscription)), Command::Subscribe(args)) => {
            runtime()?.block_on(subscribe::create(&args, console))?;
            Ok(code::DONE)
        }
        (Some((spelling, Action::Create)), set) => {
            let found = runtime()?.block_on(async { existing(&set, &console.client()?).await })?;
            match found {
                Some(item) => Err(CliError::NotTaken(format!(
                    "{item} already exists; change it with `holdfast {}`",
                    spelling.target
                ))),
                None => dispatch(set, node, console),
            }
        }
        (_, command) => dispatch(command, node, console),
    }
}

/// Names the item that a `set` command would overwrite. The check is not atomic with the write.
async fn existing(set: &Command, client: &Client) -> Result<Option<String>, CliError> {
    Ok(match set {
        Command::Tenant(TenantCommand::Set { tenant, .. }) => {
            let list: TenantStatusList = client.get("/v1/tenants").await?.body;
            let exists = list.tenants.iter().any(|entry| entry.tenant.tenant == *tenant);
            exists.then(|| format!("tenant {tenant}"))
        }
        Command::Price(PriceCommand::Set { model, plan, .. }) => {
            let cluster_models = resource::present(client).await?;
            let (model, plan) = (catalog::resolve(model, &cluster_models), Plan::from(*plan));
            let view: TariffView = client.get("/v1/tariff").await?.body;
            let exists = view
                .tariff
                .prices
                .iter()
                .any(|price| price.model == model && price.plan == plan);
            exists.then(|| format!("the {} price of {model}", render::variant_name(&plan)))
        }
        Command::Budget(BudgetCommand::Set { target, project, .. }) => {
            budget::existing(target, project.as_ref(), client).await?
        }
        _ => None,
    })
}
