//! A node's durable, fenced checkpoint store. All calls block on disk I/O.
//!
//! `<root>/lease-N/` contains:
//!
//! - `fence.json`: the highest fencing token seen
//! - `t<era>.<index>-e<epoch>-a<attempt>-r<rank>/step-N/`: complete checkpoints
//! - `incoming/`: partial transfers
//!
//! A checkpoint is published by one atomic rename, after its files are verified and fsynced, and only if its token is
//! not stale. Published files are immutable, so checkpoints can share them through hard links.

mod durable;
mod staging;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use holdfast_proto::id::{Digest, Fence, LeaseId};
use holdfast_storage::disk::{Disk, Open};

use crate::manifest;
use crate::manifest::{LoadedManifest, MANIFEST_NAME, Manifest, ManifestError, ManifestFile};
use crate::wire::{CheckpointName, MissingFile, PIECE_BYTES};

const FENCE_NAME: &str = "fence.json";
const INCOMING_NAME: &str = "incoming";

/// Why a store operation failed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The attempt has been fenced by a newer token.
    #[error("store has seen a newer fencing token, {}.{}", shown.token, shown.attempt)]
    Stale {
        /// The highest token seen.
        shown: Fence,
    },
    /// The manifest or one of its files is invalid.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// The checkpoint's name and manifest have different steps.
    #[error("the manifest of step {manifest} was offered as step {named}")]
    OtherStep {
        /// The step in the name.
        named: u64,
        /// The step in the manifest.
        manifest: u64,
    },
    /// One attempt saved the same step twice with different content.
    #[error("this attempt already saved step {step} with different content")]
    Conflict {
        /// The step.
        step: u64,
    },
    /// No offer of this checkpoint is open.
    #[error("this checkpoint was not offered")]
    NotOffered,
    /// The file index is out of range.
    #[error("the manifest has no file {0}")]
    NoSuchFile(u32),
    /// A piece extends past the file's size in the manifest.
    #[error("file {file} would exceed its size in the manifest")]
    TooLong {
        /// The file's index in the manifest.
        file: u32,
    },
    /// The checkpoint is not in this store.
    #[error("checkpoint not found in this store")]
    NotHeld,
    /// The file system failed.
    #[error("cannot {action} {path}")]
    Disk {
        /// The operation.
        action: &'static str,
        /// The affected path.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
}

/// The result of [`Store::offer`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OfferOutcome {
    /// The checkpoint is already stored.
    Held,
    /// These files are missing or incomplete.
    Needed(Vec<MissingFile>),
}

/// The result of writing a piece.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The piece was written. Holds the file's new length.
    Took(u64),
    /// The offset did not match, so nothing was written. Holds the file's length.
    At(u64),
}

/// The result of [`Store::commit`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommitOutcome {
    /// The checkpoint is verified, published and durable.
    Held,
    /// These files did not match; they were removed and must be sent again.
    Corrupt(Vec<u32>),
}

/// A complete checkpoint in the store.
#[derive(Debug, Clone)]
pub struct StoredCheckpoint {
    /// Its directory.
    pub folder: PathBuf,
    /// Its manifest.
    pub read: LoadedManifest,
}

/// The checkpoints and fencing tokens on this node's disk.
#[derive(Debug)]
pub struct Store {
    /// Also used for workloads' directories.
    disk: Arc<dyn Disk>,
    root: PathBuf,
    /// Caches each lease's `fence.json`. Locked while writing a token or publishing a checkpoint, so that a token
    /// cannot become stale between the check and the rename.
    fences: Mutex<BTreeMap<LeaseId, Fence>>,
    /// Caches the manifests of open offers, to avoid a disk read per piece.
    offers: Mutex<BTreeMap<CheckpointName, Arc<LoadedManifest>>>,
}

