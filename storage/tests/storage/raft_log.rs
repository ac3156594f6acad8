//! The Raft log's durability under crashes, corruption and slow fsyncs.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_storage::disk::memory::{Faults, MemoryDisk};
use holdfast_storage::disk::{Disk, RealDisk};
use holdfast_storage::raft_log::{LogThread, OpenError, OpenedLog, Options, RaftLog, align};
use holdfast_storage::types::{Entry, LeaderId, LogId, Payload, Proposal, Types, Vote};
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use tokio::task::JoinHandle;

use crate::support::gate::GateDisk;
use crate::support::{Runtime, proposal};

/// Small segments and a tiny cache, to exercise rotation and disk reads.
const OPTIONS: Options = Options {
    segment_bytes: 4096,
    tail_bytes_max: 600,
    read_bytes_max: 1000,
};

fn dir() -> &'static Path {
    Path::new("/raft")
}

fn open(disk: impl Disk) -> (RaftLog<Runtime>, LogThread) {
    OpenedLog::open(Arc::new(disk), dir(), OPTIONS)
        .unwrap()
        .start_thread(None)
        .unwrap()
}

/// Runs the writer as a task. It preallocates segments inline, so the sequence of disk calls is deterministic.
fn open_in_task(disk: &MemoryDisk) -> Result<(RaftLog<Runtime>, JoinHandle<()>), OpenError> {
    let opened = OpenedLog::open(Arc::new(disk.clone()), dir(), OPTIONS)?;
    let (log, task) = opened.start_task(|| Duration::ZERO);
    Ok((log, tokio::spawn(task)))
}

fn id(term: u64, index: u64) -> LogId {
    LogId {
        leader_id: LeaderId { term, node_id: 1 },
        index,
    }
}

fn entry(term: u64, index: u64) -> Entry {
    let payload = vec![(term * 16 + index) as u8; (index * 31 % 150) as usize];
    Entry {
        log_id: id(term, index),
        payload: Payload::Normal(Proposal(Bytes::from(payload))),
    }
}

fn vote(term: u64) -> Vote {
    Vote {
        leader_id: LeaderId { term, node_id: 1 },
        committed: false,
    }
}

async fn append(log: &mut RaftLog<Runtime>, term: u64, range: std::ops::Range<u64>) -> std::io::Result<()> {
    let (done, flushed) = Types::<Runtime>::oneshot();
    log.append(range.map(|index| entry(term, index)), IOFlushed::signal(done))
        .await?;
    flushed.await.map_err(std::io::Error::other)?
}

async fn all(log: &mut RaftLog<Runtime>) -> Vec<Entry> {
    log.try_get_log_entries(..).await.unwrap()
}

