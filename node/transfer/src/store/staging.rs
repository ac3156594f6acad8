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

use super::{Committed, Held, INCOMING_NAME, Offered, Placed, Store, StoreError, disk, durable, file_of};
use crate::manifest;
use crate::manifest::{MANIFEST_NAME, Manifest, ManifestFile, ReadManifest};
use crate::wire::{CheckpointName, Need};

impl Store {
    /// Starts or resumes a transfer: advances the fence and returns the missing files. Files that another checkpoint of
    /// the lease contains are hard-linked instead.
    ///
    /// # Errors
    /// When the token is stale, the manifest is invalid or the disk fails.
    pub fn offer(&self, name: CheckpointName, manifest_bytes: &[u8]) -> Result<Offered, StoreError> {
        let manifest = Manifest::parse(manifest_bytes)?;
        if manifest.step != name.step {
            return Err(StoreError::OtherStep {
                named: name.step,
                manifest: manifest.step,
            });
        }
        self.show(name.lease, name.fence)?;
        let digest = manifest::digest_of(manifest_bytes);
        if let Ok(there) = manifest::read_manifest(&*self.disk, &self.place_of(&name)) {
            if there.digest != digest {
                return Err(StoreError::Conflict { step: name.step });
            }
            self.sync_place(&name)?;
            return Ok(Offered::Held);
        }
        let folder = self.incoming_folder(&name);
        if manifest::read_manifest(&*self.disk, &folder).is_ok_and(|before| before.digest != digest) {
            durable::remove_folder(&*self.disk, &folder)?;
        }
        durable::create_folder(&*self.disk, &folder)?;
        durable::write_whole(&*self.disk, &folder, MANIFEST_NAME, manifest_bytes)?;
        let needs = self.stage_files(&name, &folder, &manifest)?;
        let read = Arc::new(ReadManifest {
            manifest,
            bytes: manifest_bytes.to_vec(),
            digest,
        });
        self.open
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(name, read);
        Ok(Offered::Needed(needs))
    }

    fn stage_files(&self, name: &CheckpointName, folder: &Path, manifest: &Manifest) -> Result<Vec<Need>, StoreError> {
        let held = self.held(name.lease)?;
        let mut needs = Vec::new();
        for (index, file) in manifest.files.iter().enumerate() {
            let path = folder.join(&file.name);
            durable::create_parent(&*self.disk, &path)?;
            let there = self.disk.open(&path, Open::Read).and_then(|file| file.size()).ok();
            let offset = match there {
                Some(length) if length <= file.bytes => length,
                Some(_) => {
                    self.disk.remove(&path).map_err(|error| disk("remove", &path, error))?;
                    0
                }
                None if link_from(&*self.disk, &held, file, folder) => file.bytes,
                None => 0,
            };
            if offset < file.bytes {
                let file = u32::try_from(index).expect("a manifest's files are bounded");
                needs.push(Need { file, offset });
            } else if file.bytes == 0 {
                // No piece is sent for an empty file, so create it here.
                self.open_end(&path)?;
            }
        }
        Ok(needs)
    }

    /// Appends a piece if `offset` equals the file's length, and returns the length either way.
    ///
    /// # Errors
    /// When the token is stale, no offer is open, the file would exceed its size or the disk fails.
    pub fn place(&self, name: CheckpointName, file: u32, offset: u64, bytes: &[u8]) -> Result<Placed, StoreError> {
        self.check(&name)?;
        let read = self.open_offer(&name)?;
        let expected = file_of(&read.manifest, file)?;
        let path = self.incoming_folder(&name).join(&expected.name);
        let target = self.open_end(&path)?;
        let end = target.size().map_err(|error| disk("read", &path, error))?;
        if end != offset {
            return Ok(Placed::At(end));
        }
        let after = offset.saturating_add(bytes.len() as u64);
        if after > expected.bytes {
            return Err(StoreError::TooLong { file });
        }
        target
            .write_at(bytes, offset)
            .map_err(|error| disk("write", &path, error))?;
        Ok(Placed::Took(after))
    }

    fn open_end(&self, path: &Path) -> Result<Arc<dyn DiskFile>, StoreError> {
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
        let folder = self.incoming_folder(name);
        // Copy only the manifest's length: the source may have grown since its size was checked.
        durable::copy_hashed(&*self.disk, source, file.bytes, &folder, &file.name).map(|_| ())
    }