impl Store {
    /// Opens the store, creating it if needed.
    ///
    /// # Errors
    /// When the directory cannot be created.
    pub fn open(disk: Arc<dyn Disk>, root: PathBuf) -> Result<Self, StoreError> {
        durable::create_dir(&*disk, &root)?;
        Ok(Self {
            disk,
            root,
            fences: Mutex::default(),
            offers: Mutex::default(),
        })
    }

    /// The disk of the store and of workloads' directories.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Durably records a fencing token. Older ones are rejected from then on.
    ///
    /// # Errors
    /// [`StoreError::Stale`] if the store has seen a newer token. After a disk error, the token may or may not be
    /// recorded.
    pub fn advance_fence(&self, lease: LeaseId, fence: Fence) -> Result<(), StoreError> {
        let mut fences = self.fences();
        let highest = self.load_fence(&mut fences, lease)?;
        if fence < highest {
            return Err(StoreError::Stale { shown: highest });
        }
        if fence > highest {
            let directory = self.lease_dir(lease);
            durable::create_dir(&*self.disk, &directory)?;
            let text = serde_json::to_vec(&fence).expect("numbers always serialise");
            durable::write_atomic(&*self.disk, &directory, FENCE_NAME, &text)?;
            fences.insert(lease, fence);
        }
        Ok(())
    }

    /// The highest fencing token seen for a lease.
    ///
    /// # Errors
    /// When `fence.json` cannot be read.
    pub fn highest_fence(&self, lease: LeaseId) -> Result<Fence, StoreError> {
        self.load_fence(&mut self.fences(), lease)
    }

    fn load_fence(&self, fences: &mut BTreeMap<LeaseId, Fence>, lease: LeaseId) -> Result<Fence, StoreError> {
        if let Some(fence) = fences.get(&lease) {
            return Ok(*fence);
        }
        let path = self.lease_dir(lease).join(FENCE_NAME);
        let fence = match self.read_whole(&path) {
            Ok(text) => serde_json::from_slice(&text).map_err(|error| disk("read", &path, error.into()))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Fence::default(),
            Err(error) => return Err(disk("read", &path, error)),
        };
        fences.insert(lease, fence);
        Ok(fence)
    }

    fn read_whole(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.disk.open(path, Open::Read)?;
        let mut bytes = vec![0; usize::try_from(file.size()?).map_err(io::Error::other)?];
        let read = file.read_at(&mut bytes, 0)?;
        bytes.truncate(read);
        Ok(bytes)
    }

    /// Rejects a stale token.
    fn check_fence(&self, name: &CheckpointName) -> Result<(), StoreError> {
        let highest = self.highest_fence(name.lease)?;
        if name.fence < highest {
            Err(StoreError::Stale { shown: highest })
        } else {
            Ok(())
        }
    }

    /// Lists a lease's complete checkpoints, skipping those with an unreadable manifest.
    ///
    /// # Errors
    /// When a directory cannot be listed.
    pub fn checkpoints(&self, lease: LeaseId) -> Result<Vec<StoredCheckpoint>, StoreError> {
        let directory = self.lease_dir(lease);
        let mut stored = Vec::new();
        for attempt_dir in durable::list(&*self.disk, &directory)?
            .into_iter()
            .filter(|path| is_attempt_dir(path))
        {
            for (_, directory) in
                manifest::steps_in(&*self.disk, &attempt_dir).map_err(|error| disk("list", &attempt_dir, error))?
            {
                stored.extend(
                    manifest::read_manifest(&*self.disk, &directory)
                        .ok()
                        .map(|read| StoredCheckpoint {
                            folder: directory,
                            read,
                        }),
                );
            }
        }
        Ok(stored)
    }

    /// Finds a checkpoint by its manifest's digest.
    ///
    /// # Errors
    /// When a directory cannot be listed.
    pub fn find(&self, lease: LeaseId, manifest: Digest) -> Result<Option<StoredCheckpoint>, StoreError> {
        Ok(self
            .checkpoints(lease)?
            .into_iter()
            .find(|stored| stored.read.digest == manifest))
    }

