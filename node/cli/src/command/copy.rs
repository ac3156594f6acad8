//! `holdfast cp`: files from or to a lease, a volume or a workspace, as tar streams.

mod source;
mod stored;
mod tasks;

use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf, is_separator};

use clap::Args;
use holdfast_base::tree::{Dir, local_path, normal, top_name};
use holdfast_client::wire::job::{Control, CopyReport};
use holdfast_client::wire::lease::LeaseView;
use holdfast_client::wire::workspace::{VolumeState, VolumeView};
use holdfast_client::{Client, segment};
use holdfast_proto::id::{LeaseId, Name};
use holdfast_proto::volume::VolumeKind;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use self::source::Source;
use self::stored::StoredVolume;
use super::error::{CliError, code};
use super::exec::{connect, pump, relay};
use super::interrupt::{Interrupts, interrupted};
use super::job::typed_path;
use super::lease_ref::caller::{Caller, report_choice};
use super::lease_ref::{self, LeaseRef};
use super::terminal::Console;
use super::volume::Target;
use super::{array, render};

#[doc(hidden)]
pub const HELP: &str = "\
One side, or both, is LEASE:PATH, relative to the workload's working directory. Directories are copied with all their contents, and \
symlinks as symlinks. A destination that is a directory, or ends in /, gets the source inside it; SOURCE/. copies only \
the contents. Files can be fetched for 24 hours after the lease ends, and those named by --output for 7 days.

NAME:PATH also reaches a volume or a stopped workspace, unless an active lease has that name; your own come before colleagues', and @NAME:PATH never means a lease. \
A copy to one of them takes effect completely or not at all.

Between two of them, the files stream through this machine without touching its disk, and --rank, --snapshot and --task \
select the source. Wildcards in a remote path are not expanded.

From an array, each task's PATH becomes DESTINATION/INDEX. If any is missing, the rest is copied and the exit code is 69.

Examples:
  holdfast cp lease-12:out/model.pt .
  holdfast cp config.yaml lease-12:
  holdfast cp ./imagenet data:
  holdfast cp train:out dev:results";

/// Progress is shown at every 64 MiB.
const PROGRESS_SHIFT: u32 = 26;
/// Maximum differing paths named in a message; `--json` lists more.
const NAMED_MAX: usize = 10;
/// Upper bound on the size of the report that follows an archive.
const TRAILER_BYTES_MAX: u64 = 32 << 20;

/// Arguments of `holdfast cp`.
#[derive(Debug, Clone, Args)]
pub struct CopyArgs {
    /// A local path or NAME:PATH, for a lease, a volume or a workspace.
    source: String,
    /// A local path or NAME:PATH.
    destination: String,
    /// Use only this node. Without the flag, a download also takes what the other ranks wrote [default: 0].
    #[arg(long)]
    rank: Option<u32>,
    /// Copy from this snapshot of a volume or workspace [default: its current files].
    #[arg(long, value_name = "ID", conflicts_with = "rank")]
    snapshot: Option<u64>,
    /// The tenant of a volume or workspace, for an operator [default: the token's, or `default`].
    #[arg(long, conflicts_with = "rank")]
    tenant: Option<Name>,
    /// Select one task of an array; the same as NAME_INDEX.
    #[arg(long, value_name = "INDEX", conflicts_with_all = ["snapshot", "tenant"])]
    task: Option<u32>,
}

/// The side of a copy that is in the cluster.
enum Remote {
    Lease(LeaseId),
    /// An array and its number of tasks.
    Array((LeaseId, u32)),
    /// A volume, or a workspace's saved files.
    Stored(Box<StoredVolume>),
}

/// Splits `NAME:PATH`, or returns `None` for a local path. As in scp, a colon after a slash is part of a local name.
fn remote(text: &str) -> Result<Option<(&str, String)>, CliError> {
    // `C:\data` is absolute only on Windows.
    let is_remote = |(name, _): &(&str, &str)| !name.contains(is_separator) && !Path::new(text).is_absolute();
    let Some((name, path)) = text.split_once(':').filter(is_remote) else {
        return Ok(None);
    };
    let checked = match name.strip_prefix('@') {
        Some(name) => name.parse::<Name>().map(drop).map_err(|error| error.to_string()),
        None => lease_ref::parse(name).map(drop),
    };
    checked.map_err(|why| CliError::Usage(format!("{why}; write a local name with a colon as ./{text}")))?;
    Ok(Some((name, typed_path(if path.is_empty() { "." } else { path }))))
}

