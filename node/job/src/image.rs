//! The node's cache of unpacked images: one directory per digest, shared read-only by all runs.

mod layout;
mod shifted;
mod staging;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;
use std::sync::Mutex;
use std::time::Duration;

use holdfast_base::share::{Party, Pool};
use holdfast_base::tool::Tool;
use holdfast_executor::supervisor::setup::IdMap;
use holdfast_proto::id::TenantId;
use holdfast_proto::image::Image;
use serde_json::Value;

use self::layout::Layout;
use self::staging::Staging;
use crate::confine::{self, Role};
use crate::context::{IMAGE_LINK, TENANTS_DIR, size};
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
/// In an image's directory: its files.
const ROOT_DIR: &str = "rootfs";
const ARCHIVE_FILE: &str = "image.tar";
const GZIP: [u8; 2] = [0x1f, 0x8b];

pub(crate) struct UnpackedImage {
    pub(crate) root: PathBuf,
    pub(crate) config: Config,
}

/// Returns the image from the cache, pulling it first if necessary. With `uid_shift`, returns a copy whose file
/// owners are shifted into that ID map. Blocks.
pub(crate) fn ensure(
    preparation: &Preparation<'_>,
    tenant: &TenantId,
    image: &Image,
    secrets: &Values,
    uid_shift: Option<IdMap>,
) -> io::Result<UnpackedImage> {
    let context = preparation.context;
    let source = source_of(tenant, image);
    let mut directory = pin_and_pull(preparation, image, secrets, &source)?;
    if let Some(private_source) = context.private_image(tenant, &source) {
        directory = pin_and_pull(preparation, image, secrets, &private_source)?;
    }
    fs::create_dir_all(directory.join(TENANTS_DIR))?;
    fs::write(directory.join(TENANTS_DIR).join(tenant.as_str()), "")?;
    storage::check_image(context, tenant, &directory).inspect_err(|_| preparation.is_error_permanent.set(true))?;
    Ok(UnpackedImage {
        config: Config::of(serde_json::from_slice(&fs::read(directory.join("config.json"))?)?),
        root: match uid_shift {
            Some(ids) => shifted::ensure(preparation, &directory, ids)?,
            None => directory.join(ROOT_DIR),
        },
    })
}

/// Pulls an image into the cache, from which it may be evicted at any time. Blocks.
pub(crate) fn prefetch(preparation: &Preparation<'_>, image: &Image, secrets: &Values) -> io::Result<()> {
    let (context, tenant) = (preparation.context, preparation.tenant);
    let source = source_of(tenant, image);
    let directory = context.image_directory(&context.private_image(tenant, &source).unwrap_or(source));
    pull_once(preparation, image, secrets, &directory)?;
    // Not `create_dir_all`, which would recreate an evicted image as an empty directory.
    let _ = fs::create_dir(directory.join(TENANTS_DIR));
    fs::write(directory.join(TENANTS_DIR).join(tenant.as_str()), "")
}

fn source_of(tenant: &TenantId, image: &Image) -> String {
    let uploaded = || Some(format!("{tenant} {}", image.archive.as_ref()?.root.digest));
    image.pinned.clone().or_else(uploaded).unwrap_or_default()
}

/// Returns the directory of `source`, with the image in it and protected from eviction.
fn pin_and_pull(preparation: &Preparation<'_>, image: &Image, secrets: &Values, source: &str) -> io::Result<PathBuf> {
    let context = preparation.context;
    let directory = context.image_directory(source);
    let link = context.directory(preparation.run).join(IMAGE_LINK);
    if link.read_link().is_ok_and(|target| target != directory) {
        fs::remove_file(&link)?;
    }
    scratch::pin(&directory, &link)?;
    pull_once(preparation, image, secrets, &directory).map(|()| directory)
}

/// Pulls an image unless it is cached, or another pull brings it.
fn pull_once(preparation: &Preparation<'_>, image: &Image, secrets: &Values, directory: &Path) -> io::Result<()> {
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
        pull(preparation, tenant, image, secrets, directory)
    };
    lock(&PULLING).remove(directory);
    pulled
}

fn pull(
    preparation: &Preparation<'_>,
    tenant: &TenantId,
    image: &Image,
    secrets: &Values,
    directory: &Path,
) -> io::Result<()> {
    let staging = Staging::create(preparation)?;
    preparation.progress(|| format!("Pulling {}", image.name));
    download(preparation, tenant, image, secrets, &staging)?;
    staging.finish(&unpack(preparation, image, &staging)?, directory)
}

