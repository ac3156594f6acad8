//! How simulated work saves itself, and finds its saved state again: by the contract that any tenant's program follows.
//!
//! A state is a few KiB: some of it is new each time, some stays the same, as weights and a vocabulary do. The one rule: work
//! does what the trainer does, in the same order, and believes nothing that does not match its manifest.

use std::io;
use std::path::{Path, PathBuf};

use holdfast_executor::assignment::RunKey;
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_proto::id::Digest;
use holdfast_storage::disk::{Disk, Open};
use holdfast_transfer::manifest;
use holdfast_transfer::manifest::{MANIFEST_NAME, Manifest, ManifestFile, digest_of, step_name};

/// Where the executor keeps what it runs.
pub const EXECUTOR: &str = "/executor";

/// States that are kept; older ones are removed after a newer one is complete.
const KEPT: usize = 2;

/// The folder of a run.
pub fn folder_of(run: RunKey) -> PathBuf {
    Path::new(EXECUTOR).join(format!("lease-{run}"))
}

/// The folder in which a run saves itself.
pub fn place_of(run: RunKey) -> PathBuf {
    folder_of(run).join(CHECKPOINTS_DIR)
}

/// Saves the state of a step, as the member of a gang that this is. Durable when it returns.
///
/// # Errors
/// When the disk fails.
pub fn save(disk: &dyn Disk, run: RunKey, rank: u32, step: u64) -> io::Result<()> {
    let place = place_of(run);
    let (temporary, folder) = (
        place.join(format!("{}.tmp", step_name(step))),
        place.join(step_name(step)),
    );
    disk.create_dir(&temporary.join("part"))?;
    let new = [step.to_be_bytes().repeat(300), u64::from(rank).to_be_bytes().to_vec()].concat();
    let files = [
        ("part/weights", new),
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
    disk.rename(&temporary, &folder)?;
    disk.sync_dir(&place)?;
    for (_, old) in manifest::steps_in(disk, &place)?.into_iter().skip(KEPT) {
        disk.remove_all(&old)?;
    }
    Ok(())
}

pub(super) fn write(disk: &dyn Disk, path: &Path, content: &[u8]) -> io::Result<()> {
    let file = disk.open(path, Open::Create)?;
    file.write_at(content, 0)?;
    file.sync_data()
}

/// The newest state that a run finds in its folder: the step, and the digest of its manifest.
pub fn newest(disk: &dyn Disk, run: RunKey) -> Option<(u64, Digest)> {
    let found = manifest::newest_verified(disk, &place_of(run)).ok()??;
    Some((found.1.manifest.step, found.1.digest))
}