    /// Reads at most [`PIECE_BYTES`] from a file of a stored checkpoint.
    ///
    /// # Errors
    /// When the file is missing or unreadable.
    pub fn read(&self, stored: &StoredCheckpoint, file: u32, offset: u64, bytes: u32) -> Result<Vec<u8>, StoreError> {
        let entry = file_of(&stored.read.manifest, file)?;
        let (opened, size) = manifest::open_file(&*self.disk, &stored.folder, entry)?;
        let left = size.saturating_sub(offset);
        let length = u64::from(bytes.min(PIECE_BYTES)).min(left);
        let mut buffer = vec![0; usize::try_from(length).expect("a piece fits into memory")];
        let read = opened.read_at(&mut buffer, offset);
        let whole = read.and_then(|read| match read == buffer.len() {
            true => Ok(()),
            false => Err(io::ErrorKind::UnexpectedEof.into()),
        });
        whole.map_err(|error| disk("read", &stored.folder.join(&entry.name), error))?;
        Ok(buffer)
    }

    /// Copies a checkpoint from a workload's directory, then verifies, fsyncs and publishes it.
    ///
    /// # Errors
    /// When the checkpoint is incomplete, the token is stale or the disk fails.
    pub fn import(&self, name: CheckpointName, directory: &Path) -> Result<LoadedManifest, StoreError> {
        let loaded = manifest::read_manifest(&*self.disk, directory)?;
        if let OfferOutcome::Needed(missing_files) = self.offer(name, &loaded.bytes)? {
            for missing in missing_files {
                let file = file_of(&loaded.manifest, missing.file)?;
                let (source, _) = manifest::open_file(&*self.disk, directory, file)?;
                self.replace(&name, file, &*source)?;
            }
            match self.commit(name, loaded.digest)? {
                CommitOutcome::Held => {}
                CommitOutcome::Corrupt(files) => {
                    let name = file_of(&loaded.manifest, files[0])?.name.clone();
                    return Err(ManifestError::OtherContent { name }.into());
                }
            }
        }
        Ok(loaded)
    }

    /// Copies a checkpoint into a workload's directory, verifying every file. The copy appears atomically.
    ///
    /// # Errors
    /// When the checkpoint is missing or corrupt, or the disk fails.
    pub fn restore(&self, lease: LeaseId, manifest: Digest, into: &Path) -> Result<(), StoreError> {
        let stored = self.find(lease, manifest)?.ok_or(StoreError::NotHeld)?;
        let step = stored.read.manifest.step;
        let destination = into.join(manifest::step_name(step));
        if manifest::verify(&*self.disk, &destination).is_ok_and(|existing| existing.digest == manifest) {
            return Ok(());
        }
        durable::create_dir(&*self.disk, into)?;
        let temporary = into.join(format!("{}.tmp", manifest::step_name(step)));
        durable::remove_dir_all(&*self.disk, &temporary)?;
        durable::create_dir(&*self.disk, &temporary)?;
        for file in &stored.read.manifest.files {
            let (source, bytes) = manifest::open_file(&*self.disk, &stored.folder, file)?;
            let digest = durable::copy_hashed(&*self.disk, &*source, bytes, &temporary, &file.name)?;
            if digest != file.blake3 {
                return Err(ManifestError::OtherContent {
                    name: file.name.clone(),
                }
                .into());
            }
        }
        durable::write_atomic(&*self.disk, &temporary, MANIFEST_NAME, &stored.read.bytes)?;
        durable::sync_dirs(&*self.disk, &temporary, &stored.read.manifest)?;
        durable::remove_dir_all(&*self.disk, &destination)?;
        durable::rename(&*self.disk, &temporary, &destination)?;
        durable::sync_dir(&*self.disk, into)
    }

