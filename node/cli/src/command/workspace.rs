//! `holdfast workspace`: manages workspaces, machines with persistent storage that can start on any node.

mod flags;
mod ready;
mod wait;

use clap::{Args, Subcommand};
use holdfast_base::interrupt::Interrupts;
use holdfast_client::Client;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::lease::{LeaseAccepted, LeaseOrder, Quote};
use holdfast_client::wire::options::{LeaseOptions, LeaseRequest};
use holdfast_client::wire::workspace::{
    CopyOrder, DURATION_MS_DEFAULT, RenameOrder, VolumeState, VolumeView, WorkspaceOrder, WorkspaceStart,
};
use holdfast_proto::id::Name;
use holdfast_proto::image::Image;
use holdfast_proto::volume::VolumeKind;
use reqwest::Method;
use serde::Serialize;
use serde_json::json;

use self::flags::{ResettableOption, StartFlags};
use super::error::{CliError, code};
use super::interrupt::interrupted;
use super::lease::plan::PlanChoice;
use super::node_error::DaemonError;
use super::terminal::Console;
use super::upload::Upload;
use super::volume::mirror::MirrorFlags;
use super::volume::{self, SharedCommand, Target, show};
use super::{job, quote, render};

const KIND: VolumeKind = VolumeKind::Workspace;

/// Subcommands of `holdfast workspace`.
#[derive(Debug, Subcommand)]
pub enum WorkspaceCommand {
    /// Create and start a workspace, and wait until it is running.
    Create(Box<CreateArgs>),
    /// Start a stopped workspace on any node, and wait until it is running.
    ///
    /// Omitted options keep their values from the previous start, except --for, --zone and --reservation. After a start
    /// with --no-gpu, the next one uses the earlier GPUs again. Exits with 66 if the start fails.
    Start(Box<StartArgs>),
    /// Stop a workspace, release its GPUs, and wait until all its files are saved.
    ///
    /// Exits with 70 if its newest files cannot be saved.
    Stop {
        /// The workspace.
        #[command(flatten)]
        target: Target,
        /// Return once the stop is accepted, without waiting for the files to be saved.
        #[arg(long, short)]
        detach: bool,
    },
    /// Copy a running or stopped workspace into a new, stopped one.
    Fork(CopyArgs),
    /// Rename a stopped workspace. Its files, snapshots, mirror, links and sharing stay.
    Rename {
        /// The workspace.
        #[command(flatten)]
        target: Target,
        /// Its new name.
        new_name: Name,
    },
    /// Subcommands shared with volumes.
    #[command(flatten)]
    Shared(SharedCommand),
}

/// A new workspace.
#[derive(Debug, Args)]
pub struct CreateArgs {
    #[command(flatten)]
    target: Target,
    /// Container image: a name from `holdfast image list`, a registry reference or a local .tar archive. Without an
    /// image, only the working directory (also home) and a container's /tmp are kept between starts.
    #[arg(long, conflicts_with = "from", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    image: Option<String>,
    #[command(flatten)]
    mirror: MirrorFlags,
    #[command(flatten)]
    flags: StartFlags,
}

/// Arguments of `holdfast workspace start`.
#[derive(Debug, Args)]
pub struct StartArgs {
    #[command(flatten)]
    target: Target,
    /// Change its image. /workspace and /tmp are kept; installed packages and other files stay in a snapshot with the old
    /// image.
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    image: Option<String>,
    #[command(flatten)]
    flags: StartFlags,
    /// Clear these options instead of keeping their values from the previous start; repeatable.
    #[arg(long, value_name = "OPTION", value_delimiter = ',')]
    reset: Vec<ResettableOption>,
}

/// Arguments of `holdfast workspace fork` and `holdfast image create`.
#[derive(Debug, Args)]
pub struct CopyArgs {
    /// The workspace to copy.
    workspace: Name,
    /// Name of the new workspace or image.
    name: Name,
    /// Copy this snapshot [default: the current files].
    #[arg(long, value_name = "ID")]
    snapshot: Option<u64>,
    /// Tenant, for an operator [default: the token's, or `default`].
    #[arg(long)]
    tenant: Option<Name>,
}

impl WorkspaceCommand {
    pub(super) async fn run(self, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
        match self {
            Self::Create(args) => create(*args, client, console).await,
            Self::Start(args) => start(*args, client, console).await,
            Self::Stop { target, detach } => stop(&target, detach, client, console).await,
            Self::Fork(args) => copy(args, KIND, client, console).await,
            Self::Rename { target, new_name } => rename(&target, new_name, client, console).await,
            Self::Shared(verb) => verb.run(KIND, client, console).await,
        }
    }
}

