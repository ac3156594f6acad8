//! `holdfast tenant`: manages tenants, their quotas and their limits.

use clap::{Args, Subcommand};
use holdfast_client::history::allowance;
use holdfast_client::wire::account::{TenantStatusList, TenantWithStatus};
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::options::{TenantOptions, TenantRequest};
use holdfast_client::wire::storefront::ContactList;
use holdfast_client::wire::token::{LimitsOrder, TenantOrder, TenantView};
use holdfast_client::{Client, segment};
use holdfast_proto::billing::account::Status;
use holdfast_proto::billing::display;
use holdfast_proto::id::Name;
use holdfast_proto::limits::STORAGE_BYTES_MAX;
use holdfast_proto::time::Span;
use reqwest::Method;

use super::account::status::{self, AccountCommand};
use super::error::CliError;
use super::terminal::Console;
use super::{amount, render};

/// Subcommands of `holdfast tenant`.
#[derive(Debug, Subcommand)]
pub enum TenantCommand {
    /// Create a tenant, or update its quotas or trust; omitted settings are unchanged.
    Set {
        /// Tenant name.
        tenant: Name,
        /// Maximum devices across all its leases, or `any` (the default for a new tenant).
        #[arg(long, value_name = "DEVICES", value_parser = device_limit)]
        devices: Option<DeviceLimit>,
        /// Run its workloads without a sandbox, as the daemon's user. New tenants other than `default` are sandboxed.
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = clap::builder::BoolishValueParser::new())]
        trusted: Option<bool>,
        /// Storage quota, such as 500GB, or `any` [default: the tariff's, or 4TiB if sandboxed].
        #[arg(long, value_name = "SIZE", value_parser = storage)]
        storage: Option<u64>,
        /// Allow fractional GPUs, which share a GPU's memory with other tenants [default: true].
        #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", value_parser = clap::builder::BoolishValueParser::new())]
        fractions: Option<bool>,
        /// Guarantee GPUs of a model, such as h100=16; 0 removes it; repeatable. Every tenant's leases on that model then
        /// borrow what is beyond its guarantee, and may be preempted.
        #[arg(long, value_name = "MODEL=GPUS", value_delimiter = ',', value_parser = guarantee)]
        guarantee: Vec<(String, u32)>,
        /// How long a lease within the guarantee waits for a borrower's next checkpoint, up to 6h [default: 5m].
        #[arg(long, value_name = "DURATION", value_parser = super::job::duration_or_zero)]
        reclaim_wait: Option<Span>,
    },
    /// Limit a tenant's devices per model, hourly spend and priority; omitted limits are unchanged.
    #[command(after_help = LIMIT_HELP)]
    Limit(LimitArgs),
    /// List tenants.
    List,
    /// Find a customer's tenants by email address or user name.
    Find {
        /// Any part of the address or name, in any case.
        #[arg(value_name = "EMAIL")]
        search: String,
    },
    /// Change its status or billing address.
    #[command(flatten)]
    Account(AccountCommand),
}

const LIMIT_HELP: &str = "\
A waiting lease counts at its lowest possible cost, and against a model's limit only if it names that model alone.
A placed lease counts as allocated. A request is rejected if the limits leave nothing that it accepts; an accepted lease
that would exceed a limit when scheduled keeps waiting. Lowering a limit does not stop running workloads.

Example: holdfast tenant limit blue --model h100=8 --model a100=any --per-hour 60";

/// Arguments of `holdfast tenant limit`.
#[derive(Debug, Args)]
pub struct LimitArgs {
    /// Tenant name.
    pub tenant: Name,
    /// Maximum devices of a model, or `any`; repeatable.
    #[arg(long = "model", value_name = "MODEL=DEVICES", value_parser = model_limit, required_unless_present_any = ["per_hour", "priority"])]
    pub models: Vec<(Name, DeviceLimit)>,
    /// Maximum hourly cost across all its leases, in the cluster's currency, or `any`.
    #[arg(long, value_name = "AMOUNT", allow_hyphen_values = true, value_parser = spend_limit)]
    pub per_hour: Option<SpendLimit>,
    /// Maximum lease priority, or `any`.
    #[arg(long, value_name = "PRIORITY", value_parser = priority_limit)]
    pub priority: Option<PriorityLimit>,
}

/// A maximum lease priority; `None` is unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PriorityLimit(Option<u8>);

