//! Failures of other schedulers, replayed on this one.

use std::collections::BTreeSet;

use holdfast_proto::limits::LEASE_ATTEMPTS_MAX;
use holdfast_proto::preemption::Preemption;

use super::*;

impl Cluster {
    fn request_for(&mut self, devices: u32, seconds: u64) -> LeaseId {
        self.duration = Span::seconds(seconds);
        self.request(devices, None)
    }

    /// The lease's only member could not be started.
    pub(super) fn fail_launch(&mut self, lease: LeaseId) {
        let found = self.state().leases.get(&lease).unwrap().clone();
        let exited = Command::ReportExited {
            lease,
            epoch: found.epoch,
            attempt: found.placement.as_ref().unwrap().attempt.next(),
            node: found.nodes().next().unwrap(),
            exit: Exit::LaunchFailed("the spool folder is read-only".to_owned()),
        };
        let node = found.nodes().next().unwrap();
        self.apply(Principal::Node(node), exited).unwrap();
    }

    fn cordon(&mut self, node: NodeId, cordoned: bool) {
        let reason = "fan".to_owned();
        let cordon = Command::CordonNode { node, cordoned, reason };
        self.apply(operator(), cordon).unwrap();
    }

    /// Devices that live leases have, each of them once.
    fn devices_held(&self) -> usize {
        let mut held = BTreeSet::new();
        for lease in self.state().live_leases() {
            let members = lease.placement.iter().flat_map(|placement| &placement.members);
            for device in members
                .filter(|member| !member.released)
                .flat_map(|member| &member.allocation.devices)
            {
                assert!(
                    held.insert(*device),
                    "{} has a device that another lease has",
                    lease.id()
                );
            }
        }
        held.len()
    }
}

/// Seen in other systems: devices were counted and not named, so that a full node was offered again.
#[test]
fn a_place_is_free_devices_and_not_a_number_of_them() {
    let mut cluster = Cluster::new(&[(8, "a100")]);
    let mut scheduler = Scheduler::new();
    let first = cluster.request_for(2, 60);
    let second = cluster.request_for(2, 120);
    let third = cluster.request_for(4, 3_600);
    cluster.second(&mut scheduler);
    let waits = cluster.request_for(4, 3_600);
    let mut seconds = 0;
    while !cluster.status(second).is_ended() {
        assert_eq!(
            (cluster.status(waits), cluster.devices_held() <= 8),
            (LeaseStatus::Pending, true)
        );
        cluster.second(&mut scheduler);
        seconds += 1;
        assert!(seconds < 130, "the second one ends in its time");
    }
    assert!(cluster.status(first).is_ended());
    cluster.second(&mut scheduler);
    assert_eq!(
        (cluster.status(waits), cluster.devices_held()),
        (LeaseStatus::Active, 8)
    );
    // What is cancelled early gives back the same way.
    let last = cluster.request_for(4, 60);
    cluster.second(&mut scheduler);
    assert_eq!(cluster.status(last), LeaseStatus::Pending);
    cluster
        .apply(operator(), Command::ReleaseLease { lease: third })
        .unwrap();
    cluster.second(&mut scheduler);
    cluster.second(&mut scheduler);
    assert_eq!((cluster.status(last), cluster.devices_held()), (LeaseStatus::Active, 8));
}

/// Seen in other systems: a node from which work had been sent away for a lease still counted as full for it.
#[test]
fn two_devices_at_once_are_taken_from_two_that_leave() {
    let mut cluster = Cluster::at_level(&[(2, "a100")], 5);
    let mut scheduler = Scheduler::new();
    let low = [cluster.request_for(1, 36_000), cluster.request_for(1, 36_000)];
    cluster.second(&mut scheduler);
    let run = Span::seconds(600);
    let preemption = Some(Preemption { run });
    cluster
        .apply(operator(), Command::SetPreemption { preemption })
        .unwrap();
    let mut create = cluster.order(2, None);
    create.terms.priority = 10;
    let high = cluster.create(create);
    cluster.pass(&mut scheduler, 620);
    assert_eq!((cluster.status(high), cluster.devices_held()), (LeaseStatus::Active, 2));
    assert!(low.iter().all(|lease| cluster.status(*lease) == LeaseStatus::Migrating));
}

/// Seen in other systems: a machine that was added to a pool while that was deleted was nobody's, for ever.
#[test]
fn a_node_that_is_removed_while_a_lease_comes_to_it_takes_no_lease_along() {
    for removed_first in [true, false] {
        let mut cluster = Cluster::new(&[(4, "a100"), (4, "a100"), (4, "a100")]);
        let mut scheduler = Scheduler::new();
        let lease = cluster.request_for(4, 60);
        let planned = scheduler.step(cluster.now_ms, Timestamp(cluster.now_ms), cluster.state());
        let placement = planned.into_iter().find_map(|command| match &command {
            Command::CommitPlacement { allocations, .. } => Some((allocations[0].node, command)),
            _ => None,
        });
        let (node, place) = placement.unwrap();
        let (leader, remove) = (Principal::Node(NodeId(1)), Command::RemoveNode { node });
        if removed_first {
            cluster.apply(operator(), remove).unwrap();
            cluster.apply(leader, place).unwrap_err();
        } else {
            cluster.apply(leader, place).unwrap();
            let refused = cluster.apply(operator(), remove).unwrap_err();
            assert!(matches!(refused, Rejection::NodeInUse { .. }), "{refused:?}");
        }
        // The proposal is given up after a while.
        cluster.now_ms += 3_000;
        cluster.second(&mut scheduler);
        assert_eq!(cluster.status(lease), LeaseStatus::Active);
        assert_eq!(cluster.nodes_of(lease) == [node.0], !removed_first);
    }
}

