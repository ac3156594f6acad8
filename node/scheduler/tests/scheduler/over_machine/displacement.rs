//! Defragmentation, elastic resizing and priority preemption.

use holdfast_proto::displacement::Cause;
use holdfast_proto::id::Fence;
use holdfast_proto::preemption::Preemption;
use holdfast_proto::workload::Checkpoint;

use super::*;

impl Cluster {
    /// Commits a checkpoint of the lease, stored on node 1.
    fn checkpoint(&mut self, lease: LeaseId) {
        let found = self.state().leases.get(&lease).unwrap().clone();
        let placement = found.placement.as_ref().unwrap();
        let fence = Fence {
            token: placement.token,
            epoch: placement.epoch,
            attempt: placement.attempt,
        };
        let checkpoint = Checkpoint {
            step: found.checkpoints.last().map_or(1, |last| last.step + 1),
            rank: 0,
            manifest: Digest([1; 32]),
            bytes: 1,
            holders: vec![NodeId(1)],
        };
        let node = placement.members[0].allocation.node;
        let commit = Command::CommitCheckpoint {
            lease,
            fence,
            checkpoint,
        };
        self.apply(Principal::Node(node), commit).unwrap();
    }

    /// Advances time, starting and stopping leases as their nodes would. Returns the displaced leases.
    pub(super) fn advance(&mut self, scheduler: &mut Scheduler, seconds: u32) -> Vec<(LeaseId, Cause)> {
        let mut displaced = Vec::new();
        for _ in 0..seconds {
            self.now_ms += 1_000;
            for command in self.settle(scheduler) {
                if let Command::DisplaceLease { lease, cause, .. } = command {
                    displaced.push((lease, cause));
                }
            }
            let live: Vec<_> = self.state().live_leases().cloned().collect();
            for lease in live {
                let runs = |lease: &holdfast_storage::machine::state::Lease| {
                    let placement = lease.placement.as_ref();
                    placement.is_some_and(|placement| placement.members.iter().any(|member| member.may_run()))
                };
                match lease.status {
                    LeaseStatus::Placed => self.start(lease.id()),
                    LeaseStatus::Migrating | LeaseStatus::Ending(_) if runs(&lease) => self.stop(lease.id()),
                    _ => {}
                }
            }
        }
        displaced
    }

    fn devices_of(&self, lease: LeaseId) -> u32 {
        let placement = &self.state().leases.get(&lease).unwrap().placement;
        placement.as_ref().map_or(0, |placement| placement.devices())
    }
}

/// Fragmentation must not starve a large lease while enough devices are free.
#[test]
fn defragmentation_places_a_large_lease_and_converges() {
    let mut cluster = Cluster::at_version(&[(8, "a100"), (8, "a100"), (8, "a100")], 4);
    let mut scheduler = Scheduler::new();
    cluster.duration = Span::seconds(36_000);
    let small: Vec<LeaseId> = (0..24).map(|_| cluster.request_of("blue", 1, Plan::OnDemand)).collect();
    cluster.advance(&mut scheduler, 2);
    // Free two GPUs on node 2, and one on each other node.
    let mut to_release = std::collections::BTreeMap::new();
    for lease in &small {
        let node = cluster.nodes_of(*lease)[0];
        let left = to_release.entry(node).or_insert(if node == 2 { 2 } else { 1 });
        if *left > 0 {
            *left -= 1;
            cluster
                .apply(operator(), Command::ReleaseLease { lease: *lease })
                .unwrap();
        } else {
            cluster.checkpoint(*lease);
        }
    }
    cluster.advance(&mut scheduler, 2);
    let mut create = cluster.lease_spec(4, None);
    create.request.single_node = true;
    let large = cluster.create(create);
    assert_eq!(
        cluster.advance(&mut scheduler, 60),
        [],
        "they have not run for long enough"
    );
    let reason = cluster.reason(large).unwrap();
    assert!(reason.contains("fragmented: 4 free on 3 nodes"), "{reason}");
    let displaced = cluster.advance(&mut scheduler, 600);
    assert_eq!(
        cluster.status(large),
        LeaseStatus::Active,
        "{:?}",
        cluster.reason(large)
    );
    assert_eq!(displaced.len(), 2, "{displaced:?}");
    for (lease, cause) in &displaced {
        assert_eq!(cause.by(), Some(large));
        assert_eq!(cluster.status(*lease), LeaseStatus::Active);
        assert_eq!(cluster.state().leases.get(lease).unwrap().epoch, Epoch(2));
    }
    // Every lease is placed, so nothing moves again.
    assert_eq!(cluster.advance(&mut scheduler, 1_300), []);
}

