//! Tests journal replay, torn writes, corruption and compaction.
#![allow(clippy::unwrap_used)]

use holdfast_proto::id::{Attempt, Epoch, LeaseId};
use holdfast_storage::disk::memory::MemoryDisk;

use super::*;

const DIR: &str = "/executor";

fn run(index: u64) -> RunKey {
    RunKey {
        lease: LeaseId { cell: 0, index },
        epoch: Epoch(1),
        attempt: Attempt(1),
    }
}

fn disk(seed: u64) -> MemoryDisk {
    MemoryDisk::new(seed)
}

fn open(disk: &MemoryDisk) -> Result<Journal, JournalError> {
    Journal::open(Arc::new(disk.clone()), Path::new(DIR))
}

#[test]
fn appends_are_read_back_and_replay_is_idempotent() {
    let disk = disk(1);
    let mut journal = open(&disk).unwrap();
    journal
        .append(&[
            Entry::Spawning(run(1)),
            Entry::Spawning(run(2)),
            Entry::Spawning(run(3)),
        ])
        .unwrap();
    journal.append(&[Entry::Ended(run(2), Exit::Code(7))]).unwrap();
    journal
        .append(&[Entry::Ended(run(2), Exit::Vanished), Entry::Spawning(run(2))])
        .unwrap();
    journal.append(&[Entry::Forgotten(run(3))]).unwrap();
    let expected = BTreeMap::from([
        (run(1), JournalState::Spawned),
        (run(2), JournalState::Ended(Exit::Code(7))),
    ]);
    assert_eq!(journal.runs(), &expected);
    for _ in 0..3 {
        assert_eq!(open(&disk).unwrap().runs(), &expected);
    }
}

#[test]
fn an_acknowledged_append_survives_any_crash_and_a_torn_one_is_dropped() {
    for seed in 0..200 {
        let disk = disk(seed);
        let mut journal = open(&disk).unwrap();
        let mut acknowledged = 0;
        disk.set_faults(holdfast_storage::disk::memory::Faults {
            power_off_after: Some(seed % 37),
            ..Default::default()
        });
        for index in 1..20 {
            if journal
                .append(&[Entry::Spawning(run(index)), Entry::Ended(run(index), Exit::Code(0))])
                .is_err()
            {
                break;
            }
            acknowledged = index;
        }
        disk.crash();
        let reopened = open(&disk).unwrap();
        let last = reopened.runs().len() as u64;
        assert!(
            last == acknowledged || last == acknowledged + 1,
            "seed {seed}: {acknowledged} acknowledged, {last} read"
        );
        assert!(
            reopened
                .runs()
                .values()
                .all(|run| *run == JournalState::Ended(Exit::Code(0))),
            "seed {seed}: partial append"
        );
    }
}

#[test]
fn corruption_before_the_last_record_is_an_error() {
    let disk = disk(1);
    let mut journal = open(&disk).unwrap();
    journal.append(&[Entry::Spawning(run(1))]).unwrap();
    journal.append(&[Entry::Spawning(run(2))]).unwrap();
    let file = disk.open(&Path::new(DIR).join(FILE), Open::Write).unwrap();
    file.write_at(b"x", HEADER_BYTES as u64 + 3).unwrap();
    assert!(matches!(open(&disk), Err(JournalError::Damaged(_, 0))));
}

#[test]
fn a_failed_write_is_final() {
    let disk = disk(1);
    let mut journal = open(&disk).unwrap();
    disk.set_faults(holdfast_storage::disk::memory::Faults {
        fail_syncs: true,
        ..Default::default()
    });
    assert!(matches!(
        journal.append(&[Entry::Spawning(run(1))]),
        Err(JournalError::Write(..))
    ));
    disk.set_faults(Default::default());
    assert!(matches!(
        journal.append(&[Entry::Spawning(run(2))]),
        Err(JournalError::Failed)
    ));
}

#[test]
fn compaction_bounds_the_file_size() {
    let disk = disk(1);
    let mut journal = open(&disk).unwrap();
    journal.append(&[Entry::Spawning(run(0))]).unwrap();
    for index in 1..20_000 {
        journal
            .append(&[Entry::Spawning(run(index)), Entry::Forgotten(run(index))])
            .unwrap();
    }
    assert!(journal.end <= COMPACT_BYTES + RECORD_BYTES_MAX as u64);
    assert_eq!(
        open(&disk).unwrap().runs(),
        &BTreeMap::from([(run(0), JournalState::Spawned)])
    );
}

#[test]
fn appends_need_no_new_disk_space() {
    use std::os::unix::fs::MetadataExt;

    let directory = tempfile::tempdir().unwrap();
    Journal::open(Arc::new(holdfast_storage::disk::RealDisk), directory.path()).unwrap();
    let file = directory.path().join(FILE).metadata().unwrap();
    assert_eq!(file.len(), 0);
    assert!(file.blocks() * 512 > COMPACT_BYTES);
}
