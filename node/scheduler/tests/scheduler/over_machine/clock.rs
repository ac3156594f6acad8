//! Time in the queue after a preemption or a failure does not use up a job's duration.

use holdfast_proto::id::Nonce;
use holdfast_scheduler::forecast;

use super::*;

/// A voter without GPUs, and two nodes with one each. Another lease has one of them for an hour, and the returned one
/// has run for 20 s of its 60 s.
fn after_20_seconds(level: u32, edit: impl FnOnce(&mut CreateLease)) -> (Cluster, Scheduler, LeaseId, LeaseId) {
    let mut cluster = Cluster::at_version(&[(0, "a100"), (1, "a100"), (1, "a100")], level);
    let (mut create, mut scheduler) = (cluster.lease_spec(1, None), Scheduler::new());
    edit(&mut create);
    let lease = cluster.create(create);
    cluster.duration = Span::seconds(3_600);
    let other = cluster.request(1, None);
    cluster.tick(&mut scheduler);
    cluster.wait(20, &mut scheduler);
    (cluster, scheduler, lease, other)
}

impl Cluster {
    fn lose_node_of(&mut self, lease: LeaseId) -> NodeId {
        let node = NodeId(self.nodes_of(lease)[0]);
        self.lose(node);
        node
    }

    /// Writes an entry every second, as a leader does. A longer gap in the log is an outage, and is not billed.
    pub(super) fn wait(&mut self, seconds: u64, scheduler: &mut Scheduler) {
        for _ in 0..seconds {
            self.now_ms += 1_000;
            self.apply(Principal::Node(NodeId(1)), Command::KeepTime).unwrap();
        }
        self.settle(scheduler);
    }

    fn seconds_left(&self, lease: LeaseId) -> u64 {
        let expires = self.state().leases.get(&lease).unwrap().expires.unwrap();
        expires.since(Timestamp(self.now_ms)).0 / 1_000
    }

    fn seconds_billed(&self, lease: LeaseId) -> u64 {
        let lines = &self.state().leases.get(&lease).unwrap().meter.lines;
        lines
            .iter()
            .map(|line| line.until.since(line.from).0 - line.unpaid.0)
            .sum::<u64>()
            / 1_000
    }
}

#[test]
fn a_job_resumes_with_the_time_that_it_had_left_and_is_billed_no_more() {
    let (mut cluster, mut scheduler, lease, other) = after_20_seconds(LEVEL_MAX, |_| {});
    cluster.lose_node_of(lease);
    cluster.wait(600, &mut scheduler);
    assert_eq!(cluster.status(lease), LeaseStatus::Migrating);
    assert!(forecast::start(cluster.state(), Timestamp(cluster.now_ms), lease).is_some());
    let more = Span::seconds(10);
    cluster.apply(operator(), Command::RenewLease { lease, more }).unwrap();
    cluster
        .apply(operator(), Command::ReleaseLease { lease: other })
        .unwrap();
    cluster.tick(&mut scheduler);
    assert_eq!(
        (cluster.status(lease), cluster.seconds_left(lease)),
        (LeaseStatus::Placed, 50)
    );
    cluster.start(lease);
    cluster.wait(100, &mut scheduler);
    assert_eq!(cluster.status(lease), LeaseStatus::Ending(EndReason::Expired));
    assert_eq!(cluster.seconds_billed(lease), 70);
}

#[test]
fn a_job_whose_node_returns_gets_its_time_back() {
    let (mut cluster, mut scheduler, lease, _) = after_20_seconds(LEVEL_MAX, |_| {});
    let node = cluster.lose_node_of(lease);
    cluster.wait(30, &mut scheduler);
    let back = Command::ReturnNode {
        node,
        incarnation: Incarnation(node.0),
        generation: cluster.state().nodes.get(&node).unwrap().generation,
        nonce: Nonce(0),
        work: Vec::new(),
    };
    cluster.apply(Principal::Node(node), back).unwrap();
    assert_eq!(
        (cluster.status(lease), cluster.seconds_left(lease)),
        (LeaseStatus::Active, 40)
    );
}

#[test]
fn a_gang_that_waits_for_a_lost_node_holds_its_other_gpus_only_until_its_old_expiry() {
    let (mut cluster, mut scheduler, lease, other) = after_20_seconds(LEVEL_MAX, |create| {
        (create.request.devices_min, create.request.devices_max) = (2, 2);
    });
    let survivor = NodeId(cluster.nodes_of(lease)[1]);
    cluster.lose_node_of(lease);
    cluster.wait(40, &mut scheduler);
    let (epoch, attempt, exit) = (Epoch(1), Attempt(1), Exit::Stopped);
    let stopped = Command::ReportExited {
        lease,
        epoch,
        attempt,
        node: survivor,
        exit,
    };
    cluster.wait(1, &mut scheduler);
    cluster.apply(Principal::Node(survivor), stopped).unwrap();
    cluster.wait(600, &mut scheduler);
    let state = cluster.state();
    assert_eq!(
        state.time_left_in_queue(state.leases.get(&lease).unwrap()),
        Some(Span::seconds(40))
    );
    assert_eq!(cluster.status(other), LeaseStatus::Placed);
}

#[test]
fn a_billed_grace_period_uses_up_the_duration() {
    let (mut cluster, mut scheduler, lease, _) = after_20_seconds(LEVEL_MAX, |create| {
        (create.terms.duration, create.terms.grace) = (Span::seconds(200), Span::seconds(100));
    });
    cluster
        .apply(operator(), Command::MigrateLease { lease, from: None })
        .unwrap();
    cluster.wait(90, &mut scheduler);
    cluster.stop(lease);
    cluster.wait(600, &mut scheduler);
    assert_eq!(
        (cluster.status(lease), cluster.seconds_left(lease)),
        (LeaseStatus::Placed, 90)
    );
}

#[test]
fn a_lease_whose_clock_runs_in_the_queue_expires_there_and_is_promised_no_start() {
    type Edit = fn(&mut CreateLease);
    let cases: [(u32, Edit); 3] = [
        (LEVEL_MAX, |create| create.kind = LeaseKind::Session),
        (LEVEL_MAX, |create| create.terms.isolation = Isolation::Keep),
        (holdfast_proto::version::RESILIENCE, |_| {}),
    ];
    for (level, edit) in cases {
        let (mut cluster, mut scheduler, lease, _) = after_20_seconds(level, edit);
        cluster.lose_node_of(lease);
        cluster.wait(20, &mut scheduler);
        assert_eq!(cluster.status(lease), LeaseStatus::Migrating);
        assert_eq!(forecast::start(cluster.state(), Timestamp(cluster.now_ms), lease), None);
        cluster.wait(21, &mut scheduler);
        assert_eq!(cluster.status(lease), LeaseStatus::Ended(EndReason::Expired));
    }
}
