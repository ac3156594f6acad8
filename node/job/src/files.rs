//! Maps a workload's paths to the node's, and walks its files.

pub(crate) mod download;
pub(crate) mod provenance;
mod run_file;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use holdfast_base::share::Party;
use holdfast_checkpoint::volume::VOLUMES_DIR;
use holdfast_executor::assignment::RunKey;
use holdfast_executor::enter;
use holdfast_executor::image_setup::ImageSetup;
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::supervisor::checkpoint_path::RUN_PATH;
use holdfast_executor::supervisor::record::{self, CLAIM_FILE, WORK_DIR};
use holdfast_executor::supervisor::setup::{Container, LAYER_DIR, ROOT_MOUNT, STAGE, Setup, UPPER_DIR, WORKSPACE_PATH};
use holdfast_executor::supervisor::spec::Spec;
use holdfast_proto::id::LeaseId;
use holdfast_proto::volume::Mount;
use holdfast_proto::volume::shared::SharedAccess;

pub(crate) use self::run_file::{RunFile, VisitRun};
use crate::cache_scope;
use crate::context::{CACHES_DIR, JobContext, PUBLIC_DIR};
use crate::mount_table::LINKS_MAX;
use crate::oci;
use crate::tree::{self, Dir, Entry, Visit, normal};

/// The last run of a lease that was launched on this node.
pub(crate) fn last_run(context: &JobContext, lease: LeaseId) -> io::Result<RunKey> {
    let launched = |run: &RunKey| run.lease == lease && context.directory(*run).join(CLAIM_FILE).exists();
    let absent = || io::Error::new(io::ErrorKind::NotFound, format!("{lease} has no files on its node"));
    context.runs_on_disk().into_iter().rfind(launched).ok_or_else(absent)
}

/// A trusted host directory, and a relative path below it whose components the workload controls.
type HostLocation = (PathBuf, PathBuf);

/// Which files of an image's overlay a view has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Layers {
    /// The image and the writable layer, while the workload runs.
    All,
    /// Only what the workload was given or has written.
    Written,
}

/// A run's files as its workload sees them.
struct View {
    cwd: PathBuf,
    owner: Option<u32>,
    party: Party,
    /// Each mount point, with its location on the node if its files may be copied.
    roots: Vec<(PathBuf, Option<HostLocation>)>,
    /// The mount points of inputs outside `/workspace`.
    inputs: Vec<PathBuf>,
    /// Its shared volumes. The daemon never touches those, since their server may hang.
    shared: Vec<Mount>,
    /// The root of its image, until that is evicted.
    image: Option<Dir>,
    /// The directory that `/workspace` stands for, if the workload has no mount there.
    workspace_alias: Option<PathBuf>,
}

fn entire_directory(directory: PathBuf) -> HostLocation {
    (directory, PathBuf::new())
}

