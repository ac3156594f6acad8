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
use crate::tree::{self, Dir, Entry, Visit, normal};
use crate::{oci, upload};

const PIECE_BYTES: usize = 256 << 10;
/// Most symlinks in one path, as in Linux.
const LINKS_MAX: usize = 40;

/// The last run of a lease that was launched on this node.
pub(crate) fn last_run(parts: &Parts, lease: LeaseId) -> io::Result<RunKey> {
    let launched = |run: &RunKey| run.lease == lease && parts.directory(*run).join(CLAIM_FILE).exists();
    let absent = || io::Error::new(io::ErrorKind::NotFound, format!("{lease} has no files on its node"));
    parts.runs_on_disk().into_iter().rfind(launched).ok_or_else(absent)
}

/// A directory of the node whose own path the workload cannot change, and a path below it, which it can.
type Place = (PathBuf, PathBuf);

/// Which files of an image's overlay a view has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Layers {
    /// The image's too, while the workload runs.
    All,
    /// Only what the workload was given or has written.
    Written,
}

/// A run's files as its workload sees them.
struct View {
    cwd: PathBuf,
    owner: Option<u32>,
    /// Each mount point, with its place on the node if its files may be copied.
    roots: Vec<(PathBuf, Option<Place>)>,
    /// The mount points of inputs outside `/workspace`.
    inputs: Vec<PathBuf>,
    /// The root of its image, until that is evicted.
    image: Option<Dir>,
}

fn whole(directory: PathBuf) -> Place {
    (directory, PathBuf::new())
}

fn roots_of(parts: &Parts, directory: &Path, container: &Container, layers: Layers) -> Vec<(PathBuf, Option<Place>)> {
    // An overlay is used through its mount while that exists. Afterwards only what the workload wrote is left.
    let overlay = |mount: &str, upper: PathBuf| {
        let mounted = enter::outside(directory, &Path::new(STAGE).join(mount)).ok();
        mounted
            .filter(|path| layers == Layers::All && path.exists())
            .unwrap_or(upper)
    };
    let on_node = |source: PathBuf| {
        let work = directory.join(WORK_DIR);
        if source == Path::new(STAGE).join(WORKSPACE_MOUNT) {
            return Some(whole(overlay(WORKSPACE_MOUNT, work)));
        }
        // Through /workspace, the workload can put a symlink where an input was.
        if let Ok(input) = source.strip_prefix(&work) {
            return Some((work, input.to_owned()));
        }
        // Not volumes: root would ignore their permissions.
        let is_own = source.starts_with(directory) || source.starts_with(parts.runs.join(CACHES_DIR));
        (is_own && !source.ends_with(PUBLIC_DIR) && !source.is_file()).then(|| whole(source))
    };
    let path = |value: &serde_json::Value| PathBuf::from(value.as_str().unwrap_or_default());
    let mounts = container.config["mounts"].as_array().into_iter().flatten();
    let upper = directory.join(LAYER_DIR).join(UPPER_DIR);
    // A release without writable layers made none. A layer that was deleted is reported when it is opened.
    let image = (upper.exists() || (container.image.is_some() && !directory.join(WORK_DIR).exists()))
        .then(|| ("/".into(), Some(whole(overlay(ROOT_MOUNT, upper)))));
    let mounts = mounts.map(|mount| (path(&mount["destination"]), on_node(path(&mount["source"]))));
    mounts.chain(image).collect()
}

fn view(parts: &Parts, run: RunKey, layers: Layers) -> io::Result<View> {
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
                roots_of(parts, &directory, container, layers),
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
                roots
                    .into_iter()
                    .map(|(seen, root)| (seen, Some(whole(root))))
                    .collect(),
            )
        }
    };
    let work = directory.join(WORK_DIR);
    let is_input = |(seen, place): &&(PathBuf, Option<Place>)| {
        setup.container.is_some() && seen != oci::WORKSPACE && place.as_ref().is_some_and(|(root, _)| *root == work)
    };
    let inputs = roots.iter().filter(is_input).map(|(seen, _)| normal(seen)).collect();
    Ok(View {
        cwd,
        owner,
        roots,
        inputs,
        image: setup
            .container
            .and_then(|container| Dir::open(&container.image?, None).ok()),
    })
}

