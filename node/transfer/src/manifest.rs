//! The checkpoint manifest: the contract between a workload and its node.
//!
//! The workload writes and fsyncs its files in `step-N.tmp/`, writes `manifest.json` last, and renames the directory to
//! `step-N/`. The manifest lists every file's size and BLAKE3 digest, so a checkpoint truncated by a crash is detected
//! and skipped.
//!
//! The directory is untrusted tenant data: names cannot escape it, symlinks are not followed, and sizes are checked
//! before reading.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_base::document;
use holdfast_proto::id::Digest;
use holdfast_storage::disk::{Disk, DiskFile};
use serde::{Deserialize, Serialize};

/// The manifest's file name.
pub const MANIFEST_NAME: &str = "manifest.json";

/// Maximum manifest size: 15,000 files at about 200 bytes each. It fits in one transport frame.
pub const MANIFEST_BYTES_MAX: u64 = 3 << 20;

/// Maximum number of files in a checkpoint.
pub const FILES_MAX: usize = 15_000;

/// Maximum length of a file's relative path.
pub const NAME_BYTES_MAX: usize = 512;

/// Bytes read at a time while hashing or copying.
const READ_BYTES: u64 = 256 << 10;

/// The BLAKE3 digest of these bytes.
pub fn digest_of(bytes: &[u8]) -> Digest {
    Digest(*blake3::hash(bytes).as_bytes())
}

/// One file of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ManifestFile {
    /// The `/`-separated path, relative to the checkpoint directory.
    pub name: String,
    /// Size in bytes.
    pub bytes: u64,
    /// BLAKE3 of the content.
    pub blake3: Digest,
}

/// The contents of `manifest.json`. Unknown keys are ignored, but preserved in [`LoadedManifest::bytes`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The training step, which must match the directory name.
    pub step: u64,
    /// Every file, in the order written.
    pub files: Vec<ManifestFile>,
}

/// A validated manifest with its original bytes and their digest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadedManifest {
    /// The parsed contents.
    pub manifest: Manifest,
    /// The file as it was written.
    pub bytes: Vec<u8>,
    /// BLAKE3 of `bytes`: the checkpoint's identity.
    pub digest: Digest,
}

/// Why a directory is not a complete checkpoint.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    /// The manifest or a file could not be opened or read.
    #[error("cannot read checkpoint file {name}")]
    Read {
        /// The file name.
        name: String,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The manifest exceeds [`MANIFEST_BYTES_MAX`], or the sum of its file sizes overflows.
    #[error("the manifest is larger than {MANIFEST_BYTES_MAX} bytes, or the sum of its file sizes overflows")]
    TooLarge,
    /// The manifest is not JSON of the expected form.
    #[error("the manifest is not well-formed")]
    Malformed(#[source] serde_json::Error),
    /// Too many files.
    #[error("the manifest lists {0} files; the limit is {FILES_MAX}")]
    TooManyFiles(usize),
    /// A file name is invalid, duplicated or escapes the directory.
    #[error("file name {name:?} in the manifest {reason}")]
    BadName {
        /// The name.
        name: String,
        /// The problem, as a phrase that follows the name.
        reason: &'static str,
    },
    /// The directory name and the manifest have different steps.
    #[error("directory step-{folder} contains the manifest of step {manifest}")]
    OtherStep {
        /// The step in the directory name.
        folder: u64,
        /// The step in the manifest.
        manifest: u64,
    },
    /// A file's size differs from the manifest.
    #[error("{name} has {found} bytes, the manifest says {expected}")]
    OtherSize {
        /// The file name.
        name: String,
        /// Size found.
        found: u64,
        /// Size expected.
        expected: u64,
    },
    /// A file's digest differs from the manifest.
    #[error("{name} does not match its digest in the manifest")]
    OtherContent {
        /// The file name.
        name: String,
    },
}

impl Manifest {
    /// Parses and validates a manifest.
    ///
    /// # Errors
    /// When it is too large, is malformed or has an invalid file name.
    pub fn parse(bytes: &[u8]) -> Result<Self, ManifestError> {
        if bytes.len() as u64 > MANIFEST_BYTES_MAX {
            return Err(ManifestError::TooLarge);
        }
        let manifest: Self =
            document::from_json(bytes).map_err(|error| ManifestError::Malformed(serde::de::Error::custom(error)))?;
        manifest.check()?;
        Ok(manifest)
    }

    fn check(&self) -> Result<(), ManifestError> {
        if self.files.len() > FILES_MAX {
            return Err(ManifestError::TooManyFiles(self.files.len()));
        }
        let mut seen = BTreeSet::new();
        for file in &self.files {
            let reason = bad_name(&file.name).or_else(|| (!seen.insert(&file.name)).then_some("is listed twice"));
            if let Some(reason) = reason {
                return Err(ManifestError::BadName {
                    name: file.name.clone(),
                    reason,
                });
            }
        }
        let total = self
            .files
            .iter()
            .try_fold(0_u64, |sum, file| sum.checked_add(file.bytes));
        total.map(|_| ()).ok_or(ManifestError::TooLarge)
    }

    /// Serializes the manifest as JSON.
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec_pretty(self).expect("strings and integers always serialise")
    }

    /// The total size of all files. `parse` rejects a sum that overflows.
    pub fn total_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }
}

/// Returns the reason if a file name is invalid.
fn bad_name(name: &str) -> Option<&'static str> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return Some("is empty or too long");
    }
    if name == MANIFEST_NAME {
        return Some("is the manifest itself");
    }
    if name.chars().any(char::is_control) {
        return Some("contains control characters");
    }
    let mut parts = name.split('/');
    if parts.any(|part| part.is_empty() || part == "." || part == "..") {
        return Some("is not a plain relative path");
    }
    None
}

