//! Parallel, resumable downloads of inputs.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_proto::job::{FILES_MAX, Input};
use object_store::{Error, GetOptions, GetRange, ObjectMeta, ObjectStore, ObjectStoreExt};

use super::{Bucket, PROBE, TRANSFER_TRIES, summary, to_io_error};
use crate::context::size;
use crate::download::{self, Source, Watch};
use crate::lock;
use crate::preparation::Preparation;
use crate::tree::{Dir, Entry, Kind};

const DOWNLOADS_AT_ONCE: usize = 8;
/// Most objects of one input, whose list is held in memory.
const OBJECTS_MAX: usize = 1_000_000;
/// Longest file name on Linux.
const NAME_BYTES_MAX: usize = 255;
/// Progress credited for each finished object, so that a download of many small objects does not count as slow.
const REQUEST_BYTES: u64 = 256 << 10;

fn parents(key: &str) -> impl Iterator<Item = String> {
    key.match_indices('/').map(|(at, _)| key[..at].to_owned())
}

/// Some servers quote an ETag in headers but not in listings.
fn etag(object: &ObjectMeta) -> Option<&str> {
    object
        .e_tag
        .as_deref()
        .map(|tag| tag.trim_matches('"'))
        .filter(|tag| !tag.is_empty())
}

/// An input's objects as they were just listed. An entry's path is its object's key.
struct Listing<'a> {
    bucket: &'a Bucket,
    preparation: &'a Preparation<'a>,
    objects: Vec<ObjectMeta>,
    into: &'a Dir,
    path: &'a str,
    is_directory: bool,
}

impl Listing<'_> {
    /// The listing's cache version. `None` if an object has no ETag, or there are too many files for a bundle.
    fn version(&self) -> Option<String> {
        let mut hasher = blake3::Hasher::new();
        for object in &self.objects {
            let line = format!(
                "{}\0{}\0{}\0{}\0",
                object.location,
                object.size,
                object.last_modified,
                etag(object)?
            );
            hasher.update(line.as_bytes());
        }
        (self.objects.len() <= FILES_MAX).then(|| format!("{} {}", self.bucket.endpoint.url, hasher.finalize()))
    }

    fn target(&self, key: &str) -> PathBuf {
        let rest = match key
            .strip_prefix(self.bucket.key.as_ref())
            .unwrap_or_default()
            .trim_start_matches('/')
        {
            "" if self.is_directory => self.bucket.key.filename().unwrap_or_default(),
            rest => rest,
        };
        Path::new(self.path).join(rest).components().collect()
    }
}

impl Source for Listing<'_> {
    fn download(&self, watch: &Watch<'_>) -> io::Result<Option<Vec<Entry>>> {
        let (preparation, path, total) = (self.preparation, self.path, self.bytes());
        let (done, finished, has_changed) = (Cell::new(0), Cell::new(0), Cell::new(false));
        let fetch = async |object: &ObjectMeta| {
            let key: &str = object.location.as_ref();
            let found = self
                .bucket
                .fetch(preparation, object, self.into, self.target(key), &done)
                .await?;
            finished.set(finished.get() + 1);
            has_changed.set(has_changed.get() || found.as_ref().is_some_and(|found| etag(found) != etag(object)));
            io::Result::Ok(found.map(|found| download::entry(key, Kind::File(found.size))))
        };
        let fetches = stream::iter(&self.objects).map(|object| Box::pin(fetch(object)));
        let mut all = Box::pin(fetches.buffer_unordered(DOWNLOADS_AT_ONCE).try_collect::<Vec<_>>());
        loop {
            preparation.check(0)?;
            preparation.progress(|| format!("Downloading {path}: {} of {}", size(done.get()), size(total)));
            watch(done.get() + finished.get() * REQUEST_BYTES)?;
            let second = async { tokio::time::timeout(Duration::from_secs(1), &mut all).await };
            if let Ok(result) = self.bucket.runtime.block_on(second) {
                let mut entries: Vec<Entry> = result?.into_iter().flatten().collect();
                entries.sort_unstable_by(|a, b| a.path.cmp(&b.path));
                return Ok((!has_changed.get()).then_some(entries));
            }
        }
    }

    fn bytes(&self) -> u64 {
        self.objects
            .iter()
            .fold(0, |sum, object| sum.saturating_add(object.size))
    }

    fn write(&self, entry: Entry, content: &mut dyn Read) -> io::Result<()> {
        let path = self.target(&entry.path.to_string_lossy());
        self.into.write(&Entry { path, ..entry }, content)
    }

    fn open(&self, entry: &Entry) -> io::Result<impl Read> {
        self.into.read(&self.target(&entry.path.to_string_lossy()))
    }
}

