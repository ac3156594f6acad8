//! `holdfast budget`: monthly budgets of tenants and projects.

use clap::Subcommand;
use holdfast_client::wire::account::{AccountView, BudgetOrder, SpendLimitKind};
use holdfast_client::wire::session::Session;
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
    ///
    /// A tenant's administrator may omit TENANT, and sets its own budget, which applies beside the operator's.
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
    /// Remove a budget; a tenant's administrator removes only its own.
    #[command(alias = "rm", mut_group("Tenant", |group| group.required(false)))]
    Remove {
        #[command(flatten)]
        tenant: Tenant,
        /// Remove this project's budget instead of the tenant's.
        #[arg(long)]
        project: Option<Name>,
    },
}

/// Returns the tenant that the token administers, or `None` for an operator.
async fn administered(client: &Client) -> Result<Option<Name>, CliError> {
    let session: Session = client.get("/v1/session").await?.body;
    Ok(session.tenant.filter(|_| session.role != "operator"))
}

/// Like [`TenantAmount::split`], but a lone amount is for the token's `own` tenant.
fn split(mut target: TenantAmount, own: Option<&Name>) -> Result<(Tenant, String), CliError> {
    if target.second.is_none() && target.tenant.is_none() {
        target.tenant = own.cloned();
    }
    target.split()
}

/// Names the budget of a tenant or its project, if there is one.
pub(in crate::command) async fn existing(
    target: &TenantAmount,
    project: Option<&Name>,
    client: &Client,
) -> Result<Option<String>, CliError> {
    let own = administered(client).await?;
    let (tenant, _) = split(target.clone(), own.as_ref())?;
    let account: AccountView = client.get(&tenant.path("account")).await?.body;
    let mut budgets = account.limits.iter().filter(|one| one.kind == SpendLimitKind::Budget);
    let exists = budgets.any(|one| one.user.is_none() && one.own == own.is_some() && one.project.as_ref() == project);
    let scope = project.map(|name| format!("project {name} of ")).unwrap_or_default();
    Ok(exists.then(|| format!("a budget for {scope}tenant {}", tenant.name())))
}

pub(in crate::command) async fn budget(
    command: BudgetCommand,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let own = administered(client).await?;
    let (tenant, project, request) = match command {
        BudgetCommand::Set { target, project, stop } => {
            let (tenant, amount) = split(target, own.as_ref())?;
            let amount_micros = parse_amount(&amount, None, client).await?;
            (tenant, project, Some(BudgetOrder { amount_micros, stop }))
        }
        BudgetCommand::Remove { mut tenant, project } => {
            if tenant.name().is_empty() {
                let missing = || CliError::Usage("expected TENANT or --tenant TENANT".to_owned());
                tenant.name = Some(own.clone().ok_or_else(missing)?);
            }
            (tenant, project, None)
        }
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
    let whose = if own.is_some() { " of its own" } else { "" };
    console.show(&done, |_, _| match request {
        Some(BudgetOrder { amount_micros, stop }) => {
            let effect = match stop {
                true => "workloads stop when it is spent",
                false => "it only warns (`--stop` also stops workloads)",
            };
            format!(
                "{owner} has a budget{whose} of {} per month; {effect}",
                display::exact(amount_micros, &currency)
            )
        }
        None => format!("{owner} has no budget{whose}"),
    })
}
