//! What the guard does with an image's files before it starts runc: overlays, the home directory and driver files.
//!
//! It is stored inside the OCI configuration, so that an earlier release can still parse a running workload's setup.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The mount of the image, with the container's ids, in the bundle.
pub(crate) const IMAGE_MOUNT: &str = "image";

/// The steps for one container.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ImageSetup {
    /// Overlays to mount in the bundle, beside the root.
    pub overlays: Vec<Overlay>,
    /// The home directory to give the workload's user in `/etc/passwd`.
    pub home: Option<String>,
    /// The writable layer has been through earlier starts, whose driver files must be removed.
    pub has_saved_layer: bool,
    /// This start adds driver files to a layer that is saved.
    pub records_driver_files: bool,
}

impl ImageSetup {
    /// Its key in the OCI configuration.
    pub const KEY: &str = "holdfast-image";

    /// Reads it from an OCI configuration.
    pub fn of(config: &Value) -> io::Result<Self> {
        let mut setup: Self = Option::deserialize(&config[Self::KEY])?.unwrap_or_default();
        // Release 0.3 had this one overlay.
        if config["holdfast"]["has_workspace"] == true {
            let lower = vec![Lower::in_image("workspace")];
            setup.overlays.push(Overlay::new("workspace", "work", lower));
        }
        Ok(setup)
    }
}

/// A directory of a run, laid over read-only ones.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Overlay {
    /// Its mount point in the bundle, and its work directory beside the root's.
    pub name: String,
    /// The directory that takes the writes, relative to the run's.
    pub upper: String,
    /// The topmost comes first.
    pub lower: Vec<Lower>,
}

impl Overlay {
    /// Takes the fields in their order.
    pub fn new(name: &str, upper: &str, lower: Vec<Lower>) -> Self {
        let (name, upper) = (name.to_owned(), upper.to_owned());
        Self { name, upper, lower }
    }
}

/// A read-only layer of an [`Overlay`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Lower {
    /// A trusted directory, absolute or relative to the bundle.
    pub(crate) root: PathBuf,
    /// A path below it, in which no symlink is followed.
    pub(crate) path: PathBuf,
}

impl Lower {
    /// A directory of the image.
    pub fn in_image(path: impl Into<PathBuf>) -> Self {
        Self::on_host(IMAGE_MOUNT.as_ref(), path)
    }

    /// A directory below a trusted one.
    pub fn on_host(root: &Path, path: impl Into<PathBuf>) -> Self {
        let (root, path) = (root.to_owned(), path.into());
        Self { root, path }
    }
}
