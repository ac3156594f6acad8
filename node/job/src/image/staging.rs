//! The directory in which an image is downloaded and unpacked, and its size limit.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::context::{IMAGES_DIR, size};
use crate::layers::ROOT_DIR;
use crate::preparation::{Preparation, SyncCell};
use crate::scratch::{self, Disk};
use crate::tree::Dir;

pub(super) const LAYOUT_DIR: &str = "layout";
pub(super) const BLOBS_DIR: &str = "layout/blobs/sha256";
/// More than any manifest or image configuration.
const JSON_BYTES_MAX: u64 = 8 << 20;
/// Falling free space triggers a new measurement only after at least `1 / STEPS` of the limit.
const STEPS: u64 = 32;
/// Maximum time between measurements, because deletions elsewhere on the disk hide the directory's growth.
const MEASURE_EVERY_MS: u64 = 10_000;

/// Bytes and milliseconds: a slower download has stalled, and gives up its pull slot.
const STALL: (u64, u64) = (1 << 20, 120_000);

/// The temporary directory of one pull, discarded on drop.
pub(super) struct Staging<'a> {
    preparation: &'a Preparation<'a>,
    root: PathBuf,
    /// The directory that skopeo sees. It is untrusted, so the daemon reads it only through [`Self::open`].
    pub(super) work: PathBuf,
    /// The directory that the unpacking sees, which is as untrusted.
    pub(super) unpacked: PathBuf,
    /// The layers came from a cached copy rather than from the registry.
    pub(super) is_copied: SyncCell<bool>,
    /// The directory cannot be over its limit while more than this is free.
    safe_above: SyncCell<u64>,
    next_ms: SyncCell<u64>,
    /// The size and time at the last check of the download rate.
    downloaded: SyncCell<(u64, u64)>,
}

impl<'a> Staging<'a> {
    pub(super) fn create(preparation: &'a Preparation<'a>) -> io::Result<Self> {
        let images = preparation.context.runs.join(IMAGES_DIR);
        let root = tempfile::Builder::new().prefix(".pull-").tempdir_in(images)?.keep();
        let staging = Self {
            preparation,
            work: root.join("work"),
            unpacked: root.join("unpacked"),
            root,
            is_copied: SyncCell::new(false),
            safe_above: SyncCell::new(u64::MAX),
            next_ms: SyncCell::new(0),
            downloaded: SyncCell::default(),
        };
        fs::create_dir(&staging.unpacked)?;
        fs::create_dir(&staging.work).map(|()| staging)
    }

    /// Fails once the pull must stop.
    pub(super) fn check(&self) -> io::Result<()> {
        let context = self.preparation.context;
        if Disk::of(context).free <= self.safe_above.get() || context.clock.boot_ms() >= self.next_ms.get() {
            self.measure()?;
        }
        self.preparation.check(0)
    }

    /// Starts the clock of [`Self::check_rate`].
    pub(super) fn reset_rate(&self) {
        self.downloaded.set((0, self.preparation.context.clock.boot_ms()));
    }

    /// Fails once a download has stalled.
    pub(super) fn check_rate(&self) -> io::Result<()> {
        let ((before, at_ms), now_ms) = (self.downloaded.get(), self.preparation.context.clock.boot_ms());
        if now_ms >= at_ms + STALL.1 {
            let bytes = scratch::usage(&self.work);
            self.downloaded.set((bytes, now_ms));
            if bytes.abs_diff(before) < STALL.0 {
                return Err(io::Error::other("the registry has stopped sending"));
            }
        }
        Ok(())
    }

    fn measure(&self) -> io::Result<()> {
        let context = self.preparation.context;
        let disk = Disk::of(context);
        let step = self
            .remaining_bytes(disk.usage(&self.root))?
            .max(disk.image_limit(context) / STEPS);
        self.safe_above.set(disk.free.saturating_sub(step));
        self.next_ms.set(context.clock.boot_ms() + MEASURE_EVERY_MS);
        Ok(())
    }

    /// Returns the bytes left under the image size limit.
    pub(super) fn remaining_bytes(&self, used: u64) -> io::Result<u64> {
        let context = self.preparation.context;
        let limit = Disk::of(context).image_limit(context);
        limit.checked_sub(used).ok_or_else(|| self.too_large())
    }

    pub(super) fn too_large(&self) -> io::Error {
        let context = self.preparation.context;
        self.preparation.is_error_permanent.set(true);
        let why = format!(
            "its layers and files take more than {}, which is this node's limit for an image",
            size(Disk::of(context).image_limit(context))
        );
        io::Error::new(io::ErrorKind::FileTooLarge, why)
    }

    /// Opens a regular file without following symlinks.
    pub(super) fn open(&self, path: &Path) -> io::Result<File> {
        Dir::open(&self.work, None)?.read(path)
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        self.open(path)?.take(JSON_BYTES_MAX).read_to_end(&mut content)?;
        Ok(content)
    }

    /// The hexadecimal digits of a digest.
    pub(super) fn sha256(digest: &Value) -> io::Result<&str> {
        let digits = digest.as_str().and_then(|digest| digest.strip_prefix("sha256:"));
        let digits = digits.filter(|digits| digits.len() == 64 && digits.bytes().all(|byte| byte.is_ascii_hexdigit()));
        digits.ok_or_else(|| io::Error::other("unsupported digest"))
    }

    /// Returns the layout's manifest and configuration, each verified against its digest.
    pub(super) fn read_image(&self) -> io::Result<(Value, Value)> {
        let blob = |descriptor: &Value| {
            let digest = Self::sha256(&descriptor["digest"])?;
            let content = self.read(&Path::new(BLOBS_DIR).join(digest))?;
            match hex::encode(ring::digest::digest(&ring::digest::SHA256, &content)) == digest {
                true => Ok(serde_json::from_slice::<Value>(&content)?),
                false => Err(io::Error::other(format!("sha256:{digest} does not match its digest"))),
            }
        };
        let index: Value = serde_json::from_slice(&self.read(&Path::new(LAYOUT_DIR).join("index.json"))?)?;
        let manifest = blob(&index["manifests"][0])?;
        blob(&manifest["config"]).map(|config| (manifest, config))
    }

    /// Moves the unpacked `rootfs` and its configuration to `directory`. No confined program may still run.
    pub(super) fn finish(&self, config: &Value, directory: &Path) -> io::Result<()> {
        self.measure()?;
        // A symlink in its place would make any directory of the host the container's root.
        Dir::open(&self.unpacked, None)?.descend(ROOT_DIR.as_ref())?;
        let image = self.root.join("image");
        fs::create_dir(&image)?;
        fs::rename(self.unpacked.join(ROOT_DIR), image.join(ROOT_DIR))?;
        fs::write(image.join("config.json"), config.to_string())?;
        let state = (self.preparation.context.state)();
        if self.is_copied.get() && state.present_nodes().any(|node| !state.may_vote(node.spec.node)) {
            fs::write(image.join(crate::context::OWNER_FILE), self.preparation.tenant.as_str())?;
        }
        // Without this, a power loss could leave a complete-looking image with empty files.
        rustix::fs::syncfs(File::open(&image)?)?;
        fs::rename(image, directory)
    }
}

impl Drop for Staging<'_> {
    fn drop(&mut self) {
        scratch::discard(self.preparation.context, &self.root);
    }
}
