use super::*;
use crate::workload::client;

fn accepts(first_froze: bool, billed_ms: u64) -> bool {
    accepts_with(first_froze, billed_ms, |_, _| {})
}

/// Checks the bill of a gang whose ranks executed for 10 s and 30 s.
fn accepts_with(first_froze: bool, billed_ms: u64, change: fn(&mut Money, &mut Run)) -> bool {
    let create = client::lease(2, 0, 0, false);
    let mut lease = LeaseRequested {
        lease: LeaseId::from_index(1),
        tenant: create.tenant,
        project: None,
        kind: create.kind,
        label: None,
        request: create.request,
        terms: create.terms,
        workload: create.workload,
        tariff: 1,
    };
    (lease.terms.cap_micros, lease.terms.grace.0) = (None, 0);
    let rank = |ran_ms, is_frozen| Rank {
        started_ms: 1,
        changed_ms: 1 + ran_ms,
        ran_ms,
        is_frozen,
        exited: true,
    };
    let mut run = Run {
        ranks: [(NodeId(1), rank(10_000, first_froze)), (NodeId(2), rank(30_000, false))].into(),
        last_report_ms: 30_001,
        billed_ms,
        ..Run::default()
    };
    let mut money = Money::default();
    change(&mut money, &mut run);
    money.check_bill(&run, &lease).is_ok()
}

#[test]
fn only_a_crash_soon_after_an_awaited_interruption_is_a_fault() {
    let is_fault = |code, reconnected_ms, waits_for_node| {
        let mut run = Run {
            reconnected_ms,
            ..Run::default()
        };
        run.record_exit(NodeId(1), &Exit::Code(code), 40_000, waits_for_node);
        run.faulted
    };
    assert!(is_fault(1, Some(10_000), Some(true)));
    assert!(!is_fault(1, Some(9_999), Some(true)));
    assert!(!is_fault(1, None, Some(true)));
    assert!(!is_fault(0, Some(10_000), Some(true)));
    assert!(!is_fault(1, Some(10_000), None));
}

#[test]
fn only_the_wait_for_a_frozen_rank_is_free() {
    assert!(accepts(true, 10_000));
    assert!(!accepts(true, 3_000), "the time before the freeze is owed");
    assert!(!accepts(false, 10_000), "nobody waits for a rank that has exited");
    assert!(accepts(false, 30_000));
}

#[test]
fn the_time_before_a_fault_or_a_limit_is_owed() {
    let fault_at_25_s = |_: &mut Money, run: &mut Run| {
        (run.faulted, run.activated_ms, run.disturbed_ms) = (true, Some(0), Some(25_000));
    };
    assert!(accepts_with(false, 20_000, fault_at_25_s));
    assert!(!accepts_with(false, 15_000, fault_at_25_s));
    let capped = |money: &mut Money, _: &mut Run| money.capped.extend([LeaseId::from_index(1)]);
    assert!(accepts_with(false, 25_000, capped));
    assert!(!accepts_with(false, 20_000, capped));
}

#[test]
fn a_run_that_starts_during_its_nodes_restart_is_disturbed_from_its_start() {
    let (lease, epoch, attempt) = (LeaseId::from_index(1), Epoch(1), Attempt(1));
    for (restarting, disturbed_ms) in [(NodeId(1), Some(7)), (NodeId(2), None)] {
        let mut money = Money::default();
        money.nodes.insert(lease, vec![NodeId(1)]);
        money.restarting.insert(restarting);
        money.accept(RunKey { lease, epoch, attempt }, 7);
        assert_eq!(money.latest_run(lease, epoch).unwrap().disturbed_ms, disturbed_ms);
    }
}