#[test]
fn elastic_lease_grows_when_idle_and_shrinks_for_a_waiting_lease() {
    let mut cluster = Cluster::at_version(&[(8, "a100")], 4);
    let mut scheduler = Scheduler::new();
    cluster.duration = Span::seconds(36_000);
    let fixed = cluster.request_of("green", 5, Plan::OnDemand);
    cluster.advance(&mut scheduler, 1);
    let mut create = cluster.lease_spec(2, None);
    create.request.devices_max = 8;
    let elastic = cluster.create(create);
    cluster.advance(&mut scheduler, 2);
    assert_eq!(cluster.devices_of(elastic), 3);
    cluster.checkpoint(elastic);
    cluster
        .apply(operator(), Command::ReleaseLease { lease: fixed })
        .unwrap();
    assert_eq!(
        cluster.advance(&mut scheduler, 590),
        [],
        "it has not run for long enough"
    );
    assert_eq!(cluster.advance(&mut scheduler, 30).len(), 1);
    assert_eq!(
        (cluster.status(elastic), cluster.devices_of(elastic)),
        (LeaseStatus::Active, 8)
    );
    cluster.checkpoint(elastic);
    cluster.advance(&mut scheduler, 600);
    let waiting = cluster.request_of("green", 5, Plan::OnDemand);
    cluster.now_ms += 1_000;
    let proposals = cluster.settle(&mut scheduler);
    let displaces_for_waiting =
        |command: &&Command| matches!(command, Command::DisplaceLease { cause, .. } if cause.by() == Some(waiting));
    assert_eq!(
        proposals.iter().filter(displaces_for_waiting).count(),
        1,
        "{proposals:?}"
    );
    // The reason names the victim instead of reporting a busy cluster.
    let expected = format!("preempting {elastic}; it starts when the GPUs are free");
    let explained = explain::lease(cluster.state(), cluster.state().leases.get(&waiting).unwrap());
    assert_eq!(explained.reason.unwrap().to_string(), expected);
    cluster.now_ms += 5_000;
    cluster.settle(&mut scheduler);
    assert_eq!(cluster.reason(waiting), Some(expected));
    assert_eq!(cluster.advance(&mut scheduler, 10), []);
    let sizes = |cluster: &Cluster| (cluster.devices_of(waiting), cluster.devices_of(elastic));
    assert_eq!(sizes(&cluster), (5, 3));
    // A requested resize ignores the minimum runtime.
    let resize = |devices| Command::ResizeLease {
        lease: elastic,
        devices,
    };
    cluster.apply(operator(), resize(2)).unwrap();
    cluster.advance(&mut scheduler, 10);
    assert_eq!(sizes(&cluster), (5, 2));
    cluster.apply(operator(), resize(8)).unwrap();
    cluster.advance(&mut scheduler, 10);
    assert_eq!(sizes(&cluster), (5, 3));
    assert_eq!(cluster.advance(&mut scheduler, 60), [], "no more GPUs are free");
}

#[test]
fn preemption_converges_with_the_highest_priorities_running() {
    let mut cluster = Cluster::at_version(&[(8, "a100"), (8, "a100")], 5);
    let mut scheduler = Scheduler::new();
    cluster.duration = Span::seconds(360_000);
    let preemption = Some(Preemption { run: Span::seconds(30) });
    cluster
        .apply(operator(), Command::SetPreemption { preemption })
        .unwrap();
    let (mut leases, mut displaced) = (Vec::new(), 0);
    // Each priority requests half the cluster, lowest first, so the third and later ones must preempt.
    for priority in 0..6 {
        for devices in [1, 2, 5] {
            let mut create = cluster.lease_spec(devices, None);
            create.terms.priority = priority;
            leases.push((priority, cluster.create(create)));
        }
        displaced += cluster.advance(&mut scheduler, 200).len();
    }
    for (priority, lease) in leases {
        let runs = cluster.status(lease) == LeaseStatus::Active;
        assert_eq!(runs, priority >= 4, "{lease} of priority {priority}");
    }
    // No lease was displaced twice, and preemption has stopped.
    assert_eq!(displaced, 4 * 3);
    assert_eq!(cluster.advance(&mut scheduler, 3_600), []);
}

/// A checkpoint makes a lease rank as one minute per GPU, which is not what it loses.
#[test]
fn a_preempted_lease_reports_the_gpu_time_that_it_used() {
    let mut cluster = Cluster::at_version(&[(4, "a100")], 5);
    let mut scheduler = Scheduler::new();
    cluster.duration = Span::seconds(36_000);
    let preemption = Some(Preemption {
        run: Span::seconds(100),
    });
    cluster
        .apply(operator(), Command::SetPreemption { preemption })
        .unwrap();
    let request = |cluster: &mut Cluster, priority| {
        let mut create = cluster.lease_spec(4, None);
        create.terms.priority = priority;
        cluster.create(create)
    };
    let low = request(&mut cluster, 10);
    cluster.advance(&mut scheduler, 2);
    cluster.checkpoint(low);
    cluster.advance(&mut scheduler, 120);
    request(&mut cluster, 20);
    let displaced = cluster.advance(&mut scheduler, 5);
    let [(_, Cause::Outranked(cause))] = &displaced[..] else {
        panic!("{displaced:?}");
    };
    assert!((4 * 120_000..4 * 130_000).contains(&cause.cost_device_ms), "{cause:?}");
}