fn download(
    preparation: &Preparation<'_>,
    tenant: &TenantId,
    image: &Image,
    secrets: &Values,
    staging: &Staging<'_>,
) -> io::Result<()> {
    let context = preparation.context;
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

/// Rejects a path with `..`. Confinement makes one harmless; this gives the tenant a clear error.
fn check_path(path: &Path) -> io::Result<()> {
    match path.components().any(|part| part == Component::ParentDir) {
        true => Err(io::Error::other(format!(
            "it contains the path {}, and `..` is not allowed",
            path.display()
        ))),
        false => Ok(()),
    }
}

/// The skopeo transport for an uploaded archive, which must be readable to its end.
fn archive_format(archive: impl Read) -> io::Result<&'static str> {
    const UNKNOWN: &str = "it is neither an OCI archive nor the output of `docker save`";
    let (mut docker, mut oci, mut special) = (false, false, false);
    crate::archive::members(BufReader::with_capacity(1 << 20, archive), |member| {
        let member = member.map_err(|error| failed(UNKNOWN, &error))?;
        let (path, kind) = (member.path()?, member.header().entry_type());
        check_path(&path)?;
        let path = PathBuf::from_iter(path.components().filter(|part| matches!(part, Component::Normal(_))));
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

/// The kinds of extended attributes in an image.
#[derive(Default)]
struct Attributes {
    /// Privileged attributes, which only the host's root may set and only its kernel uses.
    for_host: bool,
    /// Users' attributes and ACLs.
    for_workload: bool,
}

impl Attributes {
    fn add(&mut self, pax_key: &[u8]) {
        let Some(name) = pax_key.strip_prefix(b"SCHILY.xattr.") else {
            return;
        };
        let among = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix.as_bytes()));
        if among(&["user.", "system."]) {
            self.for_workload = true;
        // umoci may set file capabilities, and skips the other two.
        } else if !among(&["security.capability", "security.selinux", "trusted.overlay.opaque"]) {
            self.for_host = true;
        }
    }

    /// Chooses how to unpack. A confined umoci fails on privileged attributes, and can skip only all attributes or
    /// none.
    fn role(&self) -> io::Result<Role> {
        match (self.for_host, self.for_workload) {
            (false, _) => Ok(Role::Unpack),
            (true, false) => Ok(Role::UnpackWithoutAttributes),
            (true, true) => Err(io::Error::other(
                "it has both `user.*` attributes or ACLs and privileged ones such as `security.ima`; rebuild it without the latter",
            )),
        }
    }
}

/// Collects a layer's attributes. Rejects `..`, which umoci would silently drop from a path.
fn check_layer(staging: &Staging<'_>, blob: &Path, attributes: &mut Attributes) -> io::Result<()> {
    let mut plain = BufReader::with_capacity(1 << 20, staging.open(blob)?);
    let reader: Box<dyn Read> = match plain.fill_buf()?.starts_with(&GZIP) {
        true => Box::new(flate2::bufread::MultiGzDecoder::new(plain)),
        false => Box::new(plain),
    };
    crate::archive::members(staging.watch(reader), |member| {
        let mut member = match member {
            // umoci decides whether it is a valid layer, as Docker would.
            Err(error) if error.kind() != io::ErrorKind::FileTooLarge => return staging.check(),
            member => member?,
        };
        check_path(&member.path()?)?;
        if member.header().entry_type().is_pax_global_extensions() {
            return Ok(());
        }
        let headers = member.pax_extensions()?.into_iter().flatten().flatten();
        headers.for_each(|header| attributes.add(header.key_bytes()));
        Ok(())
    })
}

/// Unpacks `layout` into `rootfs`, and returns the image's configuration.
fn unpack(preparation: &Preparation<'_>, image: &Image, staging: &Staging<'_>) -> io::Result<Value> {
    let blob = |descriptor: &Value| {
        let digest = descriptor["digest"]
            .as_str()
            .and_then(|digest| digest.strip_prefix("sha256:"));
        let digest = digest.ok_or_else(|| io::Error::other("unsupported digest"))?;
        io::Result::Ok(Path::new("layout/blobs/sha256").join(digest))
    };
    let index = staging.read_json("layout/index.json".as_ref())?;
    let manifest = staging.read_json(&blob(&index["manifests"][0])?)?;
    let config = staging.read_json(&blob(&manifest["config"])?)?;
    if let Some(other) = config["architecture"].as_str().filter(|built| *built != architecture()) {
        return Err(io::Error::other(format!(
            "it is built for {other:.16}, but this node is {}",
            architecture()
        )));
    }
    let mut attributes = Attributes::default();
    for layer in manifest["layers"].as_array().into_iter().flatten() {
        check_layer(staging, &blob(layer)?, &mut attributes)?;
    }
    let mut umoci = confine::command(preparation.context, attributes.role()?, Tool::Umoci, &staging.work)?;
    umoci.args(["raw", "unpack", "--image", "layout:image", "rootfs"]);
    tool::run(&mut umoci, || {
        preparation.progress(|| format!("Unpacking {}", image.name));
        staging.check()
    })?;
    Ok(config)
}
