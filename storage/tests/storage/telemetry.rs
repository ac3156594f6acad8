//! Telemetry expires before the other events, which are unaffected.

use std::path::Path;
use std::sync::Arc;

use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{Cursor, NodeId};
use holdfast_proto::time::Timestamp;
use holdfast_storage::disk::memory::{Faults, MemoryDisk};
use holdfast_storage::event_log::{EventLog, Options, Retention};

const SEGMENT: u64 = 4096;
const UNLIMITED: Retention = bytes(u64::MAX);

const fn bytes(bytes_max: u64) -> Retention {
    let since = Timestamp(0);
    Retention { bytes_max, since }
}

fn open(disk: &MemoryDisk) -> EventLog {
    let options = Options {
        segment_bytes: SEGMENT as u32,
        recent_max: 4,
    };
    EventLog::open(Arc::new(disk.clone()), Path::new("/events"), options)
        .unwrap()
        .0
}

/// Every entry has a rollup, and every fiftieth has another event before it.
fn entry(index: u64) -> Vec<EventRecord> {
    let other = index
        .is_multiple_of(50)
        .then_some(Event::SilenceEnded { since: Timestamp(0) });
    let rollup = Event::RollupReported {
        node: NodeId(1),
        rollups: Vec::new(),
    };
    let record = |(event, sub)| EventRecord {
        cursor: Cursor { index, sub },
        at: Timestamp(index),
        request: None,
        event,
    };
    other.into_iter().chain([rollup]).zip(0..).map(record).collect()
}

fn filled(disk: &MemoryDisk, entries: u64) -> EventLog {
    let log = open(disk);
    (1..=entries).for_each(|index| log.append(entry(index)).unwrap());
    log.sync().unwrap();
    log.write().unwrap();
    log
}

/// Checks that the log lacks only telemetry below its floor, and returns how many events that is.
fn count_expired(log: &EventLog, entries: u64) -> usize {
    let mut found: Vec<EventRecord> = Vec::new();
    while let page = log
        .after(found.last().map(|last| last.cursor).unwrap_or_default(), 7)
        .unwrap()
        && !page.is_empty()
    {
        found.extend(page.iter().map(|event| (**event).clone()));
    }
    let (kept, gone): (Vec<_>, Vec<_>) = (1..=entries).flat_map(entry).partition(|event| found.contains(event));
    assert_eq!(found, kept);
    assert!(
        gone.iter()
            .all(|event| event.cursor < log.telemetry_floor() && !event.cursor.index.is_multiple_of(50))
    );
    gone.len()
}

#[test]
fn telemetry_does_not_evict_other_events() {
    let (disk, limit) = (MemoryDisk::new(1), 16 * SEGMENT);
    let log = filled(&disk, 1_000);
    assert!(log.disk_bytes() > 2 * limit);
    assert!(!log.expire_telemetry(UNLIMITED, u64::MAX).unwrap());
    assert_eq!(count_expired(&log, 1_000), 0);
    while log.expire_telemetry(UNLIMITED, limit).unwrap() {}
    for log in [log, open(&disk)] {
        assert!(!log.expire_telemetry(UNLIMITED, limit).unwrap());
        log.retain(bytes(limit)).unwrap();
        assert!((500..950).contains(&count_expired(&log, 1_000)));
        assert!(disk.used() <= limit);
    }
}

#[test]
fn telemetry_expires_by_age_under_a_reader() {
    let log = filled(&MemoryDisk::new(1), 600);
    let retention = Retention {
        since: Timestamp(400),
        ..UNLIMITED
    };
    std::thread::scope(|scope| {
        scope.spawn(|| (0..5).map(|_| count_expired(&log, 600)).max());
        while log.expire_telemetry(retention, u64::MAX).unwrap() {}
    });
    assert!((350..400).contains(&log.telemetry_floor().index));
}

#[test]
fn crash_or_failed_write_never_loses_an_event_silently() {
    for seed in 0..240 {
        let disk = MemoryDisk::new(seed);
        let (log, call) = (filled(&disk, 100), Some(seed / 8));
        disk.set_faults(Faults {
            power_off_after: call.filter(|_| seed % 4 > 0),
            fail_call: call.filter(|_| seed % 4 == 0),
            ..Faults::default()
        });
        while log.expire_telemetry(bytes(0), u64::MAX).unwrap_or(false) {}
        if seed % 4 == 0 {
            count_expired(&log, 100);
        }
        disk.crash();
        disk.set_faults(Faults::default());
        let log = open(&disk);
        count_expired(&log, 100);
        while log.expire_telemetry(bytes(0), u64::MAX).unwrap() {}
        assert!(count_expired(&log, 100) > 50);
    }
}

#[test]
fn a_backfill_closes_a_gap_whose_last_event_has_expired() {
    let source = filled(&MemoryDisk::new(1), 300);
    while source.expire_telemetry(bytes(0), u64::MAX).unwrap() {}
    for index in 95..125 {
        let (disk, upto) = (MemoryDisk::new(index), entry(index).pop().unwrap().cursor);
        let log = filled(&disk, 10);
        log.reset(upto, Timestamp(index)).unwrap();
        (index + 1..=300).for_each(|index| log.append(entry(index)).unwrap());
        log.sync().unwrap();
        log.raise_telemetry_floor(Cursor {
            index,
            sub: upto.sub + 1,
        })
        .unwrap();
        while let Some(gap) = log.gap() {
            let piece = source.copy_after(gap.after, 200).unwrap();
            let events = piece.iter().map(|event| EventRecord::decode(&event.frame).unwrap());
            log.fill(gap, events.collect()).unwrap();
        }
        assert!(count_expired(&log, 300) > 50);
        disk.crash();
        let log = open(&disk);
        assert_eq!((log.gap(), log.floor()), (None, Cursor::default()));
        count_expired(&log, 300);
    }
}
