//! `holdfast lease migrate` and `holdfast checkpoint transfers`.

use clap::Args;
use holdfast_client::Client;
use holdfast_client::wire::checkpoint::{Migration, TransferList};
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::lease::LeaseView;
use holdfast_proto::checkpoint::Transfer;
use holdfast_proto::lease::LeaseKind;
use reqwest::Method;

use super::error::CliError;
use super::event::Labels;
use super::lease_ref::{self, LeaseRef};
use super::show::ShowArgs;
use super::terminal::Console;
use super::{array, page, render};

/// A lease to move.
#[derive(Debug, Args)]
pub struct MigrateArgs {
    #[command(flatten)]
    of: ShowArgs,
    /// Move the lease off this node; it may stay on its other nodes.
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
}

/// Arguments of `holdfast checkpoint transfers`.
#[derive(Debug, Args)]
pub struct TransfersArgs {
    /// List only this lease's checkpoint transfers.
    #[arg(value_parser = lease_ref::parse)]
    lease: Option<LeaseRef>,
    /// Maximum number of transfers to list, or `all`.
    #[arg(long, default_value_t = 20, value_parser = page::limit)]
    limit: u32,
}

pub(super) async fn migrate(args: MigrateArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let lease = args.of.lease.find(client).await?;
    let from = match args.from {
        Some(name) => Some(Labels::fetch(client).await.find(&name)?),
        None => None,
    };
    // Read first: a migrating lease may no longer report its progress.
    let view = array::lookup(lease, client).await.ok().flatten();
    let done: Applied = client
        .command(
            Method::POST,
            &format!("/v1/leases/{lease}/migrate"),
            &Migration { from },
        )
        .await?
        .body;
    if let Some(time) = view.as_ref().and_then(unsaved_ms).map(render::duration) {
        console.note(&format!(
            "warning: {lease} has no checkpoint; unless it saves one as it stops, it restarts from scratch and loses {time} of work"
        ));
    }
    console.show(&done, |_, _| {
        format!("{lease} is migrating; see `holdfast why {lease}` for progress")
    })
}

/// How long a job has run without any checkpoint. A workspace is saved as it stops, and a service has no progress.
fn unsaved_ms(lease: &LeaseView) -> Option<u64> {
    let is_workspace = lease.mounts.iter().any(|mount| mount.is_root() && mount.writable);
    let failover = lease.failover.as_ref()?;
    let restarts = failover.checkpoint.is_none() && !is_workspace && lease.kind != LeaseKind::Service;
    failover.would_lose_ms.filter(|_| restarts)
}

pub(super) async fn transfers(args: TransfersArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let query = match args.lease {
        Some(lease) => page::parameter("lease", Some(lease.find(client).await?)),
        None => String::new(),
    };
    let all = page::fetch(
        client,
        ("/v1/transfers", &query),
        args.limit,
        |list: &mut TransferList| &mut list.transfers,
    )
    .await?;
    let labels = Labels::fetch(client).await;
    let head = [
        "lease", "purpose", "from", "to", "path", "status", "size", "sent", "time", "note",
    ];
    let transfers = &all.list.transfers;
    console.show(&all, |console, _| {
        render::table(
            console.width,
            &head,
            transfers.iter().map(|one| row(one, &all.list, &labels)),
        )
    })?;
    page::report_rest(console, &all, transfers.len(), "transfers");
    Ok(())
}

fn row(transfer: &Transfer, list: &TransferList, labels: &Labels) -> Vec<String> {
    let path = match (transfer.rdma_bytes, transfer.quic_bytes) {
        (0, 0) if transfer.done_bytes == 0 => "",
        (0, 0) => "local",
        (0, _) => "QUIC",
        (_, 0) => "RDMA",
        _ => "RDMA+QUIC",
    };
    let status = match transfer.status.as_str() {
        "running" => format!("{} %", transfer.done_bytes * 100 / transfer.total_bytes.max(1)),
        ended => ended.to_owned(),
    };
    let from = match transfer.from[..] {
        [] => String::new(),
        [node] => labels.of(node),
        _ => format!("{} nodes", transfer.from.len()),
    };
    let id = transfer.lease.to_string();
    vec![
        list.volumes.get(&id).unwrap_or(&id).clone(),
        transfer.purpose.clone(),
        from,
        labels.of(transfer.to),
        path.to_owned(),
        status,
        render::size(transfer.total_bytes),
        render::size(transfer.rdma_bytes + transfer.quic_bytes),
        render::duration(transfer.elapsed_ms),
        transfer.error.clone().unwrap_or_default(),
    ]
}
