//! Stages incoming checkpoints: offer, pieces, then commit.
//!
//! Partial data and its manifest are kept under `incoming/`, so a transfer resumes after either side crashes. A file's
//! length records its progress. Its content may be wrong after a power loss, and the sender is not trusted, so the
//! commit verifies every file against the manifest.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};

use holdfast_proto::id::{Digest, Fence, FencingToken};
use holdfast_storage::disk::{Disk, DiskFile, Open};

use super::{
    CommitOutcome, INCOMING_NAME, OfferOutcome, Store, StoreError, StoredCheckpoint, WriteOutcome, disk, durable,
    file_of,
};
use crate::manifest;
use crate::manifest::{LoadedManifest, MANIFEST_NAME, Manifest, ManifestFile};
use crate::wire::{CheckpointName, MissingFile};

impl Store {
    /// Starts or resumes a transfer: advances the fence and returns the missing files. Files that another checkpoint of
    /// the lease contains are hard-linked instead.
    ///
    /// # Errors
    /// When the token is stale, the manifest is invalid or the disk fails.
    pub fn offer(&self, name: CheckpointName, manifest_bytes: &[u8]) -> Result<OfferOutcome, StoreError> {
        let manifest = Manifest::parse(manifest_bytes)?;
        if manifest.step != name.step {
            return Err(StoreError::OtherStep {
                named: name.step,
                manifest: manifest.step,
            });
        }
        self.advance_fence(name.lease, name.fence)?;
        let digest = manifest::digest_of(manifest_bytes);
        if let Ok(existing) = manifest::read_manifest(&*self.disk, &self.published_dir(&name)) {
            if existing.digest != digest {
                return Err(StoreError::Conflict { step: name.step });
            }
            self.sync_published(&name)?;
            return Ok(OfferOutcome::Held);
        }
        let directory = self.incoming_dir(&name);
        if manifest::read_manifest(&*self.disk, &directory).is_ok_and(|staged| staged.digest != digest) {
            durable::remove_dir_all(&*self.disk, &directory)?;
        }
        durable::create_dir(&*self.disk, &directory)?;
        durable::write_atomic(&*self.disk, &directory, MANIFEST_NAME, manifest_bytes)?;
        let missing_files = self.stage_files(&name, &directory, &manifest)?;
        let loaded = Arc::new(LoadedManifest {
            manifest,
            bytes: manifest_bytes.to_vec(),
            digest,
        });
        self.offers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(name, loaded);
        Ok(OfferOutcome::Needed(missing_files))
    }

    fn stage_files(
        &self,
        name: &CheckpointName,
        directory: &Path,
        manifest: &Manifest,
    ) -> Result<Vec<MissingFile>, StoreError> {
        let stored = self.checkpoints(name.lease)?;
        let mut missing_files = Vec::new();
        for (index, file) in manifest.files.iter().enumerate() {
            let path = directory.join(&file.name);
            durable::create_parent(&*self.disk, &path)?;
            let existing = self.disk.open(&path, Open::Read).and_then(|file| file.size()).ok();
            let offset = match existing {
                Some(length) if length <= file.bytes => length,
                Some(_) => {
                    self.disk.remove(&path).map_err(|error| disk("remove", &path, error))?;
                    0
                }
                None if link_from(&*self.disk, &stored, file, directory) => file.bytes,
                None => 0,
            };
            if offset < file.bytes {
                let file = u32::try_from(index).expect("a manifest's files are bounded");
                missing_files.push(MissingFile { file, offset });
            } else if file.bytes == 0 {
                // No piece is sent for an empty file, so create it here.
                self.open_or_create(&path)?;
            }
        }
        Ok(missing_files)
    }

    /// Appends a piece if `offset` equals the file's length, and returns the length either way: in `Took` if the piece
    /// was written, and in `At` if not.
    ///
    /// # Errors
    /// When the token is stale, no offer is open, the file would exceed its size or the disk fails.
    pub fn write_piece(
        &self,
        name: CheckpointName,
        file: u32,
        offset: u64,
        bytes: &[u8],
    ) -> Result<WriteOutcome, StoreError> {
        self.check_fence(&name)?;
        let loaded = self.open_offer(&name)?;
        let expected = file_of(&loaded.manifest, file)?;
        let path = self.incoming_dir(&name).join(&expected.name);
        let target = self.open_or_create(&path)?;
        let end = target.size().map_err(|error| disk("read", &path, error))?;
        if end != offset {
            return Ok(WriteOutcome::At(end));
        }
        let after = offset.saturating_add(bytes.len() as u64);
        if after > expected.bytes {
            return Err(StoreError::TooLong { file });
        }
        target
            .write_at(bytes, offset)
            .map_err(|error| disk("write", &path, error))?;
        Ok(WriteOutcome::Took(after))
    }

    fn open_or_create(&self, path: &Path) -> Result<Arc<dyn DiskFile>, StoreError> {
        self.disk
            .open(path, Open::Ensure)
            .map_err(|error| disk("open", path, error))
    }

    /// Writes a whole file of an open offer from a source.
    pub(super) fn replace(
        &self,
        name: &CheckpointName,
        file: &ManifestFile,
        source: &dyn DiskFile,
    ) -> Result<(), StoreError> {
        let directory = self.incoming_dir(name);
        // Copy only the manifest's length: the source may have grown since its size was checked.
        durable::copy_hashed(&*self.disk, source, file.bytes, &directory, &file.name).map(|_| ())
    }