impl Bucket {
    /// Puts the object, or else everything below the prefix, at the input's path.
    pub(crate) fn download(&self, preparation: &Preparation<'_>, into: &Dir, input: &Input) -> io::Result<()> {
        let path = input.path.as_str();
        let listing = Listing {
            bucket: self,
            preparation,
            objects: self.inputs(preparation, path)?,
            into,
            path,
            is_directory: path.ends_with('/') || into.descend(path.as_ref()).is_ok(),
        };
        preparation.check(listing.bytes())?;
        download::obtain(preparation, &input.url, listing.version().as_deref(), &listing)
    }

    /// Lists the objects to download, and warns of those that cannot be files.
    fn inputs(&self, preparation: &Preparation<'_>, path: &str) -> io::Result<Vec<ObjectMeta>> {
        let exact_match = if self.is_prefix { None } else { self.head(&self.key)? };
        let mut objects: Vec<ObjectMeta> = match &exact_match {
            Some(object) if object.size > 0 => Vec::new(),
            _ => self.wait(self.store.list(Some(&self.key)).take(OBJECTS_MAX + 1).try_collect())?,
        };
        if objects.len() > OBJECTS_MAX {
            return Err(io::Error::other(format!("more than {OBJECTS_MAX} objects")));
        }
        // Directory markers, which the listing shows without their trailing slash.
        let parents: BTreeSet<String> = objects
            .iter()
            .flat_map(|object| parents(object.location.as_ref()))
            .collect();
        let mut invalid = std::mem::take(&mut lock(&self.endpoint.observations).invalid_keys);
        objects.retain(|object| {
            let key = object.location.as_ref();
            let is_directory = parents.contains(key) || (object.location == self.key && object.size == 0);
            let mut names = key.strip_prefix(self.key.as_ref()).unwrap_or(key).split('/');
            let is_too_long = names.any(|name| name.len() > NAME_BYTES_MAX);
            if is_too_long || (is_directory && object.size > 0) {
                invalid.push(key.to_owned());
            }
            // Another lease's probe may be deleted at any moment.
            !(is_directory || is_too_long || (object.size == PROBE.len() as u64 && key.contains(PROBE)))
        });
        objects.extend(exact_match.filter(|_| objects.is_empty()));
        let names = summary(&invalid);
        match (objects.is_empty(), invalid.is_empty()) {
            (true, true) => return Err(io::Error::other("no such object or prefix")),
            (true, false) => return Err(io::Error::other(format!("no key can be a file path: {names}"))),
            (false, false) => {
                let warning = format!("Warning: input {path} omits keys that cannot be file paths: {names}");
                preparation.context.report(preparation.run, &warning);
            }
            (false, true) => {}
        }
        Ok(objects)
    }

    /// Downloads an object and returns its version. The S3 client resumes a broken stream only in its first minutes; this does so at any time.
    async fn fetch(
        &self,
        preparation: &Preparation<'_>,
        object: &ObjectMeta,
        into: &Dir,
        target: PathBuf,
        done: &Cell<u64>,
    ) -> io::Result<Option<ObjectMeta>> {
        let first = match self.store.get(&object.location).await {
            // The marker of an empty directory.
            Err(Error::NotFound { .. }) if object.size == 0 => return Ok(None),
            response => response.map_err(to_io_error)?,
        };
        let (mut file, found) = (into.overwrite(&target)?, first.meta.clone());
        let (mut body, mut offset, mut failures) = (first.into_stream(), 0, 0);
        while let Some(piece) = body.next().await {
            match piece {
                Ok(piece) => {
                    preparation.check(piece.len() as u64)?;
                    file.write_all(&piece)?;
                    done.set(done.get() + piece.len() as u64);
                    (offset, failures) = (offset + piece.len() as u64, 0);
                }
                Err(error) if failures == TRANSFER_TRIES || found.e_tag.is_none() => return Err(to_io_error(error)),
                Err(_) => {
                    failures += 1;
                    tokio::time::sleep(Duration::from_secs(failures)).await;
                    let rest = GetOptions {
                        range: Some(GetRange::Offset(offset)),
                        ..GetOptions::default()
                    };
                    body = match self.store.get_opts(&object.location, rest).await {
                        Ok(rest) if rest.meta.e_tag == found.e_tag => rest.into_stream(),
                        Ok(_) => {
                            return Err(io::Error::other(format!(
                                "{} changed during the download",
                                object.location
                            )));
                        }
                        Err(error) => stream::iter([Err(error)]).boxed(),
                    };
                }
            }
        }
        Ok(Some(found))
    }
}