impl CopyArgs {
    /// Resolves a name to an active lease, or else a volume or workspace, or else an ended lease.
    async fn find(&self, name: &str, client: &Client) -> Result<Remote, CliError> {
        if let Some(index) = self.task {
            let array = lease_ref::parse(name).map_err(CliError::Usage)?;
            return array
                .task(index)
                .map_err(CliError::LeaseUnknown)?
                .find(client)
                .await
                .map(Remote::Lease);
        }
        let stored = async |name: Name| {
            StoredVolume::find(
                Target {
                    name,
                    tenant: self.tenant.clone(),
                },
                client,
            )
            .await
        };
        let is_snapshot = name.starts_with('@') || self.snapshot.is_some();
        if is_snapshot && self.rank.is_some() {
            return Err(CliError::Usage("--rank applies only to a lease".to_owned()));
        }
        let found = if is_snapshot || (self.tenant.is_some() && name.parse::<LeaseId>().is_err()) {
            let name = name.trim_start_matches('@');
            let unknown = || {
                CliError::LeaseUnknown(format!(
                    "no volume or workspace named {name}; see `holdfast volume list`"
                ))
            };
            let found = stored(name.parse().map_err(|_| unknown())?).await?;
            let found = found.ok_or_else(unknown)?;
            let (view, caller) = (&found.view, Caller::of(client).await?);
            caller.chose(&view.name, format_args!("a {}", view.kind), &view.owner);
            found
        } else {
            let lease = lease_ref::parse(name).map_err(CliError::Usage)?;
            match &lease {
                LeaseRef::Label(label)
                    if self.rank.is_none()
                        && lease.as_task().is_none()
                        && let Some(found) = stored(label.clone()).await?
                        && prefers_stored(&found.view, client).await? =>
                {
                    found
                }
                _ => {
                    let id = lease.find(client).await?;
                    let array = array::lookup(id, client).await?.and_then(|view| view.array);
                    return Ok(array.map_or(Remote::Lease(id), |array| Remote::Array((id, array.progress.tasks))));
                }
            }
        };
        let workspace_lease = found
            .view
            .lease
            .as_ref()
            .filter(|lease| found.view.kind == VolumeKind::Workspace && lease.end_reason.is_none() && !is_snapshot);
        Ok(workspace_lease
            .filter(|_| found.view.state != VolumeState::Queued)
            .map(|lease| lease.id)
            .map_or_else(|| Remote::Stored(Box::new(found)), Remote::Lease))
    }
}

/// Whether a name means this volume or workspace, and not a lease that has it too.
async fn prefers_stored(stored: &VolumeView, client: &Client) -> Result<bool, CliError> {
    let (caller, name) = (Caller::of(client).await?, &stored.name);
    let is_own = caller.owns(&stored.owner);
    let leases = caller.leases(name, None, is_own, client).await?;
    let wins = |lease: &&LeaseView| {
        (caller.owns(&lease.owner) && !is_own) || (lease.status != "ended" && stored.state != VolumeState::Queued)
    };
    let lease = leases.iter().find(wins);
    match lease {
        None => caller.chose(name, format_args!("a {}", stored.kind), &stored.owner),
        Some(lease) if Some(lease.id) != stored.last_lease || stored.kind == VolumeKind::Volume => {
            report_choice(
                name,
                format_args!("{}; write @{name}: for the {}", lease.id, stored.kind),
            );
        }
        Some(_) => {}
    }
    Ok(lease.is_none())
}

/// Whether a path selects a directory's contents rather than the directory itself.
fn is_contents(source: &str) -> bool {
    let ends_in_dot = source
        .strip_suffix('.')
        .is_some_and(|rest| rest.ends_with(is_separator));
    ends_in_dot || source.strip_suffix(is_separator).unwrap_or(source) == "."
}

