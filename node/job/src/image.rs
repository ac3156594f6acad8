//! The node's cache of unpacked images: one directory per digest, shared read-only by all runs.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Component, Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use holdfast_proto::id::TenantId;
use holdfast_proto::image::Image;
use serde_json::Value;

use crate::context::{IMAGES_DIR, USED_LINKS, size};
use crate::preparation::Preparation;
use crate::registry::{self, Registry};
use crate::secret::Values;
use crate::{lock, scratch, tool, upload};

/// Images that a run is pulling now. Others wait for it.
static PULLING: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
const WAIT: Duration = Duration::from_millis(50);
const GZIP: [u8; 2] = [0x1f, 0x8b];

/// This machine's CPU architecture, as images name it.
pub(crate) fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

pub(crate) struct Unpacked {
    pub(crate) root: PathBuf,
    /// Its `ENV`.
    pub(crate) environment: Values,
}

/// Returns the image from the cache, pulling it first if necessary. Blocks.
pub(crate) fn ensure(
    preparation: &Preparation<'_>,
    tenant: &TenantId,
    image: &Image,
    secrets: &Values,
) -> io::Result<Unpacked> {
    let parts = preparation.parts;
    let source = image.pinned.clone().or(image
        .archive
        .as_ref()
        .map(|archive| format!("{tenant} {}", archive.root.digest)));
    let directory = parts
        .runs
        .join(IMAGES_DIR)
        .join(&blake3::hash(source.unwrap_or_default().as_bytes()).to_hex()[..32]);
    scratch::claim(&directory, &parts.directory(preparation.run).join(USED_LINKS[0]))?;
    while !lock(&PULLING).insert(directory.clone()) {
        preparation.check(0)?;
        preparation.progress(|| format!("Waiting for another lease's pull of {}", image.name));
        std::thread::sleep(WAIT);
    }
    // The API has checked this tenant's access to the digest, so a cached image needs no registry.
    let pulled = if directory.exists() {
        Ok(())
    } else {
        pull(preparation, tenant, image, secrets, &directory)
    };
    lock(&PULLING).remove(&directory);
    pulled?;
    let config: Value = serde_json::from_slice(&fs::read(directory.join("config.json"))?)?;
    let variables = config["config"]["Env"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.as_str()?.split_once('='));
    let valid = variables.filter(|(name, value)| !name.is_empty() && !name.contains('\0') && !value.contains('\0'));
    let environment = valid.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    Ok(Unpacked {
        root: directory.join("rootfs"),
        environment,
    })
}

fn pull(
    preparation: &Preparation<'_>,
    tenant: &TenantId,
    image: &Image,
    secrets: &Values,
    directory: &Path,
) -> io::Result<()> {
    let parts = preparation.parts;
    let staging = tempfile::Builder::new()
        .prefix(".pull-")
        .tempdir_in(parts.runs.join(IMAGES_DIR))?
        .keep();
    preparation.progress(|| format!("Pulling {}", image.name));
    let pulled =
        download(preparation, tenant, image, secrets, &staging).and_then(|()| unpack(preparation, image, &staging));
    // Without this, a power loss could leave a complete-looking image with empty files.
    let pulled = pulled.and_then(|()| Ok(rustix::fs::syncfs(File::open(&staging)?)?));
    let pulled = pulled.and_then(|()| fs::rename(staging.join("unpacked"), directory));
    scratch::discard(parts, &staging);
    pulled
}

fn download(
    preparation: &Preparation<'_>,
    tenant: &TenantId,
    image: &Image,
    secrets: &Values,
    staging: &Path,
) -> io::Result<()> {
    let parts = preparation.parts;
    let restricted = image.variant.is_none() && (parts.state)().sandbox_uid(tenant).is_some();
    let registry = image
        .pinned
        .as_ref()
        .map(|pinned| Registry::new(parts, pinned, secrets, restricted));
    let registry = registry.transpose().map_err(io::Error::other)?;
    let mut skopeo = match (&registry, &image.archive) {
        (Some(registry), _) => registry.copy(staging)?,
        (None, archive) => {
            let file = staging.join("image.tar");
            upload::fetch_file(
                preparation,
                tenant,
                archive.as_ref().ok_or(io::ErrorKind::InvalidInput)?,
                &file,
            )?;
            gunzip(preparation, &file)?;
            registry::copy(staging, &[], &format!("{}:image.tar", archive_format(&file)?))?
        }
    };
    let watch = || {
        preparation.progress(|| format!("Pulling {}: {} so far", image.name, size(scratch::usage(staging))));
        preparation.check(0)
    };
    tool::run(&mut skopeo, watch).map(drop)
}

