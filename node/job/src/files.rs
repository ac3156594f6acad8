//! Maps a workload's paths to the node's, and streams its files.

use std::io::{self, BufWriter, Write};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use holdfast_api::backend::{Archive, JobError};
use holdfast_base::error::chain;
use holdfast_executor::assignment::RunKey;
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::supervisor::record::{self, CLAIM_FILE, WORK_DIR};
use holdfast_executor::supervisor::setup::Setup;
use holdfast_executor::supervisor::spec::Spec;
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::id::{LeaseId, TenantId};
use tokio::sync::mpsc;

use crate::context::{CACHES_DIR, PUBLIC_DIR, Parts};
use crate::tree::{self, Dir};
use crate::{oci, upload};

const PIECE_BYTES: usize = 256 << 10;

/// The last run of a lease that was launched on this node.
pub(crate) fn last_run(parts: &Parts, lease: LeaseId) -> io::Result<RunKey> {
    let launched = |run: &RunKey| run.lease == lease && parts.directory(*run).join(CLAIM_FILE).exists();
    let absent = || io::Error::new(io::ErrorKind::NotFound, format!("{lease} has no files on its node"));
    parts.runs_on_disk().into_iter().rfind(launched).ok_or_else(absent)
}

/// Resolves `.` and `..` in an absolute path without looking at any disk.
fn normal(path: &Path) -> PathBuf {
    let mut normal = PathBuf::from("/");
    for part in path.components() {
        match part {
            Component::ParentDir => drop(normal.pop()),
            Component::Normal(name) => normal.push(name),
            _ => {}
        }
    }
    normal
}

/// Returns the directory of the node that holds one of a run's paths, and the rest of the path.
pub(crate) fn locate(parts: &Parts, run: RunKey, path: &str) -> io::Result<(Dir, PathBuf)> {
    let directory = parts.directory(run);
    let mut spec: Spec = record::read(&directory, record::SPEC_FILE)?.ok_or(io::ErrorKind::NotFound)?;
    let setup = Setup::load(&directory, &mut spec)?;
    let (cwd, owner, roots) = match &setup.container {
        Some(container) => {
            let (config, text) = (&container.config, |value: &serde_json::Value| {
                PathBuf::from(value.as_str().unwrap_or_default())
            });
            let mounts = config["mounts"]
                .as_array()
                .into_iter()
                .flatten()
                .map(|mount| (text(&mount["destination"]), text(&mount["source"])));
            // Not volumes: root would ignore their permissions.
            let is_own = |source: &Path| {
                (source.starts_with(&directory) || source.starts_with(parts.runs.join(CACHES_DIR)))
                    && !source.ends_with(PUBLIC_DIR)
                    && !source.is_file()
            };
            let uid = config["process"]["user"]["uid"]
                .as_u64()
                .and_then(|uid| uid.try_into().ok());
            (
                text(&config["process"]["cwd"]),
                uid,
                mounts.filter(|(_, source)| is_own(source)).collect(),
            )
        }
        None => {
            let (state, work) = ((parts.state)(), directory.join(WORK_DIR));
            let cwd = spec.cwd.clone().unwrap_or_else(|| work.clone());
            let mut roots = vec![(work.clone(), work)];
            // A trusted workload could read and write all of this itself.
            if state
                .leases
                .get(&run.lease)
                .is_some_and(|lease| state.sandbox_uid(&lease.requested.tenant).is_none())
            {
                roots.extend([("/".into(), "/".into()), (cwd.clone(), cwd.clone())]);
            }
            roots.extend(
                spec.env
                    .get("HOLDFAST_CHECKPOINT_PATH")
                    .map(|path| (cwd.join(path), directory.join(CHECKPOINTS_DIR))),
            );
            (cwd, None, roots)
        }
    };
    let wanted = normal(&cwd.join(path.strip_prefix("~/").unwrap_or(path)));
    let inside = roots
        .iter()
        .filter_map(|(seen, root): &(PathBuf, PathBuf)| Some((root, wanted.strip_prefix(normal(seen)).ok()?)));
    let (root, rest) = inside.min_by_key(|(_, rest)| rest.as_os_str().len()).ok_or_else(|| {
        let copied = format!("{}, /tmp, {} and {}", oci::WORKSPACE, oci::CHECKPOINTS, oci::CACHE);
        io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("{path}: only paths in {copied} can be copied"),
        )
    })?;
    let evicted = |_| {
        io::Error::new(
            io::ErrorKind::NotFound,
            format!("the files of {} were deleted to free disk space", run.lease),
        )
    };
    Ok((Dir::open(root, owner).map_err(evicted)?, rest.to_owned()))
}

struct Pieces(mpsc::Sender<io::Result<Bytes>>);

impl Write for Pieces {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.0
            .blocking_send(Ok(Bytes::copy_from_slice(data)))
            .map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Streams what a blocking function writes. An error before its first byte is returned, and a later one breaks the stream.
async fn streamed(
    parts: Arc<Parts>,
    write: impl FnOnce(&Parts, &mut dyn Write) -> io::Result<()> + Send + 'static,
) -> Result<Archive, JobError> {
    let (sender, mut receiver) = mpsc::channel(4);
    parts.runtime.clone().spawn_blocking(move || {
        let mut out = BufWriter::with_capacity(PIECE_BYTES, Pieces(sender));
        let written = write(&parts, &mut out).and_then(|()| out.flush());
        if let (Err(error), (Pieces(sender), _)) = (written, out.into_parts()) {
            // The client may be gone.
            let _ = sender.blocking_send(Err(error));
        }
    });
    let first = receiver.recv().await.transpose().map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => JobError::NotFound(error.to_string()),
        _ => JobError::Invalid(error.to_string()),
    })?;
    Ok(stream::iter(first.map(Ok))
        .chain(stream::poll_fn(move |context| receiver.poll_recv(context)))
        .boxed())
}

pub(crate) async fn scratch(parts: Arc<Parts>, lease: LeaseId, path: String) -> Result<Archive, JobError> {
    streamed(parts, move |parts, out| {
        let (root, rest) = locate(parts, last_run(parts, lease)?, &path)?;
        root.pack(&rest, tree::top_name(path.as_ref()), out)
    })
    .await
}

pub(crate) async fn output(
    parts: Arc<Parts>,
    lease: LeaseId,
    tenant: TenantId,
    shard: Shard,
    path: String,
) -> Result<Archive, JobError> {
    let bundle = parts.engine.read_bundle(lease, &tenant, shard).await;
    let mut bundle =
        bundle.map_err(|error| JobError::Unavailable(format!("cannot read the outputs: {}", chain(&error))))?;
    let wanted = normal(&Path::new(oci::WORKSPACE).join(&path));
    let wanted = wanted.strip_prefix(oci::WORKSPACE).unwrap_or(&wanted).to_owned();
    bundle
        .entries
        .retain(|entry| Path::new(&entry.path).starts_with(&wanted));
    if bundle.entries.is_empty() {
        return Err(JobError::NotFound(format!(
            "{path} is not among the outputs of {lease}"
        )));
    }
    streamed(parts, move |parts, out| {
        let mut archive = tar::Builder::new(out);
        upload::read(parts, bundle, |mut entry, content| {
            let rest = entry.path.strip_prefix(&wanted).map_err(io::Error::other)?;
            entry.path = tree::top_name(&wanted).components().chain(rest.components()).collect();
            tree::append(&mut archive, &entry, content)
        })?;
        archive.finish()
    })
    .await
}
