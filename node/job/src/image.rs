//! The node's cache of unpacked images: one directory per digest, shared read-only by all runs.

mod layout;
mod shifted;
mod staging;
mod unpacker;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::Mutex;
use std::time::Duration;

use holdfast_base::share::{Party, Pool};
use holdfast_base::tool::Tool;
use holdfast_executor::supervisor::setup::IdMap;
use holdfast_proto::id::TenantId;
use holdfast_proto::image::Image;
use holdfast_storage::machine::download::source_id;
use serde_json::Value;

use self::layout::Layout;
use self::staging::Staging;
use crate::confine::{self, Role};
use crate::context::{IMAGE_LINK, TENANTS_DIR, size};
use crate::layers::{self, ROOT_DIR};
use crate::oci::config::{Config, architecture};
use crate::preparation::Preparation;
use crate::registry::{self, Registry};
use crate::scratch::{self, storage};
use crate::secret::Values;
use crate::{failed, lock, tool, upload};

/// Images that a run is pulling now. Others wait for it.
static PULLING: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
/// Concurrent pulls.
static PULLS: LazyLock<Pool> = LazyLock::new(|| Pool::new("image pulls", 36, 4));
const WAIT: Duration = Duration::from_millis(50);
const ARCHIVE_FILE: &str = "image.tar";
const GZIP: [u8; 2] = [0x1f, 0x8b];

pub(crate) struct UnpackedImage {
    pub(crate) root: PathBuf,
    pub(crate) config: Config,
}

/// Takes an image's configuration while its layers are still arriving. A pull may call it several times, or never.
pub(crate) type Preview<'a> = &'a (dyn Fn(Value) + Sync);

/// One tenant's request for an image.
struct Pull<'a> {
    preparation: &'a Preparation<'a>,
    image: &'a Image,
    secrets: &'a Values,
    preview: Option<Preview<'a>>,
}

/// Returns the image from the cache, pulling it first if necessary. With `uid_shift`, returns a copy whose file
/// owners are shifted into that ID map. Blocks.
pub(crate) fn ensure(
    preparation: &Preparation<'_>,
    image: &Image,
    secrets: &Values,
    uid_shift: Option<IdMap>,
    preview: Option<Preview<'_>>,
) -> io::Result<UnpackedImage> {
    let (context, tenant) = (preparation.context, preparation.tenant);
    let pull = Pull {
        preparation,
        image,
        secrets,
        preview,
    };
    let source = source_of(tenant, image);
    let mut directory = pull.pinned(&source)?;
    if let Some(private_source) = context.private_image(tenant, &source) {
        directory = pull.pinned(&private_source)?;
    }
    fs::create_dir_all(directory.join(TENANTS_DIR))?;
    fs::write(directory.join(TENANTS_DIR).join(tenant.as_str()), "")?;
    storage::check_image(context, tenant, &directory).inspect_err(|_| preparation.is_error_permanent.set(true))?;
    let mut unpacked = open(&directory)?;
    if let Some(ids) = uid_shift {
        unpacked.root = shifted::ensure(preparation, &directory, ids)?;
    }
    Ok(unpacked)
}

/// Pulls an image into the cache, from which it may be evicted at any time. Calls `login` only if it must pull. Blocks.
pub(crate) fn prefetch(
    preparation: &Preparation<'_>,
    image: &Image,
    login: impl FnOnce() -> io::Result<Values>,
) -> io::Result<UnpackedImage> {
    let (context, tenant) = (preparation.context, preparation.tenant);
    let source = source_of(tenant, image);
    let directory = context.image_directory(&context.private_image(tenant, &source).unwrap_or(source));
    let (marker, is_new) = (directory.join(TENANTS_DIR).join(tenant.as_str()), !directory.exists());
    // Over its quota, the tenant would lose other files to make room.
    let check_quota = |bytes: &dyn Fn() -> u64| match preparation.is_speculative() && !marker.exists() {
        true => storage::check_quota(context, tenant, "image", bytes()).map_err(io::Error::other),
        false => Ok(()),
    };
    if is_new {
        check_quota(&|| packed_bytes(preparation, image))?;
        let pull = Pull {
            preparation,
            image,
            secrets: &login()?,
            preview: None,
        };
        pull.once(&directory)?;
    }
    if let Err(error) = check_quota(&|| storage::size_of(context, &directory)) {
        if is_new && !directory.join(TENANTS_DIR).exists() {
            scratch::discard_unused(context, &directory);
        }
        return Err(error);
    }
    // Not `create_dir_all`, which would recreate an evicted image as an empty directory.
    let _ = fs::create_dir(directory.join(TENANTS_DIR));
    fs::write(marker, "").and_then(|()| open(&directory))
}

/// The size of an image's layers, or 0 if no node has reported it.
fn packed_bytes(preparation: &Preparation<'_>, image: &Image) -> u64 {
    let id = source_id(preparation.tenant, image.pinned.as_deref().unwrap_or_default());
    let state = (preparation.context.state)();
    let reported = state.download_holders(&id).map(|(_, bytes)| bytes).min();
    reported
        .or(image.archive.as_ref().map(|archive| archive.bytes))
        .unwrap_or(0)
}

fn open(directory: &Path) -> io::Result<UnpackedImage> {
    Ok(UnpackedImage {
        config: Config::of(serde_json::from_slice(&fs::read(directory.join("config.json"))?)?),
        root: directory.join(ROOT_DIR),
    })
}