/// The value of `--image`, with its archive if that is a local file.
struct NewImage {
    name: String,
    archive: Option<Upload>,
}

impl NewImage {
    fn open(text: String) -> Result<Self, CliError> {
        let file = job::archive(&text);
        let archive = file.as_deref().map(Upload::of_file).transpose()?;
        let file_name = file.and_then(|file| Some(file.file_name()?.to_string_lossy().into_owned()));
        let name = file_name.unwrap_or(text);
        Ok(Self { name, archive })
    }

    async fn add_to(
        self,
        start: &mut WorkspaceStart,
        target: &Target,
        client: &Client,
        console: &mut Console<'_>,
    ) -> Result<(), CliError> {
        let mut image = Image {
            name: self.name,
            ..Image::default()
        };
        if let Some(archive) = self.archive {
            image.archive = Some(archive.send(target.tenant.as_ref(), false, client, console).await?);
        }
        start.0.entry("job").or_insert(json!({}))["image"] = json!(image);
        Ok(())
    }
}

async fn create(args: CreateArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let (target, mut start) = (&args.target, args.flags.members(console)?);
    if args.mirror.restores() && (start.0.is_empty() || start.0.contains_key("devices")) {
        return restore(args, !start.0.is_empty(), client, console).await;
    }
    if !start.0.contains_key("devices") {
        return Err(CliError::Usage(
            "name its GPUs, such as 1xh100, or pass --no-gpu".to_owned(),
        ));
    }
    args.mirror.prepare(target, KIND, client, console).await?;
    let image = args.image.map(NewImage::open).transpose()?;
    if !args.flags.yes {
        confirm(target, start.clone(), client, console).await?;
    }
    if let Some(image) = image {
        image.add_to(&mut start, target, client, console).await?;
    }
    let (name, path) = (target.name.clone(), volume::path(KIND, "", target.tenant.as_ref()));
    launch(
        target,
        &path,
        &WorkspaceOrder { name, start },
        &args.flags,
        Some(&args.mirror),
        client,
        console,
    )
    .await
}

/// Creates a workspace from a mirror. Starts it only if the command line names GPUs, so that settings read from a
/// bucket never determine the price.
async fn restore(
    args: CreateArgs,
    should_start: bool,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let CreateArgs {
        target, mirror, flags, ..
    } = args;
    mirror.prepare(&target, KIND, client, console).await?;
    // `words` returns the command-line arguments that identify the workspace.
    let text = format!(
        "workspace {} created; start it with `holdfast workspace start {}`",
        target.name,
        target.words()
    );
    match should_start {
        true => start(
            StartArgs {
                target,
                image: None,
                flags,
                reset: Vec::new(),
            },
            client,
            console,
        )
        .await
        .inspect_err(|_| console.note(&text)),
        false => console.show(&target.view(KIND, client).await?, |_, _| text),
    }
}

async fn start(args: StartArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let (target, mut start) = (&args.target, args.flags.members(console)?);
    let view = wait::until(target, |view| !is_stopping(view), client, console).await?;
    let (last, image) = (
        view.request.clone().unwrap_or_default(),
        args.image.map(NewImage::open).transpose()?,
    );
    args.reset.iter().for_each(|option| option.reset(&last, &mut start));
    // The start ends these warnings.
    let recovered = view.recovered.iter().map(|id| view.recovery_advice(*id));
    for advice in recovered.filter(|advice| view.warnings.contains(advice)) {
        console.note(&format!("warning: {advice}"));
    }
    let last_ms = view
        .lease
        .as_ref()
        .filter(|lease| lease.end_reason.is_some())
        .map(|lease| lease.duration_ms);
    if let Some(last_ms) = last_ms.filter(|ms| args.flags.length.is_none() && *ms != DURATION_MS_DEFAULT) {
        console.note(&format!(
            "The last start was for {}; --for is not repeated",
            render::duration(last_ms)
        ));
    }
    if !args.flags.yes {
        view.unsaved
            .iter()
            .for_each(|why| console.note(&format!("warning: {why}")));
        if image.is_some() {
            console.note(
                "On another image it keeps /workspace and /tmp. Installed packages and other files stay in a snapshot",
            );
        }
        confirm(target, last.merged(&start), client, console).await?;
    }
    if let Some(image) = image {
        image.add_to(&mut start, target, client, console).await?;
    }
    launch(
        target,
        &target.path(KIND, "/start"),
        &start,
        &args.flags,
        None,
        client,
        console,
    )
    .await
}

