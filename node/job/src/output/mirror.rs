//! Copies the newest checkpoint to `URL/LEASE/ID/`, then names it in `URL/LEASE/latest`.
//!
//! Each prefix holds a full checkpoint, so any S3 client can fetch it. Unchanged files are copied server-side.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::sync::Mutex;

use futures_util::TryStreamExt;
use holdfast_base::error::chain;
use holdfast_checkpoint::archive::{Contents, Entry};
use holdfast_proto::checkpoint::KEPT;
use holdfast_proto::id::Digest;
use object_store::path::Path as Key;
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::{OutputSaver, PathWarnings, UploadState};
use crate::bucket::{Bucket, PART_BYTES, Writer, in_parallel, key_name};
use crate::secret::Values;
use crate::{lock, manifest};

/// The digest of each object written for the last complete checkpoint, or by a failed round since.
pub(super) type Objects = Mutex<BTreeMap<Key, Digest>>;

/// Each file's object key, size and digest, by path.
type Files<'a> = BTreeMap<&'a str, (Key, u64, Digest)>;

fn unreadable(error: holdfast_checkpoint::Error) -> io::Error {
    io::Error::other(chain(&error))
}

struct Mirror<'a> {
    saver: &'a OutputSaver,
    bucket: &'a Bucket,
    writer: Writer<'a>,
    objects: &'a Objects,
}

impl OutputSaver {
    pub(super) fn mirror(&self, url: &str, variables: &Values, uploaded: &mut UploadState) -> io::Result<()> {
        let (context, lease) = (&self.context, self.run.lease);
        let newest = (context.state)()
            .checkpoints_of(lease)
            .and_then(|set| set.list.last().cloned());
        // Without fencing, a superseded attempt's delayed write may have replaced `latest`.
        let rewrite = self.is_finishing() && uploaded.dialects.get(url).is_some_and(|dialect| !dialect.is_fenced());
        let Some(checkpoint) = newest.filter(|checkpoint| checkpoint.id != uploaded.checkpoint || rewrite) else {
            return Ok(());
        };
        let (bucket, id, mut path_warnings) = (
            Bucket::open(context, url, variables)?,
            checkpoint.id,
            PathWarnings::default(),
        );
        let mirror = Mirror {
            saver: self,
            bucket: &bucket,
            writer: uploaded.writer(url, &bucket)?,
            objects: &uploaded.mirrored,
        };
        if lock(mirror.objects).is_empty() {
            // Without an earlier attempt's manifest, everything is uploaded.
            let _ = mirror.load_latest();
        }
        if id != uploaded.checkpoint {
            let contents = context.engine.contents(
                lease,
                self.requested.tenant.clone(),
                checkpoint,
                0,
                Some(manifest::RUN.into()),
            );
            path_warnings = mirror.write(id, context.runtime.block_on(contents).map_err(unreadable)?)?;
        }
        mirror.put("latest", format!("{id}\n").as_bytes())?;
        uploaded.checkpoint = id;
        self.warn_of(uploaded, url, &path_warnings);
        if let Err(error) = bucket.prune(&bucket.below(&lease.to_string())?, KEPT) {
            self.warn(
                uploaded,
                format!("cannot delete old checkpoints in {url}"),
                error.to_string(),
            );
        }
        Ok(())
    }
}

