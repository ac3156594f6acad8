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

fn local(place: &Path, step: u64, content: &[u8]) -> PathBuf {
    let folder = place.join("work").join(step_name(step));
    fs::create_dir_all(folder.join("part")).unwrap();
    fs::write(folder.join("part/w"), content).unwrap();
    let file = ManifestFile {
        name: "part/w".into(),
        bytes: content.len() as u64,
        blake3: digest_of(content),
    };
    fs::write(
        folder.join(MANIFEST_NAME),
        Manifest {
            step,
            files: vec![file],
        }
        .to_bytes(),
    )
    .unwrap();
    folder
}

fn store(place: &Path) -> Store {
    Store::open(Arc::new(PrivateDisk), place.join("store")).unwrap()
}

#[test]
fn import_and_restore_round_trip() {
    let place = tempfile::tempdir().unwrap();
    let store = store(place.path());
    let read = store.take_in(name(7), &local(place.path(), 7, b"seven")).unwrap();
    let into = place.path().join("fresh/checkpoints");

    store.restore(name(7).lease, read.digest, &into).unwrap();
    store.restore(name(7).lease, read.digest, &into).unwrap();

    let (folder, again) = manifest::newest_verified(&RealDisk, &into).unwrap().unwrap();
    assert_eq!(again, read);
    assert_eq!(fs::read(folder.join("part/w")).unwrap(), b"seven");
    assert_eq!(
        fs::read_dir(&into).unwrap().count(),
        1,
        "no temporary directory is left"
    );
}

#[test]
fn import_rejects_files_that_do_not_match_the_manifest() {
    let place = tempfile::tempdir().unwrap();
    let store = store(place.path());
    let folder = local(place.path(), 7, b"seven");
    fs::write(folder.join("part/w"), b"SEVEN").unwrap();
    let error = store.take_in(name(7), &folder).unwrap_err();
    assert!(
        matches!(error, StoreError::Manifest(ManifestError::OtherContent { .. })),
        "{error}"
    );
    fs::write(folder.join("part/w"), b"sev").unwrap();
    assert!(store.take_in(name(7), &folder).is_err());
    assert!(store.held(name(7).lease).unwrap().is_empty());

    fs::write(folder.join("part/w"), b"seven").unwrap();
    store.take_in(name(7), &folder).unwrap();
}

#[test]
fn a_corrupt_checkpoint_is_not_restored() {
    let place = tempfile::tempdir().unwrap();
    let store = store(place.path());
    let read = store.take_in(name(7), &local(place.path(), 7, b"seven")).unwrap();
    let held = store.find(name(7).lease, read.digest).unwrap().unwrap();
    fs::write(held.folder.join("part/w"), b"SEVEN").unwrap();
    let into = place.path().join("fresh");
    assert!(store.restore(name(7).lease, read.digest, &into).is_err());
    assert!(manifest::newest_verified(&RealDisk, &into).unwrap().is_none());
}

#[test]
fn an_attempt_cannot_overwrite_a_step_with_different_content() {
    let place = tempfile::tempdir().unwrap();
    let store = store(place.path());
    store.take_in(name(7), &local(place.path(), 7, b"seven")).unwrap();
    store.take_in(name(7), &local(place.path(), 7, b"seven")).unwrap();
    let other = store.take_in(name(7), &local(place.path(), 7, b"eight"));
    assert!(matches!(other, Err(StoreError::Conflict { step: 7 })));
    let mut later = name(7);
    later.fence = fence(43);
    store.take_in(later, &local(place.path(), 7, b"eight")).unwrap();
    assert_eq!(store.held(name(7).lease).unwrap().len(), 2);
}

#[test]
fn the_fence_is_durable_and_monotonic() {
    let place = tempfile::tempdir().unwrap();
    let lease = LeaseId::from_index(12);
    store(place.path()).show(lease, fence(9)).unwrap();
    let store = store(place.path());
    assert_eq!(store.shown(lease).unwrap(), fence(9));
    store.show(lease, fence(9)).unwrap();
    assert!(matches!(store.show(lease, fence(8)), Err(StoreError::Stale { shown }) if shown == fence(9)));
    store.show(LeaseId::from_index(13), fence(1)).unwrap();
}

