//! A lease that fits idle GPUs starts, however many leases wait ahead of it.

use holdfast_proto::condition::Labelled;
use holdfast_proto::fields::Fields;
use holdfast_proto::tenant::{Limit, ModelLimit};

use super::*;

/// A busy H100 in zone a, labelled `cooling=liquid`, and two idle A100s in zone b.
fn busy_h100() -> (Cluster, Scheduler) {
    let (mut cluster, mut scheduler) = (
        Cluster::at_version(&[(1, "h100"), (2, "a100")], LEVEL_MAX),
        Scheduler::new(),
    );
    let (tenant, quota) = (name("blue"), Quota { devices_max: u32::MAX });
    cluster.apply(operator(), Command::SetTenant { tenant, quota }).unwrap();
    cluster.label(1, &["cooling=liquid"]);
    cluster.duration = Span::seconds(3_600);
    submit(&mut cluster, h100);
    cluster.tick(&mut scheduler);
    (cluster, scheduler)
}

fn h100(lease_spec: &mut CreateLease) {
    lease_spec.request.models = vec![name("h100")];
}

fn submit(cluster: &mut Cluster, change: impl FnOnce(&mut CreateLease)) -> LeaseId {
    let mut lease_spec = cluster.lease_spec(1, None);
    change(&mut lease_spec);
    cluster.create(lease_spec)
}

/// Queues `ahead` leases that cannot start, then three for the two idle GPUs: the first two must get them.
fn assert_not_blocked(ahead: u32, blocked: impl Fn(&mut Cluster) -> LeaseId) {
    let (mut cluster, mut scheduler) = busy_h100();
    submit(&mut cluster, h100);
    for _ in 0..ahead {
        blocked(&mut cluster);
    }
    cluster.tick(&mut scheduler);
    let behind = [(); 3].map(|()| cluster.request(1, None));
    cluster.tick(&mut scheduler);
    let statuses = behind.map(|lease| cluster.status(lease));
    assert_eq!(
        statuses,
        [LeaseStatus::Active, LeaseStatus::Active, LeaseStatus::Pending]
    );
}

#[test]
fn leases_for_another_model_do_not_block() {
    // A step plans the first 256 leases in full, so test both sides of that limit.
    for ahead in [254, 255, 300, 10_000] {
        assert_not_blocked(ahead, |cluster| submit(cluster, h100));
    }
}

#[test]
fn leases_for_another_zone_label_or_size_do_not_block() {
    assert_not_blocked(300, |cluster| {
        submit(cluster, |lease_spec| lease_spec.request.zones = vec![name("a")])
    });
    assert_not_blocked(300, |cluster| {
        let labels = vec!["cooling=liquid".parse().unwrap()];
        cluster.request_with(1, Condition::Labelled(Box::new(Labelled { labels })))
    });
    assert_not_blocked(300, whole_cluster);
}

fn whole_cluster(cluster: &mut Cluster) -> LeaseId {
    let mut lease_spec = cluster.lease_spec(3, None);
    lease_spec.request.same_model = false;
    cluster.create(lease_spec)
}

#[test]
fn leases_that_differ_only_in_their_node_count_do_not_block() {
    let (mut cluster, mut scheduler) = busy_h100();
    let mut lease_spec = cluster.lease_spec(2, None);
    (lease_spec.request.same_model, lease_spec.terms.duration) = (false, Span::seconds(60));
    for _ in 0..300 {
        let mut fields = Fields::default();
        fields.nodes = Some(2);
        let create = Command::CreateLease(Box::new(lease_spec.clone())).with_fields(fields);
        cluster.apply(operator(), create).unwrap();
    }
    let anywhere = cluster.create(lease_spec);
    cluster.tick(&mut scheduler);
    assert_eq!(cluster.status(anywhere), LeaseStatus::Active);
}

#[test]
fn leases_of_a_tenant_at_its_limit_do_not_block() {
    assert_not_blocked(300, |cluster| {
        let limits = vec![Limit::Model(Box::new(ModelLimit {
            model: name("a100"),
            devices_max: 0,
        }))];
        let tenant = name("green");
        cluster
            .apply(operator(), Command::SetLimits { tenant, limits })
            .unwrap();
        submit(cluster, |lease_spec| {
            (lease_spec.tenant, lease_spec.terms.priority) = (name("green"), 1)
        })
    });
}

#[test]
fn backfill_from_deep_in_the_queue_does_not_delay_the_first_lease() {
    let (mut cluster, mut scheduler) = busy_h100();
    for _ in 0..300 {
        whole_cluster(&mut cluster);
    }
    let leases = [7_200, 60].map(|seconds| {
        submit(&mut cluster, |lease_spec| {
            lease_spec.terms.duration = Span::seconds(seconds)
        })
    });
    cluster.tick(&mut scheduler);
    assert_eq!(
        leases.map(|lease| cluster.status(lease)),
        [LeaseStatus::Pending, LeaseStatus::Active]
    );
}

#[test]
fn gpus_reserved_for_later_are_backfilled_from_deep_in_the_queue() {
    let (mut cluster, mut scheduler) = busy_h100();
    cluster.reserve(2, 1_200, 600).unwrap();
    for _ in 0..40 {
        submit(&mut cluster, h100);
    }
    let short = submit(&mut cluster, |lease_spec| lease_spec.terms.duration = Span::seconds(60));
    cluster.tick(&mut scheduler);
    assert_eq!(cluster.status(short), LeaseStatus::Active);
}

#[test]
fn gpus_freed_during_a_scan_of_distinct_leases_go_to_the_first_that_fits() {
    for steps in 0..6 {
        let (mut cluster, mut scheduler) = busy_h100();
        let running = cluster.request(2, None);
        cluster.tick(&mut scheduler);
        let mut fitting = Vec::new();
        for number in 1..=900 {
            submit(&mut cluster, |lease_spec| {
                h100(lease_spec);
                lease_spec.request.memory_mib_per_device = 1_000 + number;
            });
            if number % 300 == 0 {
                let mut lease_spec = cluster.lease_spec(2, None);
                lease_spec.request.memory_mib_per_device = 1_000 + number;
                fitting.push(cluster.create(lease_spec));
            }
        }
        for _ in 0..steps {
            cluster.settle(&mut scheduler);
        }
        cluster
            .apply(operator(), Command::ReleaseLease { lease: running })
            .unwrap();
        cluster.stop(running);
        for _ in 0..5 {
            cluster.tick(&mut scheduler);
        }
        assert_eq!(cluster.status(fitting[0]), LeaseStatus::Active, "after {steps} steps");
    }
}