    /// Verifies every file and, if all match the manifest, durably publishes the checkpoint.
    ///
    /// # Errors
    /// When the token is stale, no offer of this manifest is open or the disk fails.
    pub fn commit(&self, name: CheckpointName, manifest: Digest) -> Result<CommitOutcome, StoreError> {
        self.check_fence(&name)?;
        let destination = self.published_dir(&name);
        if manifest::read_manifest(&*self.disk, &destination).is_ok_and(|existing| existing.digest == manifest) {
            self.sync_published(&name)?;
            return Ok(CommitOutcome::Held);
        }
        let loaded = self.open_offer(&name)?;
        if loaded.digest != manifest {
            return Err(StoreError::NotOffered);
        }
        let directory = self.incoming_dir(&name);
        let corrupt = remove_corrupt(&*self.disk, &directory, &loaded.manifest)?;
        if !corrupt.is_empty() {
            return Ok(CommitOutcome::Corrupt(corrupt));
        }
        for file in &loaded.manifest.files {
            durable::sync_file(&*self.disk, &directory.join(&file.name))?;
        }
        durable::sync_dirs(&*self.disk, &directory, &loaded.manifest)?;
        self.publish(&name, &directory, &destination)?;
        self.offers.lock().unwrap_or_else(PoisonError::into_inner).remove(&name);
        Ok(CommitOutcome::Held)
    }

    fn publish(&self, name: &CheckpointName, directory: &Path, destination: &Path) -> Result<(), StoreError> {
        // The fence may have advanced during verification. Check again, and hold the lock across the rename.
        let mut fences = self.fences();
        let highest = self.load_fence(&mut fences, name.lease)?;
        if name.fence < highest {
            return Err(StoreError::Stale { shown: highest });
        }
        durable::create_dir(&*self.disk, &self.lease_dir(name.lease).join(attempt_dir_name(name)))?;
        durable::rename(&*self.disk, directory, destination)?;
        drop(fences);
        self.sync_published(name)
    }

    /// Makes a checkpoint's rename durable. Also needed when it is found already published, because the publisher's
    /// fsync may be pending or have failed.
    fn sync_published(&self, name: &CheckpointName) -> Result<(), StoreError> {
        let lease = self.lease_dir(name.lease);
        durable::sync_dir(&*self.disk, &lease.join(attempt_dir_name(name)))?;
        durable::sync_dir(&*self.disk, &lease)?;
        durable::sync_dir(&*self.disk, &self.root)
    }

    fn open_offer(&self, name: &CheckpointName) -> Result<Arc<LoadedManifest>, StoreError> {
        let mut offers = self.offers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(loaded) = offers.get(name) {
            return Ok(loaded.clone());
        }
        let loaded =
            manifest::read_manifest(&*self.disk, &self.incoming_dir(name)).map_err(|_| StoreError::NotOffered)?;
        Ok(offers.entry(*name).or_insert(Arc::new(loaded)).clone())
    }

    pub(super) fn incoming_dir(&self, name: &CheckpointName) -> PathBuf {
        let directory = format!("{}-{}", attempt_dir_name(name), manifest::step_name(name.step));
        self.lease_dir(name.lease).join(INCOMING_NAME).join(directory)
    }

    fn published_dir(&self, name: &CheckpointName) -> PathBuf {
        self.lease_dir(name.lease)
            .join(attempt_dir_name(name))
            .join(manifest::step_name(name.step))
    }
}

/// Each attempt has its own directory, so their checkpoints stay apart even if the store loses a fencing token.
fn attempt_dir_name(name: &CheckpointName) -> String {
    let Fence { token, epoch, attempt } = name.fence;
    format!("t{token}-e{epoch}-a{attempt}-r{}", name.rank)
}

/// Parses the fence from the name of an attempt's directory or an incoming one.
pub(super) fn fence_of(directory: &Path) -> Option<Fence> {
    let mut parts = directory.file_name()?.to_str()?.split('-');
    let token: FencingToken = parts.next()?.strip_prefix('t')?.parse().ok()?;
    let epoch = parts.next()?.strip_prefix('e')?.parse().ok()?;
    let attempt = parts.next()?.strip_prefix('a')?.parse().ok()?;
    Some(Fence {
        token,
        epoch: holdfast_proto::id::Epoch(epoch),
        attempt: holdfast_proto::id::Attempt(attempt),
    })
}

/// Hard-links an identical file from a stored checkpoint, and returns whether it did. Verifies it now, because the
/// commit would detect corruption only after everything else was sent.
fn link_from(on: &dyn Disk, stored: &[StoredCheckpoint], expected: &ManifestFile, directory: &Path) -> bool {
    let source = stored.iter().find_map(|stored| {
        let file = stored
            .read
            .manifest
            .files
            .iter()
            .find(|file| file.blake3 == expected.blake3 && file.bytes > 0)?;
        Some(stored.folder.join(&file.name))
    });
    let path = directory.join(&expected.name);
    let linked = source.is_some_and(|source| on.link(&source, &path).is_ok());
    if linked && manifest::verify_file(on, directory, expected).is_err() {
        let _ = on.remove(&path);
        return false;
    }
    linked
}

/// Removes files that fail verification, so that they are sent again, and returns their indexes.
fn remove_corrupt(on: &dyn Disk, directory: &Path, manifest: &Manifest) -> Result<Vec<u32>, StoreError> {
    let mut corrupt = Vec::new();
    for (index, file) in manifest.files.iter().enumerate() {
        if manifest::verify_file(on, directory, file).is_err() {
            let path = directory.join(&file.name);
            match on.remove(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(disk("remove", &path, error)),
                _ => corrupt.push(u32::try_from(index).expect("a manifest's files are bounded")),
            }
        }
    }
    Ok(corrupt)
}

released_names!(store::staging);