fn priority_limit(text: &str) -> Result<PriorityLimit, String> {
    match text {
        "any" => Ok(PriorityLimit(None)),
        max => max
            .parse()
            .map(|max| PriorityLimit(Some(max)))
            .map_err(|_| "expected a priority from 0 to 255, or `any`".to_owned()),
    }
}

/// A maximum hourly cost, in millionths of the currency; `None` is unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpendLimit(Option<u64>);

fn spend_limit(text: &str) -> Result<SpendLimit, String> {
    match text {
        "any" => Ok(SpendLimit(None)),
        amount => amount::money(amount).map(|micros| SpendLimit(Some(micros))),
    }
}

fn model_limit(text: &str) -> Result<(Name, DeviceLimit), String> {
    let usage = || "expected MODEL=DEVICES, such as h100=8 or h100=any".to_owned();
    let (model, count) = text.split_once('=').ok_or_else(usage)?;
    let model = super::resource::model(model).map_err(|_| usage())?;
    Ok((model, device_limit(count).map_err(|_| usage())?))
}

fn guarantee(text: &str) -> Result<(String, u32), String> {
    match model_limit(text) {
        Ok((model, DeviceLimit(Some(gpus)))) => Ok((model.to_string(), gpus)),
        _ => Err("expected MODEL=GPUS, such as h100=16".to_owned()),
    }
}

/// A maximum device count; `None` is unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeviceLimit(Option<u32>);

fn device_limit(text: &str) -> Result<DeviceLimit, String> {
    match text {
        "any" => Ok(DeviceLimit(None)),
        count => count
            .parse()
            .map(|count| DeviceLimit(Some(count)))
            .map_err(|_| "expected a device count, or `any`".to_owned()),
    }
}

fn storage(text: &str) -> Result<u64, String> {
    match text {
        "any" => Ok(STORAGE_BYTES_MAX),
        "0" => Ok(0),
        size => amount::bytes(size).map_err(|why| format!("{why}, or `any`")),
    }
}

/// Runs a `holdfast tenant` subcommand.
///
/// # Errors
/// If the cluster is unreachable or rejects the request.
pub async fn tenant(command: TenantCommand, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    match command {
        TenantCommand::Set {
            tenant,
            devices,
            trusted,
            storage,
            fractions,
            guarantee,
            reclaim_wait,
        } => {
            let order = TenantOrder {
                devices_max: devices.map(|DeviceLimit(max)| max),
                trusted,
            };
            let mut order = TenantRequest::new(order, TenantOptions::default());
            (order.options.storage_bytes_max, order.options.fractions) = (storage, fractions);
            order.options.guarantees = (!guarantee.is_empty()).then(|| guarantee.into_iter().collect());
            order.options.reclaim_wait_ms = reclaim_wait.map(|wait| wait.0);
            set(&tenant, &order, client, console).await
        }
        TenantCommand::Limit(args) => limit(args, client, console).await,
        TenantCommand::Account(command) => status::change(command, client, console).await,
        TenantCommand::Find { search } => find(&search, client, console).await,
        TenantCommand::List => {
            let list: TenantStatusList = client.get("/v1/tenants").await?.body;
            let currency = amount::currency(client).await;
            console.show(&list, |console, list| {
                let rows = list.tenants.iter().map(|TenantWithStatus { tenant, status }| {
                    let mode = if tenant.trusted { "trusted" } else { "sandboxed" };
                    vec![
                        tenant.tenant.to_string(),
                        allowance(tenant.devices_max),
                        format_usage(tenant),
                        limits(tenant, &currency),
                        match status {
                            Status::Active => mode.to_owned(),
                            _ => format!("{mode}, {}", render::variant_name(status)),
                        },
                    ]
                });
                render::table(console.width, &["tenant", "quota", "in use", "limits", "mode"], rows)
            })
        }
    }
}

async fn set(
    tenant: &Name,
    request: &TenantRequest,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let path = format!("/v1/tenants/{}", segment(tenant.as_str()));
    let done: Applied = client.command(Method::PUT, &path, request).await?.body;
    console.show(&done, |_, _| match (request.order.devices_max, request.order.trusted) {
        (Some(max), _) => {
            let quota = allowance(max).replace("device", "GPU");
            format!("tenant {tenant} configured; quota set to {quota}; see `holdfast tenant show {tenant}`")
        }
        (None, Some(true)) => format!("tenant {tenant} is trusted; its workloads start without a sandbox"),
        (None, Some(false)) => format!("tenant {tenant} is sandboxed; running workloads change at their next start"),
        _ if request.options != TenantOptions::default() => {
            format!("limits of tenant {tenant} updated; see `holdfast tenant list`")
        }
        _ => format!("tenant {tenant} configured; quota unchanged (set it with `--devices`)"),
    })
}

