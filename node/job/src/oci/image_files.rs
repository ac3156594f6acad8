//! Shows an image's files in the directories that a container mounts over them, or uses in their place: `/workspace`
//! with the home directory, `/tmp` and the cache. They are the lower layers of overlays, so nothing is copied.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::Read;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use holdfast_executor::image_setup::{Lower, Overlay};
use holdfast_executor::supervisor::record::WORK_DIR;
use holdfast_executor::supervisor::setup::{LAYER_DIR, UPPER_DIR, WORKSPACE_MOUNT};
use rustix::fs::XattrFlags;

use super::{CACHE, Plan, WORKSPACE};
use crate::context::{CACHE_LINK, JobContext, TMP_DIR};
use crate::tree::{Dir, Kind};

/// In a layer: `/workspace` has been seeded from this image.
const SEEDED: &str = "holdfast/seeded";
/// Where OpenSSH read a workspace's keys in release 0.3.
const OLD_SSH_DIR: &str = "root/.ssh";
/// Ample for keys and known hosts.
const COPIED_BYTES_MAX: u64 = 16 << 20;
/// In the layer's directory: the upper layers of the image's caches.
const CACHES_DIR: &str = "image-caches";
/// In a layer: its `/var/tmp` is its own. Release 0.3 kept those files in `/tmp`, and its layers still do.
const OWN_VAR_TMP: &str = "holdfast/own-var-tmp";
/// What precedes a start-up file's name in the path of its template. Debian and Ubuntu have their own for root.
const TEMPLATES: [&str; 2] = ["etc/skel/", "usr/share/base-files/dot"];
/// Larger than any such template.
const TEMPLATE_BYTES_MAX: u64 = 64 << 10;
/// Bounds the entries that are read from one directory of an image.
const NAMES_MAX: usize = 4_096;
/// Bounds the mounts of a container.
const CACHES_MAX: usize = 32;

/// The overlays of a container, by mount point.
pub(super) type Overlays = Vec<(PathBuf, Overlay)>;

fn path_of(handle: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", handle.as_raw_fd())
}

/// Copies the entries of a small tree that the destination lacks.
fn copy_missing(from: &Dir, source: &Path, to: &Dir, destination: &Path) -> io::Result<()> {
    let mut bytes_left = COPIED_BYTES_MAX;
    from.walk(source, destination, &mut |entry, file| {
        let bytes = if let Kind::File(bytes) = entry.kind { bytes } else { 0 };
        let cost = bytes.saturating_add(COPIED_BYTES_MAX / NAMES_MAX as u64);
        bytes_left = bytes_left.checked_sub(cost).ok_or(io::ErrorKind::FileTooLarge)?;
        match file {
            _ if to.has(&entry.path) => Ok(()),
            Some(mut file) => to.write(&entry, &mut file),
            None => to.write(&entry, &mut io::empty()),
        }
    })
}

/// Lists a directory below `root`, following no symlink.
fn names(root: &Path, path: &Path) -> BTreeSet<OsString> {
    let directory = Dir::open(root, None).and_then(|root| root.descend(path)?.handle("".as_ref()));
    let listed = directory.and_then(|directory| {
        let children = fs::read_dir(path_of(&directory))?;
        Ok(children
            .flatten()
            .take(NAMES_MAX)
            .map(|child| child.file_name())
            .collect())
    });
    listed.unwrap_or_default()
}

fn is_hidden(name: &OsString) -> bool {
    name.as_bytes().starts_with(b".")
}

/// Resolves an image's symlinks in an absolute path, and makes it relative to the image's root.
fn resolve(image: &Path, path: &Path) -> PathBuf {
    let resolved = Dir::open(image, None).map(|root| root.resolve_links(path));
    resolved.unwrap_or_default().components().skip(1).collect()
}

/// Chooses an image's home directory: the first candidate with start-up files or caches, or else the last.
pub(crate) fn home_of(image: &Path, candidates: &[String]) -> Option<PathBuf> {
    let resolved = candidates.iter().map(|home| resolve(image, home.as_ref()));
    let homes: Vec<_> = resolved.filter(|home| home.file_name().is_some()).collect();
    let used = homes.iter().find(|home| names(image, home).iter().any(is_hidden));
    used.or(homes.last()).map(|home| Path::new("/").join(home))
}

/// Whether an image's home has only unchanged copies of its distribution's start-up files.
fn is_pristine(image: &Path, home: &Path) -> io::Result<bool> {
    let root = Dir::open(image, None)?;
    let read = |path: PathBuf| io::read_to_string(root.read(&path).ok()?.take(TEMPLATE_BYTES_MAX)).ok();
    Ok(names(image, home).iter().all(|name| {
        let mut templates = TEMPLATES.iter().map(|prefix| format!("{prefix}{}", name.display()));
        read(home.join(name)).is_some_and(|own| templates.any(|path| read(path.into()).as_ref() == Some(&own)))
    }))
}

/// Whether a run has laid an image's caches over its tenant's.
pub(crate) fn has_private_caches(run: &Path) -> bool {
    run.join(CACHE_LINK).is_symlink() && run.join(LAYER_DIR).join(CACHES_DIR).is_dir()
}

/// Moves what an ended run added to an image's caches into its tenant's cache, whose own entries stay.
pub(crate) fn share_caches(context: &JobContext, run: &Path) -> io::Result<()> {
    let cache = run.join(CACHE_LINK).read_link()?;
    let shared = Dir::open(&cache, Some(cache.metadata()?.uid()))?;
    let private = Dir::open(&run.join(LAYER_DIR).join(CACHES_DIR), None)?;
    let moved = private.move_missing(&shared, &|bytes| context.check_room(bytes));
    crate::scratch::storage::invalidate_size(&cache);
    moved
}

