//! Failure modes known from other schedulers.

use std::collections::BTreeSet;

use holdfast_proto::limits::LEASE_ATTEMPTS_MAX;
use holdfast_proto::preemption::Preemption;

use super::*;

impl Cluster {
    fn request_for(&mut self, devices: u32, seconds: u64) -> LeaseId {
        self.duration = Span::seconds(seconds);
        self.request(devices, None)
    }

    /// Reports that the lease's only rank failed to launch.
    pub(super) fn fail_launch(&mut self, lease: LeaseId) {
        let found = self.state().leases.get(&lease).unwrap().clone();
        let exited = Command::ReportExited {
            lease,
            epoch: found.epoch,
            attempt: found.placement.as_ref().unwrap().attempt.next(),
            node: found.nodes().next().unwrap(),
            exit: Exit::LaunchFailed("the spool directory is read-only".to_owned()),
        };
        let node = found.nodes().next().unwrap();
        self.apply(Principal::Node(node), exited).unwrap();
    }

    fn cordon(&mut self, node: NodeId, cordoned: bool) {
        let reason = "fan".to_owned();
        let cordon = Command::CordonNode { node, cordoned, reason };
        self.apply(operator(), cordon).unwrap();
    }

    /// Counts the allocated devices, and asserts that none is allocated twice.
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
                    "{} shares a device with another lease",
                    lease.id()
                );
            }
        }
        held.len()
    }
}

/// Tracking only device counts can make a full node look free.
#[test]
fn devices_are_tracked_individually() {
    let mut cluster = Cluster::new(&[(8, "a100")]);
    let mut scheduler = Scheduler::new();
    let first = cluster.request_for(2, 60);
    let second = cluster.request_for(2, 120);
    let third = cluster.request_for(4, 3_600);
    cluster.tick(&mut scheduler);
    let waiting = cluster.request_for(4, 3_600);
    let mut seconds = 0;
    while !cluster.status(second).is_ended() {
        assert_eq!(
            (cluster.status(waiting), cluster.devices_held() <= 8),
            (LeaseStatus::Pending, true)
        );
        cluster.tick(&mut scheduler);
        seconds += 1;
        assert!(seconds < 130, "the second lease should have expired");
    }
    assert!(cluster.status(first).is_ended());
    cluster.tick(&mut scheduler);
    assert_eq!(
        (cluster.status(waiting), cluster.devices_held()),
        (LeaseStatus::Active, 8)
    );
    // An early release frees devices as expiry does.
    let last = cluster.request_for(4, 60);
    cluster.tick(&mut scheduler);
    assert_eq!(cluster.status(last), LeaseStatus::Pending);
    cluster
        .apply(operator(), Command::ReleaseLease { lease: third })
        .unwrap();
    cluster.tick(&mut scheduler);
    cluster.tick(&mut scheduler);
    assert_eq!((cluster.status(last), cluster.devices_held()), (LeaseStatus::Active, 8));
}

/// A node must not still count as full after its leases are preempted.
#[test]
fn lease_takes_the_devices_of_two_victims() {
    let mut cluster = Cluster::at_version(&[(2, "a100")], 5);
    let mut scheduler = Scheduler::new();
    let low = [cluster.request_for(1, 36_000), cluster.request_for(1, 36_000)];
    cluster.tick(&mut scheduler);
    let run = Span::seconds(600);
    let preemption = Some(Preemption { run });
    cluster
        .apply(operator(), Command::SetPreemption { preemption })
        .unwrap();
    let mut create = cluster.lease_spec(2, None);
    create.terms.priority = 10;
    let high = cluster.create(create);
    cluster.advance(&mut scheduler, 620);
    assert_eq!((cluster.status(high), cluster.devices_held()), (LeaseStatus::Active, 2));
    assert!(low.iter().all(|lease| cluster.status(*lease) == LeaseStatus::Migrating));
}

