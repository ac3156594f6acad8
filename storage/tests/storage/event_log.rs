//! The event log: order, cursors, retention and crashes.

use std::path::Path;
use std::sync::Arc;

use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::Cursor;
use holdfast_proto::time::Timestamp;
use holdfast_storage::disk::memory::{Faults, MemoryDisk};
use holdfast_storage::event_log::{EventLog, EventLogRecovery, EventsError, FillError, Options, Retention};

const OPTIONS: Options = Options {
    segment_bytes: 4096,
    recent_max: 20,
};

fn dir() -> &'static Path {
    Path::new("/events")
}

fn open(disk: &MemoryDisk) -> (EventLog, EventLogRecovery) {
    EventLog::open(Arc::new(disk.clone()), dir(), OPTIONS).unwrap()
}

/// The events of entry `index`: none, one, two or three.
fn events(index: u64) -> Vec<EventRecord> {
    let one = |sub| EventRecord {
        cursor: Cursor { index, sub },
        at: Timestamp(1000 + index),
        request: None,
        event: Event::MachineLevelRaised {
            level: (index * 10) as u32 + sub,
        },
    };
    (0..(index % 4) as u32).map(one).collect()
}

fn append(log: &EventLog, entries: std::ops::RangeInclusive<u64>) {
    for index in entries {
        log.append(events(index)).unwrap();
        log.write().unwrap();
        if let Some(job) = log.spare_job() {
            job.run();
        }
    }
}

fn read_all(log: &EventLog, mut after: Cursor, step: usize) -> Vec<EventRecord> {
    let mut all = Vec::new();
    loop {
        let page = log.after(after, step).unwrap();
        let Some(last) = page.last() else { return all };
        assert!(page.len() <= step);
        after = last.cursor;
        all.extend(page.iter().map(|event| (**event).clone()));
    }
}

fn expected(entries: std::ops::RangeInclusive<u64>) -> Vec<EventRecord> {
    entries.flat_map(events).collect()
}

#[test]
fn reads_from_any_cursor_are_complete_and_ordered() {
    let disk = MemoryDisk::new(1);
    let (log, _) = open(&disk);
    append(&log, 1..=300);
    assert!(
        disk.bytes(&dir().join("0000000004.seg")).is_some(),
        "too few segments for this test"
    );
    let all = expected(1..=300);
    let reopened = {
        log.sync().unwrap();
        open(&disk).0
    };
    for log in [&log, &reopened] {
        for step in [1, 7, 1000] {
            assert_eq!(read_all(log, Cursor::default(), step), all);
        }
        for (at, event) in all.iter().enumerate() {
            let next = log.after(event.cursor, 2).unwrap();
            let next: Vec<EventRecord> = next.iter().map(|event| (**event).clone()).collect();
            assert_eq!(next, all[at + 1..all.len().min(at + 3)], "after {}", event.cursor);
        }
        let whole_entry = Cursor {
            index: 7,
            sub: u32::MAX,
        };
        assert_eq!(
            log.after(whole_entry, 1).unwrap()[0].cursor,
            Cursor { index: 9, sub: 0 }
        );
    }
}

#[test]
fn raw_disk_reads_continue_into_memory_without_a_gap() {
    let disk = MemoryDisk::new(1);
    let (log, _) = open(&disk);
    append(&log, 1..=300);
    log.sync().unwrap();
    let reopened = open(&disk).0;
    let all = expected(1..=300);
    for log in [&log, &reopened] {
        for bytes in [1, 700, 1 << 20] {
            for from in (0..all.len()).step_by(7) {
                let mut after = from.checked_sub(1).map(|at| all[at].cursor).unwrap_or_default();
                let mut read = Vec::new();
                while let Some(page) = log.raw_after(after, bytes).unwrap() {
                    assert!(!page.is_empty());
                    for raw in page {
                        let event = EventRecord::decode(&raw.frame).unwrap();
                        assert_eq!(event.cursor, raw.cursor);
                        after = raw.cursor;
                        read.push(event);
                    }
                }
                read.extend(read_all(log, after, 100));
                assert_eq!(read, all[from..]);
            }
        }
    }
    log.retain(Retention {
        bytes_max: 3 * 4096,
        since: Timestamp(0),
    })
    .unwrap();
    let gone = log.floor();
    match log.raw_after(Cursor::default(), 100) {
        Err(EventsError::Compacted { gone: reported }) => assert_eq!(reported, gone),
        other => panic!("{other:?}"),
    }
    let next = log.raw_after(gone, 1).unwrap().unwrap();
    assert!(next[0].cursor > gone);
}