#[tokio::test]
async fn a_possible_demotion_is_durable_before_it_is_replicated() {
    let opened = OpenedLog::open(Arc::new(MemoryDisk::new(1)), dir(), OPTIONS).unwrap();
    let (mut log, writer) = opened.start_task::<Runtime>(|| Duration::from_millis(1));
    tokio::spawn(writer);
    for (index, term, voters, is_durable) in [(0, 1, 1, true), (1, 1, 3, false), (2, 1, 1, true), (3, 2, 1, true)] {
        let mut entry = entry(term, index);
        let membership = openraft::Membership::new_with_defaults(vec![(1..=voters).collect()], []);
        entry.payload = Payload::Membership(membership);
        let (done, flushed) = Types::<Runtime>::oneshot();
        log.append([entry], IOFlushed::signal(done)).await.unwrap();
        log.limited_get_log_entries(index, index + 1).await.unwrap();
        assert_eq!(futures_util::FutureExt::now_or_never(flushed).is_some(), is_durable);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn jobs_from_several_threads_reach_the_writer_in_order() {
    let opened = OpenedLog::open(Arc::new(MemoryDisk::new(1)), dir(), OPTIONS).unwrap();
    let (log, _thread) = opened.start_thread::<Runtime>(None).unwrap();
    let mut tasks = tokio::task::JoinSet::new();
    for mut log in vec![log; 64] {
        tasks.spawn(async move {
            for _ in 0..500 {
                log.save_vote(&Vote::new(1, 1)).await.unwrap();
            }
        });
    }
    assert_eq!(tasks.join_all().await.len(), 64);
}

#[tokio::test]
async fn all_operations_survive_a_restart() {
    let disk = MemoryDisk::new(1);
    let (mut log, thread) = open(disk.clone());
    append(&mut log, 1, 0..60).await.unwrap();
    log.save_vote(&vote(2)).await.unwrap();
    log.truncate_after(Some(id(1, 49))).await.unwrap();
    append(&mut log, 2, 50..90).await.unwrap();
    log.purge(id(1, 44)).await.unwrap();
    log.save_committed(Some(id(2, 70))).await.unwrap();
    let expected: Vec<Entry> = (45..50)
        .map(|i| entry(1, i))
        .chain((50..90).map(|i| entry(2, i)))
        .collect();
    assert_eq!(all(&mut log).await, expected);
    drop(log);
    thread.join();
    disk.crash();

    let (mut log, thread) = open(disk.clone());
    assert_eq!(all(&mut log).await, expected);
    assert_eq!(log.read_vote().await.unwrap(), Some(vote(2)));
    assert_eq!(log.read_committed().await.unwrap(), Some(id(2, 70)));
    let state = log.get_log_state().await.unwrap();
    assert_eq!(
        (state.last_purged_log_id, state.last_log_id),
        (Some(id(1, 44)), Some(id(2, 89)))
    );
    assert!(
        !disk.list(dir()).unwrap().contains(&"0000000001.seg".into()),
        "a purged segment was not deleted"
    );
    drop(log);
    thread.join();
}

#[tokio::test]
async fn entries_are_readable_before_fsync_and_after_cache_eviction() {
    let disk = GateDisk::new(MemoryDisk::new(1));
    let (mut log, thread) = open(disk.clone());
    disk.close();
    let (done, flushed) = Types::<Runtime>::oneshot();
    log.append((0..40).map(|index| entry(1, index)), IOFlushed::signal(done))
        .await
        .unwrap();
    assert_eq!(
        all(&mut log).await,
        (0..40).map(|index| entry(1, index)).collect::<Vec<_>>()
    );
    disk.open();
    flushed.await.unwrap().unwrap();
    append(&mut log, 1, 40..80).await.unwrap();
    assert_eq!(
        all(&mut log).await,
        (0..80).map(|index| entry(1, index)).collect::<Vec<_>>()
    );
    drop(log);
    thread.join();
}

#[tokio::test]
async fn replication_read_is_bounded_and_never_empty() {
    let (mut log, thread) = open(MemoryDisk::new(1));
    append(&mut log, 1, 0..80).await.unwrap();
    let mut next = 0;
    let mut reads = 0;
    while next < 80 {
        let batch = log.limited_get_log_entries(next, 80).await.unwrap();
        assert_eq!(batch[0], entry(1, next));
        let bytes: usize = batch.iter().map(|entry| proposal(entry).len()).sum();
        assert!(bytes <= OPTIONS.read_bytes_max + 150, "{bytes} bytes in one read");
        next += batch.len() as u64;
        reads += 1;
    }
    assert!(reads > 4);
    drop(log);
    thread.join();
}

/// Otherwise openraft would send later entries as if they began at the requested index.
#[tokio::test]
async fn replication_read_from_a_purged_index_is_empty() {
    let (mut log, _thread) = open(MemoryDisk::new(1));
    append(&mut log, 1, 0..9).await.unwrap();
    log.purge(id(1, 4)).await.unwrap();
    assert_eq!(log.limited_get_log_entries(4, 9).await.unwrap(), []);
    assert_eq!(log.limited_get_log_entries(5, 6).await.unwrap(), [entry(1, 5)]);
}

#[tokio::test]
async fn flush_is_reported_only_after_fsync() {
    let disk = GateDisk::new(MemoryDisk::new(1));
    let (mut log, thread) = open(disk.clone());
    disk.close();
    let (done, mut flushed) = Types::<Runtime>::oneshot();
    log.append([entry(1, 0)], IOFlushed::signal(done)).await.unwrap();
    disk.wait_for_sync();
    assert!(
        flushed.try_recv().is_err(),
        "the flush was reported before fsync returned"
    );
    disk.open();
    flushed.await.unwrap().unwrap();
    drop(log);
    thread.join();
}

/// openraft counts unflushed entries as flushed once a vote is saved, so the vote must wait for them.
#[tokio::test]
async fn a_vote_is_never_durable_before_the_appends_ahead_of_it() {
    let disk = GateDisk::new(MemoryDisk::new(1));
    let (mut log, thread) = open(disk.clone());
    disk.close();
    let (done, mut first) = Types::<Runtime>::oneshot();
    log.append([entry(1, 0)], IOFlushed::signal(done)).await.unwrap();
    disk.wait_for_sync();
    let (done, mut second) = Types::<Runtime>::oneshot();
    log.append([entry(1, 1)], IOFlushed::signal(done)).await.unwrap();
    let mut voter = log.clone();
    let voting = tokio::spawn(async move { voter.save_vote(&vote(2)).await });
    tokio::task::yield_now().await;
    assert!(first.try_recv().is_err() && second.try_recv().is_err() && !voting.is_finished());

    // The fsync in progress covers only the first append. The next group has the second append and the vote.
    disk.let_one_through();
    (&mut first).await.unwrap().unwrap();
    disk.wait_for_sync();
    assert!(second.try_recv().is_err() && !voting.is_finished());
    disk.open();
    voting.await.unwrap().unwrap();
    assert!(
        second.try_recv().is_ok(),
        "the vote was reported before the append ahead of it"
    );
    drop(log);
    thread.join();
}

/// Appends, votes and purges until done or the disk fails. Returns the acknowledged entry count and term.
async fn run_until_failure(disk: &MemoryDisk) -> (u64, u64) {
    let Ok((mut log, task)) = open_in_task(disk) else {
        return (0, 0);
    };
    let (mut entries, mut term) = (0, 0);
    for round in 1..=8_u64 {
        let from = (round - 1) * 10;
        if append(&mut log, round, from..from + 10).await.is_err() {
            break;
        }
        entries = from + 10;
        if log.save_vote(&vote(round + 1)).await.is_err() {
            break;
        }
        term = round + 1;
        if round % 3 == 0 && log.purge(id(round - 2, from - 15)).await.is_err() {
            break;
        }
    }
    drop(log);
    task.await.unwrap();
    (entries, term)
}

#[tokio::test]
async fn crash_keeps_acknowledged_entries_and_votes() {
    let calls = {
        let disk = MemoryDisk::new(0);
        run_until_failure(&disk).await;
        disk.calls()
    };
    for call in 0..=calls + 4 {
        let disk = MemoryDisk::new(call);
        disk.set_faults(Faults {
            power_off_after: Some(call),
            ..Faults::default()
        });
        let (entries, term) = run_until_failure(&disk).await;
        disk.crash();
        let (mut log, thread) = open(disk.clone());
        let state = log.get_log_state().await.unwrap();
        let last = state.last_log_id.map_or(0, |id| id.index + 1);
        assert!(
            last >= entries,
            "call {call}: {last} of {entries} acknowledged entries are left"
        );
        let saved = log.read_vote().await.unwrap().map_or(0, |vote| vote.leader_id.term);
        assert!(saved >= term, "call {call}: vote {saved} of {term}");
        let first = state.last_purged_log_id.map_or(0, |id| id.index + 1);
        for (at, read) in all(&mut log).await.iter().enumerate() {
            let index = first + at as u64;
            assert_eq!(*read, entry(index / 10 + 1, index), "call {call}");
        }
        drop(log);
        thread.join();
    }
}

#[tokio::test]
async fn failed_fsync_stops_the_log_permanently() {
    let disk = MemoryDisk::new(1);
    let (mut log, task) = open_in_task(&disk).unwrap();
    append(&mut log, 1, 0..5).await.unwrap();
    disk.set_faults(Faults {
        fail_syncs: true,
        ..Faults::default()
    });
    let error = append(&mut log, 1, 5..6).await.unwrap_err();
    assert!(error.to_string().contains("a failed sync is not retried"), "{error}");
    disk.set_faults(Faults::default());
    append(&mut log, 1, 6..7).await.unwrap_err();
    log.save_vote(&vote(3)).await.unwrap_err();
    assert_eq!(disk.calls(), 0, "the log kept writing after a failed fsync");
    drop(log);
    task.await.unwrap();
}

#[tokio::test]
async fn full_disk_stops_the_log_without_losing_acknowledged_entries() {
    let disk = MemoryDisk::new(1);
    let (mut log, thread) = open(disk.clone());
    disk.set_faults(Faults {
        capacity_bytes: Some(3 * 4096),
        ..Faults::default()
    });
    let mut acknowledged = 0;
    let error = loop {
        match append(&mut log, 1, acknowledged..acknowledged + 1).await {
            Ok(()) => acknowledged += 1,
            Err(error) => break error,
        }
    };
    assert!(error.to_string().contains("free space on this disk"), "{error}");
    drop(log);
    thread.join();
    disk.crash();
    let (mut log, thread) = open(disk);
    let left = all(&mut log).await.len() as u64;
    assert!(left >= acknowledged);
    append(&mut log, 1, left..left + 200).await.unwrap();
    drop(log);
    thread.join();
}

/// A later leader's uncommitted entries have higher log ids than the snapshot, despite their lower indexes.
#[tokio::test]
async fn snapshot_supersedes_uncommitted_entries_of_a_later_leader() {
    let disk = MemoryDisk::new(1);
    let (mut log, thread) = open(disk.clone());
    append(&mut log, 4, 0..3).await.unwrap();
    append(&mut log, 5, 3..5).await.unwrap();
    log.purge(id(4, 6)).await.unwrap();
    append(&mut log, 6, 7..9).await.unwrap();
    assert_starts_after_snapshot(&mut log).await;
    drop(log);
    thread.join();
    assert_starts_after_snapshot(&mut open(disk).0).await;
}

async fn assert_starts_after_snapshot(log: &mut RaftLog<Runtime>) {
    let state = log.get_log_state().await.unwrap();
    assert_eq!(
        (state.last_purged_log_id, state.last_log_id),
        (Some(id(4, 6)), Some(id(6, 8)))
    );
    assert_eq!(all(log).await, [entry(6, 7), entry(6, 8)]);
}

#[tokio::test]
async fn align_reconciles_the_log_with_the_snapshot() {
    // The log holds 4.0 to 4.2 and then 5.3 to 5.5.
    let table = [
        ("log contains the entry", Some(id(4, 1)), None, 6),
        ("nothing applied", None, None, 6),
        ("shorter log with higher ids", Some(id(4, 8)), Some(id(4, 8)), 0),
        ("conflict at the last entry", Some(id(4, 5)), Some(id(4, 5)), 0),
        ("conflict before the last entry", Some(id(4, 4)), Some(id(4, 4)), 0),
    ];
    for (name, applied, purged, left) in table {
        let (mut log, _thread) = open(MemoryDisk::new(1));
        append(&mut log, 4, 0..3).await.unwrap();
        append(&mut log, 5, 3..6).await.unwrap();
        align(&mut log, applied).await.unwrap();
        let state = log.get_log_state().await.unwrap();
        assert_eq!(state.last_purged_log_id, purged, "{name}");
        assert_eq!(state.last_log_id, purged.or(Some(id(5, 5))), "{name}");
        assert_eq!(all(&mut log).await.len(), left, "{name}");
    }
}

#[tokio::test]
async fn log_without_its_first_segment_is_rejected() {
    let disk = MemoryDisk::new(1);
    let (mut log, thread) = open(disk.clone());
    append(&mut log, 1, 0..90).await.unwrap();
    drop(log);
    thread.join();
    disk.remove(&dir().join("0000000001.seg")).unwrap();
    let error = OpenedLog::open(Arc::new(disk), dir(), OPTIONS).unwrap_err();
    assert!(matches!(error, OpenError::Gap { wanted: 0, .. }), "{error}");
}

#[tokio::test]
async fn log_persists_on_the_real_file_system() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("raft");
    let start = || {
        OpenedLog::open(Arc::new(RealDisk), &dir, OPTIONS)
            .unwrap()
            .start_thread::<Runtime>(None)
            .unwrap()
    };
    let (mut log, thread) = start();
    append(&mut log, 1, 0..150).await.unwrap();
    log.save_vote(&vote(4)).await.unwrap();
    log.purge(id(1, 99)).await.unwrap();
    log.settle().await.unwrap();
    assert!(log.sync_stats().syncs >= 2 && log.sync_stats().entries == 150);
    drop(log);
    thread.join();
    assert!(!dir.join("0000000001.seg").exists());
    let (mut log, thread) = start();
    assert_eq!(
        all(&mut log).await,
        (100..150).map(|index| entry(1, index)).collect::<Vec<_>>()
    );
    assert_eq!(log.read_vote().await.unwrap(), Some(vote(4)));
    drop(log);
    thread.join();
}

#[tokio::test]
async fn the_task_and_the_thread_write_the_same_bytes() {
    let (by_thread, by_task) = (MemoryDisk::new(1), MemoryDisk::new(1));
    let (mut log, thread) = open(by_thread.clone());
    append(&mut log, 1, 0..50).await.unwrap();
    log.save_vote(&vote(2)).await.unwrap();
    drop(log);
    thread.join();

    let (mut log, task) = open_in_task(&by_task).unwrap();
    append(&mut log, 1, 0..50).await.unwrap();
    log.save_vote(&vote(2)).await.unwrap();
    drop(log);
    task.await.unwrap();
    for segment in ["0000000001.seg", "0000000002.seg"] {
        assert_eq!(
            by_thread.bytes(&dir().join(segment)),
            by_task.bytes(&dir().join(segment)),
            "{segment}"
        );
    }
}
