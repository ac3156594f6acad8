//! `holdfast lease list`, `show`, `delete`, `renew` and `resize`.

use clap::Args;
use holdfast_base::duration;
use holdfast_client::Client;
use holdfast_client::wire::account::LeaseWithNotice;
use holdfast_client::wire::checkpoint::FailoverView;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::goodput::Goodput;
use holdfast_client::wire::lease::{LeaseRenewal, LeaseSize, LeaseView, MemberView, Quote};
use holdfast_client::wire::pricing::NextRate;
use holdfast_proto::billing::display;
use holdfast_proto::id::Name;
use holdfast_proto::lease::Plan;
use holdfast_proto::time::Span;
use holdfast_proto::volume::VolumeKind;
use reqwest::Method;

use super::error::CliError;
use super::lease_ref::{self, LeaseRef, LeaseTarget};
use super::render::{self, variant_name};
use super::resource::percent;
use super::terminal::Console;
use super::{array, leases, page, release};

/// Filters for listing leases.
#[derive(Debug, Args)]
pub struct LeasesArgs {
    /// List ended leases instead of active ones.
    #[arg(long)]
    pub ended: bool,
    /// Filter by tenant.
    #[arg(long)]
    pub tenant: Option<Name>,
    /// Maximum number of leases to list, or `all`.
    #[arg(long, default_value_t = 100, value_parser = page::limit)]
    pub limit: u32,
}

/// Arguments of a command that takes only a lease.
#[derive(Debug, Args)]
pub struct ShowArgs {
    /// Lease ID, such as lease-12, or the name set with `--name`.
    #[arg(value_parser = lease_ref::parse)]
    pub lease: LeaseRef,
}

/// Arguments of `holdfast lease renew`.
#[derive(Debug, Args)]
pub struct RenewArgs {
    /// Lease ID, such as lease-12, or the name set with `--name`.
    #[arg(value_parser = lease_ref::parse)]
    pub lease: LeaseRef,
    /// Time to add, such as 1h.
    #[arg(long = "for", value_name = "DURATION", value_parser = duration::parse)]
    pub more: Span,
}

/// Help text that explains how a resize affects the workload.
pub const RESIZE_HELP: &str = "\
The lease must be elastic, such as 2-8xh100. Once the new size is available, the workload is stopped (SIGTERM, grace
period, SIGKILL) and resumes from its latest checkpoint, or from scratch if it has none. HOLDFAST_GANG_DEVICES,
HOLDFAST_LOCAL_DEVICES and HOLDFAST_WORLD_SIZE hold the new size.";

/// Arguments of `holdfast lease resize`.
#[derive(Debug, Args)]
pub struct ResizeArgs {
    /// Lease ID, such as lease-12, or the name set with `--name`.
    #[arg(value_parser = lease_ref::parse)]
    pub lease: LeaseRef,
    /// New maximum device count, within the range originally requested.
    pub devices: u32,
}

/// Lists leases.
///
/// # Errors
/// If the cluster is unreachable or rejects the request.
pub async fn leases(args: LeasesArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    leases::list(args.into(), client, console).await
}

/// What a list of ended leases also shows, and before which column.
const USAGE: [&str; 2] = ["elapsed", "peak memory"];
const USAGE_COLUMN: usize = 7;