pub(super) async fn copy(args: CopyArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let (source, destination, rank, snapshot) = (&args.source, &args.destination, &args.rank, &args.snapshot);
    let mut done = json!({ "source": source, "destination": destination });
    let mut interrupts = Interrupts::listen();
    let copying = async {
        match (remote(source)?, remote(destination)?) {
            _ if source == "-" || destination == "-" => Err(CliError::Usage(
                "cp uses no standard stream; try `holdfast exec LEASE -- cat PATH`".to_owned(),
            )),
            (Some((name, path)), None) => match args.find(name, client).await? {
                Remote::Lease(lease) => {
                    let report = download(lease, *rank, &path, destination, client, console).await?;
                    if let Ok(view) = client.get::<LeaseView>(&format!("/v1/leases/{lease}")).await {
                        warn_of_shared_volumes(&view.body, &path, console);
                        if report.is_none() && rank.is_none() {
                            warn_of_skipped_ranks(&view.body, console);
                        }
                    }
                    Ok(report)
                }
                Remote::Array(array) => {
                    done["tasks"] = tasks::download(array, &path, &args, client, console).await?;
                    Ok(None)
                }
                Remote::Stored(stored) => {
                    let warnings = stored.download(&path, *snapshot, destination, client, console).await?;
                    warnings
                        .iter()
                        .for_each(|warning| console.note(&format!("warning: {warning}")));
                    done["warnings"] = json!(warnings);
                    Ok(None)
                }
            },
            (None, Some(_)) if snapshot.is_some() => {
                Err(CliError::Usage("--snapshot applies only to a download".to_owned()))
            }
            (None, Some((name, path))) => {
                let to = args.find(name, client).await?;
                let source = Source::local(source, &path)?;
                send(source, (name, to), rank.unwrap_or(0), client, console).await
            }
            (Some(from), Some(to)) => between(&args, from, to, client, console).await,
            (None, None) => Err(CliError::Usage(
                "at least one side must be LEASE:PATH or VOLUME:PATH, such as lease-12:out/model.pt".to_owned(),
            )),
        }
    };
    let report = tokio::select! {
        copied = copying => copied?,
        code = interrupts.next() => return Err(interrupted(code, "the copy is incomplete; no file was left half written")),
    };
    if let Some(report) = report {
        warn_of_conflicts(&report, "the lowest rank's version", console);
        require_complete(&report)?;
        report.missing.iter().for_each(|missing| console.note(missing));
        done["ranks"] = json!(report);
    }
    console.show(&done, |_, _| String::new())
}

