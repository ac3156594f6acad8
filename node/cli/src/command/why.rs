//! `holdfast why`: prints a lease's history and, if it is queued, the reason.

use clap::Args;
use holdfast_client::Client;
use holdfast_client::wire::account::LeaseWithNotice;
use holdfast_client::wire::event::{HistoryWithOutages, OutageView};
use holdfast_client::wire::preview::Preview;
use holdfast_client::wire::report::{SlaReport, SlaRow};
use holdfast_proto::time::Span;
use serde_json::json;

use super::error::CliError;
use super::lease_ref::{self, LeaseRef, LeaseTarget};
use super::terminal::Console;
use super::{array, plan, render, show};

/// The members of the lease that `--json` adds to its history.
const CURRENT_KEYS: [&str; 5] = [
    "waits_because",
    "ended_because",
    "array",
    "reclaimable_from_ms",
    "mount_problem",
];

/// Arguments of `holdfast why`.
#[derive(Debug, Args)]
pub struct WhyArgs {
    /// Lease ID, such as lease-12, or the name set with `--name`.
    #[arg(value_parser = lease_ref::parse)]
    pub lease: LeaseRef,
}

/// Lists the outages, and then the totals of `sla`, which include any that are no longer listed.
fn outages(console: &Console<'_>, outages: &[OutageView], months: &[SlaRow]) -> String {
    let listed = outages.iter().map(|outage| {
        let (from, cause) = (
            render::timestamp(outage.from_ms, &console.zone),
            render::plain(&outage.cause),
        );
        match outage.down_ms {
            Some(ms) => format!("outage at {from} for {}: {cause}\n", Span(ms)),
            None => format!("outage since {from}: {cause}\n"),
        }
    });
    let mut months = Vec::from_iter(months.iter().filter(|row| row.outages > 0));
    months.sort_by_key(|row| row.month);
    let totals = months.into_iter().map(|row| {
        let noun = if row.outages == 1 { "outage" } else { "outages" };
        format!(
            "downtime in {}: {} in {} {noun}\n",
            row.month,
            Span(row.down_ms),
            row.outages
        )
    });
    listed.chain(totals).collect()
}

/// Prints a lease's history, outages and current state.
///
/// # Errors
/// If the cluster is unreachable or rejects the request.
pub async fn why(args: WhyArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let lease = match args.lease.locate(client).await? {
        LeaseTarget::Task(array, task) if task.lease.is_none() => {
            return array::show::task(array, &task, client, console).await;
        }
        located => located.lease()?,
    };
    let history: HistoryWithOutages = client.get(&format!("/v1/leases/{lease}/events")).await?.body;
    let shown = client
        .get::<LeaseWithNotice>(&format!("/v1/leases/{lease}"))
        .await
        .ok()
        .map(|shown| shown.body);
    let (mut value, view) = (json!(history), json!(shown));
    for key in CURRENT_KEYS.into_iter().filter(|key| !view[key].is_null()) {
        value[key] = view[key].clone();
    }
    // Not every token may read billing reports.
    let sla = client.get::<SlaReport>(&format!("/v1/sla?lease={lease}")).await;
    let months = sla.map(|sla| sla.body.leases).unwrap_or_default();
    console.show(&value, |console, _| {
        let widest = history
            .lines
            .iter()
            .map(|line| line.cursor.to_string().len())
            .max()
            .unwrap_or(0);
        let line = |line: &holdfast_client::wire::event::HistoryLine| {
            let when = render::timestamp(line.at_ms, &console.zone);
            format!(
                "{:>widest$}  {when}  {}\n",
                line.cursor.to_string(),
                render::plain(&line.text)
            )
        };
        String::from_iter(history.lines.iter().map(line)) + &outages(console, &history.outages, &months)
    })?;
    if console.json {
        return Ok(());
    }
    if let Some(view) = shown.as_ref().map(|shown| &shown.lease)
        && let Some(tasks) = &view.array
    {
        let reason = view
            .waits_because
            .as_ref()
            .or(view.ended_because.as_ref())
            .map(|reason| format!("; {reason}"));
        let mut lines = vec![format!(
            "now: {}{}",
            array::counts(&tasks.progress),
            reason.unwrap_or_default()
        )];
        lines.extend(array::show::failures(view, &array::failed(lease, client).await?, client).await);
        return console.print(&String::from_iter(lines.iter().map(|line| render::plain(line) + "\n")));
    }
    if let Some(text) = shown.and_then(|shown| disruption_notice(console, &shown)) {
        return console.print(&format!("now: {text}\n"));
    }
    // Only a queued lease has a preview, and older nodes lack the endpoint, so errors are ignored.
    match client.get::<Preview>(&format!("/v1/leases/{lease}/preview")).await {
        Ok(preview) => console.print(&format!("now: {}", plan::format_preview(console, &preview.body))),
        Err(_) => Ok(()),
    }
}

/// Describes the stop or the failover that a live lease is heading for.
fn disruption_notice(console: &Console<'_>, shown: &LeaseWithNotice) -> Option<String> {
    let lease = &shown.lease;
    let notice = show::notice(console, shown).filter(|_| lease.end_reason.is_none());
    let wait = lease.failover_at_ms.and(lease.waits_because.as_ref());
    notice
        .or(wait.map(|reason| format!("frozen; {}", render::plain(reason))))
        .or_else(|| lease.mount_problem.as_deref().map(render::plain))
        .or_else(|| show::drain_notice(console, lease))
        .or_else(|| show::borrowing(console, lease))
}
