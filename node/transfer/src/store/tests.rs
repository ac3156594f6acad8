#![allow(clippy::unwrap_used)]

use std::fs;

use holdfast_proto::id::{Attempt, Epoch, Era, FencingToken};
use holdfast_storage::disk::memory::{Faults, MemoryDisk};
use holdfast_storage::disk::{PrivateDisk, RealDisk};

use super::*;
use crate::manifest::{digest_of, step_name};

fn fence(index: u64) -> Fence {
    Fence {
        token: FencingToken { era: Era(0), index },
        epoch: Epoch(1),
        attempt: Attempt(1),
    }
}

fn name(step: u64) -> CheckpointName {
    CheckpointName {
        lease: LeaseId::from_index(12),
        fence: fence(42),
        rank: 0,
        step,
    }
}

fn write_checkpoint(root: &Path, step: u64, content: &[u8]) -> PathBuf {
    let directory = root.join("work").join(step_name(step));
    fs::create_dir_all(directory.join("part")).unwrap();
    fs::write(directory.join("part/w"), content).unwrap();
    let file = ManifestFile {
        name: "part/w".into(),
        bytes: content.len() as u64,
        blake3: digest_of(content),
    };
    fs::write(
        directory.join(MANIFEST_NAME),
        Manifest {
            step,
            files: vec![file],
        }
        .to_bytes(),
    )
    .unwrap();
    directory
}

fn store(root: &Path) -> Store {
    Store::open(Arc::new(PrivateDisk), root.join("store")).unwrap()
}

#[test]
fn import_and_restore_round_trip() {
    let root = tempfile::tempdir().unwrap();
    let store = store(root.path());
    let loaded = store
        .import(name(7), &write_checkpoint(root.path(), 7, b"seven"))
        .unwrap();
    let into = root.path().join("fresh/checkpoints");

    store.restore(name(7).lease, loaded.digest, &into).unwrap();
    store.restore(name(7).lease, loaded.digest, &into).unwrap();

    let (directory, again) = manifest::newest_verified(&RealDisk, &into).unwrap().unwrap();
    assert_eq!(again, loaded);
    assert_eq!(fs::read(directory.join("part/w")).unwrap(), b"seven");
    assert_eq!(
        fs::read_dir(&into).unwrap().count(),
        1,
        "no temporary directory is left"
    );
}

#[test]
fn import_rejects_files_that_do_not_match_the_manifest() {
    let root = tempfile::tempdir().unwrap();
    let store = store(root.path());
    let directory = write_checkpoint(root.path(), 7, b"seven");
    fs::write(directory.join("part/w"), b"SEVEN").unwrap();
    let error = store.import(name(7), &directory).unwrap_err();
    assert!(
        matches!(error, StoreError::Manifest(ManifestError::OtherContent { .. })),
        "{error}"
    );
    fs::write(directory.join("part/w"), b"sev").unwrap();
    assert!(store.import(name(7), &directory).is_err());
    assert!(store.checkpoints(name(7).lease).unwrap().is_empty());

    fs::write(directory.join("part/w"), b"seven").unwrap();
    store.import(name(7), &directory).unwrap();
}

#[test]
fn a_corrupt_checkpoint_is_not_restored() {
    let root = tempfile::tempdir().unwrap();
    let store = store(root.path());
    let loaded = store
        .import(name(7), &write_checkpoint(root.path(), 7, b"seven"))
        .unwrap();
    let stored = store.find(name(7).lease, loaded.digest).unwrap().unwrap();
    fs::write(stored.folder.join("part/w"), b"SEVEN").unwrap();
    let into = root.path().join("fresh");
    assert!(store.restore(name(7).lease, loaded.digest, &into).is_err());
    assert!(manifest::newest_verified(&RealDisk, &into).unwrap().is_none());
}

#[test]
fn an_attempt_cannot_overwrite_a_step_with_different_content() {
    let root = tempfile::tempdir().unwrap();
    let store = store(root.path());
    store
        .import(name(7), &write_checkpoint(root.path(), 7, b"seven"))
        .unwrap();
    store
        .import(name(7), &write_checkpoint(root.path(), 7, b"seven"))
        .unwrap();
    let other = store.import(name(7), &write_checkpoint(root.path(), 7, b"eight"));
    assert!(matches!(other, Err(StoreError::Conflict { step: 7 })));
    let mut later = name(7);
    later.fence = fence(43);
    store
        .import(later, &write_checkpoint(root.path(), 7, b"eight"))
        .unwrap();
    assert_eq!(store.checkpoints(name(7).lease).unwrap().len(), 2);
}

#[test]
fn the_fence_is_durable_and_monotonic() {
    let root = tempfile::tempdir().unwrap();
    let lease = LeaseId::from_index(12);
    store(root.path()).advance_fence(lease, fence(9)).unwrap();
    let store = store(root.path());
    assert_eq!(store.highest_fence(lease).unwrap(), fence(9));
    store.advance_fence(lease, fence(9)).unwrap();
    assert!(matches!(store.advance_fence(lease, fence(8)), Err(StoreError::Stale { shown }) if shown == fence(9)));
    store.advance_fence(LeaseId::from_index(13), fence(1)).unwrap();
}