fn usage(lease: &LeaseView) -> [(&'static str, String); 2] {
    let memory = lease.peak_memory_mib.map(|mib| render::size(u64::from(mib) << 20));
    [(USAGE[0], lease.elapsed_ms.map(render::duration)), (USAGE[1], memory)]
        .map(|(name, text)| (name, text.unwrap_or_default()))
}

/// Renders leases as a table.
pub fn table(console: &Console<'_>, leases: &[LeaseView]) -> String {
    let shows_usage = !leases.is_empty() && leases.iter().all(has_ended);
    let rows = leases.iter().map(|lease| {
        let mut row = vec![
            lease.id.to_string(),
            lease.tenant.to_string(),
            match (&lease.ended_because, &lease.array) {
                (Some(because), _) => format!("{}: {because}", status(lease)),
                (_, Some(array)) => format!("{}: {}", status(lease), array::counts(&array.progress)),
                _ => status(lease),
            },
            format_devices(lease),
            format_nodes(lease),
            format_cost(lease),
            lease.label.as_ref().map(Name::to_string).unwrap_or_default(),
            format_workload(lease),
        ];
        row.splice(
            USAGE_COLUMN..USAGE_COLUMN,
            usage(lease).into_iter().filter(|_| shows_usage).map(|(_, text)| text),
        );
        row
    });
    let mut head = vec![
        "lease", "tenant", "status", "devices", "on", "charged", "name", "command",
    ];
    head.splice(USAGE_COLUMN..USAGE_COLUMN, USAGE.into_iter().filter(|_| shows_usage));
    render::owned_table(
        console.width,
        &head,
        rows,
        leases
            .iter()
            .map(|lease| render::owner(lease.owner.as_deref(), lease.shared)),
    )
}

/// The command, or `(workspace)` for a workspace, whose main process usually only keeps it running.
fn format_workload(lease: &LeaseView) -> String {
    let is_workspace = lease
        .mounts
        .iter()
        .any(|mount| mount.kind == VolumeKind::Workspace && mount.writable);
    match is_workspace {
        true => "(workspace)".to_owned(),
        false => render::command(&lease.command),
    }
}

/// Shows one lease.
///
/// # Errors
/// If the cluster is unreachable or rejects the request.
pub async fn show(args: ShowArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let lease = match args.lease.locate(client).await? {
        LeaseTarget::Lease(lease) => lease,
        LeaseTarget::Task(array, task) => return array::show::task(array, &task, client, console).await,
    };
    let lease: LeaseWithNotice = client.get(&format!("/v1/leases/{lease}")).await?.body;
    match &lease.lease.array {
        Some(array) => array::show::array(&lease, array, client, console).await,
        None => console.show(&lease, |console, lease| describe(console, lease, &[])),
    }
}

/// Releases a lease.
///
/// # Errors
/// If the cluster is unreachable or rejects the request.
pub async fn release(args: ShowArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let lease = args.lease.locate(client).await?;
    let done = release::request(&lease, client, console).await?;
    console.show(&done, |_, _| release::message(&lease))
}

/// Extends a lease.
///
/// # Errors
/// If the cluster is unreachable or rejects the request.
pub async fn renew(args: RenewArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let lease = args.lease.find(client).await?;
    let request = LeaseRenewal { more_ms: args.more.0 };
    let path = format!("/v1/leases/{lease}/renew");
    // A node of an earlier release has no such quote, and the renewal itself reports any rejection.
    let quote = client.query::<Quote>(&format!("{path}/quote"), &request).await;
    let done: Applied = client.command(Method::POST, &path, &request).await?.body;
    if let Ok(quote) = quote {
        super::quote::priced_renewal(&quote.body)
            .iter()
            .for_each(|line| console.note(line));
    }
    console.show(&done, |_, _| format!("{lease} extended by {}", args.more))
}

/// Resizes an elastic lease.
///
/// # Errors
/// If the cluster is unreachable or rejects the request.
pub async fn resize(args: ResizeArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let lease = args.lease.find(client).await?;
    let request = LeaseSize { devices: args.devices };
    let done: Applied = client
        .command(Method::POST, &format!("/v1/leases/{lease}/resize"), &request)
        .await?
        .body;
    console.show(&done, |_, _| {
        format!(
            "{lease} will be resized to at most {} devices; see `holdfast why {lease}` for progress",
            args.devices
        )
    })
}

/// Formats a unit price or a limit with its currency, without rounding.
pub fn money(amount: u64, currency: &str) -> String {
    display::price(amount, currency)
}

fn has_ended(lease: &LeaseView) -> bool {
    lease.status == "ended"
}

/// Formats a lease's cost, marked "so far" until the lease ends.
fn format_cost(lease: &LeaseView) -> String {
    // An older node reports only `charged_micros`.
    let amount = display::amount(lease.so_far_micros.max(lease.charged_micros), &lease.currency);
    match has_ended(lease) {
        true => amount,
        false => format!("{amount} so far"),
    }
}

fn format_rate(lease: &LeaseView) -> Option<String> {
    let rate = money(lease.micros_per_hour?, &lease.currency);
    Some(match lease.unmetered {
        true => format!("not metered now; {rate} per hour while it runs"),
        false => format!("{rate} per hour"),
    })
}

fn describe_failover_loss(lease: &LeaseView, failover: &FailoverView) -> String {
    let is_workspace = lease.mounts.iter().any(|mount| mount.is_root() && mount.writable);
    match (failover.would_lose_ms.map(render::duration), &failover.checkpoint) {
        (None, _) => String::new(),
        (Some(time), None) if is_workspace => {
            format!("would lose {time} of changes; the workspace has no snapshot yet")
        }
        (Some(time), None) => format!("would lose {time} of work and start from scratch"),
        (Some(time), Some(name)) if failover.zones > 1 => format!("would lose {time} of work and resume from {name}"),
        (Some(time), Some(name)) => {
            format!("would lose {time} of work and resume from {name}, which is in one zone only")
        }
    }
}

fn retries(failover: &FailoverView) -> String {
    match failover.retries {
        0 => String::new(),
        allowed => format!("{} of {allowed} used", failover.retries_used),
    }
}

/// Describes when and why the workload will be or was stopped.
pub(super) fn notice(console: &Console<'_>, shown: &LeaseWithNotice) -> Option<String> {
    let notice = shown.notice.as_ref()?;
    let (when, cause) = (render::timestamp(notice.stop_ms, &console.zone), notice.cause);
    Some(
        match notice.stop_ms > shown.lease.as_of_ms && shown.lease.end_reason.is_none() {
            true => format!("the workload will be stopped at {when}: {cause}"),
            false => format!("the workload was stopped at {when}: {cause}"),
        },
    )
}

/// Describes when a drain will restart the workload.
pub(super) fn drain_notice(console: &Console<'_>, lease: &LeaseView) -> Option<String> {
    let when = render::timestamp(lease.drain_deadline_ms?, &console.zone);
    Some(format!(
        "its node is draining: the workload will be stopped by {when}, and restarted where there is room"
    ))
}

/// Describes a borrower's risk.
pub(super) fn borrowing(console: &Console<'_>, lease: &LeaseView) -> Option<String> {
    let from = render::timestamp(lease.reclaimable_from_ms?, &console.zone);
    Some(format!("its GPUs are borrowed, and may be reclaimed from {from}"))
}

fn state_rows(console: &Console<'_>, shown: &LeaseWithNotice) -> [(&'static str, String); 9] {
    let lease = &shown.lease;
    // An older node reports the cause only in the notice.
    let status = match shown.notice.as_ref().filter(|_| lease.end_reason.is_some()) {
        Some(notice) => format!("{} ({})", lease.status, variant_name(&notice.cause)),
        None => status(lease),
    };
    let since = render::timestamp(lease.since_ms, &console.zone);
    [
        ("lease", lease.id.to_string()),
        ("tenant", lease.tenant.to_string()),
        ("owner", render::owner(lease.owner.as_deref(), lease.shared)),
        (
            "name",
            lease.label.as_ref().map(ToString::to_string).unwrap_or_default(),
        ),
        ("status", format!("{status} since {since}")),
        ("notice", notice(console, shown).unwrap_or_default()),
        ("notice", drain_notice(console, lease).unwrap_or_default()),
        ("wait reason", lease.waits_because.clone().unwrap_or_default()),
        (
            "exit code",
            lease.exit_code.map(|code| code.to_string()).unwrap_or_default(),
        ),
    ]
}

