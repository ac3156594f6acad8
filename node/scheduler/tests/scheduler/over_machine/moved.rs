//! Leases that go on elsewhere so that another one has room, and elastic ones that change their size.

use holdfast_proto::displacement::Cause;
use holdfast_proto::id::Fence;
use holdfast_proto::preemption::Preemption;
use holdfast_proto::workload::Checkpoint;

use super::*;

impl Cluster {
    /// The lease's work saves its state; node 1 keeps it.
    fn save(&mut self, lease: LeaseId) {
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

    /// Time passes in seconds; what is told to leave proves that it has stopped.
    pub(super) fn pass(&mut self, scheduler: &mut Scheduler, seconds: u32) -> Vec<(LeaseId, Cause)> {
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

/// Seen in other systems: enough devices were free for a large lease, but scattered, and it never started.
#[test]
fn scattered_leases_move_together_when_a_large_one_then_fits_and_not_for_ever() {
    let mut cluster = Cluster::at_level(&[(8, "a100"), (8, "a100"), (8, "a100")], 4);
    let mut scheduler = Scheduler::new();
    cluster.duration = Span::seconds(36_000);
    let small: Vec<LeaseId> = (0..24).map(|_| cluster.request_of("blue", 1, Plan::OnDemand)).collect();
    cluster.pass(&mut scheduler, 2);
    // One is free on two nodes, two on the third.
    let mut gone = std::collections::BTreeMap::new();
    for lease in &small {
        let node = cluster.nodes_of(*lease)[0];
        let left = gone.entry(node).or_insert(if node == 2 { 2 } else { 1 });
        if *left > 0 {
            *left -= 1;
            cluster
                .apply(operator(), Command::ReleaseLease { lease: *lease })
                .unwrap();
        } else {
            cluster.save(*lease);
        }
    }
    cluster.pass(&mut scheduler, 2);
    let mut order = cluster.order(4, None);
    order.request.single_node = true;
    let large = cluster.create(order);
    assert_eq!(
        cluster.pass(&mut scheduler, 60),
        [],
        "they have not run for long enough"
    );
    let told = cluster.reason(large).unwrap();
    assert!(told.contains("fragmented: 4 free on 3 nodes"), "{told}");
    let displaced = cluster.pass(&mut scheduler, 600);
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
    // Everything has its place now, and keeps it.
    assert_eq!(cluster.pass(&mut scheduler, 1_300), []);
}

#[test]
fn an_elastic_lease_grows_into_what_is_free_and_gives_it_back_to_who_waits() {
    let mut cluster = Cluster::at_level(&[(8, "a100")], 4);
    let mut scheduler = Scheduler::new();
    cluster.duration = Span::seconds(36_000);
    let fixed = cluster.request_of("green", 5, Plan::OnDemand);
    cluster.pass(&mut scheduler, 1);
    let mut order = cluster.order(2, None);
    order.request.devices_max = 8;
    let elastic = cluster.create(order);
    cluster.pass(&mut scheduler, 2);
    assert_eq!(cluster.devices_of(elastic), 3);
    cluster.save(elastic);
    cluster
        .apply(operator(), Command::ReleaseLease { lease: fixed })
        .unwrap();
    assert_eq!(cluster.pass(&mut scheduler, 590), [], "it has not run for long enough");
    assert_eq!(cluster.pass(&mut scheduler, 30).len(), 1);
    assert_eq!(
        (cluster.status(elastic), cluster.devices_of(elastic)),
        (LeaseStatus::Active, 8)
    );
    cluster.save(elastic);
    cluster.pass(&mut scheduler, 600);
    let waits = cluster.request_of("green", 5, Plan::OnDemand);
    cluster.now_ms += 1_000;
    let said = cluster.settle(&mut scheduler);
    let for_it =
        |command: &&Command| matches!(command, Command::DisplaceLease { cause, .. } if cause.by() == Some(waits));
    assert_eq!(said.iter().filter(for_it).count(), 1, "{said:?}");
    // Whoever waits is told for whom, and not that all is busy.
    let told = format!("preempting {elastic}; it starts when the GPUs are free");
    let explained = explain::lease(cluster.state(), cluster.state().leases.get(&waits).unwrap());
    assert_eq!(explained.reason.unwrap().to_string(), told);
    cluster.now_ms += 5_000;
    cluster.settle(&mut scheduler);
    assert_eq!(cluster.reason(waits), Some(told));
    assert_eq!(cluster.pass(&mut scheduler, 10), []);
    let sizes = |cluster: &Cluster| (cluster.devices_of(waits), cluster.devices_of(elastic));
    assert_eq!(sizes(&cluster), (5, 3));
    // Its tenant's word needs no time to pass.
    let resize = |devices| Command::ResizeLease {
        lease: elastic,
        devices,
    };
    cluster.apply(operator(), resize(2)).unwrap();
    cluster.pass(&mut scheduler, 10);
    assert_eq!(sizes(&cluster), (5, 2));
    cluster.apply(operator(), resize(8)).unwrap();
    cluster.pass(&mut scheduler, 10);
    assert_eq!(sizes(&cluster), (5, 3));
    assert_eq!(cluster.pass(&mut scheduler, 60), [], "there is no more to be had");
}

#[test]
fn leases_of_many_priorities_come_to_rest_with_the_highest_ones_running() {
    let mut cluster = Cluster::at_level(&[(8, "a100"), (8, "a100")], 5);
    let mut scheduler = Scheduler::new();
    cluster.duration = Span::seconds(360_000);
    let preemption = Some(Preemption { run: Span::seconds(30) });
    cluster
        .apply(operator(), Command::SetPreemption { preemption })
        .unwrap();
    let (mut leases, mut displaced) = (Vec::new(), 0);
    // Each priority asks for half of the cluster, the lowest first: from the third on all have to take theirs from others.
    for priority in 0..6 {
        for devices in [1, 2, 5] {
            let mut order = cluster.order(devices, None);
            order.terms.priority = priority;
            leases.push((priority, cluster.create(order)));
        }
        displaced += cluster.pass(&mut scheduler, 200).len();
    }
    for (priority, lease) in leases {
        let runs = cluster.status(lease) == LeaseStatus::Active;
        assert_eq!(runs, priority >= 4, "{lease} of priority {priority}");
    }
    // Nobody was displaced twice, and nobody is any more.
    assert_eq!(displaced, 4 * 3);
    assert_eq!(cluster.pass(&mut scheduler, 3_600), []);
}
