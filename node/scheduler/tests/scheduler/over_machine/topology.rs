//! Placement by network. The voter has no GPU. Nodes 2 to 17 have one each, and are dealt in turn to four leaves under two spines.

use std::collections::BTreeSet;

use holdfast_proto::setting::Setting;
use serde_json::{Map, json};

use super::*;

fn leaf(node: u64) -> u64 {
    node % 4
}

fn spine(node: u64) -> u64 {
    node % 2
}

fn cluster() -> (Cluster, Scheduler) {
    let mut cluster = Cluster::at_version(&[(0, "a100")], LEVEL_MAX);
    (2..=17).for_each(|node| cluster.join(node, "a", 1, "a100"));
    let entry = |node| {
        (
            format!("node-{node}"),
            json!({"leaf": format!("l{}", leaf(node)), "spine": format!("s{}", spine(node))}),
        )
    };
    let topology = json!({"levels": ["leaf", "spine"], "nodes": Map::from_iter((2..=17).map(entry))});
    let setting = Box::new(Setting::Topology(serde_json::from_value(topology).unwrap()));
    cluster.apply(operator(), Command::Set { setting }).unwrap();
    cluster.duration = Span::seconds(3_600);
    (cluster, Scheduler::new())
}

/// Counts the domains of a lease's nodes, and checks that each has consecutive ranks.
fn spanned(cluster: &Cluster, lease: LeaseId, domain: fn(u64) -> u64) -> usize {
    let mut runs = Vec::from_iter(cluster.nodes_of(lease).into_iter().map(domain));
    runs.dedup();
    assert_eq!(
        runs.len(),
        BTreeSet::from_iter(&runs).len(),
        "{:?}",
        cluster.nodes_of(lease)
    );
    runs.len()
}

#[test]
fn a_gang_takes_the_fewest_domains_and_is_numbered_along_them() {
    for devices in 2..=16_usize {
        let (mut cluster, mut scheduler) = cluster();
        let lease = cluster.request(devices as u32, None);
        cluster.settle(&mut scheduler);
        let spans = (spanned(&cluster, lease, leaf), spanned(&cluster, lease, spine));
        assert_eq!(spans, (devices.div_ceil(4), devices.div_ceil(8)), "{devices}");
    }
}

#[test]
fn small_gangs_share_a_leaf_and_leave_the_others_whole() {
    let (mut cluster, mut scheduler) = cluster();
    let leases = [2, 2, 4, 4, 4].map(|devices| cluster.request(devices, None));
    cluster.settle(&mut scheduler);
    assert_eq!(leases.map(|lease| spanned(&cluster, lease, leaf)), [1; 5]);
}

#[test]
fn a_replacement_stays_as_close_to_the_survivors_as_it_can() {
    for (devices, leaves) in [(3, 1), (4, 2)] {
        let (mut cluster, mut scheduler) = cluster();
        let lease = cluster.request(devices, None);
        cluster.tick(&mut scheduler);
        let before = cluster.nodes_of(lease);
        cluster.lose(NodeId(before[0]));
        cluster.wait(0, &mut scheduler);
        cluster.wait(20, &mut scheduler);
        let after = cluster.nodes_of(lease);
        assert!(
            after[0] != before[0] && after[1..] == before[1..],
            "{before:?} {after:?}"
        );
        assert_eq!(
            (spanned(&cluster, lease, leaf), spanned(&cluster, lease, spine)),
            (leaves, 1)
        );
    }
}

#[test]
fn a_required_level_waits_where_a_preference_would_spread() {
    let (mut cluster, mut scheduler) = cluster();
    let others = [3; 4].map(|devices| cluster.request(devices, None));
    let lease = cluster.request_extended(cluster.lease_spec(2, None), json!({"within": "leaf"}));
    cluster.tick(&mut scheduler);
    assert_eq!(
        cluster.reason(lease).unwrap(),
        "in the largest leaf, busy: 1 of 4 GPUs free, 2 requested"
    );

    let free = explain::new_lease(
        cluster.state(),
        &name("blue"),
        &cluster.lease_spec(2, None).request,
        &[],
        Precedence {
            plan: Plan::OnDemand,
            priority: 9,
        },
        Span::seconds(1),
    );
    let (epoch, allocations) = (Epoch(1), free.allocations);
    let across_leaves = Command::CommitPlacement {
        lease,
        epoch,
        allocations,
    };
    let rejection = cluster.apply(Principal::Node(NodeId(1)), across_leaves).unwrap_err();
    assert!(rejection.to_string().contains("not within one leaf"), "{rejection}");

    cluster
        .apply(operator(), Command::ReleaseLease { lease: others[0] })
        .unwrap();
    cluster.tick(&mut scheduler);
    assert_eq!(spanned(&cluster, lease, leaf), 1);
}

#[test]
fn a_level_that_is_unknown_or_too_small_is_rejected() {
    let (mut cluster, _) = cluster();
    for (devices, level, problem) in [(5, "leaf", "within one leaf is 5"), (2, "rack", "one of leaf, spine")] {
        let fields = serde_json::from_value(json!({"within": level})).unwrap();
        let command = Command::CreateLease(Box::new(cluster.lease_spec(devices, None))).with_fields(fields);
        let rejection = cluster.apply(operator(), command).unwrap_err();
        assert!(rejection.to_string().contains(problem), "{rejection}");
    }
}
