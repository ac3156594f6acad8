//! Shows an image's files in the directories that a container mounts over them, or uses in their place: `/workspace`
//! with the home directory, `/tmp` and the cache. They are the lower layers of overlays, so nothing is copied.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use holdfast_executor::image_setup::{Lower, Overlay};
use holdfast_executor::supervisor::record::WORK_DIR;
use holdfast_executor::supervisor::setup::{LAYER_DIR, UPPER_DIR, WORKSPACE_MOUNT};

use super::{CACHE, Plan, WORKSPACE};
use crate::context::TMP_DIR;
use crate::tree::{Dir, Entry, Kind};

/// In a run's directory: the lower layer with the symlinks of a seeded home.
const LINKS_DIR: &str = "home-links";
/// In the layer's directory: the upper layers of the image's caches.
const CACHES_DIR: &str = "image-caches";
/// In a layer: its `/var/tmp` is its own. Release 0.3 kept those files in `/tmp`, and its layers still do.
const OWN_VAR_TMP: &str = "holdfast/own-var-tmp";
/// Bounds the entries that are read from one directory of an image, and with them the symlinks.
const NAMES_MAX: usize = 4_096;
/// Bounds the mounts of a container.
const CACHES_MAX: usize = 32;

/// The overlays of a container, by mount point.
pub(super) type Overlays = Vec<(PathBuf, Overlay)>;

/// Lists a directory below `root`, following no symlink.
fn names(root: &Path, path: &Path) -> BTreeSet<OsString> {
    let directory = Dir::open(root, None).and_then(|root| root.descend(path)?.handle("".as_ref()));
    let listed = directory.and_then(|directory| {
        let children = fs::read_dir(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&directory)))?;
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

    /// Returns the layers that seed `/workspace` from the image's home.
    ///
    /// Hidden entries, which are settings and caches, merge with the workload's own. Others are software and data. They
    /// become symlinks, so that both of their paths name one file, and an upload of the same name replaces them whole.
    fn seed(&self, image: &Path) -> io::Result<Vec<Lower>> {
        let home = self.image_home.as_ref().filter(|home| !home.starts_with(WORKSPACE));
        let Some((home, inside)) = home.and_then(|home| Some((home, home.strip_prefix("/").ok()?))) else {
            return Ok(Vec::new());
        };
        let (upper, work) = (
            self.directory.join(LAYER_DIR).join(UPPER_DIR),
            self.directory.join(WORK_DIR),
        );
        let (of_image, work) = (names(image, inside), Dir::open(&work, None)?);
        // A workspace may have written its keys to the image's home.
        let written = names(&upper, inside)
            .into_iter()
            .filter(|name| !work.has(name.as_ref()));
        let is_deleted = |name: &OsString| {
            let entry = Dir::open(&upper, None).and_then(|upper| upper.handle(&inside.join(name)));
            let stat = entry.and_then(|entry| Ok(rustix::fs::fstat(entry)?));
            stat.is_ok_and(|stat| rustix::fs::FileType::from_raw_mode(stat.st_mode).is_char_device())
        };
        let written = written.filter(|name| is_hidden(name) && !is_deleted(name));
        // Results that are written through a symlink would not be in the working directory after the end.
        let is_output = |name: &OsString| {
            self.outputs
                .iter()
                .any(|output| output.starts_with(Path::new(WORKSPACE).join(name)))
        };
        let visible = of_image.iter().filter(|name| !is_hidden(name)).cloned();
        let linked: BTreeSet<_> = visible.chain(written).filter(|name| !is_output(name)).collect();
        let mut layers = Vec::new();
        if !linked.is_empty() {
            let links = Dir::open(&self.directory, self.owner())?.create(LINKS_DIR.as_ref())?;
            for name in linked {
                let (mode, modified_s, kind) = (0o777, 0, Kind::Link(home.join(&name)));
                let link = Entry {
                    path: name.into(),
                    mode,
                    modified_s,
                    kind,
                };
                links.write(&link, &mut io::empty())?;
            }
            layers.push(Lower::on_host(&self.directory, LINKS_DIR));
        }
        layers.extend((!of_image.is_empty()).then(|| Lower::in_image(inside)));
        Ok(layers)
    }

    /// Lays each program's cache in the image over the tenant's cache of that program. Writes to it are private to the
    /// run, because overlays cannot share an upper layer.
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
                let upper = format!("{CACHES_DIR}/{index}");
                fs::create_dir_all(&layer)?;
                Dir::open(&layer, self.owner())?.create(upper.as_ref())?;
                let lower = vec![Lower::in_image(path), Lower::on_host(&shared.source, &name)];
                let overlay = Overlay::new(&format!("cache-{index}"), &format!("{LAYER_DIR}/{upper}"), lower);
                overlays.push((Path::new(CACHE).join(name), overlay));
            }
        }
        Ok(overlays)
    }

    /// Whether `/var/tmp` is the image's directory, rather than a second name of `/tmp`.
    pub(super) fn has_own_var_tmp(&self) -> io::Result<bool> {
        let in_image = self.image.as_ref().map(|image| Dir::open(image, None)).transpose()?;
        if in_image.is_none_or(|image| image.descend("var/tmp".as_ref()).is_err()) {
            return Ok(false);
        }
        if !self.has_saved_layer {
            return Ok(true);
        }
        let (layer, marker) = (
            Dir::open(&self.directory.join(LAYER_DIR).join(UPPER_DIR), None)?,
            Path::new(OWN_VAR_TMP),
        );
        // Every start creates the marker's directory.
        if marker.parent().is_some_and(|parent| !layer.has(parent)) {
            layer.overwrite(marker)?;
        }
        Ok(layer.has(marker))
    }
}