fn source_of(tenant: &TenantId, image: &Image) -> String {
    let uploaded = || Some(format!("{tenant} {}", image.archive.as_ref()?.root.digest));
    image.pinned.clone().or_else(uploaded).unwrap_or_default()
}

impl Pull<'_> {
    /// Returns the directory of `source`, with the image in it and protected from eviction.
    fn pinned(&self, source: &str) -> io::Result<PathBuf> {
        let preparation = self.preparation;
        let context = preparation.context;
        let directory = context.image_directory(source);
        let link = context.directory(preparation.run).join(IMAGE_LINK);
        if link.read_link().is_ok_and(|target| target != directory) {
            fs::remove_file(&link)?;
        }
        scratch::pin(&directory, &link)?;
        self.once(&directory).map(|()| directory)
    }

    /// Pulls an image unless it is cached, or another pull brings it.
    fn once(&self, directory: &Path) -> io::Result<()> {
        let Self { preparation, image, .. } = *self;
        let tenant = preparation.tenant;
        // Take a pull slot before locking the image, so that a tenant waiting for a slot blocks no other tenant.
        let waiting = || {
            preparation.progress(|| format!("Waiting for other pulls before {}", image.name));
            preparation.check(0)
        };
        let _slot = (!directory.exists())
            .then(|| PULLS.block(&Party::Tenant(tenant.clone()), waiting))
            .transpose()?;
        while !lock(&PULLING).insert(directory.to_owned()) {
            preparation.check(0)?;
            preparation.progress(|| format!("Waiting for another lease's pull of {}", image.name));
            std::thread::sleep(WAIT);
        }
        // The API has checked this tenant's access to the digest, so a cached image needs no registry.
        let pulled = if directory.exists() {
            Ok(())
        } else {
            self.pull(directory)
        };
        lock(&PULLING).remove(directory);
        pulled
    }

    fn pull(&self, directory: &Path) -> io::Result<()> {
        let (preparation, name) = (self.preparation, &self.image.name);
        let staging = Staging::create(preparation)?;
        preparation.progress(|| format!("Pulling {name}"));
        let config = unpacker::unpack(preparation, self.image, &staging, self.preview, || {
            self.download(&staging)
        })?;
        staging.finish(&config, directory)
    }

    fn download(&self, staging: &Staging<'_>) -> io::Result<()> {
        let Self {
            preparation,
            image,
            secrets,
            preview,
        } = *self;
        let (context, tenant) = (preparation.context, preparation.tenant);
        let restricted = image.variant.is_none() && (context.state)().sandbox_uid(tenant).is_some();
        let watch = || {
            let done = || size(scratch::usage(&staging.work));
            preparation.progress(|| format!("Pulling {}: {} so far", image.name, done()));
            staging.check()
        };
        match (&image.pinned, &image.archive) {
            (Some(pinned), _) => {
                let registry = Registry::new(context, pinned, secrets, restricted).map_err(io::Error::other)?;
                let layout = Layout {
                    context,
                    registry,
                    staging,
                    check: &watch,
                    preview,
                };
                crate::download::obtain(preparation, pinned, Some(architecture()), &layout)
            }
            (None, archive) => {
                // No program has run in the directory yet, so its paths are the daemon's own.
                let file = staging.work.join(ARCHIVE_FILE);
                let archive = archive.as_ref().ok_or(io::ErrorKind::InvalidInput)?;
                upload::fetch_file(preparation, tenant, archive, &file)?;
                gunzip(staging, &file)?;
                let source = format!("{}:{ARCHIVE_FILE}", archive_format(File::open(file)?)?);
                let skopeo = confine::command(context, Role::Convert, Tool::Skopeo, &staging.work)?;
                tool::run(&mut registry::copy(skopeo, &[], &source), watch)?;
                // It would count towards the limit.
                fs::remove_file(staging.work.join(ARCHIVE_FILE))
            }
        }
    }
}

/// Decompresses an archive in place, if it is compressed: skopeo cannot read every `docker save | gzip`.
fn gunzip(staging: &Staging<'_>, file: &Path) -> io::Result<()> {
    const STEP_BYTES: u64 = 16 << 20;
    let mut compressed = BufReader::new(File::open(file)?);
    if !compressed.fill_buf()?.starts_with(&GZIP) {
        return Ok(());
    }
    std::fs::remove_file(file)?;
    let (mut from, mut to) = (flate2::bufread::MultiGzDecoder::new(compressed), File::create(file)?);
    while io::copy(&mut from.by_ref().take(STEP_BYTES), &mut to)? > 0 {
        staging.check()?;
    }
    Ok(())
}

/// The skopeo transport for an uploaded archive, which must be readable to its end.
fn archive_format(archive: impl Read) -> io::Result<&'static str> {
    const UNKNOWN: &str = "it is neither an OCI archive nor the output of `docker save`";
    let (mut docker, mut oci, mut special) = (false, false, false);
    crate::archive::members(BufReader::with_capacity(1 << 20, archive), |member| {
        let member = member.map_err(|error| failed(UNKNOWN, &error))?;
        let (path, kind) = (layers::relative(&member.path()?)?, member.header().entry_type());
        docker |= path == Path::new("manifest.json");
        oci |= path == Path::new("oci-layout");
        special |= !kind.is_file() && !kind.is_dir() && !kind.is_pax_global_extensions();
        Ok(())
    })?;
    match (docker, oci) {
        (true, _) => Ok("docker-archive"),
        (_, true) if special => Err(io::Error::other(
            "an OCI archive may contain only files and directories",
        )),
        (_, true) => Ok("oci-archive"),
        _ => Err(io::Error::other(UNKNOWN)),
    }
}
