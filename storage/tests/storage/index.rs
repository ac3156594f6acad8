//! The lease index: its queries, and rebuilding it from the event log.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use holdfast_proto::checkpoint::RETENTION_MAX;
use holdfast_proto::event::{Event, EventRecord, LeaseRequested};
use holdfast_proto::id::{Cursor, Epoch, LeaseId};
use holdfast_proto::lease::{EndReason, Isolation, LeaseKind, Plan, ResourceRequest, Spread, Terms};
use holdfast_proto::tariff::ChargeLine;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::workload::Workload;
use holdfast_storage::disk::memory::MemoryDisk;
use holdfast_storage::event_log::{EventLog, Options, Retention};
use holdfast_storage::index::{Index, IndexError};

fn requested(index: u64, tenant: &str) -> Event {
    Event::LeaseRequested(Box::new(LeaseRequested {
        lease: LeaseId::from_index(index),
        tenant: tenant.parse().unwrap(),
        project: None,
        kind: LeaseKind::Job,
        label: None,
        request: ResourceRequest {
            devices_min: 1,
            devices_max: 1,
            models: vec![],
            same_model: false,
            single_node: false,
            cpu_milli_per_device: 0,
            memory_mib_per_device: 0,
            zones: vec![],
            spread: Spread::Pack,
        },
        terms: Terms {
            duration: Span::seconds(60),
            plan: Plan::OnDemand,
            cap_micros: None,
            isolation: Isolation::Freeze,
            priority: 0,
            grace: Span(0),
        },
        workload: Workload {
            command: vec!["true".into()],
            environment: vec![],
            folder: None,
            image: None,
            checkpoints: false,
        },
        tariff: 1,
    }))
}

fn charged(lease: u64, amount_micros: u64) -> Event {
    Event::LeaseCharged(ChargeLine {
        lease: LeaseId::from_index(lease),
        epoch: Epoch(1),
        meter: "device-second".parse().unwrap(),
        from: Timestamp(0),
        until: Timestamp(1),
        unpaid: Span(0),
        micros_per_hour: 1,
        amount_micros,
        opened_at: Cursor::default(),
    })
}

fn ended(lease: u64) -> Event {
    Event::LeaseEnded {
        lease: LeaseId::from_index(lease),
        reason: EndReason::Released,
        exit_code: Some(3),
    }
}

/// Appends one entry's events, with a timestamp derived from its index.
fn append(log: &EventLog, index: u64, events: Vec<Event>) {
    let record = |(sub, event)| EventRecord {
        cursor: Cursor { index, sub: sub as u32 },
        at: Timestamp(index * 10),
        request: None,
        event,
    };
    log.append(events.into_iter().enumerate().map(record).collect())
        .unwrap();
    log.write().unwrap();
}

/// Six leases of two tenants. The even ones are charged twice and end.
fn log() -> EventLog {
    let options = Options {
        segment_bytes: 4096,
        recent_max: 8,
    };
    let log = EventLog::open(Arc::new(MemoryDisk::new(1)), Path::new("/events"), options)
        .unwrap()
        .0;
    for lease in 1..=6 {
        append(
            &log,
            lease,
            vec![requested(lease, if lease <= 3 { "blue" } else { "green" })],
        );
    }
    for lease in [2, 4, 6] {
        append(&log, 10 + lease, vec![charged(lease, 100 * lease), charged(lease, 7)]);
    }
    for lease in [6, 4, 2] {
        append(&log, 30 - lease, vec![ended(lease)]);
    }
    log
}

/// Indexes the whole log and closes the store.
fn build_index(path: &Path, log: &EventLog) {
    let index = Index::new(path, log.clone());
    catch_up(&index);
    index.sync().unwrap();
}

fn catch_up(index: &Index) -> bool {
    let mut rebuilt = false;
    loop {
        let step = index.catch_up().unwrap();
        rebuilt |= step.rebuilt;
        if step.events == 0 {
            return rebuilt;
        }
    }
}

fn assert_queries(index: &Index) {
    let leases = |tenant: Option<&str>, before, limit| -> Vec<u64> {
        let tenant = tenant.map(|name| name.parse().unwrap());
        let found = index.ended(tenant.as_ref(), before, limit).unwrap();
        found.iter().map(|ended| ended.lease.index).collect()
    };
    assert_eq!(leases(None, None, 10), [2, 4, 6]);
    assert_eq!(leases(Some("green"), None, 10), [4, 6]);
    assert_eq!(leases(Some("gree"), None, 10), Vec::<u64>::new());
    assert_eq!(leases(None, None, 1), [2]);
    let two = index.ended_lease(LeaseId::from_index(2)).unwrap().unwrap();
    assert_eq!(leases(None, Some(two.end), 10), [4, 6]);
    assert_eq!(
        (two.charged_micros, two.exit_code, two.reason),
        (207, Some(3), EndReason::Released)
    );
    assert_eq!((two.requested_at, two.ended_at), (Timestamp(20), Timestamp(280)));
    assert_eq!(index.ended_lease(LeaseId::from_index(3)).unwrap(), None);
    let at = |index, sub| Cursor { index, sub };
    let events = index.events_of(LeaseId::from_index(2), Cursor::default(), 10).unwrap();
    assert_eq!(events, [at(2, 0), at(12, 0), at(12, 1), at(28, 0)]);
    assert_eq!(
        index.events_of(LeaseId::from_index(2), at(12, 0), 1).unwrap(),
        [at(12, 1)]
    );
}

