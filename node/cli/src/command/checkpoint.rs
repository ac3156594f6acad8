//! `holdfast checkpoint list`, `commit`, `download` and `delete`.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use holdfast_base::duration;
use holdfast_base::interrupt::Interrupts;
use holdfast_client::Client;
use holdfast_client::wire::checkpoint::{CheckpointList, CheckpointView};
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::job::CopyReport;
use holdfast_proto::time::Span;
use reqwest::Method;
use serde_json::json;

use super::copy::{require_complete, save, warn_of_conflicts};
use super::error::CliError;
use super::interrupt::interrupted;
use super::render;
use super::show::ShowArgs;
use super::terminal::Console;

/// Subcommands of `holdfast checkpoint`.
#[derive(Debug, Subcommand)]
pub enum CheckpointCommand {
    /// Declare a directory complete and wait until it is replicated; run this inside the workload.
    Commit(CommitArgs),
    /// List a lease's checkpoints.
    #[command(alias = "ls")]
    List(ShowArgs),
    /// Download a checkpoint with all its shards.
    #[command(alias = "get")]
    Download(DownloadArgs),
    /// Delete the checkpoints of an ended lease.
    #[command(aliases = ["rm", "remove"])]
    Delete(DeleteArgs),
}

/// A directory to commit.
#[derive(Debug, Args)]
pub struct CommitArgs {
    /// Directory that holds the checkpoint; copied into HOLDFAST_CHECKPOINT_DIR first if it is elsewhere.
    pub directory: PathBuf,
    /// Return at once; the directory must then stay unchanged until it has been copied.
    #[arg(long)]
    pub no_wait: bool,
    /// Exit with code 75 if it is not replicated within this time.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, default_value = "10m", conflicts_with = "no_wait")]
    pub timeout: Span,
}

/// A checkpoint to download.
#[derive(Debug, Args)]
pub struct DownloadArgs {
    #[command(flatten)]
    of: ShowArgs,
    /// A new or empty directory [default: the lease ID].
    directory: Option<PathBuf>,
    /// Checkpoint ID from `holdfast checkpoint list` [default: the newest].
    #[arg(long)]
    id: Option<u64>,
    /// If several ranks wrote the same path, download this rank's version.
    #[arg(long, default_value_t = 0)]
    rank: u32,
    /// Also download the older training steps in the checkpoint, not only the newest one.
    #[arg(long)]
    all: bool,
}

/// Checkpoints to delete.
#[derive(Debug, Args)]
pub struct DeleteArgs {
    #[command(flatten)]
    of: ShowArgs,
    /// Delete only this checkpoint ID.
    #[arg(long)]
    id: Option<u64>,
}

pub(super) async fn list(args: ShowArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let lease = args.lease.find(client).await?;
    if super::array::is_array(lease, client).await? {
        return Err(CliError::NotTaken(format!(
            "{lease} is an array; select a task with --task"
        )));
    }
    let list: CheckpointList = client.get(&format!("/v1/leases/{lease}/checkpoints")).await?.body;
    if list.checkpoints.is_empty() {
        console.note(&format!("{lease} has no checkpoints"));
        return console.show(&list, |_, _| String::new());
    }
    console.show(&list, |console, list| {
        let rows = list.checkpoints.iter().map(
            |CheckpointView {
                 checkpoint,
                 replicas,
                 zones,
             }| {
                let contents = checkpoint.contents.as_deref();
                let captured = contents.and_then(|all| all.captured).unwrap_or(checkpoint.taken);
                vec![
                    checkpoint.id.to_string(),
                    checkpoint.step.to_string(),
                    checkpoint.name.clone(),
                    contents
                        .and_then(|all| all.source)
                        .map_or("-".to_owned(), |source| source.to_string()),
                    render::size(checkpoint.total_bytes()),
                    checkpoint.shards.len().to_string(),
                    replicas.to_string(),
                    zones.to_string(),
                    render::timestamp(checkpoint.taken.0, &console.zone),
                    render::timestamp(captured.0, &console.zone),
                ]
            },
        );
        render::table(
            console.width,
            &[
                "id",
                "number",
                "name",
                "source",
                "size",
                "shards",
                "replicas",
                "zones",
                "taken",
                "files as of",
            ],
            rows,
        )
    })?;
    if let Some(expires_ms) = list.expires_ms {
        console.note(&format!("kept until {}", render::timestamp(expires_ms, &console.zone)));
    }
    Ok(())
}

