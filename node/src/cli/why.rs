//! `holdfast why`: what happened to a lease, in words, and what keeps it if it waits.

use clap::Args;
use holdfast_client::Client;
use holdfast_client::wire::account::LeaseWithNotice;
use holdfast_client::wire::event::LeaseHistory;
use holdfast_client::wire::preview::Preview;

use super::console::Console;
use super::error::CliError;
use super::which::{self, Which};
use super::{plan, render, show};

/// Which lease.
#[derive(Debug, Args)]
pub struct WhyArgs {
    /// Lease ID, such as lease-12, or the name set with `lease --name`.
    #[arg(value_parser = which::parse)]
    pub lease: Which,
}

/// Tells the history of a lease.
///
/// # Errors
/// When the cluster cannot be asked, or says no.
pub async fn why(args: WhyArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let lease = args.lease.find(client).await?;
    let history: LeaseHistory = client.get(&format!("/v1/leases/{lease}/events")).await?.body;
    console.show(&history, |console, history| {
        let widest = history
            .lines
            .iter()
            .map(|line| line.cursor.to_string().len())
            .max()
            .unwrap_or(0);
        let line = |line: &holdfast_client::wire::event::HistoryLine| {
            let when = render::when(line.at_ms, &console.zone);
            format!(
                "{:>widest$}  {when}  {}\n",
                line.cursor.to_string(),
                render::plain(&line.text)
            )
        };
        history.lines.iter().map(line).collect()
    })?;
    if console.json {
        return Ok(());
    }
    if let Ok(shown) = client.get::<LeaseWithNotice>(&format!("/v1/leases/{lease}")).await
        && let Some(notice) = show::notice(console, &shown.body).filter(|_| shown.body.lease.end_reason.is_none())
    {
        return console.print(&format!("now: {notice}\n"));
    }
    // Only a lease that waits has more to tell, and only a node that knows how to.
    match client.get::<Preview>(&format!("/v1/leases/{lease}/preview")).await {
        Ok(preview) => console.print(&format!("now: {}", plan::told(console, &preview.body))),
        Err(_) => Ok(()),
    }
}
