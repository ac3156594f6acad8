//! The checkpoints of simulated workloads. In most gangs every rank writes a shard; in some only rank 0 writes.
//!
//! Content follows from the step and the rank, so a resumed rank can verify that it received the whole step.

use std::io;

use holdfast_executor::assignment::RunKey;
use holdfast_proto::id::Digest;
use holdfast_storage::disk::Disk;
use holdfast_transfer::manifest::{self, MANIFEST_NAME, digest_of, step_name};
use serde_json::{Value, json};

use super::checkpoint_files::{self, checkpoint_dir};

/// Steps that a rank keeps. Ranks drift apart, and need one in common.
const RETAINED_STEPS: usize = 3;

/// One rank's files, with the manifest last.
fn files(rank: u32, writers: u32, step: u64) -> Vec<(String, Vec<u8>)> {
    let shard = [step.to_be_bytes().repeat(30), rank.to_be_bytes().to_vec()].concat();
    let mut files = vec![
        (format!("shard-{rank}"), shard),
        ("vocabulary".to_owned(), b"the same in every step".to_vec()),
    ];
    let listed: Vec<_> = files
        .iter()
        .map(|(name, data)| json!({ "name": name, "bytes": data.len(), "blake3": digest_of(data) }))
        .collect();
    let mut manifest = json!({ "step": step, "files": listed });
    // These ranks share no barrier, so one may lag by more than the engine waits for the first checkpoint's shards.
    // Declare the rank count instead.
    if writers > 1 {
        manifest["holdfast_ranks"] = writers.into();
    }
    files.push((MANIFEST_NAME.to_owned(), manifest.to_string().into_bytes()));
    files
}

pub(super) fn save(disk: &dyn Disk, run: RunKey, rank: u32, ranks: u32, step: u64) -> io::Result<()> {
    let writers = if run.lease.index.is_multiple_of(4) { 1 } else { ranks };
    let parent = checkpoint_dir(run);
    let directory = parent.join(step_name(step));
    if rank >= writers || disk.list(&directory).is_ok() {
        return Ok(());
    }
    let temporary = directory.with_extension("tmp");
    disk.create_dir(&temporary)?;
    for (name, data) in files(rank, writers, step) {
        checkpoint_files::write(disk, &temporary.join(name), &data)?;
    }
    disk.rename(&temporary, &directory)?;
    manifest::steps_in(disk, &parent)?
        .into_iter()
        .skip(RETAINED_STEPS)
        .try_for_each(|(_, old)| disk.remove_all(&old))
}

/// The newest step in a run's directory, the digest under which it was committed, and the ranks whose shards are wrong or absent.
pub(super) fn resume(disk: &dyn Disk, run: RunKey) -> Option<(u64, Digest, Vec<u32>)> {
    let (directory, own) = manifest::newest_verified(disk, &checkpoint_dir(run)).ok()??;
    let writers = serde_json::from_slice::<Value>(&own.bytes).ok()?["holdfast_ranks"]
        .as_u64()
        .unwrap_or(1) as u32;
    let step = own.manifest.step;
    let is_wrong = |rank: &u32| {
        let (name, expected) = files(*rank, writers, step).remove(0);
        let mut found = vec![0; expected.len() + 1];
        let read = disk
            .open_beneath(&directory, &name)
            .and_then(|file| file.read_at(&mut found, 0));
        found[..read.unwrap_or(0)] != expected
    };
    let missing: Vec<_> = (0..writers).filter(is_wrong).collect();
    let digest = if missing.is_empty() {
        digest_of(&files(0, writers, step).pop()?.1)
    } else {
        own.digest
    };
    Some((step, digest, missing))
}