impl Plan {
    pub(super) fn overlays(&self) -> io::Result<Overlays> {
        let Some(image) = &self.image else {
            return Ok(Vec::new());
        };
        let own = |path: &str| (!names(image, path.as_ref()).is_empty()).then(|| Lower::in_image(path));
        let workspace = own("workspace").into_iter().chain(self.seed(image)?).collect();
        let overlays = [
            (WORKSPACE, Overlay::new(WORKSPACE_MOUNT, WORK_DIR, workspace)),
            ("/tmp", Overlay::new("tmp", TMP_DIR, Vec::from_iter(own("tmp")))),
        ];
        let overlays = overlays.into_iter().map(|(target, overlay)| (target.into(), overlay));
        let needed = overlays.filter(|(_, overlay)| !overlay.lower.is_empty());
        Ok(needed.chain(self.caches(image)?).collect())
    }

    /// Returns the layer that seeds `/workspace`: the image's home.
    ///
    /// Hidden directories, which hold settings and caches, merge with the workload's own. Another directory that the
    /// workload already has, such as an upload's `data`, replaces the image's whole.
    fn seed(&self, image: &Path) -> io::Result<Option<Lower>> {
        let home = self.image_home.as_ref().filter(|home| !home.starts_with(WORKSPACE));
        let Some(home) = home.and_then(|home| home.strip_prefix("/").ok()) else {
            return Ok(None);
        };
        let (of_image, of_workspace) = (names(image, home), names(image, "workspace".as_ref()));
        let work = Dir::open(&self.directory.join(WORK_DIR), self.owner())?;
        let layer = self.saved_layer()?;
        // They do nothing for a job, whose `git clone URL .` needs an empty directory.
        if layer.is_none() && is_pristine(image, home)? {
            return Ok(None);
        }
        // Later, such a directory may only hold the workload's changes to the image's.
        if layer.as_ref().is_none_or(|layer| !layer.has(SEEDED.as_ref())) {
            let replaced = of_image.difference(&of_workspace).filter(|name| !is_hidden(name));
            for own in replaced.flat_map(|name| work.descend(name.as_ref())?.handle("".as_ref())) {
                rustix::fs::setxattr(path_of(&own), "trusted.overlay.opaque", b"y", XattrFlags::empty())?;
            }
            if let Some(layer) = layer {
                // The workspace must start even if it has no such directory, or a file in its place.
                let _ = copy_missing(&layer, OLD_SSH_DIR.as_ref(), &work, ".ssh".as_ref());
                layer.overwrite(SEEDED.as_ref())?;
            }
        }
        Ok((!of_image.is_empty()).then(|| Lower::in_image(home)))
    }

    fn saved_layer(&self) -> io::Result<Option<Dir>> {
        let upper = self.directory.join(LAYER_DIR).join(UPPER_DIR);
        self.has_saved_layer.then(|| Dir::open(&upper, None)).transpose()
    }

    /// Lays each program's cache in the image over the tenant's cache of that program. Overlays cannot share an upper
    /// layer, so writes are private until [`share_caches`].
    fn caches(&self, image: &Path) -> io::Result<Overlays> {
        let shared = self.binds.iter().find(|bind| bind.target == Path::new(CACHE));
        let Some((of_image, shared)) = self.image_cache.as_ref().zip(shared) else {
            return Ok(Vec::new());
        };
        let (of_image, layer) = (resolve(image, of_image), self.directory.join(LAYER_DIR));
        let programs = names(image, &of_image)
            .into_iter()
            .filter_map(|name| name.into_string().ok());
        let programs = programs.map(|name| (resolve(image, &Path::new("/").join(&of_image).join(&name)), name));
        let filled = programs.filter(|(path, _)| path.file_name().is_some() && !names(image, path).is_empty());
        // A workspace's earlier start on this node may have left them.
        crate::scratch::delete(&[layer.join(CACHES_DIR)]);
        let (cache, mut overlays) = (Dir::open(&shared.source, self.owner())?, Vec::new());
        for (index, (path, name)) in filled.take(CACHES_MAX).enumerate() {
            // The tenant may have a file or a symlink of that name.
            if cache.create(name.as_ref()).is_ok() {
                let upper = format!("{CACHES_DIR}/{name}");
                fs::create_dir_all(&layer)?;
                Dir::open(&layer, self.owner())?.create(upper.as_ref())?;
                let lower = vec![Lower::in_image(path), Lower::on_host(&shared.source, &name)];
                let overlay = Overlay::new(&format!("cache-{index}"), &format!("{LAYER_DIR}/{upper}"), lower);
                overlays.push((Path::new(CACHE).join(name), overlay));
            }
        }
        Ok(overlays)
    }

    /// Whether `/var/tmp` is the image's directory, rather than a second name of `/tmp`. Call it before
    /// [`Self::overlays`], whose marker would make a new layer look used.
    pub(super) fn has_own_var_tmp(&self) -> io::Result<bool> {
        let in_image = self.image.as_ref().map(|image| Dir::open(image, None)).transpose()?;
        if in_image.is_none_or(|image| image.descend("var/tmp".as_ref()).is_err()) {
            return Ok(false);
        }
        let (Some(layer), marker) = (self.saved_layer()?, Path::new(OWN_VAR_TMP)) else {
            return Ok(true);
        };
        // Every start creates the marker's directory.
        if marker.parent().is_some_and(|parent| !layer.has(parent)) {
            layer.overwrite(marker)?;
        }
        Ok(layer.has(marker))
    }
}

#[cfg(test)]
mod tests;
