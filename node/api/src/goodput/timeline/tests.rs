#![allow(clippy::unwrap_used)]

use holdfast_proto::fields::{Entity, FieldsSet};
use holdfast_proto::id::{self, Cursor, DeviceId, LeaseId};
use holdfast_proto::stall::Stall;
use holdfast_proto::time::{Span, Timestamp};

use super::*;

const RUN: (LeaseId, Epoch, id::Attempt, NodeId) = (LeaseId { cell: 0, index: 1 }, Epoch(0), id::Attempt(1), NodeId(1));

/// Returns the productive, startup, failover, recomputation and stall time, as of time 1,000, of a lease with one GPU
/// that started at time 10.
fn phase_times(is_job: bool, events: &[(u64, Event)]) -> [u64; 5] {
    let (lease, epoch, attempt, node) = RUN;
    let rank = Allocation {
        node,
        rank: 0,
        devices: vec![DeviceId([1; 16])],
        cpu_milli: 1,
        memory_mib: 1,
    };
    let mut timeline = Timeline {
        is_job,
        held: [rank].into(),
        ..Timeline::default()
    };
    timeline.enter(0);
    timeline.add(
        10,
        &Event::LeaseActivated {
            lease,
            epoch,
            attempt,
            expires: Timestamp(0),
        },
    );
    events.iter().for_each(|(at_ms, event)| timeline.add(*at_ms, event));
    timeline.goodput(1_000).unwrap().parts().map(|(_, ms)| ms)
}

fn stall(since_ms: Option<u64>) -> Event {
    let ((lease, epoch, attempt, _), mut fields) = (RUN, Fields::default());
    fields.stall = Some(Box::new(Stall::new(epoch, attempt, since_ms.map(Timestamp))));
    Event::FieldsSet(Box::new(FieldsSet {
        entity: Entity::Lease(lease),
        fields,
    }))
}

#[test]
fn a_stall_lasts_from_the_last_progress_to_the_next_without_its_freezes() {
    let (lease, .., node) = RUN;
    let (frozen, thawed) = (Event::LeaseFrozen { lease, node }, Event::LeaseThawed { lease, node });
    let events = [
        (300, stall(Some(100))),
        (400, frozen),
        (450, thawed),
        (600, stall(None)),
    ];
    assert_eq!(phase_times(true, &events), [490, 10, 50, 0, 450]);
}

#[test]
fn a_rewind_drops_the_time_that_never_passed() {
    assert_eq!(
        phase_times(true, &[(9_000, stall(Some(8_000))), (600, stall(None))]),
        [990, 10, 0, 0, 0]
    );
}

#[test]
fn a_power_loss_is_failover_and_only_a_job_recomputes() {
    let (lease, epoch, attempt, node) = RUN;
    let line = ChargeLine {
        lease,
        epoch,
        meter: DEVICE_TIME.parse().unwrap(),
        from: Timestamp(10),
        until: Timestamp(900),
        unpaid: Span(700),
        micros_per_hour: 0,
        amount_micros: 0,
        opened_at: Cursor::default(),
    };
    let events = [
        Event::AllocationExited {
            lease,
            epoch,
            attempt,
            node,
            // The machine rebooted.
            exit: Exit::Vanished,
        },
        Event::LeaseCharged(line),
        Event::AttemptEnded { lease, epoch, attempt },
        Event::StartAccepted { lease, epoch, attempt },
    ]
    .map(|event| (900, event));
    assert_eq!(phase_times(true, &events), [0, 10, 800, 190, 0]);
    assert_eq!(phase_times(false, &events), [190, 10, 800, 0, 0]);
}

#[test]
fn a_daemon_restart_before_a_fault_is_not_failover() {
    let (lease, epoch, _, node) = RUN;
    let charged = |meter: &str, from, until, unpaid| {
        Event::LeaseCharged(ChargeLine {
            lease,
            epoch,
            meter: meter.parse().unwrap(),
            from: Timestamp(from),
            until: Timestamp(until),
            unpaid: Span(unpaid),
            micros_per_hour: 0,
            amount_micros: 0,
            opened_at: Cursor::default(),
        })
    };
    let events = [
        (400, charged(REPORTED_TIME, 100, 400, 0)),
        (880, Event::LeaseFrozen { lease, node }),
        (900, charged(DEVICE_TIME, 10, 860, 300)),
    ];
    assert_eq!(phase_times(true, &events), [850, 10, 140, 0, 0]);
}
