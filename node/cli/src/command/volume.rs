//! `holdfast volume`, and the verbs that volumes share with workspaces.

pub(super) mod mirror;
pub(super) mod show;

use clap::{Args, Subcommand};
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::workspace::{
    RestoreOrder, SnapshotList, VolumeList, VolumeOrder, VolumeState, VolumeView, WorkspaceList,
};
use holdfast_client::{Client, segment};
use holdfast_proto::id::Name;
use holdfast_proto::volume::VolumeKind;
use reqwest::Method;

use self::mirror::{MirrorArgs, MirrorFlags};
use super::error::CliError;
use super::render;
use super::terminal::Console;

/// Subcommands of `holdfast volume`.
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// Create a volume, which leases mount with --volume NAME:/PATH.
    Create(CreateArgs),
    /// Subcommands shared with workspaces.
    #[command(flatten)]
    Shared(SharedCommand),
}

/// A new volume.
#[derive(Debug, Args)]
pub struct CreateArgs {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    mirror: MirrorFlags,
    /// Create it on the operator's shared file system: any number of workloads write it at once, and it has no snapshots.
    #[arg(long, conflicts_with_all = ["mirror", "from"])]
    shared: bool,
    /// The shared root, if the cluster has several; implies --shared.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["mirror", "from"])]
    root: Option<Name>,
    /// Mount it at /home/NAME as the home directory of all your workloads; implies --shared.
    #[arg(long, conflicts_with_all = ["mirror", "from"])]
    home: bool,
}

/// Subcommands shared by workspaces and volumes.
#[derive(Debug, Subcommand)]
pub enum SharedCommand {
    /// List the name, state and size of each workspace or volume.
    #[command(alias = "ls")]
    List {
        /// Filter by tenant.
        #[arg(long)]
        tenant: Option<Name>,
    },
    /// Show the state, size and replicas of the workspace or volume.
    Show(Target),
    /// Delete the workspace or volume with all its files and snapshots, unless it is in use.
    #[command(alias = "rm")]
    Delete(DeleteArgs),
    /// List the snapshots of the workspace or volume, newest first.
    Snapshots(Target),
    /// Restore the files from a snapshot or an S3 mirror. A running workspace is stopped first; no job may be writing to a
    /// volume. The replaced files remain as a snapshot.
    Restore {
        /// The workspace or volume.
        #[command(flatten)]
        target: Target,
        /// Snapshot ID.
        #[arg(required_unless_present = "from")]
        snapshot: Option<u64>,
        /// Restore the mirror at this s3:// prefix.
        #[arg(long, value_name = "URL", value_parser = mirror::url, conflicts_with = "snapshot")]
        from: Option<String>,
        /// Do not ask for confirmation on a terminal.
        #[arg(long, short)]
        yes: bool,
    },
    /// Keep a copy of the current snapshot in an S3 bucket, using the tenant's AWS_* secrets as credentials.
    Mirror(MirrorArgs),
    /// Delete one earlier snapshot or all of them, to free storage.
    DeleteSnapshot {
        /// The workspace or volume.
        #[command(flatten)]
        of: DeleteArgs,
        /// Snapshot ID.
        #[arg(required_unless_present = "all")]
        snapshot: Option<u64>,
        /// Keep only the current snapshot and those that leases read.
        #[arg(long, conflicts_with = "snapshot")]
        all: bool,
    },
}

/// A workspace, volume or saved image.
#[derive(Debug, Clone, Args)]
pub struct Target {
    /// Its name.
    pub(super) name: Name,
    /// Tenant, for an operator [default: the token's, or `default`].
    #[arg(long)]
    pub(super) tenant: Option<Name>,
}

/// Arguments of a deletion that needs confirmation.
#[derive(Debug, Args)]
pub struct DeleteArgs {
    #[command(flatten)]
    target: Target,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
}

