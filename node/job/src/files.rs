//! Maps a workload's paths to the node's, and streams its files.

use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use holdfast_api::backend::{Archive, JobError};
use holdfast_base::error::chain;
use holdfast_executor::assignment::RunKey;
use holdfast_executor::enter;
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::supervisor::record::{self, CLAIM_FILE, WORK_DIR};
use holdfast_executor::supervisor::setup::{
    Container, LAYER_DIR, ROOT_MOUNT, STAGE, Setup, UPPER_DIR, WORKSPACE_MOUNT,
};
use holdfast_executor::supervisor::spec::Spec;
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::id::{LeaseId, TenantId};
use tokio::sync::mpsc;

use crate::context::{CACHES_DIR, PUBLIC_DIR, Parts};
use crate::tree::{self, Dir, normal};
use crate::{oci, upload};

const PIECE_BYTES: usize = 256 << 10;

/// The last run of a lease that was launched on this node.
pub(crate) fn last_run(parts: &Parts, lease: LeaseId) -> io::Result<RunKey> {
    let launched = |run: &RunKey| run.lease == lease && parts.directory(*run).join(CLAIM_FILE).exists();
    let absent = || io::Error::new(io::ErrorKind::NotFound, format!("{lease} has no files on its node"));
    parts.runs_on_disk().into_iter().rfind(launched).ok_or_else(absent)
}

/// The mount points of a container, each with the node's directory for it if its files may be copied.
fn roots_of(parts: &Parts, directory: &Path, container: &Container) -> Vec<(PathBuf, Option<PathBuf>)> {
    // An overlay is used through its mount while that exists. Afterwards only what the workload wrote is left.
    let overlay = |mount: &str, upper: PathBuf| {
        let mounted = enter::outside(directory, &Path::new(STAGE).join(mount)).ok();
        mounted.filter(|path| path.exists()).unwrap_or(upper)
    };
    let on_node = |source: PathBuf| {
        if source == Path::new(STAGE).join(WORKSPACE_MOUNT) {
            return Some(overlay(WORKSPACE_MOUNT, directory.join(WORK_DIR)));
        }
        // Not volumes: root would ignore their permissions.
        let is_own = source.starts_with(directory) || source.starts_with(parts.runs.join(CACHES_DIR));
        (is_own && !source.ends_with(PUBLIC_DIR) && !source.is_file()).then_some(source)
    };
    let path = |value: &serde_json::Value| PathBuf::from(value.as_str().unwrap_or_default());
    let mounts = container.config["mounts"].as_array().into_iter().flatten();
    let upper = directory.join(LAYER_DIR).join(UPPER_DIR);
    let image = upper.exists().then(|| ("/".into(), Some(overlay(ROOT_MOUNT, upper))));
    let mounts = mounts.map(|mount| (path(&mount["destination"]), on_node(path(&mount["source"]))));
    mounts.chain(image).collect()
}

/// Returns the directory of the node that holds one of a run's paths, and the rest of the path.
pub(crate) fn locate(parts: &Parts, run: RunKey, path: &str) -> io::Result<(Dir, PathBuf)> {
    let directory = parts.directory(run);
    let mut spec: Spec = record::read(&directory, record::SPEC_FILE)?.ok_or(io::ErrorKind::NotFound)?;
    let setup = Setup::load(&directory, &mut spec)?;
    let (cwd, owner, roots) = match &setup.container {
        Some(container) => {
            let config = &container.config;
            let uid = config["process"]["user"]["uid"]
                .as_u64()
                .and_then(|uid| uid.try_into().ok());
            let cwd = PathBuf::from(config["process"]["cwd"].as_str().unwrap_or_default());
            (
                cwd,
                container.extras()?.owner.or(uid),
                roots_of(parts, &directory, container),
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
            (
                cwd,
                None,
                roots.into_iter().map(|(seen, root)| (seen, Some(root))).collect(),
            )
        }
    };
    let wanted = normal(&cwd.join(path.strip_prefix("~/").unwrap_or(path)));
    let inside = roots
        .iter()
        .filter_map(|(seen, root): &(PathBuf, Option<PathBuf>)| Some((root, wanted.strip_prefix(normal(seen)).ok()?)));
    let innermost = inside.min_by_key(|(_, rest)| rest.as_os_str().len());
    let (root, rest) = innermost
        .and_then(|(root, rest)| Some((root.as_ref()?, rest)))
        .ok_or_else(|| {
            let copied = format!(
                "{}, /tmp, {}, {} and an image",
                oci::WORKSPACE,
                oci::CHECKPOINTS,
                oci::CACHE
            );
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
