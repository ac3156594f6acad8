//! Correct and incorrect bills. The lease's two devices together cost 2 micro-units per millisecond.

use holdfast_proto::event::{LeaseRequested, NodeWork};
use holdfast_proto::id::{Attempt, Cursor, FencingToken, Generation, NodeId};
use holdfast_proto::lease::{EndReason, Isolation, LeaseKind, ResourceRequest, Spread, Terms};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::workload::Workload;

use super::super::Decision;
use super::*;
use crate::workload::setup;

const LEASE: LeaseId = LeaseId { cell: 0, index: 9 };
const RATE: u64 = 7_200_000;

fn requested(cap_micros: Option<u64>) -> Event {
    Event::LeaseRequested(Box::new(LeaseRequested {
        lease: LEASE,
        tenant: setup::name("blue"),
        project: None,
        kind: LeaseKind::Job,
        label: None,
        request: ResourceRequest {
            devices_min: 2,
            devices_max: 2,
            models: Vec::new(),
            same_model: true,
            single_node: false,
            cpu_milli_per_device: 0,
            memory_mib_per_device: 0,
            zones: Vec::new(),
            spread: Spread::Pack,
        },
        terms: Terms {
            duration: Span::seconds(60),
            plan: Plan::OnDemand,
            cap_micros,
            isolation: Isolation::Freeze,
            priority: 0,
            grace: Span(0),
        },
        workload: Workload {
            command: vec!["x".to_owned()],
            environment: Vec::new(),
            folder: None,
            image: None,
            checkpoints: false,
        },
        tariff: 1,
    }))
}

fn placed(nodes: &[u64], micros_per_hour: u64) -> Event {
    let each = 2 / nodes.len();
    let allocation = |node: &u64| Allocation {
        node: NodeId(*node),
        rank: 0,
        devices: (0..each)
            .map(|number| setup::device(NodeId(*node), number as u8))
            .collect(),
        cpu_milli: 0,
        memory_mib: 0,
    };
    Event::PlacementCommitted {
        lease: LEASE,
        epoch: Epoch(1),
        token: FencingToken::default(),
        allocations: nodes.iter().map(allocation).collect(),
        micros_per_hour,
        restore: None,
    }
}

fn activated(expires_ms: u64) -> Event {
    Event::LeaseActivated {
        lease: LEASE,
        epoch: Epoch(1),
        attempt: Attempt(1),
        expires: Timestamp(expires_ms),
    }
}

fn charged(from: u64, until: u64, unpaid: u64, amount_micros: u64) -> Event {
    Event::LeaseCharged(ChargeLine {
        lease: LEASE,
        epoch: Epoch(1),
        meter: setup::name("device-time"),
        from: Timestamp(from),
        until: Timestamp(until),
        unpaid: Span(unpaid),
        micros_per_hour: RATE,
        amount_micros,
        opened_at: Cursor::default(),
    })
}

const ENDING: Event = Event::LeaseEnding {
    lease: LEASE,
    reason: EndReason::Released,
};

const FROZEN: Event = Event::LeaseFrozen {
    lease: LEASE,
    node: NodeId(1),
};

const THAWED: Event = Event::LeaseThawed {
    lease: LEASE,
    node: NodeId(1),
};

/// Node 1 reconnects and reports that the lease's workload was frozen for `frozen_ms`.
fn returned(frozen_ms: u64) -> Event {
    let work = NodeWork {
        lease: LEASE,
        epoch: Epoch(1),
        attempt: Attempt(1),
        frozen: Span(frozen_ms),
    };
    Event::NodeReturned {
        node: NodeId(1),
        generation: Generation(2),
        work: vec![work],
    }
}

/// Places a lease, then checks the given `(time in ms, event)` pairs as one committed (`Decided`) log entry.
fn outcome(cap: Option<u64>, nodes: &[u64], events: Vec<(u64, Event)>) -> Result<(), String> {
    let inventory = |node| Event::InventoryReported {
        node: NodeId(node),
        inventory: setup::inventory(NodeId(node), setup::DEVICES_PER_NODE),
    };
    let before = [
        Event::TariffSet(setup::tariff(1)),
        inventory(1),
        inventory(2),
        requested(cap),
        placed(nodes, RATE),
    ];
    let all = before.into_iter().map(|event| (0, event)).chain(events);
    let mut checker = Ledger::default();
    let record = |(at, event)| EventRecord {
        cursor: Cursor::default(),
        at: Timestamp(at),
        request: None,
        event,
    };
    checker.observe(&Observation::Decided {
        index: 1,
        request: None,
        decision: Decision::Effect,
        events: all.map(record).collect(),
    })
}

