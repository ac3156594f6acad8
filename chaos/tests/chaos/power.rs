//! Raft log durability on a real file system that loses power in the middle of writes, or fills up.
//!
//! `EXT4_IOC_SHUTDOWN` without a journal flush discards unsynced data. The tests are skipped without root, a loop
//! device and `mkfs.ext4`. Set `HOLDFAST_POWER_LOSSES=200` for more iterations.

use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_chaos::real::volume::Volume;
use holdfast_storage::disk::RealDisk;
use holdfast_storage::raft_log::{OpenedLog, Options, RaftLog};
use holdfast_storage::types::{Entry, LeaderId, LogId, Payload, Proposal, Types};
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft_rt_tokio::TokioRuntime;

type Log = RaftLog<TokioRuntime>;

/// Small segments, so that power is also lost during segment rotation.
const OPTIONS: Options = Options {
    segment_bytes: 1 << 20,
    tail_bytes_max: 1 << 20,
    read_bytes_max: 1 << 20,
};

/// Enough for the log, and quick to copy.
const IMAGE_BYTES: u64 = 96 << 20;

/// Mounts a volume, or reports the test as skipped.
fn volume(scratch: &tempfile::TempDir) -> Option<Volume> {
    let made = Volume::make(&scratch.path().join("at"), IMAGE_BYTES);
    made.inspect_err(|why| holdfast_base::testing::skip(format!("cannot create a volume: {why}")))
        .ok()
}

fn entry(index: u64) -> Entry {
    let payload = vec![index as u8; 40 + (index % 600) as usize];
    Entry {
        log_id: id(index),
        payload: Payload::Normal(Proposal(payload.into())),
    }
}

fn id(index: u64) -> LogId {
    LogId {
        leader_id: LeaderId { term: 1, node_id: 1 },
        index,
    }
}

/// Appends until a write fails. `acked` counts the entries reported as durable.
async fn write(log: &mut Log, mut next: u64, acked: &AtomicU64) {
    loop {
        let end = next + 1 + next % 20;
        let (done, flushed) = Types::<TokioRuntime>::oneshot();
        if log
            .append((next..end).map(entry), IOFlushed::signal(done))
            .await
            .is_err()
        {
            return;
        }
        match flushed.await {
            Ok(Ok(())) => acked.store(end, Ordering::SeqCst),
            _ => return,
        }
        next = end;
    }
}

async fn recover_and_crash(volume: &Volume, dir: &Path, round: u64, acked: &Arc<AtomicU64>) -> u64 {
    let opened = OpenedLog::open(Arc::new(RealDisk), dir, OPTIONS).unwrap();
    let (mut log, thread) = opened.start_thread::<TokioRuntime>(None).unwrap();
    let state = log.get_log_state().await.unwrap();
    let next = state.last_log_id.map_or(0, |last| last.index + 1);
    let durable = acked.load(Ordering::SeqCst);
    assert!(
        next >= durable,
        "round {round}: the log ends before entry {next}, {durable} were acknowledged"
    );
    let found = log.try_get_log_entries(0..next).await.unwrap();
    assert_eq!(found, (0..next).map(entry).collect::<Vec<_>>(), "round {round}");
    // Vary the crash point, so that it sometimes falls near a segment boundary.
    let wanted = durable + 300 + round * 611 % 4_000;
    let (writer_acked, mut writer_log) = (acked.clone(), log.clone());
    let writer = tokio::spawn(async move { write(&mut writer_log, next, &writer_acked).await });
    while acked.load(Ordering::SeqCst) < wanted {
        tokio::task::yield_now().await;
    }
    volume.lose_power().unwrap();
    writer.await.unwrap();
    drop(log);
    thread.join();
    next
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn power_loss_keeps_acknowledged_entries() {
    let scratch = tempfile::tempdir().unwrap();
    let Some(mut volume) = volume(&scratch) else { return };
    let losses: u64 = std::env::var("HOLDFAST_POWER_LOSSES")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(5);
    let acked = Arc::new(AtomicU64::new(0));
    for number in 0..losses {
        let dir = volume.at().join("raft");
        let found = recover_and_crash(&volume, &dir, number, &acked).await;
        volume.power_on().unwrap();
        println!(
            "power loss {number}: {found} entries recovered, {} now acknowledged",
            acked.load(Ordering::SeqCst)
        );
        if acked.load(Ordering::SeqCst) > 25_000 {
            // Start over before the small image fills up.
            fs::remove_dir_all(&dir).unwrap();
            acked.store(0, Ordering::SeqCst);
        }
    }
    let opened = OpenedLog::open(Arc::new(RealDisk), &volume.at().join("raft"), OPTIONS);
    assert!(opened.is_ok(), "{:?}", opened.err());
    drop(opened);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_stops_on_a_full_disk_and_reopens_once_space_is_freed() {
    let scratch = tempfile::tempdir().unwrap();
    let Some(volume) = volume(&scratch) else { return };
    let rounds: u64 = std::env::var("HOLDFAST_FULL_DISKS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(3);
    let dir = volume.at().join("raft");
    let acked = Arc::new(AtomicU64::new(0));
    for round in 0..rounds {
        let ballast = volume.at().join("ballast");
        let free = rustix::fs::statvfs(volume.at()).unwrap();
        let free_bytes = free.f_bavail * free.f_frsize;
        // Leave space for only a few segments.
        let file = File::create(&ballast).unwrap();
        let leave = (3 + round % 3) << 20;
        rustix::fs::fallocate(
            &file,
            rustix::fs::FallocateFlags::empty(),
            0,
            free_bytes.saturating_sub(leave).max(1),
        )
        .unwrap();
        let opened = OpenedLog::open(Arc::new(RealDisk), &dir, OPTIONS).unwrap();
        let (mut log, thread) = opened.start_thread::<TokioRuntime>(None).unwrap();
        let next = log
            .get_log_state()
            .await
            .unwrap()
            .last_log_id
            .map_or(0, |last| last.index + 1);
        write(&mut log, next, &acked).await;
        drop(log);
        thread.join();
        fs::remove_file(&ballast).unwrap();

        let opened = OpenedLog::open(Arc::new(RealDisk), &dir, OPTIONS).unwrap();
        let (mut log, thread) = opened.start_thread::<TokioRuntime>(None).unwrap();
        let end = log
            .get_log_state()
            .await
            .unwrap()
            .last_log_id
            .map_or(0, |last| last.index + 1);
        assert!(end >= acked.load(Ordering::SeqCst), "round {round}");
        assert!(
            end > next,
            "round {round}: nothing was written before the disk filled up"
        );
        // Free the segments for the next round.
        log.purge(id(end - 1)).await.unwrap();
        log.settle().await.unwrap();
        drop(log);
        thread.join();
    }
}