impl View {
    fn absolute(&self, path: &str) -> PathBuf {
        normal(&self.cwd.join(path.strip_prefix("~/").unwrap_or(path)))
    }

    /// Returns a path without symlinks, the workload's or else the image's. Each target is a path of the workload's again, so none
    /// leads to the host. `None` for a loop, or for a place that cannot be copied.
    fn resolve(&self, run: RunKey, path: &Path) -> Option<PathBuf> {
        let target_of = |link: &Path| {
            let written = self.locate(run, link).ok().filter(|(root, rest)| root.has(rest));
            match (written, &self.image) {
                (Some((root, rest)), _) => root.read_link(&rest),
                (None, image) => image.as_ref()?.read_link(link.strip_prefix("/").ok()?),
            }
        };
        let mut path = path.to_owned();
        for _ in 0..LINKS_MAX {
            let ancestors: Vec<_> = path.ancestors().collect();
            let Some((link, target)) = ancestors
                .into_iter()
                .rev()
                .find_map(|link| Some((link, target_of(link)?)))
            else {
                return self.locate(run, &path).is_ok().then_some(path);
            };
            path = normal(&link.parent()?.join(target).join(path.strip_prefix(link).ok()?));
        }
        None
    }

    fn locate(&self, run: RunKey, wanted: &Path) -> io::Result<(Dir, PathBuf)> {
        let inside = self
            .roots
            .iter()
            .filter_map(|(seen, place)| Some((place, wanted.strip_prefix(normal(seen)).ok()?)));
        let innermost = inside.min_by_key(|(_, rest)| rest.as_os_str().len());
        let Some((Some((root, below)), rest)) = innermost else {
            let (path, copied) = (
                wanted.display(),
                [oci::WORKSPACE, "/tmp", oci::CHECKPOINTS, oci::CACHE].join(", "),
            );
            let text = format!("{path}: only paths in {copied} and an image can be copied");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        };
        let evicted = |_| {
            let text = format!(
                "the files of {} were deleted to free disk space, or by `holdfast storage delete`",
                run.lease
            );
            io::Error::new(io::ErrorKind::NotFound, text)
        };
        let root = Dir::open(root, self.owner).map_err(evicted)?;
        Ok((root, below.components().chain(rest.components()).collect()))
    }
}

/// Returns the directory of the node that holds one of a run's paths, and the rest of the path.
pub(crate) fn locate(parts: &Parts, run: RunKey, path: &str) -> io::Result<(Dir, PathBuf)> {
    let view = view(parts, run, Layers::All)?;
    view.locate(run, &view.absolute(path))
}

/// Returns where an output was written: in the working directory, then in `/workspace` if an image has another `WORKDIR`. An input
/// is one file in both. Symlinks on the way are followed as the workload would.
pub(crate) fn places_of(parts: &Parts, run: RunKey, output: &str) -> io::Result<Vec<String>> {
    let view = view(parts, run, Layers::Written)?;
    let (own, other) = (view.absolute(output), normal(&Path::new(oci::WORKSPACE).join(output)));
    let is_input = view.inputs.iter().any(|input| own.starts_with(input));
    let has_both = own != other && !is_input && view.roots.iter().any(|(seen, _)| seen == oci::WORKSPACE);
    let exists = |path: &PathBuf| {
        let stop: &mut Visit<'_> = &mut |_, _| Err(io::ErrorKind::Interrupted.into());
        let walked = view
            .locate(run, path)
            .and_then(|(root, rest)| root.walk(&rest, "".as_ref(), stop));
        !walked.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    };
    // A symlink that leads nowhere is saved as such.
    let found = |path: PathBuf| view.resolve(run, &path).filter(exists).or(Some(path).filter(exists));
    let mut places: Vec<_> = [own]
        .into_iter()
        .chain(has_both.then_some(other))
        .filter_map(found)
        .collect();
    places.dedup();
    Ok(places.iter().map(|path| path.to_string_lossy().into_owned()).collect())
}