#[test]
fn trimmed_events_save_space_and_read_back_as_full_frames() {
    let disks = [1, 2].map(MemoryDisk::new);
    let [log, untrimmed] = [&disks[0], &disks[1]].map(|disk| open(disk).0);
    append(&untrimmed, 1..=900);
    append(&log, 1..=300);
    log.trim();
    append(&log, 301..=900);
    assert!(log.disk_bytes() < untrimmed.disk_bytes());
    log.sync().unwrap();
    let (reopened, _) = open(&disks[0]);
    let all = expected(1..=900);
    assert!(read_all(&reopened, Cursor::default(), 1000) == all);
    let (mut after, mut read) = (Cursor::default(), 0);
    while let Some(page) = reopened.raw_after(after, 1 << 20).unwrap() {
        for raw in page {
            assert_eq!(raw.frame, all[read].encode());
            (after, read) = (raw.cursor, read + 1);
        }
    }
    assert_eq!(read, all.len());
}

#[test]
fn append_is_idempotent() {
    let disk = MemoryDisk::new(1);
    let (log, _) = open(&disk);
    append(&log, 1..=50);
    append(&log, 30..=60);
    assert_eq!(read_all(&log, Cursor::default(), 100), expected(1..=60));
    log.sync().unwrap();
    drop(log);
    let (log, found) = open(&disk);
    assert_eq!(found.last, Cursor { index: 59, sub: 2 });
    append(&log, 1..=70);
    assert_eq!(read_all(&log, Cursor::default(), 100), expected(1..=70));
}

#[test]
fn compacted_cursor_error_gives_the_resume_position() {
    let disk = MemoryDisk::new(1);
    let (log, _) = open(&disk);
    append(&log, 1..=300);
    log.sync().unwrap();
    log.retain(Retention {
        bytes_max: 2 * 4096,
        since: Timestamp(0),
    })
    .unwrap();
    let floor = log.floor();
    assert!(floor > Cursor::default());
    for log in [log, open(&disk).0] {
        assert_eq!(log.floor(), floor);
        let below = Cursor {
            index: floor.index - 1,
            sub: 0,
        };
        let Err(EventsError::Compacted { gone }) = log.after(below, 10) else {
            panic!("expected a compaction error")
        };
        assert_eq!(gone, floor);
        let retained: Vec<EventRecord> = expected(1..=300)
            .into_iter()
            .filter(|event| event.cursor > floor)
            .collect();
        assert_eq!(read_all(&log, floor, 10), retained);
    }
}

#[test]
fn time_retention_uses_timestamps_and_keeps_the_newest_segment() {
    let disk = MemoryDisk::new(1);
    let (log, _) = open(&disk);
    append(&log, 1..=300);
    log.retain(Retention {
        bytes_max: u64::MAX,
        since: Timestamp(1100),
    })
    .unwrap();
    let first = read_all(&log, log.floor(), 1000)[0].clone();
    assert!(first.at <= Timestamp(1100) && log.floor().index > 1);
    log.retain(Retention {
        bytes_max: 0,
        since: Timestamp(u64::MAX),
    })
    .unwrap();
    let left = read_all(&log, log.floor(), 1000);
    assert_eq!(left.last(), expected(1..=300).last());
}

/// Returns the events that a peer would send for a backfill from `after`.
fn fetch(from: &EventLog, after: Cursor, bytes: usize) -> Vec<EventRecord> {
    let raw = from.copy_after(after, bytes).unwrap();
    raw.iter().map(|raw| EventRecord::decode(&raw.frame).unwrap()).collect()
}

/// Backfills every gap from another log, in small batches.
fn fill_all(log: &EventLog, from: &EventLog) -> Result<(), FillError> {
    while let Some(gap) = log.gap() {
        log.fill(gap, fetch(from, gap.after, 300))?;
    }
    Ok(())
}

