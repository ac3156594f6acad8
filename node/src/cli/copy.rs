//! `holdfast cp`: files from or to a lease, as tar streams.

use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use holdfast_client::wire::job::{Control, CopyReport};
use holdfast_client::wire::lease::LeaseView;
use holdfast_client::{Client, segment};
use holdfast_job::tree::{Dir, top_name};
use holdfast_proto::id::LeaseId;
use serde_json::json;
use tokio::sync::mpsc;

use super::console::Console;
use super::error::{CliError, code};
use super::exec::{connect, pump, relay};
use super::interrupt::{Interrupts, interrupted};
use super::render;
use super::which::{self, Which};

pub(super) const HELP: &str = "\
One side is LEASE:PATH, relative to the workload's working directory. Directories are copied with all their contents, and \
symlinks as symlinks. A destination that is a directory, or ends in /, gets the source inside it; SOURCE/. copies only \
the contents. Files can be fetched for 24 hours after the lease ends, and those named by --output for 7 days.

Examples:
  holdfast cp lease-12:out/model.pt .
  holdfast cp config.yaml lease-12:";

/// Progress is shown at every 64 MiB.
const PROGRESS_SHIFT: u32 = 26;
/// Most differing paths that a message names; `--json` has more.
const NAMED_MAX: usize = 10;
/// More than the longest report after an archive.
const TRAILER_BYTES_MAX: u64 = 32 << 20;

/// What to copy where.
#[derive(Debug, Args)]
pub struct CopyArgs {
    /// A local path or LEASE:PATH.
    source: String,
    /// A local path or LEASE:PATH.
    destination: String,
    /// Use only this node. Without the flag, a download also takes what the other ranks wrote [default: 0].
    #[arg(long)]
    rank: Option<u32>,
}

/// As for scp, a colon after a slash is part of a local name.
fn remote(text: &str) -> Result<Option<(Which, &str)>, CliError> {
    let Some((lease, path)) = text.split_once(':').filter(|(lease, _)| !lease.contains('/')) else {
        return Ok(None);
    };
    let lease = which::parse(lease)
        .map_err(|why| CliError::Usage(format!("{why}; write a local name with a colon as ./{text}")))?;
    Ok(Some((lease, if path.is_empty() { "." } else { path })))
}

fn is_contents(source: &str) -> bool {
    source == "." || source.ends_with("/.") || source == "./"
}

pub(super) async fn copy(args: CopyArgs, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let CopyArgs {
        source,
        destination,
        rank,
    } = &args;
    let mut interrupts = Interrupts::listen();
    let copying = async {
        match (remote(source)?, remote(destination)?) {
            _ if source == "-" || destination == "-" => Err(CliError::Usage(
                "cp uses no standard stream; try `holdfast exec LEASE -- cat PATH`".to_owned(),
            )),
            (Some((lease, path)), None) => {
                let lease = lease.find(client).await?;
                let report = download(lease, *rank, path, destination, client, console).await?;
                if report.is_none() && rank.is_none() {
                    name_other_ranks(lease, client, console).await;
                }
                Ok(report)
            }
            (None, Some((lease, path))) => upload(
                source,
                lease.find(client).await?,
                rank.unwrap_or(0),
                path,
                client,
                console,
            )
            .await
            .map(|()| None),
            _ => Err(CliError::Usage(
                "exactly one side must be LEASE:PATH, such as lease-12:out/model.pt".to_owned(),
            )),
        }
    };
    let report = tokio::select! {
        copied = copying => copied?,
        code = interrupts.next() => return Err(interrupted(code, "the copy is incomplete; no file was left half written")),
    };
    let mut done = json!({ "source": source, "destination": destination });
    if let Some(report) = report {
        name_differing(&report, "the lowest rank's version", console);
        if report.incomplete {
            let told = format!("the copy is incomplete; {}", report.missing.join("; "));
            return Err(CliError::Interrupted {
                told,
                exit_code: code::UNAVAILABLE,
            });
        }
        report.missing.iter().for_each(|missing| console.tell(missing));
        done["ranks"] = json!(report);
    }
    console.show(&done, |_, _| String::new())
}