fn is_stopping(view: &VolumeView) -> bool {
    matches!(view.state, VolumeState::Stopping | VolumeState::Saving)
}

async fn confirm(
    target: &Target,
    start: WorkspaceStart,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    if !console.is_terminal {
        return Err(CliError::Usage(
            "cannot prompt for confirmation: pass --yes to accept the price".to_owned(),
        ));
    }
    let plan = PlanChoice::new(start.0.contains_key("plan"));
    let request = serde_json::from_value::<LeaseRequest>(start.lease_request());
    // `order` is the lease request without its options.
    let mut order = request
        .map_err(|error| CliError::Usage(format!("cannot combine the options: {error}")))?
        .order;
    order.tenant.clone_from(&target.tenant);
    let quote: Quote = client.query("/v1/quotes", &plan.body(&order)).await?.body;
    quote::priced(&quote, &order).iter().for_each(|line| console.note(line));
    console
        .confirm(&format!("start {}?", target.name))?
        .then_some(())
        .ok_or(CliError::Declined)
}

fn warn(view: &VolumeView, console: &mut Console<'_>) {
    view.warnings
        .iter()
        .for_each(|warning| console.note(&format!("warning: {warning}")));
}

/// Returns the source and the path of each volume that a workspace mounts.
pub(super) fn volumes(view: &VolumeView) -> impl Iterator<Item = (&str, &str)> {
    let volumes = view
        .request
        .as_ref()
        .and_then(|request| request.0.get("job")?["volumes"].as_array());
    volumes
        .into_iter()
        .flatten()
        .filter_map(|volume| volume["source"].as_str().zip(volume["target"].as_str()))
}

/// Warns about volumes that a workspace mounts, but that a job started from a copy of the workspace does not.
pub(super) async fn warn_unmounted(
    order: &LeaseOrder,
    options: &LeaseOptions,
    client: &Client,
    console: &mut Console<'_>,
) {
    let Some(name) = options.from_workspace.clone() else {
        return;
    };
    let target = Target {
        name,
        tenant: order.tenant.clone(),
    };
    // Ignore errors here; submitting the job reports them.
    let Ok(view) = target.view(KIND, client).await else {
        return;
    };
    for (source, path) in volumes(&view).filter(|(_, path)| order.job.volumes.iter().all(|mount| mount.target != *path))
    {
        console.note(&format!(
            "warning: the job does not get the workspace's volume at {path}; pass --volume {source}:{path}"
        ));
    }
}

fn failure(exit_code: u8, reason: String) -> CliError {
    CliError::Daemon(DaemonError { reason, exit_code })
}

/// Returns a hint on how to clear the saved command that the workspace runs at every start, if it has one.
fn command_advice(target: &Target, view: &VolumeView) -> Option<String> {
    let command = view.request.as_ref()?.0.get("command")?.as_array()?;
    let words: Vec<_> = command.iter().filter_map(serde_json::Value::as_str).collect();
    (!words.is_empty()).then(|| {
        format!(
            "; every start runs `{}`, which `holdfast workspace start {} --reset command` drops",
            words.join(" "),
            target.words()
        )
    })
}

/// Submits a start request, waits until the workspace is running, and prints how to connect.
async fn launch(
    target: &Target,
    path: &str,
    body: &impl Serialize,
    flags: &StartFlags,
    mirror: Option<&MirrorFlags>,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let (name, mut interrupts) = (&target.name, Interrupts::listen());
    let started = async {
        let LeaseAccepted { lease, .. } = client.command(Method::POST, path, body).await?.body;
        if let Some(mirror) = mirror {
            mirror.apply(target, KIND, client, console).await?;
        }
        let is_settled = |view: &VolumeView| {
            let is_pending = matches!(
                view.state,
                VolumeState::Queued | VolumeState::Starting | VolumeState::Frozen
            );
            flags.detach || !is_pending || view.last_lease != Some(lease)
        };
        Ok::<_, CliError>((lease, wait::until(target, is_settled, client, console).await?))
    };
    let (id, view) = tokio::select! {
        started = started => started?,
        exit_code = interrupts.next() => {
            let advice = format!("`holdfast workspace stop {}` stops it", target.words());
            return Err(interrupted(exit_code, format!("{name} may still start and be billed; {advice}")));
        }
    };
    warn(&view, console);
    let Some(lease) = view
        .lease
        .as_ref()
        .filter(|lease| lease.id == id && lease.end_reason.is_none())
    else {
        let why = view.stopped_because.as_deref().unwrap_or("it was stopped");
        let text = format!("workspace {name} did not start ({why}); its files are kept; see `holdfast logs {id}`");
        let advice = command_advice(target, &view).unwrap_or_default();
        return Err(failure(code::LEASE_ENDED, format!("{text}{advice}")));
    };
    if flags.detach || console.json {
        return console.show(&view, |_, _| format!("workspace {name} is starting as {id}"));
    }
    console.print(&ready::summary(&view, lease, flags.length.is_some(), client).await)
}

