//! The state machine adapter: openraft's test suite, restarts, crashes, snapshots and undecodable entries.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::frame::TRIMMED_LEVEL;
use holdfast_proto::id::Cursor;
use holdfast_storage::CommittedSource;
use holdfast_storage::adapter::{Adapter, StateDirs};
use holdfast_storage::disk::Disk;
use holdfast_storage::disk::memory::{Faults, MemoryDisk};
use holdfast_storage::event_log::{self, EventsError};
use holdfast_storage::raft_log::{OpenedLog, RaftLog};
use holdfast_storage::types::{Entry, LeaderId, LogId, Payload, Proposal, Types};
use openraft::StorageError;
use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};

use crate::support::gate::GateDisk;
use crate::support::single::SingleNode;
use crate::support::{RAFT_LOG, Runtime, commands, open_adapter};

struct Builder;

impl StoreBuilder<Types<Runtime>, RaftLog<Runtime>, Adapter<Runtime>> for Builder {
    async fn build(&self) -> Result<((), RaftLog<Runtime>, Adapter<Runtime>), StorageError<Types<Runtime>>> {
        let disk = MemoryDisk::new(1);
        let opened = OpenedLog::open(Arc::new(disk.clone()), Path::new("/data/raft"), RAFT_LOG).unwrap();
        let (log, task) = opened.start_task(|| Duration::ZERO);
        tokio::spawn(task);
        Ok(((), log, open_adapter(disk).0))
    }
}

#[tokio::test]
async fn openrafts_storage_suite_passes() {
    Suite::test_all(Builder).await.unwrap();
}

fn entry(index: u64, payload: Payload) -> Entry {
    Entry {
        log_id: LogId {
            leader_id: LeaderId { term: 1, node_id: 1 },
            index,
        },
        payload,
    }
}

fn annotation_entry(index: u64) -> Entry {
    let envelope = commands::note(&format!("note {index}"), 1000 + index);
    entry(index, Payload::Normal(Proposal(envelope.encode())))
}

/// Applies a range of entries: 0 is a no-op, 1 initializes the cluster, and the rest are annotations.
async fn apply(adapter: &mut Adapter<Runtime>, range: std::ops::RangeInclusive<u64>) {
    let entries = range.map(|index| match index {
        0 => entry(0, Payload::Blank),
        1 => entry(1, Payload::Normal(Proposal(commands::init().encode()))),
        _ => annotation_entry(index),
    });
    let stream = futures_util::stream::iter(entries.map(|entry| Ok((entry, None))));
    adapter.apply(stream).await.unwrap();
}

async fn snapshot(adapter: &mut Adapter<Runtime>) {
    let mut builder = adapter.try_create_snapshot_builder(true).await.unwrap();
    builder.build_snapshot().await.unwrap();
}

fn events(source: &dyn CommittedSource, mut after: Cursor) -> Vec<EventRecord> {
    let mut all = Vec::new();
    loop {
        let page = source.events(after, 7).unwrap();
        let Some(last) = page.last() else { return all };
        after = last.cursor;
        all.extend(page.iter().map(|event| (**event).clone()));
    }
}

#[tokio::test]
async fn state_and_events_are_readable_at_the_notified_index() {
    let (mut adapter, _) = open_adapter(MemoryDisk::new(1));
    let source = adapter.source();
    let mut applied = source.applied();
    apply(&mut adapter, 0..=40).await;
    assert_eq!(applied.reached(40).await, Some(40));
    assert_eq!(source.state().applied.index, 40);
    let all = events(&*source, Cursor::default());
    assert_eq!(
        all.iter()
            .filter(|event| matches!(event.event, Event::Annotated { .. }))
            .count(),
        39
    );
    assert_eq!(all.last().unwrap().cursor, source.state().cluster.cursor);
    drop(adapter);
    assert_eq!(applied.changed().await, None);
}

/// Until the cluster version is raised, an operator may roll back to a build that reads only untrimmed events.
#[tokio::test]
async fn events_are_trimmed_only_once_the_cluster_version_allows() {
    let (mut adapter, _) = open_adapter(MemoryDisk::new(1));
    let mut grown = Vec::new();
    let (mut next, mut before) = (2, 0);
    apply(&mut adapter, 0..=2).await;
    for level in 1..=TRIMMED_LEVEL {
        if level > 1 {
            let raised = commands::raise(level, 1000 + next);
            let raised = Ok((entry(next, Payload::Normal(Proposal(raised.encode()))), None));
            adapter.apply(futures_util::stream::iter([raised])).await.unwrap();
        }
        apply(&mut adapter, next + 1..=next + 200).await;
        next += 201;
        let now = adapter.event_log().disk_bytes();
        grown.push(now - before);
        before = now;
    }
    assert_eq!(adapter.source().state().cluster.level, TRIMMED_LEVEL);
    let (trimmed, untrimmed) = grown.split_last().unwrap();
    // Trimming saves more than 25 %.
    assert!(untrimmed.iter().all(|bytes| bytes * 3 > trimmed * 4), "{grown:?}");
}