/// Seen in other systems: idle machines of a pool of fixed size were destroyed and made again without end.
#[test]
fn a_pool_with_nothing_to_do_is_left_as_it_is() {
    let mut cluster = Cluster::at_level(&[(2, "a100"), (2, "a100")], 5);
    let mut scheduler = Scheduler::new();
    let runs = cluster.request_for(1, 3_600);
    cluster.second(&mut scheduler);
    for _ in 0..600 {
        cluster.now_ms += 1_000;
        assert_eq!(cluster.settle(&mut scheduler), []);
    }
    assert_eq!(
        (cluster.status(runs), cluster.state().present_nodes().count()),
        (LeaseStatus::Active, 2)
    );
}

/// Seen in other systems: nodes that waited for the rest of a gang were taken away as idle.
#[test]
fn a_gang_begins_when_the_last_of_its_nodes_is_back() {
    let mut cluster = Cluster::new(&[(1, "a100"); 6]);
    let mut scheduler = Scheduler::new();
    let nodes = cluster.nodes.clone();
    nodes.iter().for_each(|node| cluster.cordon(*node, true));
    let gang = cluster.request_for(6, 3_600);
    for node in nodes {
        (0..90).for_each(|_| cluster.second(&mut scheduler));
        assert_eq!(
            (cluster.status(gang), cluster.devices_held()),
            (LeaseStatus::Pending, 0)
        );
        assert_eq!(cluster.state().present_nodes().count(), 6);
        cluster.cordon(node, false);
    }
    cluster.second(&mut scheduler);
    assert_eq!((cluster.status(gang), cluster.devices_held()), (LeaseStatus::Active, 6));
}

/// Seen in other systems: one bad node refused every launch, and jobs used up their tries on it.
#[test]
fn a_node_that_rejects_every_launch_is_left_alone_and_its_leases_run_elsewhere() {
    let mut cluster = Cluster::new(&[(8, "a100"), (8, "a100"), (8, "a100")]);
    let mut scheduler = Scheduler::new();
    let leases: Vec<LeaseId> = (0..4).map(|_| cluster.request_for(1, 3_600)).collect();
    for _ in 0..10 {
        cluster.now_ms += 1_000;
        cluster.settle(&mut scheduler);
        for lease in &leases {
            match (cluster.status(*lease), &cluster.nodes_of(*lease)[..]) {
                (LeaseStatus::Placed, [2]) => cluster.fail_launch(*lease),
                (LeaseStatus::Placed, _) => cluster.start(*lease),
                _ => {}
            }
        }
    }
    assert!(leases.iter().all(|lease| cluster.status(*lease) == LeaseStatus::Active));
    let bad = cluster.state().nodes.get(&NodeId(2)).unwrap();
    assert!(bad.cordoned.is_some() && cluster.state().leases_on(NodeId(2)).is_empty());
}

/// Seen in other systems: a drain hung when work belonged to others than who drained.
#[test]
fn a_drain_ends_whoever_the_leases_belong_to() {
    let mut cluster = Cluster::at_level(&[(3, "a100"), (3, "a100"), (3, "a100")], 2);
    let mut scheduler = Scheduler::new();
    let quota = Quota { devices_max: 10 };
    let red = Command::SetTenant {
        tenant: name("red"),
        quota,
    };
    cluster.apply(operator(), red).unwrap();
    cluster.duration = Span::seconds(3_600);
    let leases = ["blue", "green", "red"].map(|tenant| cluster.request_of(tenant, 1, Plan::OnDemand));
    cluster.second(&mut scheduler);
    assert_eq!(cluster.state().leases_on(NodeId(2)), leases);
    let drain = Command::DrainNode {
        node: NodeId(2),
        span: Span::seconds(30),
        reason: "fan".to_owned(),
    };
    cluster.apply(operator(), drain).unwrap();
    cluster.pass(&mut scheduler, 35);
    assert!(cluster.state().drains.get(&NodeId(2)).unwrap().drained.is_some());
    assert!(leases.iter().all(|lease| cluster.nodes_of(*lease) == [3]));
}

/// Seen in other systems: a count of tries closed leases that were paid for while their machines were being maintained.
#[test]
fn a_lease_outlives_more_lost_nodes_than_it_may_fail_launches() {
    let nodes = vec![(1, "a100"); LEASE_ATTEMPTS_MAX as usize + 3];
    let mut cluster = Cluster::new(&nodes);
    let mut scheduler = Scheduler::new();
    let lease = cluster.request_for(1, 3_600);
    for _ in 0..=LEASE_ATTEMPTS_MAX {
        cluster.settle(&mut scheduler);
        assert_eq!(cluster.status(lease), LeaseStatus::Placed);
        cluster.lose(NodeId(cluster.nodes_of(lease)[0]));
    }
    cluster.second(&mut scheduler);
    assert_eq!(cluster.status(lease), LeaseStatus::Active);
}