#[test]
fn retain_deletes_unwanted_checkpoints_and_stale_offers() {
    let root = tempfile::tempdir().unwrap();
    let store = store(root.path());
    let lease = name(1).lease;
    let mut digests = Vec::new();
    for step in 1..=4 {
        let directory = write_checkpoint(root.path(), step, &step.to_be_bytes());
        digests.push(store.import(name(step), &directory).unwrap().digest);
    }
    let open = manifest::read_manifest(&RealDisk, &write_checkpoint(root.path(), 5, b"five")).unwrap();
    store.offer(name(5), &open.bytes).unwrap();

    store
        .retain(lease, fence(42), |loaded| loaded.manifest.step >= 3)
        .unwrap();
    let steps = |store: &Store| -> Vec<u64> {
        let stored = store.checkpoints(lease).unwrap();
        stored.iter().map(|stored| stored.read.manifest.step).collect()
    };
    assert_eq!(steps(&store), [4, 3]);
    assert!(
        store.write_piece(name(5), 0, 0, b"five").is_ok(),
        "the open offer is kept"
    );

    store.advance_fence(lease, fence(43)).unwrap();
    store.retain(lease, fence(43), |_| true).unwrap();
    assert!(
        durable::list(&RealDisk, &store.lease_dir(lease).join(INCOMING_NAME))
            .unwrap()
            .is_empty()
    );
    assert_eq!(steps(&store), [4, 3]);

    assert_eq!(store.leases().unwrap(), [lease]);
    store.forget(lease).unwrap();
    assert!(store.leases().unwrap().is_empty());
    assert_eq!(store.highest_fence(lease).unwrap(), Fence::default());
}

#[test]
fn retain_keeps_checkpoints_of_attempts_unknown_to_the_caller() {
    let root = tempfile::tempdir().unwrap();
    let store = store(root.path());
    store
        .import(name(7), &write_checkpoint(root.path(), 7, b"seven"))
        .unwrap();
    store.retain(name(7).lease, fence(41), |_| false).unwrap();
    assert_eq!(store.checkpoints(name(7).lease).unwrap().len(), 1);
    store.retain(name(7).lease, fence(42), |_| false).unwrap();
    assert!(store.checkpoints(name(7).lease).unwrap().is_empty());
}

#[test]
fn reads_are_clamped_to_the_file() {
    let root = tempfile::tempdir().unwrap();
    let store = store(root.path());
    let loaded = store
        .import(name(7), &write_checkpoint(root.path(), 7, b"seven"))
        .unwrap();
    let stored = store.find(name(7).lease, loaded.digest).unwrap().unwrap();
    assert_eq!(store.read(&stored, 0, 1, 3).unwrap(), b"eve");
    assert_eq!(store.read(&stored, 0, 3, 99).unwrap(), b"en");
    assert_eq!(store.read(&stored, 0, 5, 99).unwrap(), b"");
    assert_eq!(store.read(&stored, 0, u64::MAX, u32::MAX).unwrap(), b"");
    assert!(matches!(store.read(&stored, 1, 0, 1), Err(StoreError::NoSuchFile(1))));
}

/// Writes a durable workload checkpoint to an in-memory disk.
fn saved_in_memory(seed: u64) -> (MemoryDisk, PathBuf) {
    let (disk, directory) = (MemoryDisk::new(seed), Path::new("/work").join(step_name(7)));
    disk.create_dir(&directory).unwrap();
    let files = [("w", vec![7; 3000]), ("b", vec![8; 700])];
    let manifest_entry = |(name, content): &(&str, Vec<u8>)| ManifestFile {
        name: (*name).into(),
        bytes: content.len() as u64,
        blake3: digest_of(content),
    };
    let manifest = Manifest {
        step: 7,
        files: files.iter().map(manifest_entry).collect(),
    };
    for (name, content) in files.into_iter().chain([(MANIFEST_NAME, manifest.to_bytes())]) {
        let file = disk.open(&directory.join(name), Open::Create).unwrap();
        file.write_at(&content, 0).unwrap();
        file.sync_data().unwrap();
    }
    disk.sync_dir(&directory).unwrap();
    (disk, directory)
}

fn in_memory(disk: &MemoryDisk) -> Result<Store, StoreError> {
    Store::open(Arc::new(disk.clone()), "/store".into())
}

/// Injects a fault at each disk call of an import in turn, retries on failure, and verifies the checkpoint after a
/// power loss.
fn check_at_every_call(fault: fn(u64) -> Faults, restarts: bool) {
    for call in 1.. {
        let (disk, directory) = saved_in_memory(call);
        disk.set_faults(fault(call));
        let first = in_memory(&disk).and_then(|store| store.import(name(7), &directory));
        let fault_not_reached = disk.calls() < call;
        disk.set_faults(Faults::default());
        if first.is_err() {
            if restarts {
                disk.crash();
            }
            let store = in_memory(&disk).unwrap();
            store.import(name(7), &directory).unwrap();
        }
        disk.crash();
        let store = in_memory(&disk).unwrap();
        let stored = store.checkpoints(name(7).lease).unwrap();
        assert_eq!(stored.len(), 1, "call {call}");
        manifest::verify(&disk, &stored[0].folder).unwrap();
        assert_eq!(store.highest_fence(name(7).lease).unwrap(), name(7).fence);
        if fault_not_reached {
            return assert!(call > 10, "{call} calls");
        }
    }
}

#[test]
fn import_is_durable_despite_power_loss_at_any_call() {
    let power = |call| Faults {
        power_off_after: Some(call - 1),
        ..Faults::default()
    };
    check_at_every_call(power, true);
}

#[test]
fn import_is_durable_despite_an_io_error_at_any_call() {
    let error = |call| Faults {
        fail_call: Some(call),
        ..Faults::default()
    };
    check_at_every_call(error, false);
}
