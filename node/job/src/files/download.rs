//! Streams one rank's files or their listing, from its run or from its replicated outputs.

use std::io::{self, BufWriter, Read, Write};
use std::mem::ManuallyDrop;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_base::error::chain;
use holdfast_client::job_backend::listing::{ListingEntry, Selection, Version, short_hash};
use holdfast_client::job_backend::{Archive, JobError};
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::job::FileEntry;
use tokio::sync::mpsc;

use super::provenance::{Baseline, stored_version, version_of};
use super::{LINKS_MAX, Layers, last_run, view, walk};
use crate::admission::Work;
use crate::bucket::key_name;
use crate::context::JobContext;
use crate::tree::{self, Entry, Kind, normal};
use crate::{oci, upload};

const PIECE_BYTES: usize = 256 << 10;
/// Longest time that a walk keeps its output buffered. The peer waits only briefly for the head of the response.
const FLUSH_EVERY_MS: u64 = 500;

struct Pieces(mpsc::Sender<io::Result<Bytes>>);

impl Write for Pieces {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.0
            .blocking_send(Ok(Bytes::copy_from_slice(data)))
            .map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(data.len())
    }

    /// Begins the response, even if nothing has been written.
    fn flush(&mut self) -> io::Result<()> {
        self.0
            .blocking_send(Ok(Bytes::new()))
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// Streams what a blocking function writes of a lease or a volume. An error before its first byte is returned, and a later one breaks the stream.
pub(crate) async fn streamed(
    context: Arc<JobContext>,
    source: LeaseId,
    write: impl FnOnce(&JobContext, &mut dyn Write) -> io::Result<()> + Send + 'static,
) -> Result<Archive, JobError> {
    let (sender, mut receiver) = mpsc::channel(4);
    let client = sender.clone();
    let stream = move |context: &JobContext| {
        let mut out = BufWriter::with_capacity(PIECE_BYTES, Pieces(sender));
        let written = write(context, &mut out).and_then(|()| out.flush());
        if let (Err(error), (Pieces(sender), _)) = (written, out.into_parts()) {
            // The client may be gone.
            let _ = sender.blocking_send(Err(error));
        }
    };
    context.runtime.clone().spawn(async move {
        // A client that has gone no longer waits for a thread.
        tokio::select! {
            () = context.blocking(Work::Download(context.party_of(source)), stream) => {}
            () = client.closed() => {}
        }
    });
    let first = receiver.recv().await.transpose().map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => JobError::NotFound(error.to_string()),
        _ => JobError::Invalid(error.to_string()),
    })?;
    Ok(stream::iter(first.map(Ok))
        .chain(stream::poll_fn(move |cx| receiver.poll_recv(cx)))
        .try_filter(|piece| std::future::ready(!piece.is_empty()))
        .boxed())
}

/// The listed path of an entry below `top`.
fn listed_path(path: &Path, top: &Path) -> String {
    key_name(&path.components().skip(top.components().count()).collect::<PathBuf>())
}

fn is_selected(selection: &Selection, path: &Path, top: &Path) -> bool {
    match selection {
        Selection::Members(hashes) => hashes.contains(&short_hash(listed_path(path, top).as_bytes())),
        Selection::All | Selection::Listing => true,
    }
}

fn listing_line(entry: &Entry, top: &Path, version: Version) -> io::Result<Bytes> {
    let listed = ListingEntry {
        path: listed_path(&entry.path, top),
        is_directory: entry.kind == Kind::Directory,
        version,
    };
    Ok((serde_json::to_string(&listed)? + "\n").into())
}

fn append(out: &mut dyn Write, entry: &Entry, content: &mut dyn Read) -> io::Result<()> {
    // Dropping the builder would end the archive.
    tree::append(&mut *ManuallyDrop::new(tar::Builder::new(out)), entry, content)
}

fn finish(out: &mut dyn Write, selection: &Selection) -> io::Result<()> {
    match selection {
        Selection::All => tar::Builder::new(out).finish(),
        Selection::Listing | Selection::Members(_) => Ok(()),
    }
}

/// As for `cp -a`, `link/` and `link/.` mean the link's target, and `link` the link itself.
pub(crate) fn names_target(path: &str) -> bool {
    path.ends_with('/') || path.ends_with("/.")
}

