//! `holdfast storage`: shows what counts towards a tenant's storage quota, and deletes it.

use clap::{Args, Subcommand};
use holdfast_client::wire::storage::{LeaseStorage, NodeStorage, StorageDeleted, StorageView};
use holdfast_client::{Client, segment};
use holdfast_proto::id::{LeaseId, Name};
use reqwest::Method;
use serde::Serialize;

use super::error::CliError;
use super::lease_ref::{self, LeaseRef};
use super::render::{self, size};
use super::terminal::Console;

/// Subcommands of `holdfast storage`.
#[derive(Debug, Subcommand)]
pub enum StorageCommand {
    /// Show the quota, and the uploads, outputs, checkpoints, volumes, caches and images that use it.
    #[command(aliases = ["list", "ls"])]
    Show(Owner),
    /// Delete the files of ended leases, or the caches, unpacked images and unused uploads on nodes.
    #[command(aliases = ["rm", "remove"])]
    Delete(DeleteArgs),
}

/// The tenant that owns the files.
#[derive(Debug, Args)]
pub struct Owner {
    /// Tenant, for an operator [default: the token's, or `default`].
    #[arg(long)]
    tenant: Option<Name>,
}

/// Arguments of `holdfast storage delete`.
#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// Ended leases, whose uploads, outputs, checkpoints and scratch are permanently deleted.
    #[arg(value_name = "LEASE", value_parser = lease_ref::parse, required_unless_present_any = ["cache", "images", "uploads", "all"])]
    leases: Vec<LeaseRef>,
    /// Delete the tenant's cache directory (`HOLDFAST_CACHE_DIR`) on every node.
    #[arg(long)]
    cache: bool,
    /// Delete the unpacked images on every node.
    #[arg(long)]
    images: bool,
    /// Delete uploads that no lease uses, without waiting for them to expire.
    #[arg(long)]
    uploads: bool,
    /// Delete the cache, unpacked images, unused uploads and the files of every ended lease.
    #[arg(long, conflicts_with = "leases")]
    all: bool,
    /// With --all, do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    of: Owner,
}

impl Owner {
    fn path(&self, files: &str) -> String {
        let query = self
            .tenant
            .as_ref()
            .map(|tenant| format!("?tenant={}", segment(tenant.as_str())));
        format!("/v1/storage{files}{}", query.unwrap_or_default())
    }
}

pub(super) async fn storage(
    command: StorageCommand,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    match command {
        StorageCommand::Show(of) => console.show(&client.get::<StorageView>(&of.path("")).await?.body, format_storage),
        StorageCommand::Delete(args) => delete(args, client, console).await,
    }
}

fn names(nodes: &[Name]) -> String {
    nodes.iter().map(Name::as_str).collect::<Vec<_>>().join(", ")
}

fn format_storage(console: &Console<'_>, view: &StorageView) -> String {
    let quota = view
        .quota_bytes
        .map_or("; no quota".to_owned(), |quota| format!(" of {}", size(quota)));
    let largest = view.nodes.iter().max_by_key(|node| node.total());
    let mut parts = vec![render::fields(&[
        ("used", format!("{}{quota}", size(view.used_bytes))),
        ("uploads", size(view.upload_bytes)),
        ("outputs", size(view.output_bytes)),
        ("checkpoints", size(view.checkpoint_bytes)),
        ("volumes", size(view.volume_bytes)),
        (
            "on one node",
            largest
                .map(|node| format!("{} ({} has the most)", size(node.total()), node.node))
                .unwrap_or_default(),
        ),
        ("not counted", names(&view.unreachable)),
    ])];
    let lease = |lease: &LeaseStorage| {
        let until = lease
            .expires_ms
            .map_or("in use".to_owned(), |ms| render::timestamp(ms, &console.zone));
        let sizes = [lease.upload_bytes, lease.output_bytes, lease.checkpoint_bytes].map(size);
        let name = lease.label.as_ref().map_or("-", Name::as_str);
        [lease.lease.to_string(), name.to_owned()]
            .into_iter()
            .chain(sizes)
            .chain([until])
            .collect()
    };
    let node = |node: &NodeStorage| {
        let sizes = [
            node.cache_bytes,
            node.image_bytes,
            node.unused_upload_bytes,
            node.unsaved_bytes,
        ]
        .map(size);
        [node.node.clone()].into_iter().chain(sizes).collect()
    };
    if !view.leases.is_empty() {
        let head = ["lease", "name", "uploads", "outputs", "checkpoints", "kept until"];
        parts.push(render::table(console.width, &head, view.leases.iter().map(lease)));
    }
    if !view.volumes.is_empty() {
        let rows = view.volumes.iter().map(|volume| {
            vec![
                volume.name.to_string(),
                volume.kind.to_string(),
                size(volume.snapshot_bytes),
                size(volume.upload_bytes),
            ]
        });
        parts.push(render::table(
            console.width,
            &["name", "kind", "snapshots", "image archive"],
            rows,
        ));
    }
    if !view.nodes.is_empty() {
        let head = ["node", "cache", "images", "unused uploads", "unsaved"];
        parts.push(render::table(console.width, &head, view.nodes.iter().map(node)));
    }
    parts.join("\n\n")
}