fn roots_of(
    context: &JobContext,
    run: RunKey,
    container: &Container,
    layers: Layers,
) -> Vec<(PathBuf, Option<HostLocation>)> {
    let (state, directory) = ((context.state)(), &context.directory(run));
    // An overlay is used through its mount while that exists. Afterwards only what the workload wrote is left.
    let overlay = |mount: &str, upper: PathBuf| {
        let mounted = enter::host_path(directory, &Path::new(STAGE).join(mount)).ok();
        mounted
            .filter(|path| layers == Layers::All && path.exists())
            .unwrap_or(upper)
    };
    let overlays = ImageSetup::of(&container.config).unwrap_or_default().overlays;
    let on_node = |source: PathBuf| {
        let work = directory.join(WORK_DIR);
        if let Some(found) = overlays
            .iter()
            .find(|found| source == Path::new(STAGE).join(&found.name))
        {
            return Some(entire_directory(overlay(&found.name, directory.join(&found.upper))));
        }
        // Through /workspace, the workload can put a symlink where an input was.
        if let Ok(input) = source.strip_prefix(&work) {
            return Some((work, input.to_owned()));
        }
        // Not the host's directories or read-only volumes: root would ignore their permissions.
        let volume = source
            .parent()
            .filter(|volume| volume.starts_with(context.runs.join(VOLUMES_DIR)));
        let is_own = source.starts_with(directory)
            || (source.starts_with(context.runs.join(CACHES_DIR))
                && !cache_scope::is_private_cache_of_shared_lease(&state, run.lease, &source))
            || volume.is_some_and(|volume| volume.extension().is_none());
        (is_own && !source.ends_with(PUBLIC_DIR) && !source.is_file()).then(|| entire_directory(source))
    };
    let path = |value: &serde_json::Value| PathBuf::from(value.as_str().unwrap_or_default());
    let mounts = container.config["mounts"].as_array().into_iter().flatten();
    let upper = directory.join(LAYER_DIR).join(UPPER_DIR);
    // Runs from earlier releases have no writable layer. A deleted layer is reported when it is opened.
    let image = (upper.exists() || (container.image.is_some() && !directory.join(WORK_DIR).exists()))
        .then(|| ("/".into(), Some(entire_directory(overlay(ROOT_MOUNT, upper)))));
    let mounts = mounts.map(|mount| (path(&mount["destination"]), on_node(path(&mount["source"]))));
    mounts.chain(image).collect()
}

/// Returns what `/workspace` means for a plain process, or `None` if it is the host's own directory.
fn workspace_alias(directory: &Path, cwd: &Path) -> Option<PathBuf> {
    // Only a workspace's layer is a symlink. Its paths must mean the same on every node, and while it is stopped.
    if directory.join(LAYER_DIR).is_symlink() {
        return Some(directory.join(WORK_DIR));
    }
    (!Path::new(oci::WORKSPACE).exists()).then(|| cwd.to_owned())
}

fn view(context: &JobContext, run: RunKey, layers: Layers) -> io::Result<View> {
    let directory = context.directory(run);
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
                roots_of(context, run, container, layers),
            )
        }
        None => {
            let (state, work) = ((context.state)(), directory.join(WORK_DIR));
            let cwd = spec.cwd.clone().unwrap_or_else(|| work.clone());
            let mut roots = vec![(WORKSPACE_PATH.into(), work.clone()), (work.clone(), work)];
            // A trusted workload could read and write all of this itself.
            if state
                .leases
                .get(&run.lease)
                .is_some_and(|lease| state.sandbox_uid(&lease.requested.tenant).is_none())
            {
                roots.extend([("/".into(), "/".into()), (cwd.clone(), cwd.clone())]);
            }
            let fixed = |name: &str| (Path::new(RUN_PATH).join(name), directory.join(name));
            roots.extend([WORK_DIR, CHECKPOINTS_DIR].map(fixed));
            if let Some(path) = spec.env.get("HOLDFAST_CHECKPOINT_PATH") {
                let fixed_cwd = spec.cwd.is_none().then(|| fixed(WORK_DIR).0);
                let mount_points = fixed_cwd.iter().chain([&cwd]).map(|cwd| cwd.join(path));
                roots.extend(mount_points.map(|mount_point| (mount_point, directory.join(CHECKPOINTS_DIR))));
            }
            (
                cwd,
                None,
                roots
                    .into_iter()
                    .map(|(mount_point, root)| (mount_point, Some(entire_directory(root))))
                    .collect(),
            )
        }
    };
    let work = directory.join(WORK_DIR);
    let is_input = |(mount_point, location): &&(PathBuf, Option<HostLocation>)| {
        setup.container.is_some()
            && mount_point != oci::WORKSPACE
            && location.as_ref().is_some_and(|(root, _)| *root == work)
    };
    let inputs = roots
        .iter()
        .filter(is_input)
        .map(|(mount_point, _)| normal(mount_point))
        .collect();
    let mut shared = (context.state)().mounts_of(run.lease).to_vec();
    shared.retain(|mount| mount.access.is_some());
    Ok(View {
        shared,
        party: context.party_of(run.lease),
        workspace_alias: workspace_alias(&directory, &cwd).filter(|_| setup.container.is_none()),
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
        let home = self
            .shared
            .iter()
            .find(|mount| mount.access == Some(SharedAccess::Home));
        let path = normal(&match path.strip_prefix("~/") {
            Some(rest) => home.map_or(&*self.cwd, |home| home.target.as_ref()).join(rest),
            None => self.cwd.join(path),
        });
        // The run's own directories may be below the host's /workspace.
        let mut roots = self.roots.iter();
        let is_own = roots
            .any(|(mount_point, _)| mount_point.starts_with(oci::WORKSPACE) && path.starts_with(normal(mount_point)));
        match (&self.workspace_alias, path.strip_prefix(oci::WORKSPACE)) {
            (Some(alias), Ok(rest)) if !is_own => normal(&alias.join(rest)),
            _ => path,
        }
    }

    /// Resolves symlinks, looking in the workload's files and then the image. Targets are interpreted in the workload's
    /// view, so none escapes to the host. `None` for a loop, or for a location that cannot be copied.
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
            .filter_map(|(mount_point, location)| Some((location, wanted.strip_prefix(normal(mount_point)).ok()?)));
        // Of two mounts at one path, the later hides the earlier.
        let innermost = inside.rev().min_by_key(|(_, rest)| rest.as_os_str().len());
        let Some((Some((root, below)), rest)) = innermost else {
            let (path, copied) = (
                wanted.display(),
                [oci::WORKSPACE, "/tmp", oci::CHECKPOINTS, oci::CACHE].join(", "),
            );
            let on_volume = |Mount { name, target, .. }: &Mount| {
                let rest = wanted.strip_prefix(target).ok()?.display();
                Some(format!(
                    "{path} is on shared volume {name}; give `holdfast cp` the path @{name}:{rest}"
                ))
            };
            let text = self.shared.iter().find_map(on_volume).unwrap_or_else(|| {
                format!("{path}: only paths in {copied}, a writable named volume and an image can be copied")
            });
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
        let root = root.metered(self.party.clone(), |created| created.check());
        Ok((root, below.components().chain(rest.components()).collect()))
    }
}