#[tokio::test]
async fn undecodable_committed_entry_stops_the_replica() {
    let (mut adapter, _) = open_adapter(MemoryDisk::new(1));
    let source = adapter.source();
    let damaged = entry(
        2,
        Payload::Normal(Proposal(Bytes::from_static(b"from a newer version"))),
    );
    let entries = [entry(1, Payload::Blank), damaged, annotation_entry(3)];
    let stream = futures_util::stream::iter(entries.map(|entry| Ok((entry, None))));
    let error = adapter.apply(stream).await.unwrap_err().to_string();
    assert!(error.contains("cannot decode committed entry 2"), "{error}");
    assert!(error.contains("upgrade and restart this node"), "{error}");
    assert_eq!(source.state().applied.index, 1, "the entry was skipped");
}

#[tokio::test]
async fn snapshot_plus_log_suffix_equals_full_replay() {
    let disk = MemoryDisk::new(1);
    let (hash, all) = {
        let (mut adapter, _) = open_adapter(disk.clone());
        apply(&mut adapter, 0..=30).await;
        snapshot(&mut adapter).await;
        apply(&mut adapter, 31..=60).await;
        let source = adapter.source();
        (source.state_hash(), events(&*source, Cursor::default()))
    };
    // Events after the snapshot were not fsynced, so the crash may lose them. Replay restores them.
    disk.crash();
    let (mut adapter, _) = open_adapter(disk);
    assert_eq!(adapter.applied_state().await.unwrap().0.unwrap().index, 30);
    apply(&mut adapter, 31..=60).await;
    let source = adapter.source();
    assert_eq!(source.state_hash(), hash);
    assert_eq!(events(&*source, Cursor::default()), all);
}

/// Writing a large snapshot on the Raft thread would delay heartbeats and cause repeated elections.
#[tokio::test]
async fn snapshot_fsync_does_not_block_apply() {
    let gate = GateDisk::new(MemoryDisk::new(1));
    let disk: Arc<dyn Disk> = Arc::new(gate.clone());
    // Large enough not to rotate, which would block on an fsync.
    let options = event_log::Options {
        segment_bytes: 1 << 20,
        ..event_log::Options::default()
    };
    let (mut adapter, _) = Adapter::<Runtime>::open(&disk, &StateDirs::in_data(Path::new("/data")), options).unwrap();
    apply(&mut adapter, 0..=10).await;
    gate.close();
    let mut builder = adapter.try_create_snapshot_builder(true).await.unwrap();
    let building = tokio::spawn(async move { builder.build_snapshot().await });
    let waiting = gate.clone();
    tokio::task::spawn_blocking(move || waiting.wait_for_sync())
        .await
        .unwrap();
    apply(&mut adapter, 11..=20).await;
    let was_built = building.is_finished();
    gate.open();
    let built = building.await.unwrap().unwrap();
    assert!(!was_built);
    assert_eq!(built.meta.last_log_id.unwrap().index, 10);
    assert_eq!(adapter.source().state().applied.index, 20);
}

#[tokio::test]
async fn corrupt_snapshot_falls_back_to_the_previous_one() {
    let disk = MemoryDisk::new(1);
    let (mut adapter, _) = open_adapter(disk.clone());
    for upto in [20, 40] {
        apply(&mut adapter, if upto == 20 { 0..=20 } else { 21..=40 }).await;
        snapshot(&mut adapter).await;
    }
    let hash = adapter.source().state_hash();
    drop(adapter);
    let dir = Path::new("/data/snapshots");
    let newest = disk.list(dir).unwrap().pop().unwrap();
    disk.corrupt(&dir.join(newest), 0, |bytes| bytes.fill(0));
    let (mut adapter, report) = open_adapter(disk);
    assert_eq!(report.damaged.len(), 1);
    assert_eq!(adapter.applied_state().await.unwrap().0.unwrap().index, 20);
    apply(&mut adapter, 21..=40).await;
    assert_eq!(adapter.source().state_hash(), hash);
}