/// A path at or below the collection of this kind.
pub(super) fn path(kind: VolumeKind, rest: &str, tenant: Option<&Name>) -> String {
    let prefix = if kind == VolumeKind::Image { "saved-" } else { "" };
    let query = tenant.map(|tenant| format!("?tenant={}", segment(tenant.as_str())));
    format!("/v1/{prefix}{kind}s{rest}{}", query.unwrap_or_default())
}

impl Target {
    pub(super) fn path(&self, kind: VolumeKind, suffix: &str) -> String {
        path(
            kind,
            &format!("/{}{suffix}", segment(self.name.as_str())),
            self.tenant.as_ref(),
        )
    }

    /// As [`Self::path`], with more query parameters.
    pub(super) fn query(&self, kind: VolumeKind, suffix: &str, query: &str) -> String {
        format!(
            "{}{}{query}",
            self.path(kind, suffix),
            if self.tenant.is_some() { '&' } else { '?' }
        )
    }

    pub(super) async fn view(&self, kind: VolumeKind, client: &Client) -> Result<VolumeView, CliError> {
        Ok(client.get(&self.path(kind, "")).await?.body)
    }

    /// Returns the arguments that identify this target in a suggested command.
    pub(super) fn words(&self) -> String {
        let tenant = self.tenant.as_ref().map(|tenant| format!(" --tenant {tenant}"));
        format!("{}{}", self.name, tenant.unwrap_or_default())
    }
}

impl DeleteArgs {
    pub(super) async fn delete(
        &self,
        kind: VolumeKind,
        client: &Client,
        console: &mut Console<'_>,
    ) -> Result<(), CliError> {
        let view = self.target.view(kind, client).await?;
        let is_started =
            kind == VolumeKind::Workspace && view.lease.as_ref().is_some_and(|lease| lease.end_reason.is_none());
        // With --yes there is no prompt, and the cluster rejects the request.
        if is_started && !self.yes {
            return Err(CliError::Usage(format!(
                "cannot delete workspace {} until it has stopped; run `holdfast workspace stop {}`",
                view.name,
                self.target.words()
            )));
        }
        let what = format!("{kind} {} ({})", view.name, render::size(view.bytes));
        self.send(&self.target.path(kind, ""), &what, client, console).await
    }

    async fn send(&self, path: &str, what: &str, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
        if !self.yes && !console.is_terminal {
            return Err(CliError::Usage(format!(
                "this permanently deletes {what}; confirm with --yes"
            )));
        }
        if !self.yes && !console.confirm(&format!("permanently delete {what}?"))? {
            return Err(CliError::Declined);
        }
        let done: Applied = client.command(Method::DELETE, path, &()).await?.body;
        console.show(&done, |_, _| format!("{what} deleted"))
    }
}

impl SharedCommand {
    pub(super) fn is_read(&self) -> bool {
        matches!(self, Self::List { .. } | Self::Show(_) | Self::Snapshots(_))
    }