#[test]
fn ended_leases_and_their_events_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let log = log();
    {
        let index = Index::new(&dir.path().join("index"), log.clone());
        catch_up(&index);
        assert_queries(&index);
        index.sync().unwrap();
    }
    // sled's background threads can hold its file lock past the drop; a real restart ends them.
    fs::File::open(dir.path().join("index/db")).unwrap().lock().unwrap();
    let index = Index::new(&dir.path().join("index"), log);
    assert!(!catch_up(&index));
    assert_queries(&index);
}

#[test]
fn lease_written_repeatedly_is_indexed_once() {
    let dir = tempfile::tempdir().unwrap();
    let log = log();
    let lease = LeaseId::from_index(40);
    let steps = [requested(40, "blue"), charged(40, 5), charged(40, 6), ended(40)];
    for (index, event) in (40..).zip(steps) {
        append(&log, index, vec![event]);
        // Each read flushes pending updates, and each iteration reopens the index as if after a crash.
        let index = Index::new(&dir.path().join("index"), log.clone());
        catch_up(&index);
        index.events_of(lease, Cursor::default(), 10).unwrap();
    }
    let index = Index::new(&dir.path().join("index"), log);
    catch_up(&index);
    let found = index.ended(None, None, 1).unwrap().remove(0);
    assert_eq!((found.lease, found.charged_micros), (lease, 11));
    assert_eq!(index.ended_lease(lease).unwrap(), Some(found));
    let positions = index.events_of(lease, Cursor::default(), 10).unwrap();
    let indexes: Vec<u64> = positions.iter().map(|position| position.index).collect();
    assert_eq!(indexes, [40, 41, 42, 43]);
}

#[test]
fn corrupt_store_is_quarantined_and_rebuilt() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("index");
    let log = log();
    build_index(&path, &log);
    for name in ["db", "conf"] {
        let file = path.join(name);
        let mut bytes = fs::read(&file).unwrap();
        bytes.iter_mut().for_each(|byte| *byte ^= 0x5a);
        fs::write(&file, bytes).unwrap();
    }
    let index = Index::new(&path, log);
    assert!(catch_up(&index));
    assert_queries(&index);
    assert!(dir.path().join("index.damaged").exists());
}

/// sled does not reclaim the space of deleted keys.
#[test]
fn bloated_store_is_rebuilt() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("index");
    let log = log();
    build_index(&path, &log);
    {
        let store = sled::open(&path).unwrap();
        let queue = store.open_tree("queue").unwrap();
        for number in 0..20_000_u32 {
            let body: Vec<u8> = (0..4 << 10).map(|at: u32| (at ^ number) as u8).collect();
            queue.insert(number.to_be_bytes(), body).unwrap();
        }
        store.flush().unwrap();
        queue.clear().unwrap();
        store.flush().unwrap();
    }
    let size = |path: &Path| fs::metadata(path.join("db")).unwrap().len();
    assert!(
        size(&path) > 64 << 20,
        "the store has grown to {} bytes only",
        size(&path)
    );
    let index = Index::new(&path, log);
    assert!(catch_up(&index));
    assert_queries(&index);
    index.sync().unwrap();
    assert!(size(&path) < 8 << 20, "it still has {} bytes", size(&path));
}

#[test]
fn missing_truncated_or_partial_store_recovers() {
    type Fault = fn(&Path);
    let faults: [(&str, Fault); 4] = [
        ("the directory is missing", |path| fs::remove_dir_all(path).unwrap()),
        ("the file is truncated", |path| {
            let file = fs::File::options().write(true).open(path.join("db")).unwrap();
            file.set_len(file.metadata().unwrap().len() / 3).unwrap();
        }),
        ("the file is empty", |path| fs::write(path.join("db"), b"").unwrap()),
        // Left behind by a process that was killed while writing a sled snapshot.
        ("half a snapshot", |path| {
            fs::write(path.join("snap.0000000000000123.generating"), b"half a snapsh").unwrap();
        }),
    ];
    for (what, inject) in faults {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("index");
        let log = log();
        build_index(&path, &log);
        inject(&path);
        let index = Index::new(&path, log);
        catch_up(&index);
        println!("{what}");
        assert_queries(&index);
    }
}

