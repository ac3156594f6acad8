//! `holdfast lease list`.

use clap::{Args, ValueEnum};
use holdfast_client::Client;
use holdfast_client::wire::lease::LeaseList;
use holdfast_client::wire::token::TenantList;

use super::error::CliError;
use super::page::{self, Filters, parameter};
use super::render::flag_value;
use super::show::{LeasesArgs, table};
use super::terminal::Console;

/// Arguments of `holdfast lease list`.
#[derive(Debug, Args)]
pub struct ListArgs {
    #[command(flatten)]
    basic: LeasesArgs,
    /// Filter by status; comma-separated.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        ignore_case = true,
        conflicts_with = "ended"
    )]
    status: Vec<Status>,
    /// Filter by node name or ID.
    #[arg(long)]
    node: Option<String>,
    /// List each array task that has a lease, instead of one row per array.
    #[arg(long)]
    tasks: bool,
    #[command(flatten)]
    filters: Filters,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Status {
    #[value(aliases = ["queued", "waiting"])]
    Pending,
    Placed,
    Starting,
    #[value(alias = "running")]
    Active,
    Frozen,
    Migrating,
    Ending,
    Ended,
}

impl From<LeasesArgs> for ListArgs {
    fn from(basic: LeasesArgs) -> Self {
        Self {
            basic,
            status: Vec::new(),
            node: None,
            tasks: false,
            filters: Filters::default(),
        }
    }
}

pub(super) async fn list(args: ListArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let LeasesArgs { ended, tenant, limit } = args.basic;
    let statuses: Vec<String> = args.status.iter().map(flag_value).collect();
    let filters = [
        parameter("status", (!statuses.is_empty()).then(|| statuses.join(","))),
        parameter("node", args.node),
        parameter("tasks", args.tasks.then_some(true)),
        args.filters.query(console),
    ]
    .concat();
    let query = format!("&ended={ended}{}{filters}", parameter("tenant", tenant.as_ref()));
    let all = page::fetch(client, ("/v1/leases", &query), limit, |list: &mut LeaseList| {
        &mut list.leases
    })
    .await?;
    page::require_filters(&all, &filters)?;
    console.show(&all, |console, all| table(console, &all.list.leases))?;
    page::report_rest(console, &all, all.list.leases.len(), "leases");
    if let Some(tenant) = tenant.filter(|_| all.list.leases.is_empty() && !console.json) {
        let known: TenantList = client.get("/v1/tenants").await?.body;
        if known.tenants.iter().all(|known| known.tenant != tenant) {
            console.note(&format!(
                "no tenant is named {tenant} (case matters); see `holdfast tenant list`"
            ));
            return Ok(());
        }
    }
    if all.list.leases.is_empty() && limit > 0 && !ended && statuses.is_empty() {
        let which = if filters.is_empty() { "" } else { "matching " };
        console.note(&format!(
            "no {which}active leases; `holdfast lease list --ended` lists ended ones"
        ));
    }
    Ok(())
}
