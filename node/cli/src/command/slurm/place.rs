//! Gives a job its submitter's surroundings: the image or workspace, and the shared directories.

use std::path::{Path, PathBuf};

use holdfast_client::wire::lease::{LeaseOrder, LeaseView};
use holdfast_client::wire::options::LeaseOptions;
use holdfast_client::wire::slurm::SlurmSite;
use holdfast_proto::id::Name;
use holdfast_proto::image::Image;
use holdfast_proto::job::Volume;
use holdfast_proto::volume::shared::SharedAccess;
use holdfast_proto::volume::{Mount, VolumeKind};
use holdfast_slurm::Error;
use holdfast_slurm::options::Options;

/// The directories in which a job and its submitter see the same files.
pub(super) struct Shared {
    directories: Vec<PathBuf>,
    /// The job runs outside a container, and sees its nodes' file systems.
    sees_host: bool,
    /// The nodes are this machine.
    is_local: bool,
}

/// Reads Pyxis's `[docker://][USER@][REGISTRY#]IMAGE`.
fn image_name(text: &str) -> Result<String, Error> {
    match text.ends_with(".sqsh")
        || text.ends_with(".squashfs")
        || text.ends_with(".sif")
        || text.starts_with(['/', '.'])
    {
        true => Err(Error::lacking(
            "a file as --container-image, unlike a registry reference,",
        )),
        false => Ok(text.trim_start_matches("docker://").replacen('#', "/", 1)),
    }
}

fn named(name: String) -> Image {
    Image {
        name,
        ..Image::default()
    }
}

/// Returns the image or the workspace that a lease runs in.
fn root_of(lease: &LeaseView) -> (Option<Image>, Option<Name>) {
    let pinned = |image: Image| Image {
        archive: image.archive,
        ..named(image.pinned.unwrap_or(image.name))
    };
    match lease.mounts.iter().find(|mount| mount.is_root()) {
        Some(root) if root.kind == VolumeKind::Workspace => (None, Some(root.name.clone())),
        Some(root) => (Some(named(root.name.to_string())), None),
        None => (lease.job.clone().and_then(|job| job.image).map(pinned), None),
    }
}

/// Requests a lease's volume for a job. One that is not shared has one writer, so the job reads a snapshot. The cluster
/// adds the home directory itself.
fn volume_of(mount: &Mount) -> Option<Volume> {
    (!mount.is_root() && mount.access != Some(SharedAccess::Home)).then(|| Volume {
        source: mount.name.to_string(),
        target: mount.target.clone(),
        writable: (mount.access != Some(SharedAccess::Write)).then_some(false),
    })
}

/// Whether a path is on a file system that only this machine has.
fn is_on_local_disk(path: &Path) -> bool {
    #[cfg(target_os = "linux")]
    {
        // ext4, XFS, Btrfs, ZFS, F2FS, tmpfs and overlayfs.
        const LOCAL: [u32; 7] = [
            0xef53,
            0x5846_5342,
            0x9123_683e,
            0x2fc1_2fc1,
            0xf2f5_2010,
            0x0102_1994,
            0x794c_7630,
        ];
        let found = path.ancestors().find_map(|path| rustix::fs::statfs(path).ok());
        found.is_none_or(|found| LOCAL.contains(&(found.f_type as u32)))
    }
    #[cfg(not(target_os = "linux"))]
    !path.as_os_str().is_empty()
}

