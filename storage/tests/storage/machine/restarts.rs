//! Billing and availability when a restart or an election overlaps a gang's start or a month end.
//!
//! `quiet-node` announces a node's planned downtime, `return-node` marks it reachable again, and `keep-time` is a no-op
//! heartbeat entry. `sim.wait` commits heartbeats as time passes. Advancing `now_ms` directly leaves a gap in the log,
//! which simulates an election if it is short and lost quorum if it is long.

use std::collections::BTreeMap;

use holdfast_proto::billing::ledger::Record;
use holdfast_proto::billing::month::Month;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::LEVEL_MAX;

use super::billing::{TestCluster, audit, records};

/// January 2027, in months since 1970.
const JANUARY: Month = Month(57 * 12);
const ANNOUNCE_RESTART: &str = "quiet-node node=n2 span=120";
const STOP_VOTER: &str = "set value={'node-lease':{'stopping':['n-1','i-0000000000000001']}} as=n1";
const REGISTER: &str = "register-node node=n2 incarnation=2 replaces=1";

/// Starts 100 s before February, at the latest cluster version (`LEVEL_MAX`). One GPU costs a cent a second.
fn cluster() -> TestCluster {
    TestCluster::new(JANUARY.end().0 - 100_000, "8xh100", "h100:36", LEVEL_MAX)
}

/// Returns a cluster with a one-month reservation of two GPUs, one on n2 and one on n3.
fn reserved() -> TestCluster {
    let mut sim = cluster();
    sim.apply("reserve-devices devices=2 on=n2:0/n3:0 for=2628000 fields={'months':1}");
    sim
}

/// Returns the reservation's measured time (`covered`, ms), downtime (ms) and outage count in each month. Downtime is
/// weighted by the fraction of GPUs that are down: 10 s without n2 counts as 5 s.
fn monthly_uptime(sim: &TestCluster) -> Vec<(u64, u64, u32)> {
    assert_eq!(audit(sim.state()), Ok(()));
    let posted = records(sim.state()).into_iter().filter_map(|record| match record {
        Record::Lease(row) if row.item.lease().is_none() => Some(row),
        _ => None,
    });
    let mut latest = BTreeMap::new();
    for row in posted.chain(sim.state().reservation_months(Timestamp(sim.0.now_ms))) {
        latest.insert(row.month, (row.uptime.covered.0, row.uptime.down.0, row.uptime.outages));
    }
    latest.into_values().collect()
}

#[test]
fn a_starting_gang_does_not_pay_while_a_node_restarts() {
    // (command before the rank on n3 starts, command 30 s later, expected charge)
    for (before, after, micros) in [
        (ANNOUNCE_RESTART, REGISTER, 0),
        (ANNOUNCE_RESTART, "keep-time", 0),
        ("keep-time", REGISTER, 0),
        ("keep-time", "keep-time", 600_000),
    ] {
        let mut sim = cluster();
        sim.apply("create-lease devices=2");
        let lease = *sim.state().leases.keys().next().unwrap();
        sim.apply(&format!("commit-placement lease={lease} on=n2:0/n3:0"));
        sim.apply(&format!("report-prepared lease={lease} node=n2"));
        sim.apply(before);
        sim.apply(&format!("report-prepared lease={lease} node=n3"));
        sim.apply(&format!("report-started lease={lease} node=n3"));
        sim.wait(30);
        sim.apply(after);
        sim.apply(&format!("report-exited lease={lease} node=n2 exit=not-started"));
        let time = "fields={'run_time':{'alive':30000,'frozen':0}}";
        sim.apply(&format!("report-exited lease={lease} node=n3 exit=stopped {time}"));
        let charged = sim.state().leases.get(&lease).unwrap().meter.charged_micros;
        assert_eq!(charged, micros, "{before}, {after}");
    }
}

#[test]
fn an_election_that_delays_month_end_billing_moves_no_downtime_between_months() {
    let mut sim = reserved();
    sim.wait(90);
    sim.apply("mark-node-unreachable node=n2");
    sim.wait(9);
    sim.0.now_ms += 3_000;
    sim.apply("return-node node=n2 generation=1");
    sim.apply("tick");
    sim.wait(8);
    assert_eq!(monthly_uptime(&sim), [(100_000, 5_000, 1), (10_000, 1_000, 1)]);
}