fn health_rows(console: &Console<'_>, lease: &LeaseView) -> [(&'static str, String); 8] {
    let (stall, when) = (lease.stall.unwrap_or_default(), |at| {
        render::timestamp(at, &console.zone)
    });
    let caveat = if stall.undetectable {
        ", but a stall cannot be detected on these devices"
    } else {
        ""
    };
    let stalled = |since| format!("no output, no checkpoint and flat, low GPU power since {}", when(since));
    let guaranteed = || lease.guaranteed.then(|| "within its tenant's guarantee".to_owned());
    [
        ("warning", lease.mount_problem.as_deref().map(render::plain)),
        ("guarantee", borrowing(console, lease).or_else(guaranteed)),
        (
            "fails over",
            lease
                .failover_after_ms
                .map(|ms| format!("once a node has been unreachable for {}", Span(ms))),
        ),
        ("standby", Some(lease.standby.join(", "))),
        (
            "stall limit",
            stall.timeout_ms.map(|ms| format!("{}{caveat}", Span(ms))),
        ),
        ("stalled", stall.since_ms.map(stalled)),
        ("goodput", lease.goodput.map(goodput)),
        (
            "GPU checks",
            lease.gpus_checked_ms.map(|at| format!("last passed {}", when(at))),
        ),
    ]
    .map(|(name, text)| (name, text.unwrap_or_default()))
}

fn goodput(goodput: Goodput) -> String {
    let share = |ms: u64| format!("{:.1} %", 100.0 * ms as f64 / goodput.held_gpu_ms as f64);
    let [(_, productive), lost @ ..] = goodput.parts();
    let lost = lost.map(|(name, ms)| format!("{name} {}", share(ms))).join(", ");
    format!(
        "{} of {} of GPU time ({lost})",
        share(productive),
        render::duration(goodput.held_gpu_ms)
    )
}