fn bill(line: Event) -> Result<(), String> {
    outcome(
        None,
        &[1],
        vec![(1_000, activated(61_000)), (4_000, line), (4_000, ENDING)],
    )
}

#[test]
fn running_time_is_charged_once_at_the_price_of_the_devices() {
    assert_eq!(bill(charged(1_000, 4_000, 0, 6_000)), Ok(()));
}

#[test]
fn wrong_amount_interval_or_rate_is_caught() {
    for line in [
        // Wrong amount, end, start and unpaid time, in that order.
        charged(1_000, 4_000, 0, 6_001),
        charged(1_000, 4_001, 0, 6_002),
        charged(999, 4_000, 0, 6_002),
        charged(1_000, 4_000, 1, 5_998),
    ] {
        assert!(bill(line).is_err());
    }
    let cheap = outcome(None, &[1], vec![(0, placed(&[1], RATE - 1))]);
    assert!(cheap.is_err(), "the rate differs from the device price");
}

#[test]
fn unbilled_time_and_charge_after_the_end_are_caught() {
    let runs = (1_000, activated(61_000));
    assert!(outcome(None, &[1], vec![runs.clone(), (4_000, ENDING)]).is_err());
    let line = charged(1_000, 4_000, 0, 6_000);
    let ended = Event::LeaseEnded {
        lease: LEASE,
        reason: EndReason::Released,
        exit_code: None,
    };
    let late = vec![
        runs,
        (4_000, line.clone()),
        (4_000, ENDING),
        (4_001, ended),
        (4_002, line),
    ];
    assert_eq!(outcome(None, &[1], late[..4].to_vec()), Ok(()));
    assert!(outcome(None, &[1], late).is_err());
}

#[test]
fn unreachable_time_is_billed_only_if_a_single_node_lease_reports_it() {
    let outage = |report: Option<Event>, line| {
        let mut events = vec![(1_000, activated(61_000)), (2_000, FROZEN)];
        events.extend(report.map(|report| (5_000, report)));
        events.extend([(5_000, THAWED), (6_000, line), (6_000, ENDING)]);
        events
    };
    let (outage_free, freeze_free) = (charged(1_000, 6_000, 3_000, 4_000), charged(1_000, 6_000, 500, 9_000));
    assert_eq!(outcome(None, &[1], outage(None, outage_free.clone())), Ok(()));
    assert_eq!(
        outcome(None, &[1], outage(Some(returned(500)), freeze_free.clone())),
        Ok(())
    );
    assert!(outcome(None, &[1, 2], outage(Some(returned(500)), freeze_free)).is_err());
    assert_eq!(outcome(None, &[1, 2], outage(Some(returned(500)), outage_free)), Ok(()));
}

#[test]
fn time_without_a_leader_is_not_billed() {
    let outage = |line| {
        // A quorum outage from 2 s to 9 s.
        let ended = Event::SilenceEnded {
            since: Timestamp(2_000),
        };
        let events = [
            (1_000, activated(61_000)),
            (9_000, ended),
            (10_000, line),
            (10_000, ENDING),
        ];
        outcome(None, &[1], events.to_vec())
    };
    assert_eq!(outage(charged(1_000, 10_000, 7_000, 4_000)), Ok(()));
    assert!(outage(charged(1_000, 10_000, 0, 18_000)).is_err());
}

#[test]
fn nothing_is_charged_beyond_the_cap_or_expiry() {
    let runs = |expires, line| vec![(1_000, activated(expires)), (9_000, line), (9_000, ENDING)];
    assert_eq!(
        outcome(Some(4_000), &[1], runs(61_000, charged(1_000, 9_000, 6_000, 4_000))),
        Ok(())
    );
    assert!(outcome(Some(4_000), &[1], runs(61_000, charged(1_000, 9_000, 0, 16_000))).is_err());
    assert_eq!(
        outcome(None, &[1], runs(3_000, charged(1_000, 3_000, 0, 4_000))),
        Ok(())
    );
    assert!(outcome(None, &[1], runs(3_000, charged(1_000, 9_000, 0, 16_000))).is_err());
}