#[test]
fn an_announced_loss_of_quorum_is_not_an_outage_in_either_month() {
    let register = "register-node node=n1 incarnation=2 replaces=1";
    for (first, second) in [("tick", register), (register, "tick")] {
        let mut sim = reserved();
        sim.wait(90);
        sim.apply(STOP_VOTER);
        sim.0.now_ms += 30_000;
        sim.apply(first);
        sim.apply(second);
        sim.wait(10);
        assert_eq!(monthly_uptime(&sim), [(90_000, 0, 0), (10_000, 0, 0)], "{first}");
    }
}

#[test]
fn outages_still_count_after_a_cluster_restart_in_any_node_registration_order() {
    let orders = [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]];
    // Only nodes with workloads announce downtime.
    let announcers: [&[u32]; 4] = [&[], &[2], &[3], &[2, 3]];
    for (order, announced) in orders
        .into_iter()
        .flat_map(|order| announcers.map(|nodes| (order, nodes)))
    {
        // Half of the GPUs are down for 10 s, and in a reboot for 30 s more.
        for (rebooted, expected) in [(None, (30_000, 5_000, 1)), (Some(2), (45_000, 20_000, 1))] {
            let mut sim = reserved();
            sim.wait(10);
            sim.apply("mark-node-unreachable node=n2");
            sim.wait(10);
            sim.apply("return-node node=n2 generation=1");
            sim.wait(2);
            sim.apply(STOP_VOTER);
            for node in announced {
                sim.apply(&format!("quiet-node node=n{node} span=120"));
            }
            sim.0.now_ms += 30_000;
            for node in order {
                let boot = if rebooted == Some(node) { " boot=2" } else { "" };
                sim.apply(&format!("register-node node=n{node} incarnation=2 replaces=1{boot}"));
            }
            sim.wait(8);
            assert_eq!(
                monthly_uptime(&sim),
                [expected],
                "{order:?}, {announced:?}, rebooted: {rebooted:?}"
            );
        }
    }
}

#[test]
fn a_later_reboot_does_not_turn_a_cluster_restart_into_an_outage() {
    let mut sim = reserved();
    sim.wait(10);
    sim.apply(STOP_VOTER);
    sim.0.now_ms += 30_000;
    sim.apply("register-node node=n1 incarnation=2 replaces=1");
    sim.wait(40);
    sim.apply(&format!("{REGISTER} boot=2"));
    assert_eq!(monthly_uptime(&sim), [(50_000, 0, 0)]);
}

#[test]
fn a_restart_across_a_month_end_is_an_outage_only_with_a_reboot() {
    for (is_busy, boot, expected) in [
        (false, "", [(95_000, 0, 0), (20_000, 0, 0)]),
        (true, "", [(100_000, 0, 0), (30_000, 0, 0)]),
        (false, " boot=2", [(100_000, 5_000, 1), (30_000, 10_000, 1)]),
    ] {
        let mut sim = reserved();
        let lease = is_busy.then(|| {
            sim.apply("create-lease devices=1 plan=reserved");
            let lease = *sim.state().leases.keys().next().unwrap();
            sim.place(lease, "n2:0");
            lease
        });
        sim.wait(90);
        sim.apply(ANNOUNCE_RESTART);
        sim.wait(30);
        sim.apply(&format!("{REGISTER}{boot}"));
        if let Some(lease) = lease {
            let time = "fields={'run_time':{'alive':120000,'frozen':0}}";
            sim.apply(&format!("report-started lease={lease} node=n2 {time}"));
        }
        sim.wait(10);
        assert_eq!(monthly_uptime(&sim), expected);
    }
}

#[test]
fn an_outage_across_two_month_ends_counts_in_three_months() {
    let mut sim = reserved();
    sim.wait(90);
    sim.0.now_ms = JANUARY.next().end().0 + 20_000;
    sim.apply("tick");
    let february = 28 * 86_400_000;
    assert_eq!(
        monthly_uptime(&sim),
        [(100_000, 10_000, 1), (february, february, 1), (20_000, 20_000, 1)]
    );
}