/// A race between adding and deleting must not leave an orphan.
#[test]
fn node_removal_racing_with_placement_loses_no_lease() {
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
            let rejection = cluster.apply(operator(), remove).unwrap_err();
            assert!(matches!(rejection, Rejection::NodeInUse { .. }), "{rejection:?}");
        }
        // Let the proposal time out.
        cluster.now_ms += 3_000;
        cluster.tick(&mut scheduler);
        assert_eq!(cluster.status(lease), LeaseStatus::Active);
        assert_eq!(cluster.nodes_of(lease) == [node.0], !removed_first);
    }
}

/// Idle nodes must not be removed and recreated in a loop.
#[test]
fn steady_cluster_produces_no_proposals() {
    let mut cluster = Cluster::at_version(&[(2, "a100"), (2, "a100")], 5);
    let mut scheduler = Scheduler::new();
    let running = cluster.request_for(1, 3_600);
    cluster.tick(&mut scheduler);
    for _ in 0..600 {
        cluster.now_ms += 1_000;
        assert_eq!(cluster.settle(&mut scheduler), []);
    }
    assert_eq!(
        (cluster.status(running), cluster.state().present_nodes().count()),
        (LeaseStatus::Active, 2)
    );
}

/// Nodes that wait for the rest of a gang must not be removed as idle.
#[test]
fn gang_starts_when_its_last_node_returns() {
    let mut cluster = Cluster::new(&[(1, "a100"); 6]);
    let mut scheduler = Scheduler::new();
    let nodes = cluster.nodes.clone();
    nodes.iter().for_each(|node| cluster.cordon(*node, true));
    let gang = cluster.request_for(6, 3_600);
    for node in nodes {
        (0..90).for_each(|_| cluster.tick(&mut scheduler));
        assert_eq!(
            (cluster.status(gang), cluster.devices_held()),
            (LeaseStatus::Pending, 0)
        );
        assert_eq!(cluster.state().present_nodes().count(), 6);
        cluster.cordon(node, false);
    }
    cluster.tick(&mut scheduler);
    assert_eq!((cluster.status(gang), cluster.devices_held()), (LeaseStatus::Active, 6));
}

/// One bad node must not use up the leases' launch attempts.
#[test]
fn node_that_fails_every_launch_is_cordoned_and_its_leases_move() {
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

/// A drain must not hang on leases that its caller does not own.
#[test]
fn drain_evicts_leases_of_every_tenant() {
    let mut cluster = Cluster::at_version(&[(3, "a100"), (3, "a100"), (3, "a100")], 2);
    let mut scheduler = Scheduler::new();
    let quota = Quota { devices_max: 10 };
    let red = Command::SetTenant {
        tenant: name("red"),
        quota,
    };
    cluster.apply(operator(), red).unwrap();
    cluster.duration = Span::seconds(3_600);
    let leases = ["blue", "green", "red"].map(|tenant| cluster.request_of(tenant, 1, Plan::OnDemand));
    cluster.tick(&mut scheduler);
    assert_eq!(cluster.state().leases_on(NodeId(2)), leases);
    let drain = Command::DrainNode {
        node: NodeId(2),
        span: Span::seconds(30),
        reason: "fan".to_owned(),
    };
    cluster.apply(operator(), drain).unwrap();
    cluster.advance(&mut scheduler, 35);
    assert!(cluster.state().drains.get(&NodeId(2)).unwrap().drained.is_some());
    assert!(leases.iter().all(|lease| cluster.nodes_of(*lease) == [3]));
}

/// A retry limit must not end paid leases during node maintenance.
#[test]
fn lost_nodes_do_not_count_as_failed_launches() {
    let nodes = vec![(1, "a100"); LEASE_ATTEMPTS_MAX as usize + 3];
    let mut cluster = Cluster::new(&nodes);
    let mut scheduler = Scheduler::new();
    let lease = cluster.request_for(1, 3_600);
    for _ in 0..=LEASE_ATTEMPTS_MAX {
        cluster.settle(&mut scheduler);
        assert_eq!(cluster.status(lease), LeaseStatus::Placed);
        cluster.lose(NodeId(cluster.nodes_of(lease)[0]));
    }
    cluster.tick(&mut scheduler);
    assert_eq!(cluster.status(lease), LeaseStatus::Active);
}
