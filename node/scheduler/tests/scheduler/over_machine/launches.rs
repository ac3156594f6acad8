//! Launch failures and their backoff.

use holdfast_proto::version::{ACCOUNTING, RELEASE_0_4, RESILIENCE};

use super::*;

/// Fails each launch of a lease for `seconds`, and returns the second of each attempt.
fn fail_for(cluster: &mut Cluster, scheduler: &mut Scheduler, lease: LeaseId, seconds: u64) -> Vec<u64> {
    let mut attempt_times = Vec::new();
    for second in 0..seconds {
        cluster.now_ms += 1_000;
        cluster.settle(scheduler);
        if cluster.status(lease) == LeaseStatus::Placed {
            cluster.fail_launch(lease);
            attempt_times.push(second);
        }
    }
    attempt_times
}

#[test]
fn a_lease_backs_off_from_its_only_node_and_starts_after_the_repair() {
    let (mut cluster, mut scheduler) = (Cluster::at_version(&[(2, "a100")], ACCOUNTING), Scheduler::new());
    let lease = cluster.request(1, None);
    let attempt_times = fail_for(&mut cluster, &mut scheduler, lease, 1_110);
    // The backoff doubles from 1 s, up to 300 s.
    assert_eq!(attempt_times, [0, 1, 3, 7, 15, 31, 63, 127, 255, 511, 811]);
    let reason = cluster.reason(lease).unwrap();
    assert!(
        reason.ends_with("will be retried: the spool directory is read-only"),
        "{reason}"
    );

    let other = cluster.request(1, None);
    cluster.tick(&mut scheduler);
    assert_eq!(
        [other, lease].map(|lease| cluster.status(lease)),
        [LeaseStatus::Active, LeaseStatus::Migrating]
    );
    cluster.tick(&mut scheduler);
    assert_eq!(cluster.status(lease), LeaseStatus::Active);
}

#[test]
fn new_leases_take_a_failing_node_last() {
    let (mut cluster, mut scheduler) = (
        Cluster::at_version(&[(4, "a100"), (1, "a100")], ACCOUNTING),
        Scheduler::new(),
    );
    let mut first_nodes = Vec::new();
    for _ in 0..5 {
        let lease = cluster.request(1, None);
        cluster.settle(&mut scheduler);
        first_nodes.extend(cluster.nodes_of(lease));
        if cluster.nodes_of(lease) == [2] {
            cluster.fail_launch(lease);
            cluster.settle(&mut scheduler);
        }
    }
    assert_eq!(first_nodes, [2, 2, 2, 1, 2]);
}

#[test]
fn a_reservation_leaves_a_node_that_cannot_launch_its_lease() {
    let (mut cluster, mut scheduler) = (
        Cluster::at_version(&[(1, "a100"), (1, "a100")], ACCOUNTING),
        Scheduler::new(),
    );
    let reservation = cluster.reserve(1, 0, 3_600).unwrap();
    let lease = cluster.claim(reservation, 1);
    cluster.settle(&mut scheduler);
    let broken = cluster.nodes_of(lease);
    cluster.now_ms += 1_000;
    cluster.fail_launch(lease);
    cluster.settle(&mut scheduler);
    cluster.tick(&mut scheduler);
    assert_eq!(cluster.status(lease), LeaseStatus::Active);
    assert_ne!(cluster.nodes_of(lease), broken);
}

#[test]
fn a_repeated_slow_failure_backs_off_for_as_long_as_it_held_the_gpus() {
    let (mut cluster, mut scheduler) = (Cluster::at_version(&[(1, "a100")], ACCOUNTING), Scheduler::new());
    let lease = cluster.request(1, None);
    cluster.settle(&mut scheduler);
    for (held_ms, backoff_ms) in [(40_000, 1_000), (40_000, 40_000), (900_000, 300_000)] {
        cluster.now_ms += held_ms;
        cluster.fail_launch(lease);
        for (wait_ms, status) in [(backoff_ms - 500, LeaseStatus::Migrating), (500, LeaseStatus::Placed)] {
            cluster.now_ms += wait_ms;
            cluster.settle(&mut scheduler);
            assert_eq!(cluster.status(lease), status, "{backoff_ms}");
        }
    }
}

#[test]
fn a_lease_whose_launches_keep_failing_preempts_nobody() {
    for (failing_for, victims) in [(64, 1), (128, 0)] {
        let (mut cluster, mut scheduler) = (Cluster::at_version(&[(1, "a100")], ACCOUNTING), Scheduler::new());
        cluster.duration = Span::seconds(3_600);
        let lease = cluster.request(1, None);
        fail_for(&mut cluster, &mut scheduler, lease, failing_for);
        cluster.request_of("blue", 1, Plan::Spot);
        cluster.tick(&mut scheduler);
        cluster.now_ms += 300_000;
        assert_eq!(
            super::precedence::preempted(&cluster.settle(&mut scheduler)).len(),
            victims
        );
    }
}