/// Returns a log of entries `1..=220` in which snapshots skipped `21..=99` and `121..=203`.
fn with_two_gaps(disk: &MemoryDisk) -> EventLog {
    let (log, _) = open(disk);
    append(&log, 1..=20);
    for (last, until) in [(at(99, 2), 120), (at(203, 2), 220)] {
        log.reset(last, Timestamp(9000)).unwrap();
        append(&log, last.index + 1..=until);
    }
    log
}

fn at(index: u64, sub: u32) -> Cursor {
    Cursor { index, sub }
}

#[test]
fn snapshot_keeps_existing_events_and_readers_see_the_gaps() {
    let disk = MemoryDisk::new(1);
    let mut log = with_two_gaps(&disk);
    log.sync().unwrap();
    for restarted in [false, true] {
        for (after, last, gone) in [
            (Cursor::default(), at(19, 2), at(99, 2)),
            (at(99, 2), at(119, 2), at(203, 2)),
        ] {
            let read = log.after(after, 1000).unwrap();
            assert_eq!(read.last().unwrap().cursor, last);
            for result in [log.after(last, 1).map(drop), log.copy_after(last, 1).map(drop)] {
                assert!(
                    matches!(result, Err(EventsError::Reset { gone: reported }) if reported == gone),
                    "{result:?}"
                );
            }
        }
        assert_eq!(log.floor(), at(203, 2));
        assert_eq!(read_all(&log, log.floor(), 7), expected(204..=220));
        if !restarted {
            disk.crash();
            log = open(&disk).0;
        }
    }
}

#[test]
fn gaps_are_backfilled_newest_first() {
    let (disk, peer) = (MemoryDisk::new(1), open(&MemoryDisk::new(2)).0);
    append(&peer, 1..=230);
    let mut log = with_two_gaps(&disk);
    let newest = log.gap().unwrap();
    assert_eq!((newest.after, newest.upto), (at(119, 2), at(203, 2)));
    fill_all(&log, &peer).unwrap();
    log.sync().unwrap();
    for restarted in [false, true] {
        assert_eq!((log.gap(), log.floor()), (None, Cursor::default()));
        for step in [1, 9, 1000] {
            assert_eq!(read_all(&log, Cursor::default(), step), expected(1..=220));
        }
        let mut copied = Vec::new();
        loop {
            let after = copied
                .last()
                .map_or(Cursor::default(), |event: &EventRecord| event.cursor);
            let page = fetch(&log, after, 500);
            if page.is_empty() {
                break;
            }
            copied.extend(page);
        }
        assert_eq!(copied, expected(1..=220));
        if !restarted {
            disk.crash();
            log = open(&disk).0;
        }
    }
}

#[test]
fn inconsistent_backfill_is_rejected() {
    let log = with_two_gaps(&MemoryDisk::new(1));
    let gap = log.gap().unwrap();
    let mut without_end = expected(121..=205);
    without_end.retain(|event| event.cursor.index != 203);
    let twice: Vec<EventRecord> = [expected(121..=122), expected(121..=122)].concat();
    let torn = vec![events(122)[0].clone(), events(123)[1].clone()];
    for wrong in [without_end, twice, torn, vec![events(122)[1].clone()]] {
        assert!(matches!(log.fill(gap, wrong), Err(FillError::Contradicts { .. })));
        assert_eq!(log.gap(), Some(gap));
    }
}

#[test]
fn unrecoverable_gap_reads_as_compacted_and_keeps_older_events() {
    let disk = MemoryDisk::new(1);
    let (log, peer) = (with_two_gaps(&disk), open(&MemoryDisk::new(2)).0);
    append(&peer, 1..=230);
    let gap = log.gap().unwrap();
    log.abandon_gap(gap, at(150, 1)).unwrap();
    fill_all(&log, &peer).unwrap();
    let result = log.after(gap.after, 1);
    assert!(
        matches!(result, Err(EventsError::Compacted { gone }) if gone == at(150, 1)),
        "{result:?}"
    );
    assert_eq!(log.floor(), at(150, 1));
    assert_eq!(read_all(&log, at(150, 1), 10), expected(151..=220));
    assert_eq!(
        log.after(Cursor::default(), 1000).unwrap().len(),
        expected(1..=119).len()
    );

    log.sync().unwrap();
    let again = open(&disk).0;
    let gap = again.gap().unwrap();
    assert_eq!(
        (gap.after, gap.upto),
        (at(119, 2), at(150, 1)),
        "an abandoned gap is retried after a restart"
    );
    again.abandon_gap(gap, at(180, 0)).unwrap();
    assert_eq!(again.gap(), None);
}