async fn find(search: &str, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let list: ContactList = client
        .get(&format!("/v1/contacts?search={}", segment(search)))
        .await?
        .body;
    if list.contacts.is_empty() {
        let search = render::plain(search);
        return Err(CliError::NotTaken(format!(
            "no tenant has a user or contact that matches `{search}`; see `holdfast sign-up list` for applications"
        )));
    }
    console.show(&list, |console, list| {
        let rows = list.contacts.iter().map(|contact| {
            let [email, user] =
                [&contact.email, &contact.user].map(|text| render::plain(text.as_deref().unwrap_or("")));
            vec![contact.tenant.to_string(), email, user, contact.role.clone()]
        });
        render::table(console.width, &["tenant", "email", "user", "role"], rows)
    })
}

async fn limit(args: LimitArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let tenant = args.tenant;
    let request = LimitsOrder {
        models: args
            .models
            .into_iter()
            .map(|(model, DeviceLimit(max))| (model, max))
            .collect(),
        micros_per_hour_max: args.per_hour.map(|SpendLimit(max)| max),
        priority_max: args.priority.map(|PriorityLimit(max)| max),
    };
    let done: Applied = client
        .command(
            Method::PUT,
            &format!("/v1/tenants/{}/limits", segment(tenant.as_str())),
            &request,
        )
        .await?
        .body;
    console.show(&done, |_, _| {
        format!("limits of tenant {tenant} updated; see `holdfast tenant list`")
    })
}

/// Formats the devices that a tenant has allocated and queued. Both count towards its quota.
fn format_usage(tenant: &TenantView) -> String {
    match tenant.devices_held.saturating_sub(tenant.devices) {
        0 => tenant.devices.to_string(),
        queued => format!("{}, {queued} more requested", tenant.devices),
    }
}

/// Formats a tenant's limits other than its device quota, with the current usage.
fn limits(tenant: &TenantView, currency: &str) -> String {
    let rate = |micros| display::exact(micros, currency);
    let models = tenant
        .models
        .iter()
        .map(|limit| format!("{} of {} {}", limit.devices_held, limit.devices_max, limit.model));
    let money = tenant
        .micros_per_hour_max
        .map(|max| format!("{} of {} per hour", rate(tenant.micros_per_hour), rate(max)));
    let priority = tenant.priority_max.map(|max| format!("max priority {max}"));
    let storage = tenant
        .storage_bytes_max
        .map(|max| format!("{} of storage", render::size(max)));
    let fractions = (tenant.fractions == Some(false)).then(|| "whole GPUs only".to_owned());
    let guarantees = tenant.guarantees.iter().flat_map(|of| {
        let used = (of.devices > 0).then(|| format!("{} of {} guaranteed {}", of.used, of.devices, of.model));
        used.into_iter()
            .chain((of.borrowed > 0).then(|| format!("{} borrowed {}", of.borrowed, of.model)))
    });
    let wait = tenant.reclaim_wait_ms.map(|ms| format!("reclaims within {}", Span(ms)));
    guarantees
        .chain(wait)
        .chain(models)
        .chain(money)
        .chain(priority)
        .chain(storage)
        .chain(fractions)
        .collect::<Vec<_>>()
        .join(", ")
}

released_names!(cli::tenant);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn parses_limits() {
        for (text, model, count) in [
            ("h100=8", "h100", Some(8)),
            ("H100=any", "h100", None),
            ("t4=0", "t4", Some(0)),
        ] {
            assert_eq!(
                model_limit(text),
                Ok((model.parse().unwrap(), DeviceLimit(count))),
                "{text}"
            );
        }
        for text in ["h100", "h100=", "=8", "h100=-1", "h/100=8", "h100=8.5"] {
            assert!(model_limit(text).unwrap_err().contains("such as h100=8"), "{text}");
        }
        assert_eq!(
            (spend_limit("60"), spend_limit("any")),
            (Ok(SpendLimit(Some(60_000_000))), Ok(SpendLimit(None)))
        );
        assert!(spend_limit("-1").is_err());
        assert_eq!(
            (priority_limit("50"), priority_limit("any")),
            (Ok(PriorityLimit(Some(50))), Ok(PriorityLimit(None)))
        );
        assert!(priority_limit("256").is_err());
    }
}