/// Returns a file that a run's image has below a path, and that is not among those that the workload has written.
pub(crate) fn left_in_image(parts: &Parts, run: RunKey, path: &str) -> Option<PathBuf> {
    let (view, mut found) = (view(parts, run, Layers::Written).ok()?, None);
    let top = view.absolute(path);
    let is_written = |path: &Path| view.locate(run, path).is_ok_and(|(root, rest)| root.has(&rest));
    // The first one ends the walk. So does a path that the image lacks.
    let _ = view.image.as_ref()?.walk(
        top.strip_prefix("/").ok()?,
        top.strip_prefix("/").ok()?,
        &mut |entry, _| {
            let path = Path::new("/").join(entry.path);
            if !matches!(entry.kind, tree::Kind::File(1..)) || is_written(&path) {
                return Ok(());
            }
            found = Some(path);
            Err(io::ErrorKind::Interrupted.into())
        },
    );
    found
}

/// As [`Dir::walk`] for one of a run's paths, with the inputs and the checkpoint directory that are mounted below it.
pub(crate) fn walk(
    parts: &Parts,
    run: RunKey,
    layers: Layers,
    path: &str,
    shown: &Path,
    visit: &mut Visit<'_>,
) -> io::Result<()> {
    let view = view(parts, run, layers)?;
    let top = view.absolute(path);
    let protected = Some(whole(parts.directory(run).join(CHECKPOINTS_DIR)));
    let checkpoints = view
        .roots
        .iter()
        .find(|(seen, place)| *place == protected && seen != oci::CHECKPOINTS);
    let checkpoints = checkpoints.map(|(seen, _)| normal(seen));
    let mut mounts: Vec<_> = view
        .inputs
        .iter()
        .chain(&checkpoints)
        .filter(|input| input.starts_with(&top))
        .chain([&top])
        .collect();
    mounts.sort_unstable();
    mounts.dedup();
    let named = |mount: &Path| {
        shown
            .components()
            .chain(mount.components().skip(top.components().count()))
            .collect()
    };
    let names: Vec<PathBuf> = mounts.iter().map(|mount| named(mount)).collect();
    for (index, mount) in mounts.iter().enumerate() {
        let (root, rest) = view.locate(run, mount)?;
        // Parents sort first, so whatever is mounted on this tree comes later.
        let is_covered = |entry: &Entry| names[index + 1..].iter().any(|name| entry.path.starts_with(name));
        let walked = root.walk(&rest, &names[index], &mut |entry, file| match is_covered(&entry) {
            true => Ok(()),
            false => visit(entry, file),
        });
        match walked {
            // The workload has deleted that input.
            Err(error) if index > 0 && error.kind() == io::ErrorKind::NotFound => {}
            walked => walked?,
        }
    }
    Ok(())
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
        let (run, top) = (last_run(parts, lease)?, tree::top_name(path.as_ref()));
        // A path that is an output is copied as it would be saved.
        let state = (parts.state)();
        let mut outputs = state.job_of(lease).into_iter().flat_map(|job| &job.outputs);
        let is_output = outputs.any(|output| Path::new(&output.path) == Path::new(&path));
        drop(state);
        let view = view(parts, run, Layers::All)?;
        let target = is_output.then(|| view.resolve(run, &view.absolute(&path))).flatten();
        let target = target.filter(|target| view.locate(run, target).is_ok_and(|(root, rest)| root.has(&rest)));
        let source = target.as_deref().and_then(Path::to_str).unwrap_or(&path);
        tree::pack(out, |visit| walk(parts, run, Layers::All, source, top, visit))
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