impl Shared {
    /// Adds the image and the volumes to a request. `own` is the lease that submits it.
    pub(super) fn inherit(
        (order, extra): (&mut LeaseOrder, &mut LeaseOptions),
        options: &Options,
        (site, own, is_local): (&SlurmSite, Option<&LeaseView>, bool),
    ) -> Result<Self, Error> {
        let job = &mut order.job;
        if let Some(text) = options.get("container-image").filter(|_| job.image.is_none()) {
            job.image = Some(named(image_name(text)?));
        }
        let mut directories = Vec::from_iter(job.volumes.iter().map(|volume| PathBuf::from(&volume.target)));
        let mut inherited = Vec::new();
        if let Some(own) = own {
            if job.image.is_none() {
                (job.image, extra.from_workspace) = root_of(own);
            }
            let host_paths = own.job.iter().flat_map(|job| &job.volumes);
            let shared = own
                .mounts
                .iter()
                .filter(|mount| mount.access.is_some())
                .map(|mount| &mount.target);
            directories.extend(
                shared
                    .chain(host_paths.clone().map(|volume| &volume.target))
                    .map(PathBuf::from),
            );
            inherited.extend(own.mounts.iter().filter_map(volume_of).chain(host_paths.cloned()));
        }
        let sees_host =
            site.is_trusted && job.image.is_none() && extra.from_workspace.is_none() && directories.is_empty();
        let is_everywhere = |path: &&String| {
            site.nodes
                .iter()
                .all(|node| node.state == "down" || node.paths.contains(path))
        };
        let offered = site
            .nodes
            .iter()
            .flat_map(|node| &node.paths)
            .filter(|path| own.is_none() && is_everywhere(path));
        for path in std::collections::BTreeSet::from_iter(offered)
            .into_iter()
            .filter(|path| Path::new(path).is_dir())
        {
            directories.push(path.into());
            inherited.extend((!sees_host).then(|| Volume {
                source: path.clone(),
                target: path.clone(),
                writable: None,
            }));
        }
        directories.extend(site.roots.iter().filter(|_| sees_host).map(PathBuf::from));
        let shared = Self {
            directories,
            sees_host,
            is_local,
        };
        job.volumes.extend(shared.container_mounts(options, own)?);
        inherited.retain(|volume| {
            job.volumes
                .iter()
                .all(|named| named.source != volume.source && named.target != volume.target)
        });
        job.volumes.extend(inherited);
        Ok(shared)
    }

    /// Returns the mounts of `--container-mounts` that a job does not have anyway.
    fn container_mounts(&self, options: &Options, own: Option<&LeaseView>) -> Result<Vec<Volume>, Error> {
        let mut volumes = Vec::new();
        for mount in options.list("container-mounts").into_iter().flatten() {
            let volume = crate::command::job::volume(mount).map_err(|_| Error::invalid("container-mounts"))?;
            let source = Path::new(&volume.source);
            let holds_source = |mount: &Mount| mount.access.is_some() && source.starts_with(&mount.target);
            if source == Path::new(&volume.target) && self.contains(source) {
                continue;
            } else if own.is_some_and(|own| own.mounts.iter().any(holds_source)) {
                return Err(Error::failed(format!(
                    "--container-mounts cannot move a directory of a shared volume; the job has it at {}",
                    volume.source
                )));
            }
            volumes.push(volume);
        }
        Ok(volumes)
    }

    /// Whether a path is shared even if the nodes are other machines.
    pub(super) fn is_remote(&self, path: &Path) -> bool {
        self.directories.iter().any(|directory| path.starts_with(directory))
            || (self.sees_host && !is_on_local_disk(path))
    }

    pub(super) fn contains(&self, path: &Path) -> bool {
        (self.sees_host && self.is_local) || self.is_remote(path)
    }

    pub(super) fn require(&self, directory: &Path) -> Result<(), Error> {
        if self.contains(directory) {
            return Ok(());
        }
        let names = Vec::from_iter(self.directories.iter().map(|path| path.display().to_string()));
        let advice = match names.is_empty() {
            true => "submit from a shared volume or a home directory in a workspace".to_owned(),
            false => format!("submit from {}", names.join(" or ")),
        };
        let shown = directory.display();
        Err(Error::failed(format!(
            "{shown} is not a shared directory; {advice}, or upload it with `holdfast run`"
        )))
    }
}