pub(super) fn warn_of_conflicts(report: &CopyReport, chosen_version: &str, console: &mut Console<'_>) {
    let named = &report.differing[..report.differing.len().min(NAMED_MAX)];
    let more = match report.differing_count.saturating_sub(named.len()) {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    if !named.is_empty() {
        console.note(&format!(
            "several ranks wrote {}{more}; took {chosen_version}, and --rank selects another",
            named.join(", ")
        ));
    }
}

/// Unpacks an archive, with its top-level entry renamed to `top` if given. Returns the report that follows it, with the entries
/// that this disk cannot hold added to what is missing.
pub(super) fn save(mut archive: impl Read, directory: &Path, top: Option<&Path>) -> io::Result<Option<CopyReport>> {
    fs::create_dir_all(directory)?;
    let mut omitted = Dir::open(directory, None)?.download(&mut archive, top)?;
    let mut trailer = Vec::new();
    archive.take(TRAILER_BYTES_MAX).read_to_end(&mut trailer)?;
    let mut report = CopyReport::from_trailer(&trailer);
    if !omitted.is_empty() {
        let (report, more) = (
            report.get_or_insert_default(),
            omitted.split_off(NAMED_MAX.min(omitted.len())).len(),
        );
        report.missing.extend(omitted);
        report
            .missing
            .extend((more > 0).then(|| format!("{more} more were not copied")));
        report.incomplete = true;
    }
    Ok(report)
}

/// Fails with exit code 69 if the copy lacks something that may still exist.
pub(super) fn require_complete(report: &CopyReport) -> Result<(), CliError> {
    match report.incomplete {
        true => Err(interrupted(
            code::UNAVAILABLE,
            format!("the copy is incomplete; {}", report.missing.join("; ")),
        )),
        false => Ok(()),
    }
}

/// Warns that only rank 0 was copied: below cluster version 19, the files of a gang are not merged.
fn warn_of_skipped_ranks(view: &LeaseView, console: &mut Console<'_>) {
    let (lease, nodes) = (view.id, view.members.len());
    if nodes > 1 {
        console.note(&format!(
            "copied the files of rank 0 only; {lease} has ranks 0 to {}, which --rank selects",
            nodes - 1
        ));
    }
}

/// Names the shared volumes that are mounted below a copied path, since a copy from a lease leaves them out.
fn warn_of_shared_volumes(view: &LeaseView, path: &str, console: &mut Console<'_>) {
    let (copied, shared) = (Path::new("/workspace").join(path), view.mounts.iter());
    for mount in shared.filter(|mount| mount.access.is_some() && Path::new(&mount.target).starts_with(&copied)) {
        let (target, name) = (&mount.target, &mount.name);
        console.note(&format!(
            "warning: the copy lacks {target}, which is a shared volume; copy it from @{name}:"
        ));
    }
}

pub(super) async fn download(
    lease: LeaseId,
    rank: Option<u32>,
    path: &str,
    local: &str,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<Option<CopyReport>, CliError> {
    receive(&files_url(lease, rank, path), path, local, client, console).await
}

fn files_url(lease: LeaseId, rank: Option<u32>, path: &str) -> String {
    let ranks = rank.map_or("merge=true".to_owned(), |rank| format!("rank={rank}"));
    format!("/v1/leases/{lease}/files?{ranks}&path={}", segment(path))
}

/// Unpacks the archive of the remote `path`.
async fn receive(
    url: &str,
    path: &str,
    local: &str,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<Option<CopyReport>, CliError> {
    let target = PathBuf::from(local);
    // The name comes from the command line, never from the archive.
    let (directory, top) = match target.is_dir() || local.ends_with(is_separator) {
        true => (
            target.clone(),
            match is_contents(path) {
                true => ".".into(),
                false => top_name(&local_path(path.as_bytes())).to_owned(),
            },
        ),
        false => (
            Path::new(".").join(target.parent().unwrap_or(&target)),
            top_name(&target).to_owned(),
        ),
    };
    let write = move |reader: io::PipeReader| save(reader, &directory, Some(&top));
    let mut received = 0_u64;
    let progress = |chunk: &[u8]| {
        let before = received >> PROGRESS_SHIFT;
        received += chunk.len() as u64;
        if received >> PROGRESS_SHIFT > before && console.is_terminal && !console.json {
            write!(console.err, "\r\x1b[K{}\r", render::size(received))?;
        }
        Ok(())
    };
    let report = unpack(url, &target, write, client, progress).await;
    // Erase the progress line.
    console.progress("", 1, 1);
    report
}

/// Downloads an archive, while `write` unpacks it to `target` on another thread.
async fn unpack(
    url: &str,
    target: &Path,
    write: impl FnOnce(io::PipeReader) -> io::Result<Option<CopyReport>> + Send + 'static,
    client: &Client,
    mut progress: impl FnMut(&[u8]) -> io::Result<()>,
) -> Result<Option<CopyReport>, CliError> {
    let (reader, mut writer) = io::pipe().map_err(CliError::Io)?;
    let unpacking = tokio::task::spawn_blocking(move || write(reader));
    let mut local_failure = false;
    let on_chunk = |chunk: &[u8]| {
        progress(chunk)?;
        writer.write_all(chunk).inspect_err(|_| local_failure = true)
    };
    let fetched = client.fetch(url, on_chunk).await.map_err(CliError::from);
    drop(writer);
    let unpacked = unpacking
        .await
        .unwrap_or_else(|error| Err(error.into()))
        .map_err(CliError::at(target));
    // A failure of either the download or the unpacking fails the other; report the root cause.
    if local_failure {
        unpacked.and_then(|report| fetched.map(|()| report))
    } else {
        fetched.and(unpacked)
    }
}

/// Streams a download into an upload. Only `--tenant` applies to the destination too.
async fn between(
    args: &CopyArgs,
    (from_name, from_path): (&str, String),
    (to_name, to_path): (&str, String),
    client: &Client,
    console: &mut Console<'_>,
) -> Result<Option<CopyReport>, CliError> {
    let to_args = CopyArgs {
        rank: None,
        snapshot: None,
        task: None,
        ..args.clone()
    };
    let (from, to) = (
        args.find(from_name, client).await?,
        to_args.find(to_name, client).await?,
    );
    let url = match from {
        // A snapshot does not change while it is read, but a lease's copy would be copied again.
        Remote::Lease(lease)
            if matches!(to, Remote::Lease(other) if other == lease) && lands_in_source(&from_path, &to_path) =>
        {
            return Err(CliError::Usage(format!("cannot copy {} into itself", args.source)));
        }
        Remote::Lease(lease) => files_url(lease, args.rank, &from_path),
        Remote::Array(_) => {
            return Err(CliError::Usage(format!(
                "{from_name} is an array; select a task with --task"
            )));
        }
        Remote::Stored(stored) => {
            let (url, warnings) = stored.files_url(&from_path, args.snapshot, client, console).await?;
            warnings
                .iter()
                .for_each(|warning| console.note(&format!("warning: {warning}")));
            url
        }
    };
    let source = Source::remote(console.client()?, url, &from_path, &to_path);
    send(source, (to_name, to), 0, client, console).await
}

/// Whether a copy within one lease would write to its source: at the destination, or inside it if it is the source's parent.
fn lands_in_source(from: &str, to: &str) -> bool {
    let (source, destination) = (in_workspace(from.as_ref()), in_workspace(to.as_ref()));
    let is_renamed = is_contents(from) || Path::new(from).file_name().is_none();
    destination.starts_with(&source) || (!is_renamed && source.parent() == Some(destination.as_path()))
}

/// Returns the absolute form of a path that is relative to `/workspace`.
fn in_workspace(path: &Path) -> PathBuf {
    normal(&Path::new("/workspace").join(path.strip_prefix("~").unwrap_or(path)))
}

/// Uploads a source, and returns what a remote one lacks.
async fn send(
    source: Source,
    (name, to): (&str, Remote),
    rank: u32,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<Option<CopyReport>, CliError> {
    let lease = match to {
        Remote::Lease(lease) => lease,
        Remote::Array(_) => {
            return Err(CliError::Usage(format!(
                "{name} is an array; select a task with --task"
            )));
        }
        Remote::Stored(stored) => return stored.upload(source, client, console).await,
    };
    let connection = connect(client, lease, rank, Control::Put(source.destination.clone()), |text| {
        console.note(text)
    })
    .await?;
    let ((reader, writer), (to, input)) = (io::pipe().map_err(CliError::Io)?, mpsc::channel(4));
    pump(reader, to);
    let packing = tokio::task::spawn_blocking(move || source.pack(writer));
    first_error(packing, relay(connection, input, async |_| Ok(true)).await).await
}

/// Returns the root cause of a failed upload. A failure of either packing or sending fails the other.
async fn first_error(
    packing: JoinHandle<Result<Option<CopyReport>, CliError>>,
    sent: Result<u8, CliError>,
) -> Result<Option<CopyReport>, CliError> {
    match packing.await.unwrap_or_else(|error| Err(CliError::Io(error.into()))) {
        Err(CliError::Io(error)) if error.kind() == io::ErrorKind::BrokenPipe => sent.map(|_| None),
        packed => packed.and_then(|report| sent.map(|_| report)),
    }
}

#[cfg(test)]
mod tests {
    use super::lands_in_source;

    #[test]
    fn a_copy_onto_or_into_its_source_is_found_in_any_spelling() {
        for from in ["out", "out/", "./out", "~/out", "/workspace/out", "a/../out"] {
            for to in [".", "~/", "/workspace", "/workspace/", "out/..", "out", "~/out/again"] {
                assert!(lands_in_source(from, to), "{from} to {to}");
            }
            for to in ["out2", "backup/", "/tmp"] {
                assert!(!lands_in_source(from, to), "{from} to {to}");
            }
        }
        assert!(lands_in_source("a/b", "a") && lands_in_source(".", "a") && lands_in_source("out/.", "out"));
        assert!(!lands_in_source("a/b", ".") && !lands_in_source("out/.", "."));
    }
}