/// The JSON of `storage delete`.
#[derive(Default, Serialize)]
struct DeleteSummary {
    leases: Vec<LeaseId>,
    /// The nodes that still hold files, by category: `scratch`, `cache`, `images` or `uploads`.
    nodes: std::collections::BTreeMap<&'static str, StorageDeleted>,
}

impl DeleteSummary {
    async fn lease(&mut self, lease: LeaseId, client: &Client) -> Result<(), CliError> {
        let path = format!("/v1/leases/{lease}/storage");
        let remaining: StorageDeleted = client.command(Method::DELETE, &path, &()).await?.body;
        self.leases.push(lease);
        if remaining != StorageDeleted::default() {
            let all = self.nodes.entry("scratch").or_default();
            for (all, own) in [
                (&mut all.in_use, remaining.in_use),
                (&mut all.unreachable, remaining.unreachable),
            ] {
                all.extend(own);
                all.sort_unstable();
                all.dedup();
            }
        }
        Ok(())
    }
}

async fn delete(args: DeleteArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    if args.all && !args.yes {
        if !console.is_terminal {
            return Err(CliError::Usage(
                "--all permanently deletes checkpoints and outputs; confirm with --yes".to_owned(),
            ));
        }
        if !console.confirm("delete the checkpoints, outputs, uploads and scratch of every ended lease?")? {
            return Err(CliError::Declined);
        }
    }
    let mut deleted = DeleteSummary::default();
    for lease in &args.leases {
        deleted.lease(lease.find(client).await?, client).await?;
    }
    // A response lists only the largest leases.
    let mut has_more = args.all;
    while has_more {
        let listed = client.get::<StorageView>(&args.of.path("")).await?.body.leases;
        let ended: Vec<_> = listed.iter().filter(|lease| lease.expires_ms.is_some()).collect();
        has_more = !ended.is_empty();
        for lease in ended {
            deleted.lease(lease.lease, client).await?;
        }
    }
    for (files, is_requested) in [
        ("scratch", false),
        ("cache", args.cache),
        ("images", args.images),
        ("uploads", args.uploads),
    ] {
        if is_requested || args.all {
            let remaining = client
                .command(Method::DELETE, &args.of.path(&format!("/{files}")), &())
                .await?;
            deleted.nodes.insert(files, remaining.body);
        }
    }
    console.show(&deleted, |_, deleted| {
        let leases = deleted.leases.iter().map(|lease| format!("files of {lease} deleted"));
        let nodes = deleted.nodes.iter().map(|(files, remaining)| {
            let reasons = [
                ("what is in use on", &remaining.in_use),
                ("on unreachable", &remaining.unreachable),
            ];
            let remaining = reasons.into_iter().filter(|(_, nodes)| !nodes.is_empty());
            remaining.fold(format!("{files} deleted"), |line, (why, nodes)| {
                format!("{line}, except {why} {}", names(nodes))
            })
        });
        let is_partial = deleted
            .nodes
            .values()
            .any(|remaining| *remaining != StorageDeleted::default());
        let advice = is_partial.then(|| "to delete what is left, run this again later".to_owned());
        leases.chain(nodes).chain(advice).collect::<Vec<_>>().join("\n")
    })
}