/// Decompresses an archive in place, if it is compressed: skopeo cannot read every `docker save | gzip`.
fn gunzip(preparation: &Preparation<'_>, file: &Path) -> io::Result<()> {
    const STEP_BYTES: u64 = 16 << 20;
    let mut compressed = BufReader::new(File::open(file)?);
    if !compressed.fill_buf()?.starts_with(&GZIP) {
        return Ok(());
    }
    std::fs::remove_file(file)?;
    let (mut from, mut to) = (flate2::bufread::MultiGzDecoder::new(compressed), File::create(file)?);
    while io::copy(&mut from.by_ref().take(STEP_BYTES), &mut to)? > 0 {
        preparation.check(STEP_BYTES)?;
    }
    Ok(())
}

/// Reads the headers of a tar archive, which may be compressed with gzip, and rejects a path with `..`.
fn scan(file: &Path, mut each: impl FnMut(&Path, tar::EntryType) -> io::Result<()>) -> io::Result<()> {
    let mut plain = BufReader::with_capacity(1 << 20, File::open(file)?);
    let reader: Box<dyn Read> = match plain.fill_buf()?.starts_with(&GZIP) {
        true => Box::new(flate2::bufread::MultiGzDecoder::new(plain)),
        false => Box::new(plain),
    };
    crate::archive::members(reader, |entry| {
        let entry = match entry {
            // skopeo and umoci judge whether it is a valid archive at all.
            Err(error) if error.kind() != io::ErrorKind::FileTooLarge => return Ok(()),
            entry => entry?,
        };
        let path = entry.path()?;
        if path.components().any(|part| part == Component::ParentDir) {
            return Err(io::Error::other(format!(
                "it contains the path {}, and `..` is not allowed",
                path.display()
            )));
        }
        each(&path, entry.header().entry_type())
    })
}

/// The skopeo transport for an uploaded archive.
fn archive_format(file: &Path) -> io::Result<&'static str> {
    let (mut docker, mut oci, mut special) = (false, false, false);
    scan(file, |path, kind| {
        let path = path.strip_prefix(".").unwrap_or(path);
        docker |= path == "manifest.json";
        oci |= path == "oci-layout";
        special |= !kind.is_file() && !kind.is_dir();
        Ok(())
    })?;
    match (docker, oci) {
        (true, _) => Ok("docker-archive"),
        // skopeo extracts this kind, and would follow its links.
        (_, true) if special => Err(io::Error::other(
            "an OCI archive may contain only files and directories",
        )),
        (_, true) => Ok("oci-archive"),
        _ => Err(io::Error::other(
            "it is neither an OCI archive nor the output of `docker save`",
        )),
    }
}

fn unpack(preparation: &Preparation<'_>, image: &Image, staging: &Path) -> io::Result<()> {
    let layout = staging.join("layout");
    let blob = |descriptor: &Value| {
        let digest = descriptor["digest"]
            .as_str()
            .and_then(|digest| digest.strip_prefix("sha256:"));
        let digest = digest.filter(|digest| digest.bytes().all(|byte| byte.is_ascii_hexdigit()));
        io::Result::Ok(
            layout
                .join("blobs/sha256")
                .join(digest.ok_or_else(|| io::Error::other("unsupported digest"))?),
        )
    };
    let json = |file: &Path| io::Result::<Value>::Ok(serde_json::from_slice(&fs::read(file)?)?);
    let manifest = json(&blob(&json(&layout.join("index.json"))?["manifests"][0])?)?;
    let config = blob(&manifest["config"])?;
    if let Some(other) = json(&config)?["architecture"]
        .as_str()
        .filter(|built| *built != architecture())
    {
        return Err(io::Error::other(format!(
            "it is built for {other:.16}, but this node is {}",
            architecture()
        )));
    }
    fs::create_dir(staging.join("unpacked"))?;
    fs::copy(config, staging.join("unpacked/config.json"))?;
    let watch = || {
        preparation.progress(|| format!("Unpacking {}", image.name));
        preparation.check(0)
    };
    let mut umoci = tool::command("umoci", staging)?;
    tool::run(
        umoci.args(["raw", "unpack", "--image", "layout:image", "unpacked/rootfs"]),
        watch,
    )?;
    // umoci silently confines a path with `..`, which would run something other than what the image says.
    let mut layers = manifest["layers"].as_array().into_iter().flatten();
    layers.try_for_each(|layer| scan(&blob(layer)?, |_, _| Ok(())).and_then(|()| watch()))
}