pub(super) async fn delete(args: DeleteArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let lease = args.of.lease.find(client).await?;
    let query = args.id.map(|id| format!("?id={id}")).unwrap_or_default();
    let done: Applied = client
        .command(
            Method::DELETE,
            &format!("/v1/leases/{lease}/checkpoints{query}"),
            &json!({}),
        )
        .await?
        .body;
    console.show(&done, |_, _| match args.id {
        Some(id) => format!("deleted checkpoint {id} of {lease}"),
        None => format!("deleted the checkpoints of {lease}"),
    })
}

/// Downloads a checkpoint. The files appear only once all of them have arrived.
pub(super) async fn download(args: DownloadArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let lease = args.of.lease.find(client).await?;
    let directory = args.directory.unwrap_or_else(|| lease.to_string().into());
    let (failed, name) = (CliError::at(&directory), directory.display());
    let list: CheckpointList = client.get(&format!("/v1/leases/{lease}/checkpoints")).await?.body;
    let found = list
        .checkpoints
        .into_iter()
        .map(|view| view.checkpoint)
        .find(|one| args.id.is_none_or(|id| id == one.id));
    let checkpoint = found
        .ok_or_else(|| CliError::NotTaken(format!("no such checkpoint; see `holdfast checkpoint list {lease}`")))?;
    if fs::create_dir_all(&directory)
        .and_then(|()| fs::read_dir(&directory))
        .map_err(&failed)?
        .next()
        .is_some()
    {
        return Err(CliError::Usage(format!(
            "{name} is not empty; name a new or empty directory"
        )));
    }
    let partial = tempfile::Builder::new()
        .prefix(".partial-")
        .tempdir_in(&directory)
        .map_err(&failed)?;
    let path = format!(
        "/v1/leases/{lease}/checkpoints/archive?id={}&rank={}&report=true{}",
        checkpoint.id,
        args.rank,
        if args.all { "&all=true" } else { "" }
    );
    let report = unpack(client, &path, partial.path(), checkpoint.bytes, console).await?;
    for entry in fs::read_dir(partial.path()).map_err(&failed)? {
        entry
            .and_then(|entry| fs::rename(entry.path(), directory.join(entry.file_name())))
            .map_err(&failed)?;
    }
    report.as_ref().map_or(Ok(()), require_complete)?;
    if !args.all {
        console.note("older steps that a known training framework saved are downloaded only with --all");
    }
    let mut done =
        json!({ "lease": lease, "id": checkpoint.id, "step": checkpoint.step, "directory": name.to_string() });
    if let Some(report) = report.filter(|report| report.differing_count > 0) {
        warn_of_conflicts(
            &report,
            &format!("the version that rank {} resumes with", args.rank),
            console,
        );
        done["ranks"] = json!(report);
    }
    console.show(&done, |_, _| {
        format!("downloaded {} of {lease} to {name}", checkpoint.name)
    })
}

async fn unpack(
    client: &Client,
    path: &str,
    into: &Path,
    bytes: u64,
    console: &mut Console<'_>,
) -> Result<Option<CopyReport>, CliError> {
    let (reader, mut writer) = io::pipe().map_err(CliError::Io)?;
    let target = into.to_owned();
    let unpacking = tokio::task::spawn_blocking(move || save(reader, &target, None));
    let (total_mib, mut received, mut local_failure) = ((bytes >> 20) as usize, 0, false);
    let on_chunk = |chunk: &[u8]| {
        let before = received >> 20;
        received += chunk.len();
        if received >> 20 > before && before < total_mib {
            console.progress("MiB", (received >> 20).min(total_mib), total_mib);
        }
        writer.write_all(chunk).inspect_err(|_| local_failure = true)
    };
    let mut interrupts = Interrupts::listen();
    let fetched = tokio::select! {
        fetched = client.fetch(path, on_chunk) => fetched.map_err(CliError::from),
        exit_code = interrupts.next() => Err(interrupted(exit_code, "nothing was downloaded")),
    };
    drop(writer);
    let unpacked = unpacking
        .await
        .unwrap_or_else(|error| Err(error.into()))
        .map_err(CliError::Io);
    // A failure of either the download or the unpacking fails the other; report the root cause.
    if local_failure {
        unpacked.and_then(|report| fetched.map(|()| report))
    } else {
        fetched.and(unpacked)
    }
}