/// Returns the directory of the node that holds one of a run's paths, and the rest of the path.
pub(crate) fn locate(context: &JobContext, run: RunKey, path: &str) -> io::Result<(Dir, PathBuf)> {
    let view = view(context, run, Layers::All)?;
    view.locate(run, &view.absolute(path))
}

/// Returns a function that maps an ended run's path to the host, but only if the path does not exist and is in scratch
/// space that a restart empties.
pub(crate) fn missing_path_resolver(
    context: &JobContext,
    run: RunKey,
) -> io::Result<impl Fn(&Path) -> Option<(Dir, PathBuf)> + use<>> {
    let (mut view, directory) = (view(context, run, Layers::Written)?, context.directory(run));
    for (_, location) in &mut view.roots {
        location.take_if(|(root, _)| !root.starts_with(&directory) || *root == directory.join(CHECKPOINTS_DIR));
    }
    Ok(move |path: &Path| {
        let (root, rest) = view.locate(run, &normal(&view.cwd.join(path))).ok()?;
        let nearest = rest.ancestors().find(|above| root.has(above))?;
        (nearest != rest && root.descend(nearest).is_ok()).then_some((root, rest))
    })
}

/// Returns where an output was written: in the working directory, then in `/workspace` if an image has another `WORKDIR`. An input
/// is one file in both. Symlinks on the way are followed as the workload would.
pub(crate) fn output_paths(context: &JobContext, run: RunKey, output: &str) -> io::Result<Vec<String>> {
    let view = view(context, run, Layers::Written)?;
    let (own, other) = (view.absolute(output), normal(&Path::new(oci::WORKSPACE).join(output)));
    let is_input = view.inputs.iter().any(|input| own.starts_with(input));
    let has_both = own != other && !is_input && view.roots.iter().any(|(mount_point, _)| mount_point == oci::WORKSPACE);
    let exists = |path: &PathBuf| {
        let stop: &mut Visit<'_> = &mut |_, _| Err(io::ErrorKind::Interrupted.into());
        let walked = view
            .locate(run, path)
            .and_then(|(root, rest)| root.without_fetching().walk(&rest, "".as_ref(), stop));
        !walked.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    };
    // A dangling symlink is saved as a symlink.
    let found = |path: PathBuf| view.resolve(run, &path).filter(exists).or(Some(path).filter(exists));
    let mut paths: Vec<_> = [own]
        .into_iter()
        .chain(has_both.then_some(other))
        .filter_map(found)
        .collect();
    paths.dedup();
    Ok(paths.iter().map(|path| path.to_string_lossy().into_owned()).collect())
}