#[test]
fn bit_flips_never_cause_wrong_results() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("index");
    let log = log();
    for flip in 0..10_usize {
        build_index(&path, &log);
        let file = path.join("db");
        let mut bytes = fs::read(&file).unwrap();
        // Pick non-zero bytes from across the file.
        let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
        bytes[used[used.len() * flip / 10]] ^= 0x10;
        fs::write(&file, bytes).unwrap();

        let index = Index::new(&path, log.clone());
        // The first read may fail, in which case the next catch-up rebuilds the store.
        let read = || -> Result<_, IndexError> {
            while index.catch_up()?.events > 0 {}
            let ended = index.ended(None, None, 10)?;
            let events = index.events_of(LeaseId::from_index(2), Cursor::default(), 10)?;
            Ok((ended, events))
        };
        if read().is_err() {
            read().unwrap();
        }
        assert_queries(&index);
    }
}

#[test]
fn store_ahead_of_the_event_log_is_rebuilt() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("index");
    {
        let longer = log();
        append(&longer, 99, vec![requested(99, "blue"), ended(99)]);
        let index = Index::new(&path, longer);
        catch_up(&index);
        index.sync().unwrap();
    }
    let index = Index::new(&path, log());
    assert!(catch_up(&index));
    assert_queries(&index);
}

#[test]
fn compacted_events_are_skipped_and_reported() {
    let dir = tempfile::tempdir().unwrap();
    let log = log();
    log.retain(Retention {
        bytes_max: 0,
        since: Timestamp(0),
    })
    .unwrap();
    let floor = log.floor();
    assert!(floor.index > 0, "the test needs compacted events");
    let index = Index::new(&dir.path().join("index"), log.clone());
    catch_up(&index);
    assert_eq!(index.position().unwrap(), (log.last(), Some(floor)));
}

#[test]
fn backfilled_events_are_indexed() {
    let dir = tempfile::tempdir().unwrap();
    let (whole, options) = (
        log(),
        Options {
            segment_bytes: 4096,
            recent_max: 8,
        },
    );
    let (log, _) = EventLog::open(Arc::new(MemoryDisk::new(2)), Path::new("/events"), options).unwrap();
    let all = whole.after(Cursor::default(), 1000).unwrap();
    let all: Vec<EventRecord> = all.iter().map(|event| (**event).clone()).collect();
    let gap_end = Cursor { index: 16, sub: 1 };
    log.reset(gap_end, Timestamp(160)).unwrap();
    for event in all.iter().filter(|event| event.cursor > gap_end) {
        log.append(vec![event.clone()]).unwrap();
    }
    log.write().unwrap();
    let index = Index::new(&dir.path().join("index"), log.clone());
    catch_up(&index);
    assert_eq!(index.position().unwrap(), (whole.last(), Some(gap_end)));

    log.fill(log.gap().unwrap(), all).unwrap();
    assert!(catch_up(&index));
    assert_queries(&index);
    assert_eq!(index.position().unwrap(), (whole.last(), None));
}

/// An index that was pruned at entry `last`, after most events had expired.
fn pruned_at(last: u64) -> (tempfile::TempDir, EventLog, Index) {
    let (dir, log) = (tempfile::tempdir().unwrap(), log());
    let index = Index::new(&dir.path().join("index"), log.clone());
    for lease in 100..200 {
        append(&log, lease, vec![requested(lease, "blue"), charged(1, 1), ended(lease)]);
        catch_up(&index);
        index.position().unwrap();
    }
    log.retain(Retention {
        bytes_max: 3 * 4096,
        since: Timestamp(0),
    })
    .unwrap();
    append(&log, last, vec![ended(1)]);
    assert!(!catch_up(&index));
    (dir, log, index)
}

#[test]
fn ended_lease_is_indexed_while_its_outputs_may_be_retained() {
    let (_dir, log, index) = pruned_at(RETENTION_MAX.0 / 10 + 120);
    assert!(log.floor().index > 120);
    let is_known = |lease| index.ended_lease(LeaseId::from_index(lease)).unwrap().is_some();
    assert_eq!([119, 120].map(is_known), [false, true]);
}

#[test]
fn paging_through_expired_history_returns_an_expired_position() {
    let (_dir, log, index) = pruned_at(200);
    let middle = Cursor { index: 120, sub: 1 };
    assert!(index.events_of(LeaseId::from_index(1), middle, 1).unwrap()[0] <= log.floor());
}

#[test]
fn old_lease_is_pruned_with_its_events() {
    let (_dir, log, index) = pruned_at(RETENTION_MAX.0 / 10 + 200);
    let kept = log.floor().index + 1..200;
    assert!(kept.start > 150);
    let listed = index.ended(None, None, 1_000).unwrap();
    assert!(
        listed
            .iter()
            .rev()
            .map(|ended| ended.lease.index)
            .eq(kept.clone().chain([1]))
    );
    assert_eq!(listed[0].charged_micros, 100);
    let positions = |lease| {
        index
            .events_of(LeaseId::from_index(lease), Cursor::default(), 1_000)
            .unwrap()
            .len()
    };
    // The long lease keeps its first key, with its request and a charge, and its last expired one.
    assert_eq!([2, 3, 150, 1].map(positions), [0, 1, 0, 3 + kept.count() + 1]);
}
