//! Valid and invalid checkpoint histories.

use holdfast_proto::id::{Cursor, Era, Fence, FencingToken};
use holdfast_proto::placement::Allocation;
use holdfast_proto::time::Timestamp;

use super::super::Decision;
use super::*;

const LEASE: LeaseId = LeaseId { cell: 0, index: 1 };

/// A committed log entry with one event.
fn decided(event: Event) -> Observation {
    let record = EventRecord {
        cursor: Cursor { index: 1, sub: 0 },
        at: Timestamp(1),
        request: None,
        event,
    };
    Observation::Decided {
        index: 1,
        request: None,
        decision: Decision::Effect,
        events: [record].into(),
    }
}

fn checkpoint(step: u64, rank: u32) -> Checkpoint {
    Checkpoint {
        step,
        rank,
        manifest: digest(step),
        bytes: 1,
        holders: vec![NodeId(1), NodeId(2)],
    }
}

fn digest(step: u64) -> Digest {
    Digest([u8::try_from(step).unwrap_or(0); 32])
}

fn placed(epoch: u32, restore: Option<u64>) -> Observation {
    decided(Event::PlacementCommitted {
        lease: LEASE,
        epoch: Epoch(epoch),
        token: FencingToken { era: Era(0), index: 1 },
        allocations: vec![Allocation {
            node: NodeId(1),
            rank: 0,
            devices: Vec::new(),
            cpu_milli: 0,
            memory_mib: 0,
        }],
        micros_per_hour: 0,
        restore: restore.map(|step| checkpoint(step, 0)),
    })
}

fn committed(step: u64, rank: u32) -> Observation {
    decided(Event::CheckpointCommitted {
        lease: LEASE,
        fence: Fence::default(),
        checkpoint: checkpoint(step, rank),
    })
}

fn ended(attempt: u32) -> Observation {
    decided(Event::AttemptEnded {
        lease: LEASE,
        epoch: Epoch(1),
        attempt: Attempt(attempt),
    })
}

fn began(epoch: u32, attempt: u32, step: Option<u64>) -> Observation {
    Observation::Began {
        run: RunKey {
            lease: LEASE,
            epoch: Epoch(epoch),
            attempt: Attempt(attempt),
        },
        rank: 0,
        found: step.map(|step| (step, digest(step))),
    }
}

/// The result of inspecting a node's disk for its replica of step 10, which is intact if `is_whole`.
fn on_disk(node: u64, is_whole: bool) -> Observation {
    Observation::Shelved {
        node: NodeId(node),
        lease: LEASE,
        step: 10,
        is_whole,
    }
}

/// Returns the result for the last observation, asserting that all earlier ones pass.
fn last(history: &[Observation]) -> Result<(), String> {
    let mut checker = CheckpointDurability::default();
    let (last, before) = history.split_last().expect("a history is not empty");
    for observation in before {
        assert_eq!(checker.observe(observation), Ok(()));
    }
    checker.observe(last)
}

#[test]
fn workload_resumes_from_the_checkpoint_of_its_placement() {
    let moved = [
        placed(1, None),
        began(1, 1, None),
        committed(10, 0),
        committed(20, 0),
        placed(2, Some(20)),
    ];
    let with = |step| last(&[&moved[..], &[began(2, 1, step)]].concat());
    assert_eq!(with(Some(20)), Ok(()));
    assert!(with(Some(10)).is_err(), "stale checkpoint");
    assert!(with(None).is_err(), "restart from scratch");
    assert!(with(Some(30)).is_err(), "uncommitted checkpoint");
}

#[test]
fn restart_keeps_progress_committed_before_the_last_attempt_ended() {
    let restarted = [
        placed(1, None),
        committed(10, 0),
        committed(20, 0),
        ended(1),
        committed(30, 0),
    ];
    let with = |step| last(&[&restarted[..], &[began(1, 2, step)]].concat());
    assert_eq!(
        with(Some(20)),
        Ok(()),
        "step 30 was committed while the attempt was starting"
    );
    assert_eq!(with(Some(30)), Ok(()));
    assert!(with(Some(10)).is_err());
    assert!(with(None).is_err());
}

#[test]
fn resuming_from_a_rolled_back_checkpoint_is_caught() {
    let history = [
        placed(1, None),
        committed(10, 0),
        committed(20, 0),
        placed(2, Some(10)),
        ended(1),
    ];
    assert!(last(&[&history[..], &[began(2, 2, Some(20))]].concat()).is_err());
    assert_eq!(last(&[&history[..], &[began(2, 2, Some(10))]].concat()), Ok(()));
}

#[test]
fn rank_that_resumes_behind_its_gang_is_caught() {
    let history = [
        placed(1, None),
        committed(10, 0),
        committed(20, 1),
        placed(2, Some(20)),
        ended(1),
    ];
    assert!(last(&[&history[..], &[began(2, 2, Some(10))]].concat()).is_err());
}

#[test]
fn incomplete_replica_is_caught_unless_its_disk_was_lost() {
    assert_eq!(last(&[committed(10, 0), on_disk(1, true)]), Ok(()));
    assert!(last(&[committed(10, 0), on_disk(2, false)]).is_err());
    let lost = Observation::DiskLost { node: NodeId(2) };
    assert_eq!(last(&[committed(10, 0), lost, on_disk(2, false)]), Ok(()));
}

#[test]
fn checkpoint_with_one_replica_is_caught() {
    let mut alone = checkpoint(10, 0);
    alone.holders.pop();
    let event = Event::CheckpointCommitted {
        lease: LEASE,
        fence: Fence::default(),
        checkpoint: alone,
    };
    assert!(last(&[decided(event)]).is_err());
}

#[test]
fn a_single_replica_must_be_on_a_peer_of_the_writer() {
    for (holders, is_valid) in [(vec![NodeId(2)], true), (vec![NodeId(1)], false), (vec![], false)] {
        let event = Event::CheckpointCommitted {
            lease: LEASE,
            fence: Fence::default(),
            checkpoint: Checkpoint {
                holders,
                ..checkpoint(10, 0)
            },
        };
        assert_eq!(last(&[placed(1, None), decided(event)]).is_ok(), is_valid);
    }
}