/// Returns a file that a run's image has below a path, and that is not among those that the workload has written.
pub(crate) fn left_in_image(context: &JobContext, run: RunKey, path: &str) -> Option<PathBuf> {
    let (view, mut found) = (view(context, run, Layers::Written).ok()?, None);
    let top = view.absolute(path);
    let is_written = |path: &Path| view.locate(run, path).is_ok_and(|(root, rest)| root.has(&rest));
    // The walk ends with an error at the first match, or if the image lacks the path.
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

/// As [`Dir::walk`] for one of a run's paths, with the inputs and the checkpoint directory that are mounted below it. With all
/// layers, writable named volumes are included too.
pub(crate) fn walk<'a>(
    context: &'a JobContext,
    run: RunKey,
    layers: Layers,
    path: &str,
    prefix: &Path,
    visit: &mut VisitRun<'a, '_>,
) -> io::Result<()> {
    let view = view(context, run, layers)?;
    let top = view.absolute(path);
    let protected = Some(entire_directory(context.directory(run).join(CHECKPOINTS_DIR)));
    let checkpoints = view
        .roots
        .iter()
        .find(|(mount_point, location)| *location == protected && mount_point != oci::CHECKPOINTS);
    let checkpoints = checkpoints.map(|(mount_point, _)| normal(mount_point));
    let is_volume = |(dir, _): &HostLocation| layers == Layers::All && dir.starts_with(context.runs.join(VOLUMES_DIR));
    let volumes = view
        .roots
        .iter()
        .filter(|(_, location)| location.as_ref().is_some_and(is_volume));
    let volumes: Vec<_> = volumes.map(|(mount_point, _)| normal(mount_point)).collect();
    let mut mounts: Vec<_> = view
        .inputs
        .iter()
        .chain(&checkpoints)
        .chain(&volumes)
        .filter(|input| input.starts_with(&top))
        .chain([&top])
        .collect();
    mounts.sort_unstable();
    mounts.dedup();
    let named = |mount: &Path| {
        prefix
            .components()
            .chain(mount.components().skip(top.components().count()))
            .collect()
    };
    let names: Vec<PathBuf> = mounts.iter().map(|mount| named(mount)).collect();
    for (index, mount) in mounts.iter().enumerate() {
        let (root, rest) = view.locate(run, mount)?;
        let root = root.without_fetching();
        // Parents sort first, so whatever is mounted on this tree comes later.
        let is_covered = |entry: &Entry| names[index + 1..].iter().any(|name| entry.path.starts_with(name));
        let walked = root.walk(&rest, &names[index], &mut |entry, file| {
            let below = entry.path.components().skip(names[index].components().count());
            let handle = || {
                root.handle(&rest.components().chain(below).collect::<PathBuf>())
                    .map(File::from)
            };
            match file.map_or_else(handle, Ok) {
                _ if is_covered(&entry) => Ok(()),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                file => visit(
                    entry,
                    RunFile {
                        context,
                        run,
                        file: file?,
                    },
                ),
            }
        });
        match walked {
            // The workload has deleted that input.
            Err(error) if index > 0 && error.kind() == io::ErrorKind::NotFound => {}
            walked => walked?,
        }
    }
    Ok(())
}