    /// Verifies every file and, if all match the manifest, durably publishes the checkpoint.
    ///
    /// # Errors
    /// When the token is stale, no offer of this manifest is open or the disk fails.
    pub fn commit(&self, name: CheckpointName, manifest: Digest) -> Result<Committed, StoreError> {
        self.check(&name)?;
        let place = self.place_of(&name);
        if manifest::read_manifest(&*self.disk, &place).is_ok_and(|there| there.digest == manifest) {
            self.sync_place(&name)?;
            return Ok(Committed::Held);
        }
        let read = self.open_offer(&name)?;
        if read.digest != manifest {
            return Err(StoreError::NotOffered);
        }
        let folder = self.incoming_folder(&name);
        let corrupt = remove_corrupt(&*self.disk, &folder, &read.manifest)?;
        if !corrupt.is_empty() {
            return Ok(Committed::Corrupt(corrupt));
        }
        for file in &read.manifest.files {
            durable::sync_file(&*self.disk, &folder.join(&file.name))?;
        }
        durable::sync_folders(&*self.disk, &folder, &read.manifest)?;
        self.give_place(&name, &folder, &place)?;
        self.open.lock().unwrap_or_else(PoisonError::into_inner).remove(&name);
        Ok(Committed::Held)
    }

    fn give_place(&self, name: &CheckpointName, folder: &Path, place: &Path) -> Result<(), StoreError> {
        // The fence may have advanced during verification. Check again, and hold the lock across the rename.
        let mut fences = self.fences();
        let shown = self.shown_in(&mut fences, name.lease)?;
        if name.fence < shown {
            return Err(StoreError::Stale { shown });
        }
        durable::create_folder(&*self.disk, &self.lease_folder(name.lease).join(start_name(name)))?;
        durable::rename(&*self.disk, folder, place)?;
        drop(fences);
        self.sync_place(name)
    }

    /// Makes a checkpoint's rename durable. Also needed when it is found already published, because the publisher's
    /// fsync may be pending or have failed.
    fn sync_place(&self, name: &CheckpointName) -> Result<(), StoreError> {
        let lease = self.lease_folder(name.lease);
        durable::sync_folder(&*self.disk, &lease.join(start_name(name)))?;
        durable::sync_folder(&*self.disk, &lease)?;
        durable::sync_folder(&*self.disk, &self.root)
    }

    fn open_offer(&self, name: &CheckpointName) -> Result<Arc<ReadManifest>, StoreError> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(read) = open.get(name) {
            return Ok(read.clone());
        }
        let read =
            manifest::read_manifest(&*self.disk, &self.incoming_folder(name)).map_err(|_| StoreError::NotOffered)?;
        Ok(open.entry(*name).or_insert(Arc::new(read)).clone())
    }

    pub(super) fn incoming_folder(&self, name: &CheckpointName) -> PathBuf {
        let folder = format!("{}-{}", start_name(name), manifest::step_name(name.step));
        self.lease_folder(name.lease).join(INCOMING_NAME).join(folder)
    }

    fn place_of(&self, name: &CheckpointName) -> PathBuf {
        self.lease_folder(name.lease)
            .join(start_name(name))
            .join(manifest::step_name(name.step))
    }
}

/// Each attempt has its own directory, so their checkpoints stay apart even if the store loses a fencing token.
fn start_name(name: &CheckpointName) -> String {
    let Fence { token, epoch, attempt } = name.fence;
    format!("t{token}-e{epoch}-a{attempt}-r{}", name.rank)
}

/// Parses the fence from the name of an attempt's directory or an incoming one.
pub(super) fn fence_of(folder: &Path) -> Option<Fence> {
    let mut parts = folder.file_name()?.to_str()?.split('-');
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
fn link_from(on: &dyn Disk, held: &[Held], wanted: &ManifestFile, folder: &Path) -> bool {
    let source = held.iter().find_map(|held| {
        let file = held
            .read
            .manifest
            .files
            .iter()
            .find(|file| file.blake3 == wanted.blake3 && file.bytes > 0)?;
        Some(held.folder.join(&file.name))
    });
    let path = folder.join(&wanted.name);
    let linked = source.is_some_and(|source| on.link(&source, &path).is_ok());
    if linked && manifest::verify_file(on, folder, wanted).is_err() {
        let _ = on.remove(&path);
        return false;
    }
    linked
}

/// Removes files that fail verification, so that they are sent again, and returns their indexes.
fn remove_corrupt(on: &dyn Disk, folder: &Path, manifest: &Manifest) -> Result<Vec<u32>, StoreError> {
    let mut corrupt = Vec::new();
    for (index, file) in manifest.files.iter().enumerate() {
        if manifest::verify_file(on, folder, file).is_err() {
            let path = folder.join(&file.name);
            match on.remove(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(disk("remove", &path, error)),
                _ => corrupt.push(u32::try_from(index).expect("a manifest's files are bounded")),
            }
        }
    }
    Ok(corrupt)
}