#[tokio::test]
async fn installing_a_snapshot_reports_an_event_gap() {
    let (mut ahead, _) = open_adapter(MemoryDisk::new(1));
    apply(&mut ahead, 0..=50).await;
    snapshot(&mut ahead).await;
    let sent = ahead.get_current_snapshot().await.unwrap().unwrap();

    let disk = MemoryDisk::new(2);
    let (mut behind, _) = open_adapter(disk.clone());
    apply(&mut behind, 0..=10).await;
    behind
        .install_snapshot(&sent.meta, sent.snapshot.clone())
        .await
        .unwrap();
    let source = behind.source();
    assert_eq!(source.state_hash(), ahead.source().state_hash());
    let last = source.state().cluster.cursor;
    let own = events(&*ahead.source(), Cursor::default());
    let own = own.iter().rfind(|event| event.cursor.index <= 10).unwrap().cursor;
    assert!(matches!(source.events(own, 1), Err(EventsError::Reset { gone }) if gone == last));
    apply(&mut ahead, 51..=60).await;
    apply(&mut behind, 51..=60).await;
    let expected: Vec<_> = events(&*ahead.source(), last);
    assert_eq!(events(&*source, last), expected);
    drop(behind);

    disk.crash();
    let (mut behind, _) = open_adapter(disk);
    apply(&mut behind, 51..=60).await;
    assert_eq!(behind.source().state_hash(), ahead.source().state_hash());
    assert_eq!(events(&*behind.source(), last), expected);
}

#[tokio::test]
async fn snapshot_with_mismatched_metadata_is_rejected() {
    let (mut adapter, _) = open_adapter(MemoryDisk::new(1));
    apply(&mut adapter, 0..=20).await;
    snapshot(&mut adapter).await;
    let mut sent = adapter.get_current_snapshot().await.unwrap().unwrap();
    sent.meta.last_log_id = Some(annotation_entry(21).log_id);
    let (mut other, _) = open_adapter(MemoryDisk::new(2));
    let error = other
        .install_snapshot(&sent.meta, sent.snapshot)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("was announced"), "{error}");
}

/// Runs a single-node cluster for 12 annotations or until it fails. Returns the last acknowledged number.
async fn run_until_failure(disk: &MemoryDisk, first: u64) -> u64 {
    let Ok(single) = SingleNode::start(disk).await else {
        return first - 1;
    };
    let mut acknowledged = first - 1;
    for number in first..first + 12 {
        if number == 1 && (single.initialize().await.is_err() || single.propose(&commands::init()).await.is_err()) {
            break;
        }
        if single
            .propose(&commands::note(&number.to_string(), 1000 + number))
            .await
            .is_err()
        {
            break;
        }
        acknowledged = number;
        if number % 5 == 0 && single.raft.trigger().snapshot().await.is_err() {
            break;
        }
    }
    single.stop().await;
    acknowledged
}

fn annotation_numbers(events: &[EventRecord]) -> Vec<u64> {
    let text = |event: &EventRecord| match &event.event {
        Event::Annotated { text, .. } => Some(text.parse().unwrap()),
        _ => None,
    };
    events.iter().filter_map(text).collect()
}

#[tokio::test]
async fn single_node_crashes_lose_no_acknowledged_writes() {
    let calls = {
        let disk = MemoryDisk::new(0);
        assert_eq!(run_until_failure(&disk, 1).await, 12);
        disk.calls()
    };
    assert!(calls > 60, "{calls} disk calls are too few to crash at");
    // Skip the calls made while opening, which have their own crash tests.
    for call in (20..calls).step_by(7) {
        let disk = MemoryDisk::new(call);
        disk.set_faults(Faults {
            power_off_after: Some(call),
            ..Faults::default()
        });
        let acknowledged = run_until_failure(&disk, 1).await;
        disk.crash();
        let single = SingleNode::start(&disk)
            .await
            .unwrap_or_else(|error| panic!("call {call}: {error}"));
        if acknowledged == 0 {
            single.stop().await;
            continue;
        }
        single.propose(&commands::note("100", 9000)).await.unwrap();
        let found = annotation_numbers(&events(&*single.source, Cursor::default()));
        let expected: Vec<u64> = (1..=found.len() as u64 - 1).chain([100]).collect();
        assert_eq!(found, expected, "call {call}");
        assert!(
            found.len() as u64 > acknowledged,
            "call {call}: {found:?} of {acknowledged}"
        );
        single.stop().await;
    }
}
