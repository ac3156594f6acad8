//! Passes an image's blobs to the confined process that unpacks them, from the moment that each begins to arrive.
//!
//! That process gets read-only descriptors, and a directory of its own: it sees neither the registry's credentials nor
//! anything that other nodes will copy.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use holdfast_proto::image::Image;
use rustix::net::Shutdown;
use serde_json::Value;

use super::Preview;
use super::staging::{BLOBS_DIR, LAYOUT_DIR, Staging};
use crate::layers::{self, Message};
use crate::oci::config::architecture;
use crate::preparation::Preparation;
use crate::scratch::Disk;
use crate::tree::Dir;
use crate::{confine, tool};

const SCAN_EVERY_MS: u64 = 50;
/// Files that are unpacked ahead of their turn, each of which stays open. Docker allows 127 layers.
const FILES_MAX: usize = 256;

/// Each layer's blob and the digest of its content, lowest first.
type Layers = Vec<(PathBuf, String)>;

/// Unpacks the layout that `download` fills, and returns the image's configuration.
pub(super) fn unpack(
    preparation: &Preparation<'_>,
    image: &Image,
    staging: &Staging<'_>,
    preview: Option<Preview<'_>>,
    download: impl FnOnce() -> io::Result<()>,
) -> io::Result<Value> {
    let (context, (socket, input)) = (preparation.context, layers::socket_pair()?);
    let limit = Disk::of(context).image_limit(context);
    let mut command = confine::unpacker(context, &staging.unpacked, limit, input);
    // Set when the download ends, to `None` if it has failed.
    let downloaded = OnceLock::<Option<Layers>>::new();
    let mut feed = Feed {
        staging,
        socket,
        preview,
        files: BTreeMap::new(),
        scans: 0,
        next_scan_ms: 0,
        sent: None,
    };
    let check = || {
        match downloaded.get() {
            // An uploaded archive counts towards the size limit until it has been converted.
            None if image.pinned.is_none() => {}
            None => feed.poll(context.clock.boot_ms()),
            Some(None) => return Err(io::Error::other("the download has failed")),
            Some(Some(layers)) => {
                preparation.progress(|| format!("Unpacking {}", image.name));
                feed.send_layers(layers)?;
            }
        }
        staging.check()
    };
    std::thread::scope(|scope| {
        let unpacker = std::thread::Builder::new().spawn_scoped(scope, || tool::run(&mut command, check))?;
        let download = std::panic::AssertUnwindSafe(|| download().and_then(|()| describe(staging)));
        let described = std::panic::catch_unwind(download);
        downloaded.get_or_init(|| Some(described.as_ref().ok()?.as_ref().ok()?.1.clone()));
        let (described, output) = match (described, unpacker.join()) {
            (Ok(described), Ok(output)) => (described, output),
            (Err(panic), _) | (_, Err(panic)) => std::panic::resume_unwind(panic),
        };
        let (config, _) = described?;
        match output?.starts_with(layers::TOO_LARGE.as_bytes()) {
            true => Err(staging.too_large()),
            false => Ok(config),
        }
    })
}

fn describe(staging: &Staging<'_>) -> io::Result<(Value, Layers)> {
    let (manifest, config) = staging.read_image()?;
    if let Some(other) = config["architecture"].as_str().filter(|built| *built != architecture()) {
        return Err(io::Error::other(format!(
            "it is built for {other:.16}, but this node is {}",
            architecture()
        )));
    }
    let [blobs, digests] = [&manifest["layers"], &config["rootfs"]["diff_ids"]]
        .map(|list| list.as_array().map(Vec::as_slice).unwrap_or_default());
    if digests.len() < blobs.len() {
        return Err(io::Error::other("its configuration lacks the digest of a layer"));
    }
    let layers = blobs.iter().zip(digests).map(|(blob, digest)| {
        let blob = Path::new(BLOBS_DIR).join(Staging::sha256(&blob["digest"])?);
        Ok((blob, Staging::sha256(digest)?.to_owned()))
    });
    let layers = layers.collect::<io::Result<_>>()?;
    Ok((config, layers))
}

struct Feed<'a> {
    staging: &'a Staging<'a>,
    socket: OwnedFd,
    /// Until it has been called.
    preview: Option<Preview<'a>>,
    /// By inode: whether the file was announced as complete, and the last scan that found it.
    files: BTreeMap<u64, (bool, u64)>,
    scans: u64,
    next_scan_ms: u64,
    /// Layers that have been sent, once the download has ended.
    sent: Option<usize>,
}

impl Feed<'_> {
    fn poll(&mut self, now_ms: u64) {
        if now_ms < self.next_scan_ms {
            return;
        }
        self.next_scan_ms = now_ms + SCAN_EVERY_MS;
        self.scan();
        if let Some(preview) = self.preview
            && let Ok((_, config)) = self.staging.read_image()
        {
            preview(config);
            self.preview = None;
        }
    }

    /// Announces what has changed in the layout. Whatever this misses is unpacked in its turn.
    fn scan(&mut self) {
        let (layout, mut visited) = (Path::new(LAYOUT_DIR), 0);
        self.scans += 1;
        let _ = Dir::open(&self.staging.work, None).and_then(|work| {
            work.walk(layout, layout, &mut |entry, file| {
                visited += 1;
                if visited > FILES_MAX || self.files.len() > FILES_MAX {
                    return Err(io::ErrorKind::QuotaExceeded.into());
                }
                let Some(file) = file else { return Ok(()) };
                // skopeo and a copy from a peer both append to a temporary file, and then rename it to its digest.
                let is_complete = entry.path.file_name().is_some_and(|name| name.len() == 64);
                let (inode, message) = match is_complete {
                    true => (file.metadata()?.ino(), Message::Complete),
                    false => (file.metadata()?.ino(), Message::Arriving),
                };
                let is_known = self.files.get(&inode).is_some_and(|(known, _)| *known == is_complete);
                if is_known || layers::send(&self.socket, &message, Some(&file))? {
                    self.files.insert(inode, (is_complete, self.scans));
                }
                Ok(())
            })
        });
        // A rename can hide a file from a scan or two.
        self.files.retain(|inode, (_, scan)| {
            *scan + 4 > self.scans || !layers::send(&self.socket, &Message::Gone(*inode), None).unwrap_or(false)
        });
    }

    /// Sends as many layers as the process accepts now, and then ends its input.
    fn send_layers(&mut self, layers: &Layers) -> io::Result<()> {
        if self.sent.is_none() {
            self.scan();
        }
        let sent = self.sent.get_or_insert(0);
        while let Some((blob, digest)) = layers.get(*sent) {
            let (message, blob) = (Message::Layer(digest.clone()), self.staging.open(blob)?);
            if !layers::send(&self.socket, &message, Some(&blob))? {
                return Ok(());
            }
            *sent += 1;
        }
        Ok(rustix::net::shutdown(&self.socket, Shutdown::Write)?)
    }
}
