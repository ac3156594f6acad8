//! `holdfast queue`: waiting leases in scheduling order, and each tenant's recent usage.

use std::collections::BTreeSet;

use clap::Args;
use holdfast_client::Client;
use holdfast_client::wire::queue::{QueueLease, QueueTenant, QueueView};
use holdfast_proto::id::Name;

use super::error::CliError;
use super::page::{self, Filters, parameter};
use super::render::{self, variant_name};
use super::terminal::Console;

/// Explains the queue order in `--help`.
pub const QUEUE_HELP: &str = "\
Leases within their tenant's guarantee go first, and spot leases last.
Then higher priority goes first (`--priority`). Within a priority, the order is:
leases that lost their placement; leases that have waited an hour, oldest first; the tenant with the least recent usage.
Usage has a half-life of six hours, and each device currently held counts as one device-hour.

Later leases backfill past one that does not fit, provided they do not delay it. \"starts by\" is shown for the first 32
leases and assumes that all leases ahead use their full duration; most start sooner.";

const NOT_QUEUED: &str = "\
not counted: arrays, and leases held by --after or --wait-for-quota
see `holdfast lease list --status pending,migrating` for all waiting leases";

const LIMIT_DEFAULT: u32 = 1_000;

/// Arguments of `holdfast queue`.
#[derive(Debug, Args)]
pub struct QueueArgs {
    /// Filter by tenant.
    #[arg(long)]
    tenant: Option<Name>,
    /// Maximum number of leases to list, or `all`.
    #[arg(long, default_value_t = LIMIT_DEFAULT, value_parser = page::limit)]
    limit: u32,
    #[command(flatten)]
    filters: Filters,
}

/// Shows the head of the queue.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects the request.
pub async fn queue(client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let args = QueueArgs {
        tenant: None,
        limit: LIMIT_DEFAULT,
        filters: Filters::default(),
    };
    list(args, client, console).await
}

pub(super) async fn list(args: QueueArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let query = parameter("tenant", args.tenant) + &args.filters.query(console);
    let mut all = page::fetch(client, ("/v1/queue", &query), args.limit, |queue: &mut QueueView| {
        &mut queue.leases
    })
    .await?;
    page::require_filters(&all, &query)?;
    // A lease whose position changed between two pages may be on both. An older node ignores the limit.
    let mut seen = BTreeSet::new();
    all.list.leases.retain(|lease| seen.insert(lease.lease));
    all.list.leases.truncate(args.limit as usize);
    console.show(&all, |console, all| {
        let queue = &all.list;
        let mut text = match queue.leases.is_empty() {
            true => String::new(),
            false => {
                let head = [
                    "position",
                    "lease",
                    "tenant",
                    "devices",
                    "plan",
                    "priority",
                    "since",
                    "starts by",
                    "reason",
                ];
                let row = |lease: &QueueLease| row(lease, console);
                render::table(console.width, &head, queue.leases.iter().map(row))
            }
        };
        text.push_str(&format!("{} waiting for GPUs\n{NOT_QUEUED}\n", queue.waiting));
        if !queue.tenants.is_empty() {
            let head = ["tenant", "waiting", "in use", "recent usage"];
            text.push_str(&render::table(
                console.width,
                &head,
                queue.tenants.iter().map(|tenant| tenant_row(tenant, console)),
            ));
        }
        text
    })?;
    page::report_rest(console, &all, all.list.leases.len(), "waiting leases");
    Ok(())
}

fn row(lease: &QueueLease, console: &Console<'_>) -> Vec<String> {
    let models: Vec<&str> = lease.models.iter().map(Name::as_str).collect();
    let models = if models.is_empty() {
        "any".to_owned()
    } else {
        models.join("|")
    };
    vec![
        lease.place.to_string(),
        lease.lease.to_string(),
        lease.tenant.to_string(),
        super::resource::shape_name(lease.devices, models),
        variant_name(&lease.plan) + if lease.guaranteed { ", guaranteed" } else { "" },
        lease.priority.to_string(),
        render::timestamp(lease.requested_ms, &console.zone),
        lease
            .starts_by_ms
            .map_or_else(String::new, |at| render::timestamp(at, &console.zone)),
        lease.waits_because.clone().unwrap_or_default(),
    ]
}

fn tenant_row(tenant: &QueueTenant, console: &Console<'_>) -> Vec<String> {
    let borrowed = tenant.reclaimable_from_ms.map(|from| {
        let from = render::timestamp(from, &console.zone);
        format!(", {} borrowed, reclaimable from {from}", tenant.borrowed)
    });
    vec![
        tenant.tenant.to_string(),
        tenant.waiting.to_string(),
        format!("{} devices{}", tenant.devices, borrowed.unwrap_or_default()),
        hours(tenant.had_device_ms),
    ]
}

/// Formats device-milliseconds as device-hours with two decimals.
fn hours(device_ms: u64) -> String {
    let hundredths = device_ms / 36_000;
    format!("{}.{:02} device hours", hundredths / 100, hundredths % 100)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_formatted_in_device_hours() {
        for (device_ms, text) in [(0, "0.00"), (3_600_000, "1.00"), (95_000_000, "26.38")] {
            assert_eq!(hours(device_ms), format!("{text} device hours"));
        }
    }
}