impl Mirror<'_> {
    fn key(&self, path: &str) -> io::Result<Key> {
        self.bucket
            .below(&format!("{}/{}", self.saver.run.lease, key_name(path.as_ref())))
    }

    fn put(&self, path: &str, content: &[u8]) -> io::Result<()> {
        self.writer
            .put(&self.key(path)?, &mut &*content, content.len() as u64, &|| {
                self.saver.permit()
            })
            .map(drop)
    }

    fn files<'a>(&self, id: u64, entries: &'a [Entry]) -> io::Result<Files<'a>> {
        let files = entries
            .iter()
            .filter_map(|entry| Some((entry.path.as_str(), entry.bytes, entry.digest?)));
        files
            .map(|(path, bytes, digest)| Ok((path, (self.key(&format!("{id}/{path}"))?, bytes, digest))))
            .collect()
    }

    fn remember_only(&self, files: Files<'_>) {
        *lock(self.objects) = files.into_values().map(|(key, _, digest)| (key, digest)).collect();
    }

    fn load_latest(&self) -> io::Result<()> {
        let get = |path: &str| self.bucket.get_up_to(&self.key(path)?, manifest::BYTES_MAX);
        let id: u64 = serde_json::from_slice(&get("latest")?)?;
        let entries = manifest::decode(&get(&format!("{id}/{}", manifest::NAME))?)?;
        self.files(id, &entries).map(|files| self.remember_only(files))
    }

    fn write(&self, id: u64, contents: Contents) -> io::Result<PathWarnings> {
        let (mut entries, mut path_warnings) = (contents.entries(), PathWarnings::default());
        // A job that was given a copy of a mirror has its outdated manifest.
        entries.retain(|entry| entry.path != manifest::NAME);
        let files = self.files(id, &entries)?;
        path_warnings.differing = contents.differing();
        files.keys().for_each(|path| drop(path_warnings.name(path.as_ref())));
        // Files that the server cannot copy are uploaded.
        let _ = self.copy_unchanged(&files);
        self.upload_rest(&files, contents)?;
        self.put(&format!("{id}/{}", manifest::NAME), &manifest::encode(&entries)?)?;
        self.remember_only(files);
        Ok(path_warnings)
    }

    fn lacks(&self, (key, _, digest): &(Key, u64, Digest)) -> bool {
        lock(self.objects).get(key) != Some(digest)
    }

    /// Needs no fencing, because every attempt puts the same content at such a key.
    fn copy_unchanged(&self, files: &Files<'_>) -> io::Result<()> {
        let sources: BTreeMap<_, _> = lock(self.objects)
            .iter()
            .map(|(key, digest)| (*digest, key.clone()))
            .collect();
        in_parallel(|pool| {
            for (key, bytes, digest) in files.values().filter(|file| self.lacks(file)) {
                let Some(source) = sources.get(digest) else { continue };
                pool.spawn(move || {
                    self.saver
                        .permit()
                        .and_then(|()| self.bucket.copy(source, key, *bytes))?;
                    lock(self.objects).insert(key.clone(), *digest);
                    Ok(())
                })?;
            }
            Ok(())
        })
    }

    fn upload_rest(&self, files: &Files<'_>, contents: Contents) -> io::Result<()> {
        let wanted: BTreeSet<_> = files
            .iter()
            .filter(|(_, file)| self.lacks(file))
            .map(|(path, _)| *path)
            .collect();
        let archive = StreamReader::new(contents.into_archive(|path| wanted.contains(path)).map_err(unreadable));
        let archive = SyncIoBridge::new_with_handle(archive, self.saver.context.runtime.clone());
        let put = |(key, bytes, digest): &(Key, u64, Digest), content: &mut dyn Read| {
            let put = self.writer.put(key, content, *bytes, &|| self.saver.permit());
            put.map(|_| lock(self.objects).extend([(key.clone(), *digest)]))
        };
        in_parallel(|pool| {
            tar::Archive::new(archive).entries()?.try_for_each(|entry| {
                let mut entry = entry?;
                let file = files
                    .get(&*String::from_utf8_lossy(&entry.path_bytes()))
                    .ok_or(io::ErrorKind::InvalidData)?;
                if entry.size() > PART_BYTES {
                    return pool.run(|| put(file, &mut entry));
                }
                let mut content = vec![0; entry.size() as usize];
                entry.read_exact(&mut content)?;
                pool.spawn(move || put(file, &mut content.as_slice()))
            })
        })
    }
}