/// Stops a workspace, and returns it once its files are saved, or cannot be.
pub(super) async fn stop_and_wait(
    target: &Target,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<VolumeView, CliError> {
    let done = client
        .command::<Applied>(Method::POST, &target.path(KIND, "/stop"), &())
        .await?;
    wait::saved(target, done.body.index, client, console).await
}

async fn stop(target: &Target, detach: bool, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let (name, before) = (&target.name, target.view(KIND, client).await?);
    if detach {
        client
            .command::<Applied>(Method::POST, &target.path(KIND, "/stop"), &())
            .await?;
        return console.show(&target.view(KIND, client).await?, |_, view| {
            format!("workspace {name} is {}", render::variant_name(&view.state))
        });
    }
    let view = stop_and_wait(target, client, console).await?;
    if let Some(why) = &view.unsaved {
        if view.node_lost {
            console.note(
                "Its newest files are saved when that node returns. A start before then uses the older, saved files",
            );
        } else if view.state == VolumeState::Unsaved {
            console.note(&format!(
                "If they do not fit on that node, run `holdfast workspace start {} --no-gpu` and delete some, or ask an operator",
                target.words()
            ));
        }
        return Err(failure(
            code::FAILED,
            format!("workspace {name} is no longer billed for its lease, but {why}"),
        ));
    }
    if let Some(lost) = view.rollback.as_ref().filter(|_| view.rollback != before.rollback) {
        let (at, age) = (
            render::timestamp(lost.files_from_ms, &console.zone),
            render::duration(view.as_of_ms.saturating_sub(lost.files_from_ms)),
        );
        let text = format!(
            "workspace {name} lost its newest files on node {}; the saved files are from {at} ({age} ago)",
            lost.node
        );
        return Err(failure(code::FAILED, text));
    }
    warn(&view, console);
    let saved = view
        .snapshot
        .as_ref()
        .map(|head| format!("; {} saved on {}", render::size(head.bytes), show::replicas(head)));
    console.show(&view, |_, view| match view.state {
        VolumeState::Stopped => format!("workspace {name} is stopped{}", saved.unwrap_or_default()),
        _ => format!("workspace {name} was stopped, and another request has started it again"),
    })
}

async fn rename(target: &Target, name: Name, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    wait::until(target, |view| !is_stopping(view), client, console).await?;
    let request = RenameOrder::new(name.clone());
    client
        .command::<Applied>(Method::POST, &target.path(KIND, "/rename"), &request)
        .await?;
    let (old, tenant) = (&target.name, target.tenant.clone());
    let view = Target { name, tenant }.view(KIND, client).await?;
    console.show(&view, |_, view| format!("workspace {old} renamed to {}", view.name))
}

/// Forks a workspace, or saves it as an image.
pub(super) async fn copy(
    args: CopyArgs,
    kind: VolumeKind,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let [source, copy] = [args.workspace, args.name].map(|name| Target {
        name,
        tenant: args.tenant.clone(),
    });
    let (verb, advice) = match kind {
        VolumeKind::Image => ("/save-image", format!("use it with --image {}", copy.name)),
        _ => (
            "/fork",
            format!("start it with `holdfast workspace start {}`", copy.words()),
        ),
    };
    let request = CopyOrder {
        name: copy.name.clone(),
        snapshot: args.snapshot,
    };
    client
        .command::<Applied>(Method::POST, &source.path(KIND, verb), &request)
        .await?;
    let (original, view) = tokio::try_join!(source.view(KIND, client), copy.view(kind, client))?;
    // The copy lacks whatever the original's snapshot lacks.
    warn(&original, console);
    for (volume, _) in volumes(&view).filter(|(source, _)| !source.starts_with('/')) {
        console.note(&format!(
            "It also mounts {volume}, which only one lease can write; `start --reset volume` drops it"
        ));
    }
    console.show(&view, |_, view| {
        format!(
            "{kind} {} created from {} ({}); {advice}",
            copy.name,
            source.name,
            render::size(view.bytes)
        )
    })
}
