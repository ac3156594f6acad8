//! `holdfast audit`: who requested what.

use clap::Args;
use holdfast_client::Client;
use holdfast_client::wire::audit::{Actor, LogEntry, LogPage};

use super::error::CliError;
use super::event::{FilterArgs, Labels};
use super::page::{self, parameter};
use super::render;
use super::terminal::Console;

/// Arguments of `holdfast audit`.
#[derive(Debug, Args)]
pub struct AuditArgs {
    /// Filter by person or token ID.
    #[arg(long)]
    actor: Option<String>,
    /// Maximum number of requests, or `all`.
    #[arg(long, default_value = "100", value_parser = page::limit)]
    limit: u32,
    #[command(flatten)]
    filter: FilterArgs,
}

pub(super) async fn audit(args: AuditArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let labels = Labels::fetch(client).await;
    let query = format!("{}&{}", parameter("actor", args.actor), args.filter.query(&labels)?);
    let mut all = LogPage::default();
    while let Some(left @ 1..) = (args.limit as usize).checked_sub(all.entries.len()) {
        let path = format!("/v1/audit?limit={left}{query}{}", parameter("cursor", all.next.take()));
        let page: LogPage = client.get(&path).await?.body;
        all.entries.extend(page.entries);
        all.next = page.next;
        if all.next.is_none() {
            break;
        }
    }
    console.show(&all, |console, all| {
        let rows = all.entries.iter().map(|entry| {
            let actor = entry.actor.as_ref();
            vec![
                render::timestamp(entry.event.time_ms, &console.zone),
                actor.and_then(name).unwrap_or_default(),
                actor.map(|actor| actor.token.to_string()).unwrap_or_default(),
                describe_entry(entry, &labels),
            ]
        });
        render::table(console.width, &["time", "actor", "token", "event"], rows)
    })?;
    if all.next.is_some() {
        console.note("there may be older requests; `--limit all` lists them");
    }
    Ok(())
}

/// The person, or else the role and tenant.
fn name(actor: &Actor) -> Option<String> {
    actor.person.clone().or(match (actor.role.as_deref(), &actor.tenant) {
        (Some(role), Some(tenant)) if role != "operator" => Some(format!("{role} ({tenant})")),
        _ => actor.role.clone(),
    })
}

fn describe_entry(entry: &LogEntry, labels: &Labels) -> String {
    let event = &entry.event.data;
    match event.lease() {
        _ if entry.sign_in => "signed in".to_owned(),
        Some(lease) => format!("{lease}: {}", labels.describe(event)),
        None => labels.describe(event),
    }
}