    /// Deletes every copy of a corrupt checkpoint, identified by its manifest's digest.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn discard(&self, lease: LeaseId, manifest: Digest) -> Result<(), StoreError> {
        let stored = self.checkpoints(lease)?.into_iter();
        stored
            .filter(|stored| stored.read.digest == manifest)
            .try_for_each(|stored| durable::remove_dir_all(&*self.disk, &stored.folder))
    }

    /// Deletes the lease's checkpoints for which `keep` is false, and offers with stale tokens. Checkpoints of attempts
    /// newer than `known` are retained, because the caller's replica has not seen those attempts.
    ///
    /// # Errors
    /// When the disk fails. Earlier deletions are not undone.
    pub fn retain(
        &self,
        lease: LeaseId,
        known: Fence,
        keep: impl Fn(&LoadedManifest) -> bool,
    ) -> Result<(), StoreError> {
        for stored in self.checkpoints(lease)? {
            let saved_by = stored.folder.parent().and_then(staging::fence_of);
            if saved_by.is_none_or(|fence| fence <= known) && !keep(&stored.read) {
                durable::remove_dir_all(&*self.disk, &stored.folder)?;
            }
        }
        let highest = self.highest_fence(lease)?;
        let lease_dir = self.lease_dir(lease);
        for attempt_dir in durable::list(&*self.disk, &lease_dir)?
            .into_iter()
            .filter(|path| is_attempt_dir(path))
        {
            // Removes only empty directories, so failure is expected.
            let _ = self.disk.remove_dir(&attempt_dir);
        }
        let mut offers = self.offers.lock().unwrap_or_else(PoisonError::into_inner);
        offers.retain(|name, _| name.lease != lease || name.fence >= highest);
        let current: Vec<PathBuf> = offers
            .keys()
            .filter(|name| name.lease == lease)
            .map(|name| self.incoming_dir(name))
            .collect();
        for directory in durable::list(&*self.disk, &lease_dir.join(INCOMING_NAME))? {
            // Keep partial transfers with the current token: they can resume after a restart.
            if !current.contains(&directory) && staging::fence_of(&directory).is_none_or(|fence| fence < highest) {
                durable::remove_dir_all(&*self.disk, &directory)?;
            }
        }
        Ok(())
    }

    /// Deletes all data of an ended lease, including its fencing token.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn forget(&self, lease: LeaseId) -> Result<(), StoreError> {
        let mut fences = self.fences();
        self.offers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .retain(|name, _| name.lease != lease);
        durable::remove_dir_all(&*self.disk, &self.lease_dir(lease))?;
        fences.remove(&lease);
        Ok(())
    }

    /// The leases that have a directory in the store.
    ///
    /// # Errors
    /// When the store cannot be listed.
    pub fn leases(&self) -> Result<Vec<LeaseId>, StoreError> {
        let paths = durable::list(&*self.disk, &self.root)?;
        let names = paths.iter().filter_map(|path| path.file_name()?.to_str()?.parse().ok());
        Ok(names.collect())
    }

    fn fences(&self) -> MutexGuard<'_, BTreeMap<LeaseId, Fence>> {
        // Entries mirror atomically written files, so a poisoned lock still holds consistent data.
        self.fences.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lease_dir(&self, lease: LeaseId) -> PathBuf {
        self.root.join(lease.to_string())
    }
}

/// Whether `path` is the directory of one attempt's checkpoints.
fn is_attempt_dir(path: &Path) -> bool {
    path.file_name()
        .and_then(|name| name.to_str())
        .is_some_and(|name| name.starts_with('t'))
}

fn file_of(manifest: &Manifest, file: u32) -> Result<&ManifestFile, StoreError> {
    manifest.files.get(file as usize).ok_or(StoreError::NoSuchFile(file))
}

fn disk(action: &'static str, path: &Path, source: io::Error) -> StoreError {
    StoreError::Disk {
        action,
        path: path.to_owned(),
        source,
    }
}

released_names!(store);

#[cfg(test)]
mod tests;
