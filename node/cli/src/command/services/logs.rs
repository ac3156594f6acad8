//! `service logs`: prints the output of every instance, each line prefixed with its lease ID.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use futures_util::stream::{self, SelectAll, StreamExt};
use holdfast_base::interrupt::Interrupts;
use holdfast_base::moment::{self, Moment};
use holdfast_client::wire::lease::{LeaseList, LogLine};
use holdfast_client::wire::log::LogOptions;
use holdfast_client::{Client, segment};
use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::LeaseKind;

use super::super::error::CliError;
use super::super::interrupt::interrupted;
use super::super::log::line_count;
use super::super::terminal::Console;
use super::Target;

/// How often `--follow` looks for new instances.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Arguments of `holdfast service logs`.
#[derive(Debug, Args)]
pub struct LogsArgs {
    #[command(flatten)]
    target: Target,
    /// Keep printing, also from instances that start later.
    #[arg(short, long)]
    follow: bool,
    /// Print only the last N lines of each instance.
    #[arg(short = 'n', long, value_name = "N", value_parser = line_count, allow_negative_numbers = true)]
    tail: Option<u64>,
    /// Print only lines written since then: a duration such as 10m, or a time such as 18:00.
    #[arg(long, value_name = "WHEN", value_parser = moment::parse)]
    since: Option<Moment>,
}

/// Returns the instances that have been placed, and the last one that ended if it may explain a problem.
async fn leases(target: &Target, client: &Client) -> Result<Vec<LeaseId>, CliError> {
    let view = target.get(client).await?;
    let placed = view.instances.iter().filter(|instance| instance.node.is_some());
    let mut leases = Vec::from_iter(placed.map(|instance| instance.lease));
    if leases.is_empty() || view.problem.is_some() {
        let path = format!(
            "/v1/leases?ended=true&name={}&tenant={}",
            segment(view.name.as_str()),
            segment(view.tenant.as_str())
        );
        let ended = client.get::<LeaseList>(&path).await?.body.leases.into_iter();
        let own = ended.filter(|lease| {
            lease.kind == LeaseKind::Service && lease.requested_ms >= view.created_ms && lease.epoch > 0
        });
        leases.splice(..0, own.max_by_key(|lease| lease.since_ms).map(|lease| lease.id));
    }
    Ok(leases)
}

pub(super) async fn logs(args: LogsArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let options = LogOptions {
        tail: args.tail.filter(|lines| *lines < u64::MAX),
        since_ms: args
            .since
            .map(|since| since.past_ms(console.clock.wall_ms(), &console.zone)),
        ..LogOptions::default()
    };
    let (mut interrupts, mut seen, mut streams) = (Interrupts::listen(), BTreeSet::new(), SelectAll::new());
    let mut poll_timer = tokio::time::interval(POLL_INTERVAL);
    for iteration in 0.. {
        let should_poll = args.follow || iteration == 0;
        if !should_poll && streams.is_empty() {
            break;
        }
        tokio::select! {
            exit_code = interrupts.next() => return Err(interrupted(exit_code, "detached; the service is unaffected")),
            _ = poll_timer.tick(), if should_poll => {
                for lease in leases(&args.target, client).await?.into_iter().filter(|lease| seen.insert(*lease)) {
                    let log = client.log(lease, args.follow).with_options(options);
                    let lines = stream::try_unfold(log, |mut log| async move { log.next().await.map(|line| line.map(|line| (line, log))) });
                    streams.push(Box::pin(lines.map(move |line| (lease, line))));
                }
            }
            next = streams.next(), if !streams.is_empty() => match next {
                Some((lease, Ok(LogLine { note: Some(note), .. }))) => console.note(&format!("{lease}: {note}")),
                Some((lease, Ok(line))) => {
                    let shown = serde_json::json!({ "lease": lease, "rank": line.rank, "text": line.text });
                    console.show(&shown, |_, _| format!("{lease} | {}", line.text.trim_end_matches('\n')))?;
                }
                Some((lease, Err(error))) => console.note(&format!("warning: cannot read the logs of {lease}: {error}")),
                None => {}
            },
        }
    }
    Ok(())
}