#[test]
fn retain_deletes_unwanted_checkpoints_and_stale_offers() {
    let place = tempfile::tempdir().unwrap();
    let store = store(place.path());
    let lease = name(1).lease;
    let mut digests = Vec::new();
    for step in 1..=4 {
        let folder = local(place.path(), step, &step.to_be_bytes());
        digests.push(store.take_in(name(step), &folder).unwrap().digest);
    }
    let open = manifest::read_manifest(&RealDisk, &local(place.path(), 5, b"five")).unwrap();
    store.offer(name(5), &open.bytes).unwrap();

    store.retain(lease, fence(42), |read| read.manifest.step >= 3).unwrap();
    let steps = |store: &Store| -> Vec<u64> {
        let held = store.held(lease).unwrap();
        held.iter().map(|held| held.read.manifest.step).collect()
    };
    assert_eq!(steps(&store), [4, 3]);
    assert!(store.place(name(5), 0, 0, b"five").is_ok(), "the open offer is kept");

    store.show(lease, fence(43)).unwrap();
    store.retain(lease, fence(43), |_| true).unwrap();
    assert!(
        durable::list(&RealDisk, &store.lease_folder(lease).join(INCOMING_NAME))
            .unwrap()
            .is_empty()
    );
    assert_eq!(steps(&store), [4, 3]);

    assert_eq!(store.leases().unwrap(), [lease]);
    store.forget(lease).unwrap();
    assert!(store.leases().unwrap().is_empty());
    assert_eq!(store.shown(lease).unwrap(), Fence::default());
}

#[test]
fn retain_keeps_checkpoints_of_attempts_unknown_to_the_caller() {
    let place = tempfile::tempdir().unwrap();
    let store = store(place.path());
    store.take_in(name(7), &local(place.path(), 7, b"seven")).unwrap();
    store.retain(name(7).lease, fence(41), |_| false).unwrap();
    assert_eq!(store.held(name(7).lease).unwrap().len(), 1);
    store.retain(name(7).lease, fence(42), |_| false).unwrap();
    assert!(store.held(name(7).lease).unwrap().is_empty());
}

#[test]
fn reads_are_clamped_to_the_file() {
    let place = tempfile::tempdir().unwrap();
    let store = store(place.path());
    let read = store.take_in(name(7), &local(place.path(), 7, b"seven")).unwrap();
    let held = store.find(name(7).lease, read.digest).unwrap().unwrap();
    assert_eq!(store.read(&held, 0, 1, 3).unwrap(), b"eve");
    assert_eq!(store.read(&held, 0, 3, 99).unwrap(), b"en");
    assert_eq!(store.read(&held, 0, 5, 99).unwrap(), b"");
    assert_eq!(store.read(&held, 0, u64::MAX, u32::MAX).unwrap(), b"");
    assert!(matches!(store.read(&held, 1, 0, 1), Err(StoreError::NoSuchFile(1))));
}

/// Writes a durable workload checkpoint to an in-memory disk.
fn saved_in_memory(seed: u64) -> (MemoryDisk, PathBuf) {
    let (disk, folder) = (MemoryDisk::new(seed), Path::new("/work").join(step_name(7)));
    disk.create_dir(&folder).unwrap();
    let files = [("w", vec![7; 3000]), ("b", vec![8; 700])];
    let named = |(name, content): &(&str, Vec<u8>)| ManifestFile {
        name: (*name).into(),
        bytes: content.len() as u64,
        blake3: digest_of(content),
    };
    let manifest = Manifest {
        step: 7,
        files: files.iter().map(named).collect(),
    };
    for (name, content) in files.into_iter().chain([(MANIFEST_NAME, manifest.to_bytes())]) {
        let file = disk.open(&folder.join(name), Open::Create).unwrap();
        file.write_at(&content, 0).unwrap();
        file.sync_data().unwrap();
    }
    disk.sync_dir(&folder).unwrap();
    (disk, folder)
}

fn in_memory(disk: &MemoryDisk) -> Result<Store, StoreError> {
    Store::open(Arc::new(disk.clone()), "/store".into())
}

/// Injects a fault at each disk call of an import in turn, retries on failure, and verifies the checkpoint after a
/// power loss.
fn check_at_every_call(fault: fn(u64) -> Faults, restarts: bool) {
    for call in 1.. {
        let (disk, folder) = saved_in_memory(call);
        disk.set_faults(fault(call));
        let first = in_memory(&disk).and_then(|store| store.take_in(name(7), &folder));
        let is_untouched = disk.calls() < call;
        disk.set_faults(Faults::default());
        if first.is_err() {
            if restarts {
                disk.crash();
            }
            let store = in_memory(&disk).unwrap();
            store.take_in(name(7), &folder).unwrap();
        }
        disk.crash();
        let store = in_memory(&disk).unwrap();
        let held = store.held(name(7).lease).unwrap();
        assert_eq!(held.len(), 1, "call {call}");
        manifest::verify(&disk, &held[0].folder).unwrap();
        assert_eq!(store.shown(name(7).lease).unwrap(), name(7).fence);
        if is_untouched {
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