    pub(super) async fn run(
        self,
        kind: VolumeKind,
        client: &Client,
        console: &mut Console<'_>,
    ) -> Result<(), CliError> {
        match self {
            Self::List { tenant } if kind == VolumeKind::Workspace => {
                let list: WorkspaceList = client.get(&path(kind, "", tenant.as_ref())).await?.body;
                console.show(&list, |console, list| show::workspaces(console, &list.workspaces))
            }
            Self::List { tenant } => {
                let list: VolumeList = client.get(&path(kind, "", tenant.as_ref())).await?.body;
                console.show(&list, |console, list| show::volumes(console, &list.volumes))
            }
            Self::Show(target) => console.show(&target.view(kind, client).await?, show::details),
            Self::Delete(args) => args.delete(kind, client, console).await,
            Self::Snapshots(target) => {
                let list: SnapshotList = client.get(&target.path(kind, "/snapshots")).await?.body;
                console.show(&list, show::snapshots)
            }
            Self::Mirror(args) => args.run(kind, client, console).await,
            Self::Restore {
                target,
                snapshot: None,
                from,
                yes,
            } => mirror::restore(&target, kind, &from.unwrap_or_default(), yes, client, console).await,
            Self::Restore {
                target,
                snapshot: Some(snapshot),
                yes,
                ..
            } => {
                let name = &target.name;
                let list: SnapshotList = client.get(&target.path(kind, "/snapshots")).await?.body;
                // The request below rejects an unknown snapshot, and nothing should be stopped for that.
                let listed = list.snapshots.iter().find(|listed| listed.id == snapshot);
                let image = listed.and_then(|listed| Some(format!(" with its image, {}", listed.image.as_ref()?)));
                let image = image.unwrap_or_default();
                let question = format!("replace the files of {name} with snapshot {snapshot}{image}?");
                let before = match listed.is_some() {
                    true => {
                        prepare_restore(&target, kind, (!yes).then_some(question), client, console)
                            .await?
                            .snapshot
                    }
                    false => None,
                };
                client
                    .command::<Applied>(Method::POST, &target.path(kind, "/restore"), &RestoreOrder { snapshot })
                    .await?;
                let undo = before.filter(|before| before.id != snapshot);
                let undo = undo.map(|before| format!("; its previous files are snapshot {}", before.id));
                let text = format!(
                    "{kind} {name} restored to snapshot {snapshot}{image}{}",
                    undo.unwrap_or_default()
                );
                console.show(&target.view(kind, client).await?, |_, _| text)
            }
            Self::DeleteSnapshot { of, snapshot, .. } => {
                let (suffix, which) = match snapshot {
                    Some(id) => (format!("/snapshots/{id}"), format!("snapshot {id}")),
                    None => ("/snapshots".to_owned(), "the unused earlier snapshots".to_owned()),
                };
                let what = format!("{which} of {kind} {}", of.target.name);
                of.send(&of.target.path(kind, &suffix), &what, client, console).await
            }
        }
    }
}

impl VolumeCommand {
    pub(super) async fn run(self, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
        match self {
            Self::Create(args) => create(args, client, console).await,
            Self::Shared(verb) => verb.run(VolumeKind::Volume, client, console).await,
        }
    }
}

async fn create(args: CreateArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let (kind, Target { name, tenant }) = (VolumeKind::Volume, &args.target);
    if !args.mirror.prepare(&args.target, kind, client, console).await? {
        let (request, mut url) = (VolumeOrder { name: name.clone() }, path(kind, "", tenant.as_ref()));
        let root = args.root.as_ref().map(|root| format!("root={root}"));
        let flags = [("shared=true", args.shared), ("home=true", args.home)];
        let flags = flags.into_iter().filter_map(|(text, is_set)| is_set.then_some(text));
        for parameter in flags.chain(root.as_deref()) {
            url = format!("{url}{}{parameter}", if url.contains('?') { '&' } else { '?' });
        }
        client.command::<Applied>(Method::POST, &url, &request).await?;
        args.mirror.apply(&args.target, kind, client, console).await?;
    }
    let text = match args.home {
        true => format!("volume {name} created; your new workloads have it as their home directory, /home/{name}"),
        false => format!("volume {name} created; mount it with --volume {name}:/data"),
    };
    console.show(&args.target.view(kind, client).await?, |_, _| text)
}

/// Asks the `question` on a terminal, and stops a workspace that is running.
async fn prepare_restore(
    target: &Target,
    kind: VolumeKind,
    question: Option<String>,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<VolumeView, CliError> {
    let view = target.view(kind, client).await?;
    let is_running =
        kind == VolumeKind::Workspace && !matches!(view.state, VolumeState::Stopped | VolumeState::Unsaved);
    let prefix = if is_running { "stop the workspace and " } else { "" };
    if let Some(question) = question.filter(|_| console.is_terminal)
        && !console.confirm(&format!("{prefix}{question}"))?
    {
        return Err(CliError::Declined);
    }
    match is_running {
        true => {
            console.note(&format!("stopping workspace {}", target.name));
            super::workspace::stop_and_wait(target, client, console).await
        }
        false => Ok(view),
    }
}
