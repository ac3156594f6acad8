//! `holdfast budget`: monthly budgets of tenants and projects.

use clap::Subcommand;
use holdfast_client::wire::account::{AccountView, BudgetOrder, SpendLimitKind};
use holdfast_client::{Client, segment};
use holdfast_proto::billing::display;
use holdfast_proto::id::Name;

use super::{Tenant, TenantAmount, parse_amount};
use crate::command::amount;
use crate::command::error::CliError;
use crate::command::terminal::Console;

/// Subcommands of `holdfast budget`.
#[derive(Debug, Subcommand)]
pub enum BudgetCommand {
    /// Limit a calendar month's charges before tax; `spend-alerted` events warn at 50, 80 and 100 %.
    Set {
        #[command(flatten)]
        target: TenantAmount,
        /// Budget for one project, as named by `token create --project`.
        #[arg(long)]
        project: Option<Name>,
        /// Stop workloads and reject new leases once the budget is spent; without this flag, it only warns.
        #[arg(long)]
        stop: bool,
    },
    /// Remove a budget.
    #[command(alias = "rm")]
    Remove {
        #[command(flatten)]
        tenant: Tenant,
        /// Remove this project's budget instead of the tenant's.
        #[arg(long)]
        project: Option<Name>,
    },
}

/// Names the budget of a tenant or its project, if there is one.
pub(in crate::command) async fn existing(
    target: &TenantAmount,
    project: Option<&Name>,
    client: &Client,
) -> Result<Option<String>, CliError> {
    let (tenant, _) = target.clone().split()?;
    let account: AccountView = client.get(&tenant.path("account")).await?.body;
    let mut budgets = account.limits.iter().filter(|one| one.kind == SpendLimitKind::Budget);
    let exists = budgets.any(|one| one.user.is_none() && one.project.as_ref() == project);
    let scope = project.map(|name| format!("project {name} of ")).unwrap_or_default();
    Ok(exists.then(|| format!("a budget for {scope}tenant {}", tenant.name())))
}

pub(in crate::command) async fn budget(
    command: BudgetCommand,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let (tenant, project, request) = match command {
        BudgetCommand::Set { target, project, stop } => {
            let (tenant, amount) = target.split()?;
            let amount_micros = parse_amount(&amount, None, client).await?;
            (tenant, project, Some(BudgetOrder { amount_micros, stop }))
        }
        BudgetCommand::Remove { tenant, project } => (tenant, project, None),
    };
    let (resource, owner) = match project {
        Some(project) => (
            format!("budget?project={}", segment(project.as_str())),
            format!("project {project} of tenant {}", tenant.name()),
        ),
        None => ("budget".to_owned(), format!("tenant {}", tenant.name())),
    };
    let done = tenant.set(&resource, request.as_ref(), client).await?;
    let currency = amount::currency(client).await;
    console.show(&done, |_, _| match request {
        Some(BudgetOrder { amount_micros, stop }) => {
            let effect = match stop {
                true => "workloads stop when it is spent",
                false => "it only warns (`--stop` also stops workloads)",
            };
            format!(
                "{owner} has a budget of {} per month; {effect}",
                display::exact(amount_micros, &currency)
            )
        }
        None => format!("{owner} has no budget"),
    })
}