pub(super) fn describe(console: &Console<'_>, shown: &LeaseWithNotice, task_rows: &[(&'static str, String)]) -> String {
    let lease = &shown.lease;
    let when = |at: u64| render::timestamp(at, &console.zone);
    let failover = lease.failover.clone().unwrap_or_default();
    let rows = [
        ("devices", format_devices(lease)),
        ("reservation", describe_reservation(lease)),
        (
            "next rate",
            describe_next_rate(console, lease.next_rate, &lease.currency),
        ),
        ("requested", when(lease.requested_ms)),
        ("duration", Span(lease.duration_ms).to_string()),
        ("starts by", lease.start_by_ms.map(when).unwrap_or_default()),
        ("expires", lease.expires_ms.map(when).unwrap_or_default()),
        (
            "plan",
            variant_name(&lease.reservation.map_or(lease.plan, |_| Plan::Reserved)),
        ),
        ("isolation", variant_name(&lease.isolation)),
        (
            "cap",
            lease
                .cap_micros
                .map(|cap| money(cap, &lease.currency))
                .unwrap_or_default(),
        ),
        ("rate", format_rate(lease).unwrap_or_default()),
        (
            "charged",
            match has_ended(lease) {
                true => display::amount(lease.charged_micros, &lease.currency),
                false => format!("{}, as of {}", format_cost(lease), when(lease.as_of_ms)),
            },
        ),
        (
            "checkpoint",
            failover
                .checkpoint
                .clone()
                .or(lease.checkpoint_step.map(|number| format!("#{number}")))
                .unwrap_or_default(),
        ),
        ("failover", describe_failover_loss(lease, &failover)),
        ("retries", retries(&failover)),
        ("warning", failover.warning.unwrap_or_default()),
        (
            "placement",
            if lease.epoch == 0 {
                String::new()
            } else {
                format!("epoch {}, attempt {}", lease.epoch, lease.attempt)
            },
        ),
        ("command", render::command(&lease.command)),
    ];
    let mut text = render::fields(
        &[
            &state_rows(console, shown)[..],
            &array::show::rows(lease),
            task_rows,
            &rows,
            &usage(lease),
            &health_rows(console, lease),
            &super::job::rows(lease),
        ]
        .concat(),
    );
    text.extend(lease.members.iter().map(member_lines));
    text
}

fn describe_reservation(lease: &LeaseView) -> String {
    match (lease.reservation, lease.idle_reservation) {
        (Some(claimed), _) if lease.guest => format!("{claimed}, by default"),
        (Some(claimed), _) => claimed.to_string(),
        (None, Some(idle)) => format!("none, although {idle} has idle GPUs"),
        (None, None) => String::new(),
    }
}

pub(super) fn describe_next_rate(console: &Console<'_>, next: Option<NextRate>, currency: &str) -> String {
    next.map_or_else(String::new, |next| {
        let from = render::timestamp(next.from_ms, &console.zone);
        format!("{} per hour from {from}", money(next.micros_per_hour, currency))
    })
}

fn member_lines(member: &MemberView) -> String {
    let line = format!(
        "  {} on {} (zone {}): {}\n",
        member.rank, member.label, member.zone, member.state
    );
    let mut text = render::plain(line.trim_end());
    let cpu = member
        .cpu_limit_milli
        .map(|milli| format!("{} CPU", f64::from(milli) / 1000.0));
    let memory = member.memory_limit_mib.map(|mib| format!("{mib} MiB of memory"));
    let limits: Vec<String> = cpu.into_iter().chain(memory).collect();
    if !limits.is_empty() {
        text.push_str(&format!("\n      limits: {}", limits.join(", ")));
    }
    text.extend(member.devices.iter().map(|device| format!("\n      {device}")));
    text + "\n"
}

fn status(lease: &LeaseView) -> String {
    let cause = lease.end_cause.as_ref().map(variant_name);
    match cause.or_else(|| lease.end_reason.as_ref().map(variant_name)) {
        Some(reason) => format!("{} ({reason})", lease.status),
        None => lease.status.clone(),
    }
}

fn format_devices(lease: &LeaseView) -> String {
    if lease.devices_min == 0 {
        return "no GPU".to_owned();
    }
    let models: Vec<&str> = lease.models.iter().map(Name::as_str).collect();
    let models = if models.is_empty() {
        "any".to_owned()
    } else {
        models.join("|")
    };
    let share = lease.share_milli.map(|milli| format!(":{}", percent(milli)));
    let max = lease.devices_max.map(|max| format!("-{max}"));
    let allocated: usize = lease.members.iter().map(|member| member.devices.len()).sum();
    let allocated = max
        .as_ref()
        .filter(|_| allocated > 0)
        .map(|_| format!("{allocated} of "));
    format!(
        "{}{}{}x{models}{}",
        allocated.unwrap_or_default(),
        lease.devices_min,
        max.unwrap_or_default(),
        share.unwrap_or_default()
    )
}

fn format_nodes(lease: &LeaseView) -> String {
    // An evicted lease still lists its previous placement, where it no longer runs.
    let has_left = match lease.devices_min {
        0 => lease.status == "migrating",
        _ => lease.devices == 0,
    };
    if has_left && !has_ended(lease) {
        return String::new();
    }
    let mut labels: Vec<&str> = lease.members.iter().map(|member| member.label.as_str()).collect();
    labels.dedup();
    labels.join(",")
}
