//! Writes and finds a simulated workload's checkpoints, following the same contract as a tenant's program.
//!
//! A checkpoint is a few KiB, of which the weights change at each step and the vocabulary does not. Operations occur in
//! the same order as in the trainer, and a checkpoint is used only if it matches its manifest.

use std::io;
use std::path::{Path, PathBuf};

use holdfast_executor::assignment::RunKey;
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_proto::id::Digest;
use holdfast_storage::disk::{Disk, Open};
use holdfast_transfer::manifest;
use holdfast_transfer::manifest::{MANIFEST_NAME, Manifest, ManifestFile, digest_of, step_name};

/// The executor's data directory.
pub const EXECUTOR: &str = "/executor";

/// Older checkpoints are removed only after a new one is complete.
const RETAINED_CHECKPOINTS: usize = 2;

/// Returns a run's directory.
pub fn run_dir(run: RunKey) -> PathBuf {
    Path::new(EXECUTOR).join(format!("lease-{run}"))
}

/// Returns a run's checkpoint directory.
pub fn checkpoint_dir(run: RunKey) -> PathBuf {
    run_dir(run).join(CHECKPOINTS_DIR)
}

/// Writes one rank's checkpoint of `step`, atomically and durably.
///
/// # Errors
/// When the disk fails.
pub fn save(disk: &dyn Disk, run: RunKey, rank: u32, step: u64) -> io::Result<()> {
    let parent = checkpoint_dir(run);
    let (temporary, directory) = (
        parent.join(format!("{}.tmp", step_name(step))),
        parent.join(step_name(step)),
    );
    disk.create_dir(&temporary.join("part"))?;
    let weights = [step.to_be_bytes().repeat(300), u64::from(rank).to_be_bytes().to_vec()].concat();
    let files = [
        ("part/weights", weights),
        ("vocabulary", run.lease.index.to_be_bytes().repeat(100)),
    ];
    let mut manifest = Manifest {
        step,
        files: Vec::new(),
    };
    for (name, content) in files {
        write(disk, &temporary.join(name), &content)?;
        manifest.files.push(ManifestFile {
            name: name.to_owned(),
            bytes: content.len() as u64,
            blake3: digest_of(&content),
        });
    }
    write(disk, &temporary.join(MANIFEST_NAME), &manifest.to_bytes())?;
    disk.sync_dir(&temporary.join("part"))?;
    disk.sync_dir(&temporary)?;
    disk.rename(&temporary, &directory)?;
    disk.sync_dir(&parent)?;
    for (_, old) in manifest::steps_in(disk, &parent)?
        .into_iter()
        .skip(RETAINED_CHECKPOINTS)
    {
        disk.remove_all(&old)?;
    }
    Ok(())
}

pub(super) fn write(disk: &dyn Disk, path: &Path, content: &[u8]) -> io::Result<()> {
    let file = disk.open(path, Open::Create)?;
    file.write_at(content, 0)?;
    file.sync_data()
}

/// Returns the step and manifest digest of a run's newest valid checkpoint.
pub fn newest(disk: &dyn Disk, run: RunKey) -> Option<(u64, Digest)> {
    let found = manifest::newest_verified(disk, &checkpoint_dir(run)).ok()??;
    Some((found.1.manifest.step, found.1.digest))
}

released_names!(world::checkpoint_files);
