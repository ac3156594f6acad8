//! `holdfast shared-root`: the operator's file systems, which hold shared volumes.

use std::time::Duration;

use clap::Subcommand;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::shared_root::{SharedRootList, SharedRootOrder, SharedRootView};
use holdfast_client::{Client, segment};
use holdfast_proto::id::Name;
use reqwest::Method;

use super::error::CliError;
use super::render::{self, plain, size};
use super::terminal::Console;

const PATH: &str = "/v1/shared-roots";
/// `create` waits this long for each node's first check.
const POLLS: u32 = 15;
const POLL: Duration = Duration::from_millis(200);

/// Subcommands of `holdfast shared-root`.
#[derive(Debug, Subcommand)]
pub enum SharedRootCommand {
    /// List the shared roots, with their nodes and sizes.
    #[command(alias = "ls")]
    List,
    /// Show a shared root, and why a node does not offer it.
    Show {
        /// Its name.
        name: Name,
    },
    /// Name a directory on a mounted file system, or change the path and quota command of a root.
    Create {
        /// Its name.
        name: Name,
        /// An existing directory, at the same path on every node.
        path: String,
        /// A program on the nodes that limits a volume and prints its size; it gets the directory and the limit in bytes
        /// [default: a node measures the files].
        #[arg(long, value_name = "PATH")]
        quota_command: Option<String>,
        /// Accept a directory on a local disk, which only one node then offers.
        #[arg(long)]
        local: bool,
    },
    /// Delete a shared root that has no volumes.
    #[command(alias = "rm")]
    Delete {
        /// Its name.
        name: Name,
    },
}

impl SharedRootCommand {
    pub(super) fn is_read(&self) -> bool {
        matches!(self, Self::List | Self::Show { .. })
    }

    pub(super) async fn run(self, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
        let url = |name: &Name| format!("{PATH}/{}", segment(name.as_str()));
        match self {
            Self::List => console.show(&client.get::<SharedRootList>(PATH).await?.body, table),
            Self::Show { name } => console.show(&find(&name, client).await?, details),
            Self::Create {
                name,
                path,
                quota_command,
                local,
            } => {
                let mut order = SharedRootOrder::default();
                (order.path, order.quota_command, order.local) = (path, quota_command, local);
                client.command::<Applied>(Method::PUT, &url(&name), &order).await?;
                let (mut view, mut polls) = (find(&name, client).await?, 0..POLLS);
                while !view.problems.is_empty() && polls.next().is_some() {
                    tokio::time::sleep(POLL).await;
                    view = find(&name, client).await?;
                }
                console.show(&view, details)
            }
            Self::Delete { name } => {
                let directory = plain(&find(&name, client).await?.directory);
                let done: Applied = client.command(Method::DELETE, &url(&name), &()).await?.body;
                console.show(&done, |_, _| {
                    format!("shared root {name} deleted; you may remove {directory}")
                })
            }
        }
    }
}

async fn find(name: &Name, client: &Client) -> Result<SharedRootView, CliError> {
    let list: SharedRootList = client.get(PATH).await?.body;
    let unknown = || CliError::LeaseUnknown(format!("no shared root named {name}; see `holdfast shared-root list`"));
    list.roots
        .into_iter()
        .find(|root| root.name == name.as_str())
        .ok_or_else(unknown)
}

fn nodes(view: &SharedRootView) -> String {
    format!("{} of {}", view.nodes.len(), view.nodes.len() + view.problems.len())
}

fn table(console: &Console<'_>, list: &SharedRootList) -> String {
    let row = |view: &SharedRootView| {
        vec![
            view.name.clone(),
            plain(&view.path),
            nodes(view),
            view.volumes.to_string(),
            size(view.bytes),
        ]
    };
    render::table(
        console.width,
        &["root", "path", "nodes", "volumes", "size"],
        list.roots.iter().map(row),
    )
}

fn details(_: &Console<'_>, view: &SharedRootView) -> String {
    let mut rows = vec![
        ("shared root", view.name.clone()),
        ("directory", plain(&view.directory)),
        (
            "quota command",
            plain(view.quota_command.as_deref().unwrap_or_default()),
        ),
        ("volumes", format!("{} ({})", view.volumes, size(view.bytes))),
        ("nodes", nodes(view)),
    ];
    rows.extend(
        view.problems
            .iter()
            .map(|(node, why)| ("warning", plain(&format!("{node}: it {why}")))),
    );
    render::fields(&rows)
}
