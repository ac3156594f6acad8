//! Arrays and gated leases (those kept out of the queue until a condition holds) under a quota.

use holdfast_proto::array::ArraySpec;
use holdfast_storage::machine::state::ENDED_LEASES_MAX;
use serde_json::json;

use super::*;

impl Cluster {
    fn with_quota(devices_max: u32) -> Self {
        let mut cluster = Self::at_version(&[(64, "a100")], LEVEL_MAX);
        let (tenant, quota) = (name("blue"), Quota { devices_max });
        cluster.apply(operator(), Command::SetTenant { tenant, quota }).unwrap();
        cluster
    }

    fn request_array(&mut self, indexes: &str) -> LeaseId {
        self.request_extended(
            self.lease_spec(1, None),
            json!({"array": ArraySpec::parse(indexes, Vec::new()).unwrap()}),
        )
    }

    fn active(&self) -> Vec<LeaseId> {
        self.state()
            .live_leases()
            .filter(|lease| lease.status == LeaseStatus::Active)
            .map(|lease| lease.id())
            .collect()
    }

    /// The oldest running leases succeed, and others take their place.
    fn succeed(&mut self, scheduler: &mut Scheduler, count: usize) {
        for lease in self.active().into_iter().take(count) {
            let (epoch, attempt, node, exit) = (Epoch(1), Attempt(1), NodeId(1), Exit::Code(0));
            self.apply(
                Principal::Node(node),
                Command::ReportExited {
                    lease,
                    epoch,
                    attempt,
                    node,
                    exit,
                },
            )
            .unwrap();
        }
        (0..2).for_each(|_| self.tick(scheduler));
    }
}

#[test]
fn arrays_take_turns_and_do_not_starve_a_large_lease() {
    let (mut cluster, mut scheduler) = (Cluster::with_quota(4), Scheduler::new());
    let arrays = ["0-99999", "0-99"].map(|indexes| cluster.request_array(indexes));
    cluster.succeed(&mut scheduler, 0);
    assert_eq!(arrays.map(|id| cluster.state().array(id).unwrap().live.len()), [2, 2]);
    let large = cluster.request_extended(cluster.lease_spec(4, None), json!({"wait_for_quota": true}));
    (0..6).for_each(|_| cluster.succeed(&mut scheduler, 1));
    assert_eq!(cluster.active(), [large]);
}

#[test]
fn a_lease_that_cannot_fit_beside_an_ordinary_one_blocks_no_array() {
    let (mut cluster, mut scheduler) = (Cluster::with_quota(4), Scheduler::new());
    cluster.request(1, None);
    cluster.request_extended(cluster.lease_spec(4, None), json!({"wait_for_quota": true}));
    let array = cluster.request_array("0-9");
    cluster.succeed(&mut scheduler, 0);
    assert_eq!(cluster.state().array(array).unwrap().live.len(), 3);
}

#[test]
fn a_task_is_proposed_once_while_its_batch_is_applied() {
    let (mut cluster, mut scheduler) = (Cluster::with_quota(64), Scheduler::new());
    cluster.request_array("0-99%8");
    let mut advances = |cluster: &Cluster| {
        let commands = scheduler.step(cluster.now_ms, Timestamp(cluster.now_ms), cluster.state());
        Vec::from_iter(
            commands
                .into_iter()
                .filter(|command| matches!(command, Command::Set { .. })),
        )
    };
    let batch = advances(&cluster);
    assert_eq!(batch.len(), 8);
    for command in batch {
        cluster.apply(Principal::Node(NodeId(1)), command).unwrap();
        assert_eq!(advances(&cluster), []);
    }
}

#[test]
fn tasks_evict_only_each_other_and_their_results_remain() {
    let (mut cluster, mut scheduler) = (Cluster::with_quota(64), Scheduler::new());
    let (first, tasks) = (cluster.request(1, None), ENDED_LEASES_MAX as u32 + 100);
    let array = cluster.request_array(&format!("1-{tasks}"));
    let last = cluster.request_extended(cluster.lease_spec(1, None), json!({"after": [first, array]}));
    for _ in 0..100 {
        if cluster.active() != [last] {
            cluster.succeed(&mut scheduler, 64);
        }
    }
    let state = cluster.state();
    assert_eq!(cluster.active(), [last]);
    assert!(state.leases.contains_key(&first));
    assert_eq!(state.ended.len(), ENDED_LEASES_MAX + 2);
    let progress = state.array_progress(state.array(array).unwrap(), state.applied.stamp);
    assert_eq!(
        (progress.succeeded, state.task_history(array, 0).count()),
        (tasks, tasks as usize)
    );
}

#[test]
fn a_service_gets_the_next_quota_that_tasks_free() {
    let (mut cluster, mut scheduler) = (Cluster::with_quota(2), Scheduler::new());
    cluster.request_array("0-9");
    cluster.succeed(&mut scheduler, 0);
    let service = cluster.create(CreateLease {
        kind: LeaseKind::Service,
        ..cluster.lease_spec(2, None)
    });
    cluster.succeed(&mut scheduler, 1);
    assert_eq!(
        (cluster.active().len(), cluster.status(service)),
        (1, LeaseStatus::Pending)
    );
    cluster.succeed(&mut scheduler, 1);
    assert_eq!(cluster.active(), [service]);

    let (mut cluster, mut scheduler) = (Cluster::with_quota(2), Scheduler::new());
    cluster.request_array("0-9");
    cluster.succeed(&mut scheduler, 0);
    let instances = [1, 1].map(|devices| {
        cluster.create(CreateLease {
            kind: LeaseKind::Service,
            ..cluster.lease_spec(devices, None)
        })
    });
    cluster.succeed(&mut scheduler, 1);
    assert_eq!(
        instances.map(|id| cluster.status(id)),
        [LeaseStatus::Active, LeaseStatus::Pending]
    );
}

#[test]
fn a_quota_wait_names_the_quota_and_does_not_change_with_usage() {
    let (mut cluster, mut scheduler) = (Cluster::with_quota(4), Scheduler::new());
    cluster.request(1, None);
    let large = cluster.request_extended(cluster.lease_spec(4, None), json!({"wait_for_quota": true}));
    for _ in 0..2 {
        cluster.request(1, None);
        cluster.succeed(&mut scheduler, 0);
        assert_eq!(
            cluster.reason(large).unwrap(),
            "the tenant's GPU quota of 4 is in use, or held for a lease that has waited longer; see `holdfast tenant \
             show blue`"
        );
    }
}