/// Reads a directory's manifest without checking the files.
///
/// # Errors
/// When the manifest is missing or invalid.
pub fn read_manifest(disk: &dyn Disk, directory: &Path) -> Result<LoadedManifest, ManifestError> {
    let (file, bytes) = open_beneath(disk, directory, MANIFEST_NAME)?;
    if bytes > MANIFEST_BYTES_MAX {
        return Err(ManifestError::TooLarge);
    }
    let mut content = vec![0; usize::try_from(bytes).expect("a manifest fits into memory")];
    let read = file.read_at(&mut content, 0).map_err(read_error(MANIFEST_NAME))?;
    content.truncate(read);
    let manifest = Manifest::parse(&content)?;
    let digest = digest_of(&content);
    Ok(LoadedManifest {
        manifest,
        bytes: content,
        digest,
    })
}

/// Reads the manifest and verifies every file against it.
///
/// # Errors
/// When the manifest is invalid, or a file is missing or does not match.
pub fn verify(disk: &dyn Disk, directory: &Path) -> Result<LoadedManifest, ManifestError> {
    let loaded = read_manifest(disk, directory)?;
    if let Some(step) = directory.file_name().and_then(|name| name.to_str()).and_then(step_of)
        && step != loaded.manifest.step
    {
        return Err(ManifestError::OtherStep {
            folder: step,
            manifest: loaded.manifest.step,
        });
    }
    for file in &loaded.manifest.files {
        verify_file(disk, directory, file)?;
    }
    Ok(loaded)
}

pub(crate) fn verify_file(disk: &dyn Disk, directory: &Path, expected: &ManifestFile) -> Result<(), ManifestError> {
    let (file, _) = open_file(disk, directory, expected)?;
    let digest = read_hashed(&*file, expected.bytes, |_, _| Ok(())).map_err(read_error(&expected.name))?;
    if digest != expected.blake3 {
        return Err(ManifestError::OtherContent {
            name: expected.name.clone(),
        });
    }
    Ok(())
}

/// Reads up to `bytes_max` bytes of a file, passes each chunk and its offset to the callback, and returns the digest.
pub(crate) fn read_hashed(
    file: &dyn DiskFile,
    bytes_max: u64,
    mut on_chunk: impl FnMut(&[u8], u64) -> io::Result<()>,
) -> io::Result<Digest> {
    let mut hasher = blake3::Hasher::new();
    let buffer_bytes = bytes_max.min(READ_BYTES);
    let mut buffer = vec![0; usize::try_from(buffer_bytes).expect("a chunk fits in memory")];
    let mut offset = 0;
    while offset < bytes_max {
        let wanted = usize::try_from((bytes_max - offset).min(buffer_bytes)).expect("a chunk fits in memory");
        let read = file.read_at(&mut buffer[..wanted], offset)?;
        if read == 0 {
            break;
        }
        hasher.update(&buffer[..read]);
        on_chunk(&buffer[..read], offset)?;
        offset += read as u64;
    }
    Ok(Digest(*hasher.finalize().as_bytes()))
}

/// Opens a checkpoint file and checks its size. Follows no symlinks, because the tenant controls the directory and the
/// reader may be root.
///
/// # Errors
/// When the file is missing, is not a regular file, is behind a symlink or has the wrong size.
pub fn open_file(
    disk: &dyn Disk,
    directory: &Path,
    expected: &ManifestFile,
) -> Result<(Arc<dyn DiskFile>, u64), ManifestError> {
    let (file, found) = open_beneath(disk, directory, &expected.name)?;
    if found != expected.bytes {
        return Err(ManifestError::OtherSize {
            name: expected.name.clone(),
            found,
            expected: expected.bytes,
        });
    }
    Ok((file, found))
}

fn open_beneath(disk: &dyn Disk, directory: &Path, name: &str) -> Result<(Arc<dyn DiskFile>, u64), ManifestError> {
    let opened = disk.open_beneath(directory, name).map_err(read_error(name))?;
    let bytes = opened.size().map_err(read_error(name))?;
    Ok((opened, bytes))
}

fn read_error(name: &str) -> impl Fn(io::Error) -> ManifestError + '_ {
    move |source| ManifestError::Read {
        name: name.to_owned(),
        source,
    }
}

/// Parses a checkpoint's directory name (`step-40` → 40). Accepts only the canonical form, so each step has one name.
pub fn step_of(name: &str) -> Option<u64> {
    let step = name.strip_prefix("step-")?.parse().ok()?;
    (step_name(step) == name).then_some(step)
}

/// The directory name of a step.
pub fn step_name(step: u64) -> String {
    format!("step-{step}")
}

/// Lists a directory's `step-N` entries, newest first, without verifying them.
///
/// # Errors
/// When listing fails. A missing directory counts as empty.
pub fn steps_in(disk: &dyn Disk, parent: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let names = match disk.list(parent) {
        Ok(names) => names,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let steps = names
        .iter()
        .filter_map(|name| Some((step_of(name)?, parent.join(name))));
    let mut steps: Vec<_> = steps.collect();
    steps.sort_by_key(|(step, _)| std::cmp::Reverse(*step));
    Ok(steps)
}

/// Finds the newest checkpoint that matches its manifest, skipping incomplete ones.
///
/// # Errors
/// When the directory cannot be listed.
pub fn newest_verified(disk: &dyn Disk, parent: &Path) -> io::Result<Option<(PathBuf, LoadedManifest)>> {
    let steps = steps_in(disk, parent)?;
    Ok(steps
        .into_iter()
        .find_map(|(_, directory)| verify(disk, &directory).ok().map(|loaded| (directory, loaded))))
}

released_names!(manifest);

#[cfg(test)]
mod tests;