pub(super) fn name_differing(report: &CopyReport, taken: &str, console: &mut Console<'_>) {
    let named = &report.differing[..report.differing.len().min(NAMED_MAX)];
    let more = match report.differing_count.saturating_sub(named.len()) {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    if !named.is_empty() {
        console.tell(&format!(
            "several ranks wrote {}{more}; took {taken}, and --rank selects another",
            named.join(", ")
        ));
    }
}

/// Reads what follows a tar archive.
pub(super) fn read_report(rest: impl Read) -> io::Result<Option<CopyReport>> {
    let mut trailer = Vec::new();
    rest.take(TRAILER_BYTES_MAX).read_to_end(&mut trailer)?;
    Ok(CopyReport::from_trailer(&trailer))
}

/// A cluster below version 19 does not merge the files of a gang.
async fn name_other_ranks(lease: LeaseId, client: &Client, console: &mut Console<'_>) {
    let found = client.get::<LeaseView>(&format!("/v1/leases/{lease}")).await;
    let nodes = found.ok().map_or(0, |found| found.body.members.len());
    if nodes > 1 {
        console.tell(&format!(
            "copied the files of rank 0 only; {lease} has ranks 0 to {}, which --rank selects",
            nodes - 1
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
    let target = PathBuf::from(local);
    // The name comes from the command line, never from the archive.
    let (directory, top) = match target.is_dir() || local.ends_with('/') {
        true => (
            target.clone(),
            if is_contents(path) {
                ".".as_ref()
            } else {
                top_name(path.as_ref())
            }
            .to_owned(),
        ),
        false => (
            Path::new(".").join(target.parent().unwrap_or(&target)),
            top_name(&target).to_owned(),
        ),
    };
    let (mut reader, mut writer) = io::pipe().map_err(CliError::Io)?;
    let unpacking = tokio::task::spawn_blocking(move || {
        fs::create_dir_all(&directory)?;
        Dir::open(&directory, None)?.unpack(&mut reader, Some(&top), |_| Ok(()))?;
        read_report(reader)
    });
    let (mut received, mut local_failure) = (0_u64, false);
    let take = |piece: &[u8]| {
        let before = received >> PROGRESS_SHIFT;
        received += piece.len() as u64;
        if received >> PROGRESS_SHIFT > before && console.is_terminal && !console.json {
            write!(console.err, "\r\x1b[K{}\r", render::size(received))?;
        }
        writer.write_all(piece).inspect_err(|_| local_failure = true)
    };
    let ranks = rank.map_or("merge=true".to_owned(), |rank| format!("rank={rank}"));
    let url = format!("/v1/leases/{lease}/files?{ranks}&path={}", segment(path));
    let fetched = client.fetch(&url, take).await.map_err(CliError::from);
    console.progress("", 1, 1);
    drop(writer);
    let unpacked = unpacking
        .await
        .unwrap_or_else(|error| Err(error.into()))
        .map_err(CliError::at(&target));
    // Either failure causes the other; report the first.
    if local_failure {
        unpacked.and_then(|report| fetched.map(|()| report))
    } else {
        fetched.and(unpacked)
    }
}

async fn upload(
    local: &str,
    lease: LeaseId,
    rank: u32,
    path: &str,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let source = Path::new(local).canonicalize().map_err(CliError::at(local.as_ref()))?;
    let (top, path) = match is_contents(local) {
        true => (PathBuf::from("."), format!("{path}/")),
        false => (
            Path::new(local)
                .file_name()
                .map_or(top_name(&source), Path::new)
                .to_owned(),
            path.to_owned(),
        ),
    };
    let connection = connect(client, lease, rank, Control::Put(path), |text| console.tell(text)).await?;
    let ((reader, writer), (to, input)) = (io::pipe().map_err(CliError::Io)?, mpsc::channel(4));
    pump(reader, to);
    let packing = tokio::task::spawn_blocking(move || {
        Dir::open(source.parent().unwrap_or(&source), None)?.pack(
            source.file_name().unwrap_or_default().as_ref(),
            &top,
            writer,
        )
    });
    let sent = relay(connection, input, async |_| Ok(true)).await;
    match packing.await.unwrap_or_else(|error| Err(error.into())) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(CliError::Io(error)),
        _ => sent.map(drop),
    }
}