#[test]
fn retention_deletes_oldest_first_across_backfilled_ranges() {
    let disk = MemoryDisk::new(1);
    let (log, peer) = (with_two_gaps(&disk), open(&MemoryDisk::new(2)).0);
    append(&peer, 1..=230);
    fill_all(&log, &peer).unwrap();
    let mut floor = log.floor();
    for segments in (1..=log.disk_bytes() / 4096).rev() {
        log.retain(Retention {
            bytes_max: segments * 4096,
            since: Timestamp(0),
        })
        .unwrap();
        assert!(log.disk_bytes() <= segments * 4096 && log.floor() >= floor);
        floor = log.floor();
        let reopened = open(&disk).0;
        for log in [&log, &reopened] {
            let retained: Vec<EventRecord> = expected(1..=220)
                .into_iter()
                .filter(|event| event.cursor > floor)
                .collect();
            assert_eq!(read_all(log, floor, 50), retained);
            assert!(!retained.is_empty());
        }
    }
    log.retain(Retention {
        bytes_max: u64::MAX,
        since: Timestamp(u64::MAX),
    })
    .unwrap();
    assert_eq!(read_all(&log, log.floor(), 50).last(), expected(1..=220).last());
}

#[test]
fn reset_and_backfill_resume_after_any_crash() {
    let peer = open(&MemoryDisk::new(2)).0;
    append(&peer, 1..=130);
    let snapshot = at(99, 2);
    let run = |disk: &MemoryDisk| -> Option<()> {
        let (log, _) = EventLog::open(Arc::new(disk.clone()), dir(), OPTIONS).ok()?;
        // Mimic a replica that starts from the snapshot.
        if log.last() < snapshot {
            log.append(events(19)).ok()?;
            log.write().ok()?;
            log.reset(snapshot, Timestamp(9000)).ok()?;
        }
        for index in 100..=130 {
            log.append(events(index)).and_then(|()| log.write()).ok()?;
        }
        log.sync().ok()?;
        fill_all(&log, &peer).ok()
    };
    let calls = {
        let disk = MemoryDisk::new(0);
        run(&disk).unwrap();
        disk.calls()
    };
    for call in 0..=calls {
        let disk = MemoryDisk::new(call);
        disk.set_faults(Faults {
            power_off_after: Some(call),
            ..Faults::default()
        });
        run(&disk);
        disk.crash();
        run(&disk).unwrap_or_else(|| panic!("call {call}: recovery failed"));
        let log = open(&disk).0;
        let read = read_all(&log, at(19, 2), 50);
        assert_eq!(read, expected(20..=130), "call {call}");
    }
}

#[test]
fn crash_keeps_synced_events_and_allows_replay() {
    let run = |disk: &MemoryDisk| {
        let mut synced = 0;
        let Ok((log, _)) = EventLog::open(Arc::new(disk.clone()), dir(), OPTIONS) else {
            return 0;
        };
        for index in 1..=120 {
            if log.append(events(index)).and_then(|()| log.write()).is_err() {
                return synced;
            }
            if index % 10 == 0 {
                if log.sync().is_err() {
                    return synced;
                }
                synced = index;
            }
        }
        synced
    };
    let calls = {
        let disk = MemoryDisk::new(0);
        run(&disk);
        disk.calls()
    };
    for call in 0..=calls {
        let disk = MemoryDisk::new(call);
        disk.set_faults(Faults {
            power_off_after: Some(call),
            ..Faults::default()
        });
        let synced = run(&disk);
        disk.crash();
        let (log, found) = open(&disk);
        let retained = expected(1..=120)
            .into_iter()
            .filter(|event| event.cursor <= found.last)
            .collect::<Vec<_>>();
        assert_eq!(read_all(&log, Cursor::default(), 7), retained, "call {call}");
        assert!(
            retained.len() >= expected(1..=synced).len(),
            "call {call}: synced events were lost"
        );
        append(&log, 1..=150);
        assert_eq!(read_all(&log, Cursor::default(), 50), expected(1..=150), "call {call}");
    }
}
