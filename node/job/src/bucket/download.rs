//! Parallel, resumable downloads of inputs.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::{Error, GetOptions, GetRange, ObjectMeta, ObjectStore, ObjectStoreExt};

use super::{Bucket, PROBE, TRANSFER_TRIES, summary, text};
use crate::context::size;
use crate::lock;
use crate::preparation::Preparation;
use crate::tree::Dir;

const DOWNLOADS_AT_ONCE: usize = 8;
/// Most objects of one input, whose list is held in memory.
const OBJECTS_MAX: usize = 1_000_000;
/// Longest file name on Linux.
const NAME_BYTES_MAX: usize = 255;

fn parents(key: &str) -> impl Iterator<Item = String> {
    key.match_indices('/').map(|(at, _)| key[..at].to_owned())
}

impl Bucket {
    /// Downloads the object, or else everything below the prefix, to `path`.
    pub(crate) fn download(&self, preparation: &Preparation<'_>, into: &Dir, path: &str) -> io::Result<()> {
        let objects = self.inputs(preparation, path)?;
        let total: u64 = objects.iter().fold(0, |sum, object| sum.saturating_add(object.size));
        preparation.check(total)?;
        let is_directory = path.ends_with('/') || into.descend(path.as_ref()).is_ok();
        let done = Cell::new(0);
        let fetch = |object: ObjectMeta| {
            let rest = object
                .location
                .as_ref()
                .strip_prefix(self.key.as_ref())
                .unwrap_or_default()
                .trim_start_matches('/');
            let rest = if rest.is_empty() && is_directory {
                self.key.filename().unwrap_or_default()
            } else {
                rest
            };
            let target = Path::new(path).join(rest).components().collect();
            self.fetch(preparation, object, into, target, &done)
        };
        let mut all = Box::pin(
            stream::iter(objects)
                .map(fetch)
                .buffer_unordered(DOWNLOADS_AT_ONCE)
                .try_collect::<()>(),
        );
        loop {
            preparation.check(0)?;
            preparation.progress(|| format!("Downloading {path}: {} of {}", size(done.get()), size(total)));
            if let Ok(result) = self
                .runtime
                .block_on(async { tokio::time::timeout(Duration::from_secs(1), &mut all).await })
            {
                return result;
            }
        }
    }

    /// Lists the objects to download, and warns of those that cannot be files.
    fn inputs(&self, preparation: &Preparation<'_>, path: &str) -> io::Result<Vec<ObjectMeta>> {
        let one = if self.is_prefix { None } else { self.head(&self.key)? };
        let mut objects: Vec<ObjectMeta> = match &one {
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
        let mut odd = std::mem::take(&mut lock(&self.endpoint.observations).odd_keys);
        objects.retain(|object| {
            let key = object.location.as_ref();
            let is_directory = parents.contains(key) || (object.location == self.key && object.size == 0);
            let mut names = key.strip_prefix(self.key.as_ref()).unwrap_or(key).split('/');
            let is_too_long = names.any(|name| name.len() > NAME_BYTES_MAX);
            if is_too_long || (is_directory && object.size > 0) {
                odd.push(key.to_owned());
            }
            // Another lease's probe may be deleted at any moment.
            !(is_directory || is_too_long || (object.size == PROBE.len() as u64 && key.contains(PROBE)))
        });
        objects.extend(one.filter(|_| objects.is_empty()));
        let names = summary(&odd);
        match (objects.is_empty(), odd.is_empty()) {
            (true, true) => return Err(io::Error::other("no such object or prefix")),
            (true, false) => return Err(io::Error::other(format!("no key can be a file path: {names}"))),
            (false, false) => {
                let warning = format!("Warning: input {path} omits keys that cannot be file paths: {names}");
                preparation.parts.report(preparation.run, &warning);
            }
            (false, true) => {}
        }
        Ok(objects)
    }

    /// Downloads one object. The S3 client resumes a broken stream only in its first minutes; this does so at any time.
    async fn fetch(
        &self,
        preparation: &Preparation<'_>,
        object: ObjectMeta,
        into: &Dir,
        target: PathBuf,
        done: &Cell<u64>,
    ) -> io::Result<()> {
        let first = match self.store.get(&object.location).await {
            // The marker of an empty directory.
            Err(Error::NotFound { .. }) if object.size == 0 => return Ok(()),
            response => response.map_err(text)?,
        };
        let (mut file, version) = (into.overwrite(&target)?, first.meta.e_tag.clone());
        let (mut body, mut offset, mut failures) = (first.into_stream(), 0, 0);
        while let Some(piece) = body.next().await {
            match piece {
                Ok(piece) => {
                    preparation.check(piece.len() as u64)?;
                    file.write_all(&piece)?;
                    done.set(done.get() + piece.len() as u64);
                    (offset, failures) = (offset + piece.len() as u64, 0);
                }
                Err(error) if failures == TRANSFER_TRIES || version.is_none() => return Err(text(error)),
                Err(_) => {
                    failures += 1;
                    tokio::time::sleep(Duration::from_secs(failures)).await;
                    let rest = GetOptions {
                        range: Some(GetRange::Offset(offset)),
                        ..GetOptions::default()
                    };
                    body = match self.store.get_opts(&object.location, rest).await {
                        Ok(rest) if rest.meta.e_tag == version => rest.into_stream(),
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
        Ok(())
    }
}
