//! Saves and loads checkpoints, using the protocol that any workload can follow.
//!
//! Files are written and fsynced in `step-N.tmp/`, the manifest last, and the directory is then renamed to `step-N/`.
//! The rename publishes only complete checkpoints, but readers still verify the manifest.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use holdfast_storage::disk::RealDisk;
use holdfast_transfer::manifest;
use holdfast_transfer::manifest::{MANIFEST_NAME, Manifest, ManifestFile, digest_of, step_name};

/// Older checkpoints are removed only after a newer one is complete.
const RETAINED_CHECKPOINTS: usize = 2;

/// A failure to save or load a checkpoint.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CheckpointError {
    /// A file or directory could not be written.
    #[error("cannot write the checkpoint {path}")]
    Write {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The checkpoint directory, or a file in it, could not be read.
    #[error("cannot read the checkpoints in {path}")]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Durably saves `files` as the checkpoint of `step`, then prunes old checkpoints.
pub(crate) fn save(root: &Path, step: u64, files: &[(&str, Vec<u8>)]) -> Result<(), CheckpointError> {
    let directory = root.join(step_name(step));
    write_directory(root, &directory, step, files).map_err(|source| CheckpointError::Write {
        path: directory.clone(),
        source,
    })?;
    remove_old(root).map_err(|source| CheckpointError::Write {
        path: root.to_owned(),
        source,
    })
}

fn write_directory(root: &Path, directory: &Path, step: u64, files: &[(&str, Vec<u8>)]) -> io::Result<()> {
    let temporary = root.join(format!("{}.tmp", step_name(step)));
    remove_if_exists(&temporary)?;
    fs::create_dir_all(&temporary)?;
    let mut manifest = Manifest {
        step,
        files: Vec::with_capacity(files.len()),
    };
    for (name, content) in files {
        write_synced(&temporary.join(name), content)?;
        let file = ManifestFile {
            name: (*name).to_owned(),
            bytes: content.len() as u64,
            blake3: digest_of(content),
        };
        manifest.files.push(file);
    }
    write_synced(&temporary.join(MANIFEST_NAME), &manifest.to_bytes())?;
    File::open(&temporary)?.sync_all()?;
    // An existing directory for this step must have failed verification at startup.
    remove_if_exists(directory)?;
    fs::rename(&temporary, directory)?;
    File::open(root)?.sync_all()
}

fn write_synced(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(content)?;
    file.sync_all()
}

fn remove_if_exists(directory: &Path) -> io::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn remove_old(root: &Path) -> io::Result<()> {
    for (_, directory) in manifest::steps_in(&RealDisk, root)?
        .into_iter()
        .skip(RETAINED_CHECKPOINTS)
    {
        remove_if_exists(&directory)?;
    }
    Ok(())
}

/// Returns the step and directory of the newest verified checkpoint.
pub(crate) fn newest(root: &Path) -> Result<Option<(u64, PathBuf)>, CheckpointError> {
    let found = manifest::newest_verified(&RealDisk, root).map_err(|source| CheckpointError::Read {
        path: root.to_owned(),
        source,
    })?;
    Ok(found.map(|(directory, read)| (read.manifest.step, directory)))
}

/// Reads one file of a checkpoint.
pub(crate) fn load(directory: &Path, name: &str) -> Result<Vec<u8>, CheckpointError> {
    let path = directory.join(name);
    fs::read(&path).map_err(|source| CheckpointError::Read { path, source })
}