/// Resolves the symlinks on the way to `path` among the entries of stored outputs.
pub(crate) fn resolve_stored(entries: &[FileEntry], path: &str) -> PathBuf {
    let stored_name = |path: &Path| {
        let absolute = normal(&Path::new(oci::WORKSPACE).join(path));
        absolute.strip_prefix(oci::WORKSPACE).unwrap_or(&absolute).to_owned()
    };
    let follow = |wanted: &PathBuf| {
        entries.iter().find_map(|entry| {
            let (target, link) = (entry.link.as_ref()?, Path::new(&entry.path));
            let rest = wanted.strip_prefix(link).ok();
            let rest = rest.filter(|rest| rest.file_name().is_some() || names_target(path))?;
            Some(stored_name(&link.parent()?.join(target).join(rest)))
        })
    };
    let steps = std::iter::successors(Some(stored_name(path.as_ref())), follow);
    steps.take(LINKS_MAX).last().unwrap_or_default()
}

pub(crate) async fn scratch(
    context: Arc<JobContext>,
    lease: LeaseId,
    path: String,
    selection: Selection,
) -> Result<Archive, JobError> {
    streamed(context, lease, move |context, out| {
        let (run, top) = (last_run(context, lease)?, tree::top_name(path.as_ref()));
        // A path that is an output is copied as it would be saved.
        let state = (context.state)();
        let mut outputs = state.job_of(lease).into_iter().flat_map(|job| &job.outputs);
        let is_output = outputs.any(|output| Path::new(&output.path) == Path::new(&path));
        drop(state);
        let view = view(context, run, Layers::All)?;
        let wanted = view.absolute(&path);
        let is_there = |target: &PathBuf| view.locate(run, target).is_ok_and(|(root, rest)| root.has(&rest));
        let target = (is_output || names_target(&path)).then(|| view.resolve(run, &wanted).filter(is_there));
        let in_parent = || {
            Some(
                view.resolve(run, wanted.parent()?)
                    .filter(is_there)?
                    .join(wanted.file_name()?),
            )
        };
        let target = target.flatten().or_else(in_parent);
        let source = target.as_deref().and_then(Path::to_str).unwrap_or(&path);
        let mut due_ms = 0;
        let mut flush_if_due = |out: &mut dyn Write| {
            let now_ms = context.clock.boot_ms();
            if now_ms < due_ms {
                return Ok(());
            }
            due_ms = now_ms + FLUSH_EVERY_MS;
            out.flush()
        };
        if matches!(selection, Selection::Listing) {
            let (root, rest) = view.locate(run, &view.absolute(source))?;
            match root.handle(&rest) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                // The walk reports it.
                Err(_) => {}
                Ok(_) => out.flush()?,
            }
            let baseline = Baseline::read(context, run, &path)?;
            return walk(context, run, Layers::All, source, top, &mut |entry, file| {
                if let Some(provenance) = baseline.provenance(&file.metadata()?) {
                    out.write_all(&listing_line(&entry, top, version_of(&entry, &file, provenance)?)?)?;
                }
                flush_if_due(out)
            });
        }
        walk(context, run, Layers::All, source, top, &mut |entry, file| {
            flush_if_due(out)?;
            match entry.kind {
                _ if !is_selected(&selection, &entry.path, top) => Ok(()),
                Kind::File(_) => append(out, &entry, &mut file.open()?),
                _ => append(out, &entry, &mut io::empty()),
            }
        })?;
        finish(out, &selection)
    })
    .await
}

pub(crate) async fn output(
    context: Arc<JobContext>,
    lease: LeaseId,
    tenant: TenantId,
    shard: Shard,
    path: String,
    selection: Selection,
) -> Result<Archive, JobError> {
    let bundle = context.engine.read_bundle(lease, &tenant, shard).await;
    let mut bundle =
        bundle.map_err(|error| JobError::Unavailable(format!("cannot read the outputs: {}", chain(&error))))?;
    let wanted = resolve_stored(&bundle.entries, &path);
    bundle.entries.retain(|entry| {
        Path::new(&entry.path).starts_with(&wanted) && is_selected(&selection, entry.path.as_ref(), &wanted)
    });
    if matches!(selection, Selection::Listing) {
        let line = move |stored: FileEntry| listing_line(&upload::entry_of(&stored), &wanted, stored_version(&stored));
        return Ok(stream::iter(bundle.entries).map(line).boxed());
    }
    if bundle.entries.is_empty() {
        return Err(JobError::NotFound(format!(
            "{path} is not among the outputs of {lease}"
        )));
    }
    streamed(context, lease, move |context, out| {
        upload::read(context, bundle, |mut entry, content| {
            let rest = entry.path.strip_prefix(&wanted).map_err(io::Error::other)?;
            entry.path = tree::top_name(path.as_ref())
                .components()
                .chain(rest.components())
                .collect();
            entry.mode &= 0o777;
            append(out, &entry, content)
        })?;
        finish(out, &selection)
    })
    .await
}