#[test]
fn a_lease_tries_a_full_disk_once_and_then_waits_for_space() {
    let report_disk = |cluster: &mut Cluster, is_full: bool| {
        let report = Command::ReportLabels {
            node: NodeId(1),
            incarnation: Incarnation(1),
            labels: Vec::new(),
        };
        let host = serde_json::json!({"host": {"disk_full": is_full}});
        let report = report.with_fields(serde_json::from_value(host).unwrap());
        cluster.apply(Principal::Node(NodeId(1)), report).unwrap();
    };
    let (mut cluster, mut scheduler) = (Cluster::at_version(&[(2, "a100")], RESILIENCE), Scheduler::new());
    report_disk(&mut cluster, true);
    let lease = cluster.request(1, None);
    assert_eq!(fail_for(&mut cluster, &mut scheduler, lease, 60), [0]);
    let reason = cluster.reason(lease).unwrap();
    assert!(reason.ends_with("is too full to start workloads"), "{reason}");
    let state = cluster.machine.state();
    assert_eq!(
        holdfast_scheduler::forecast::start(state, state.applied.stamp, lease),
        None
    );

    let failures = |cluster: &Cluster| cluster.machine.state().nodes.get(&NodeId(1)).unwrap().launch_failures;
    assert_eq!(failures(&cluster), 1);
    report_disk(&mut cluster, false);
    assert_eq!(failures(&cluster), 0);
    cluster.tick(&mut scheduler);
    assert_eq!(cluster.status(lease), LeaseStatus::Active);
}

#[test]
fn a_lease_that_two_daemons_died_handling_reaches_no_third() {
    let report_death = |cluster: &mut Cluster, node: NodeId, leases: &[LeaseId]| {
        let report = Command::ReportLabels {
            node,
            incarnation: Incarnation(node.0),
            labels: Vec::new(),
        };
        let host = serde_json::json!({"host": {"died_handling": leases}});
        let report = report.with_fields(serde_json::from_value(host).unwrap());
        cluster.apply(Principal::Node(node), report).unwrap();
    };
    for deaths in [1, 2] {
        let (mut cluster, mut scheduler) = (Cluster::at_version(&[(1, "a100"); 3], RELEASE_0_4), Scheduler::new());
        let lease = cluster.request(1, None);
        let mut tried = std::collections::BTreeSet::new();
        for _ in 0..30 {
            cluster.now_ms += 1_000;
            cluster.settle(&mut scheduler);
            if cluster.status(lease) == LeaseStatus::Placed {
                let node = NodeId(cluster.nodes_of(lease)[0]);
                if tried.insert(node) && tried.len() <= deaths {
                    report_death(&mut cluster, node, &[lease]);
                }
                cluster.fail_launch(lease);
            }
        }
        assert_eq!(tried.len(), if deaths == 1 { 3 } else { 2 });
    }
}

#[test]
fn a_gang_avoids_blocked_paths_and_otherwise_waits_for_their_repair() {
    let report = |cluster: &mut Cluster, node: u64, others: &[u64], blockage: &str| {
        let report = Command::ReportLabels {
            node: NodeId(node),
            incarnation: Incarnation(node),
            labels: Vec::new(),
        };
        let paths = others
            .iter()
            .map(|other| serde_json::json!({"node": NodeId(*other), "blockage": blockage}));
        let host = serde_json::json!({"host": {"blocked_paths": Vec::from_iter(paths)}});
        let report = report.with_fields(serde_json::from_value(host).unwrap());
        cluster.apply(Principal::Node(NodeId(node)), report).unwrap();
    };
    let pairs = [(1, 2), (1, 3), (1, 4), (2, 3), (2, 4), (3, 4)];
    for (devices, graph) in [2, 3]
        .into_iter()
        .flat_map(|devices| (0..64).map(move |graph| (devices, graph)))
    {
        let blocked = Vec::from_iter((0..6).filter(|bit| graph >> bit & 1 == 1).map(|bit| pairs[bit]));
        let is_connected = |nodes: &[u64]| !blocked.iter().any(|(a, b)| nodes.contains(a) && nodes.contains(b));
        let (mut cluster, mut scheduler) = (Cluster::at_version(&[(1, "a100"); 4], RELEASE_0_4), Scheduler::new());
        for node in 1..=4 {
            let others = blocked.iter().filter(|(from, _)| *from == node).map(|(_, to)| *to);
            report(&mut cluster, node, &Vec::from_iter(others), "rendezvous");
        }
        let mut create = cluster.lease_spec(devices, None);
        create.request.single_node = false;
        let lease = cluster.create(create);
        cluster.settle(&mut scheduler);
        let mut subsets = (0..16_u32).filter(|set| set.count_ones() == devices);
        if subsets.any(|set| is_connected(&Vec::from_iter((1..=4).filter(|node| set >> (node - 1) & 1 == 1)))) {
            assert_eq!(cluster.status(lease), LeaseStatus::Placed, "{blocked:?}");
            assert!(is_connected(&cluster.nodes_of(lease)), "{blocked:?}");
            continue;
        }
        let reason = cluster.reason(lease).unwrap();
        assert!(
            reason.contains(" cannot reach ") && reason.contains("TCP 21000-25999"),
            "{reason}"
        );
        // A trusted gang needs no tunnel.
        (1..=3).for_each(|node| report(&mut cluster, node, &[4], "tunnel"));
        cluster.settle(&mut scheduler);
        assert_eq!(cluster.status(lease), LeaseStatus::Placed, "{blocked:?}");
    }
}
