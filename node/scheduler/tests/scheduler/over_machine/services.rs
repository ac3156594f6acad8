//! Scheduling of services: queue order, spreading, preemption and automatic rollback of new revisions.

use holdfast_proto::fields::Fields;
use holdfast_proto::service::{
    Finding, HealthCheck, InstanceTemplate, Service, ServiceAction, ServiceName, ServiceSettings,
};
use holdfast_scheduler::forecast;
use holdfast_storage::machine::invariant;
use holdfast_storage::machine::service::Phase;

use super::*;

struct ServiceFixture {
    cluster: Cluster,
    scheduler: Scheduler,
    /// Draining instances have open requests.
    is_busy: bool,
}

fn chat() -> ServiceName {
    ServiceName {
        tenant: name("blue"),
        name: name("chat"),
    }
}

impl ServiceFixture {
    fn new(nodes: &[u32]) -> Self {
        let mut cluster = Cluster::new(&Vec::from_iter(nodes.iter().map(|gpus| (*gpus, "a100"))));
        let mut scheduler = Scheduler::new();
        cluster.duration = Span::seconds(86_400);
        cluster.support_version(LEVEL_MAX);
        cluster.settle(&mut scheduler);
        Self {
            cluster,
            scheduler,
            is_busy: false,
        }
    }

    fn template(&self, devices: u32, plan: Plan) -> Box<InstanceTemplate> {
        let mut lease = self.cluster.lease_spec(devices, None);
        (lease.kind, lease.terms.plan) = (LeaseKind::Service, plan);
        Box::new(InstanceTemplate {
            lease,
            conditions: Vec::new(),
            fields: Fields::default(),
            health: HealthCheck::default(),
        })
    }

    fn create(mut self, instances_min: u32, plan: Plan) -> Self {
        let settings = ServiceSettings {
            instances_min,
            instances_max: 9,
            ..ServiceSettings::default()
        };
        self.apply_action(ServiceAction::Create {
            settings,
            template: self.template(1, plan),
        });
        self
    }

    fn update(&mut self, devices: u32) {
        let template = Some(self.template(devices, Plan::OnDemand));
        self.apply_action(ServiceAction::Update {
            settings: None,
            template,
        });
    }

    fn apply_action(&mut self, action: ServiceAction) {
        self.cluster.apply(operator(), action.on(chat())).unwrap();
        self.advance(10);
    }

    fn service(&self) -> &Service {
        self.cluster.state().services.get(&chat()).unwrap()
    }

    fn in_phase(&self, phase: Phase) -> Vec<LeaseId> {
        let members = self.cluster.state().instances(self.service());
        members
            .filter(|member| member.phase() == phase)
            .map(|member| member.id)
            .collect()
    }

    /// The nodes of its ready instances.
    fn nodes(&self) -> Vec<u64> {
        let mut nodes = Vec::from_iter(
            self.in_phase(Phase::Ready)
                .iter()
                .flat_map(|id| self.cluster.nodes_of(*id)),
        );
        nodes.sort_unstable();
        nodes
    }

    /// The revision of the first ready instance, and the one that the service would fall back to.
    fn revisions(&self) -> (u32, Option<u32>) {
        let lease = self.in_phase(Phase::Ready)[0];
        (self.service().instances[&lease].revision, self.service().fallback())
    }

    fn report(&mut self, phase: Phase, finding: &Finding) -> Vec<Event> {
        let members = self
            .cluster
            .state()
            .instances(self.service())
            .filter(|member| member.phase() == phase);
        let starts = Vec::from_iter(members.filter_map(|member| Some((member.id, member.running()?))));
        let report = |(lease, (node, fence))| {
            let action = ServiceAction::Report {
                node,
                lease,
                fence,
                finding: finding.clone(),
            };
            self.cluster.apply(Principal::Node(node), action.on(chat())).unwrap()
        };
        starts.into_iter().flat_map(report).collect()
    }

    fn advance(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.cluster.tick(&mut self.scheduler);
            self.report(Phase::Starting, &Finding::Healthy);
            if !self.is_busy {
                self.report(Phase::Draining, &Finding::Drained);
            }
        }
        assert!(invariant::check(self.cluster.state()).is_empty());
    }

    fn crash(&mut self, then_seconds: u32) {
        let lease = self.in_phase(Phase::Ready)[0];
        let node = NodeId(self.cluster.nodes_of(lease)[0]);
        let exited = Command::ReportExited {
            lease,
            epoch: Epoch(1),
            attempt: Attempt(1),
            node,
            exit: Exit::Code(1),
        };
        self.cluster.apply(Principal::Node(node), exited).unwrap();
        self.advance(then_seconds);
    }
}

#[test]
fn a_replacement_gets_the_last_gpu_ahead_of_a_job_until_it_crashes_in_a_loop() {
    let mut chat = ServiceFixture::new(&[1]).create(1, Plan::OnDemand);
    let job = chat.cluster.request(1, None);
    for _ in 0..4 {
        chat.crash(12);
        assert_eq!(
            (chat.nodes(), chat.cluster.status(job)),
            (vec![1], LeaseStatus::Pending)
        );
    }
    chat.crash(20);
    assert_eq!(chat.cluster.status(job), LeaseStatus::Active);
}

#[test]
fn no_gpu_is_held_for_a_job_that_waits_for_a_service() {
    let mut chat = ServiceFixture::new(&[4]).create(1, Plan::OnDemand);
    let [whole, small] = [4, 1].map(|gpus| chat.cluster.request(gpus, None));
    chat.advance(2);
    assert_eq!(chat.cluster.status(small), LeaseStatus::Active);
    assert_eq!(
        forecast::start(chat.cluster.state(), Timestamp(chat.cluster.now_ms), whole),
        None
    );
}

#[test]
fn update_overtakes_a_waiting_job_unless_it_requests_more_gpus() {
    let mut chat = ServiceFixture::new(&[4]).create(1, Plan::OnDemand);
    for gpus in [1, 3] {
        chat.cluster.request(gpus, None);
        chat.advance(2);
    }
    for gpus in [1, 2] {
        chat.update(gpus);
        assert_eq!(chat.revisions().0, 2);
    }
}

#[test]
fn instances_avoid_each_other_after_a_loss_and_return_to_a_zone() {
    let mut chat = ServiceFixture::new(&[8; 3]).create(2, Plan::OnDemand);
    assert_eq!(chat.nodes(), [2, 3]);
    for (lost, nodes) in [(2, [1, 3]), (3, [1, 1])] {
        chat.cluster.lose(NodeId(lost));
        chat.advance(3);
        assert_eq!(chat.nodes(), nodes);
    }
    for (node, zone) in [(4, "a"), (5, "b")] {
        chat.cluster.join(node, zone, 8, "a100");
        for second in 0..60 {
            chat.advance(1);
            assert!(chat.nodes().len() >= 2 && (second > 25 || !chat.nodes().contains(&node)));
        }
        assert_eq!(chat.nodes(), [1, node]);
    }
    let settled = chat.in_phase(Phase::Ready);
    chat.advance(300);
    assert_eq!(chat.in_phase(Phase::Ready), settled);
}

#[test]
fn one_spot_instance_drains_for_a_bounded_time_before_it_is_preempted() {
    let mut chat = ServiceFixture::new(&[2]).create(2, Plan::Spot);
    chat.advance(30);
    for finishes in [true, false] {
        let job = chat.cluster.request(1, None);
        chat.is_busy = true;
        chat.advance(25);
        assert_eq!(
            (chat.in_phase(Phase::Draining).len(), chat.cluster.status(job)),
            (1, LeaseStatus::Pending)
        );
        let now = Timestamp(chat.cluster.now_ms);
        assert!(forecast::start(chat.cluster.state(), now, job) >= Some(now.plus(Span::seconds(4))));
        if finishes {
            let events = chat.report(Phase::Draining, &Finding::Drained);
            assert!(
                events
                    .iter()
                    .any(|event| matches!(event, Event::LeasePreempted { by, .. } if *by == job))
            );
        }
        chat.advance(if finishes { 2 } else { 8 });
        assert_eq!(chat.cluster.status(job), LeaseStatus::Active);
    }
}

#[test]
fn a_spot_instance_has_drained_when_a_reservation_begins() {
    let mut chat = ServiceFixture::new(&[1]).create(1, Plan::Spot);
    chat.cluster.reserve(1, 300, 3_600).unwrap();
    chat.is_busy = true;
    let draining = (0..300).filter(|_| {
        chat.advance(1);
        !chat.in_phase(Phase::Draining).is_empty()
    });
    assert!((28..=31).contains(&draining.count()));
    assert!(chat.cluster.state().leases_on(NodeId(1)).is_empty());
}

#[test]
fn a_revision_falls_back_until_it_has_served_for_ten_minutes() {
    let mut chat = ServiceFixture::new(&[4]).create(1, Plan::OnDemand);
    (2..=3).for_each(|_| chat.update(1));
    chat.advance(900);
    assert_eq!(chat.revisions(), (3, Some(2)));
    (0..3).for_each(|_| chat.crash(60));
    assert_eq!(chat.revisions(), (2, Some(1)));
    for _ in 0..3 {
        assert_eq!(chat.revisions(), (2, Some(1)));
        (0..3).for_each(|_| drop(chat.report(Phase::Ready, &Finding::Failing(5, 5))));
        chat.advance(10);
    }
    assert_eq!(chat.revisions(), (1, None));

    chat.update(1);
    chat.report(Phase::Ready, &Finding::Serving);
    chat.advance(599);
    assert_eq!(chat.revisions(), (4, Some(1)));
    chat.advance(1);
    (0..3).for_each(|_| chat.crash(10));
    assert_eq!(chat.revisions(), (4, None));
}

#[test]
fn a_rollback_skips_any_number_of_revisions_that_failed() {
    let mut chat = ServiceFixture::new(&[4]).create(1, Plan::OnDemand);
    for _ in 0..6 {
        chat.update(1);
        (0..3).for_each(|_| chat.crash(10));
    }
    chat.update(1);
    chat.crash(10);
    chat.update(1);
    assert_eq!(chat.revisions(), (9, Some(1)));
    chat.apply_action(ServiceAction::Rollback(None));
    assert_eq!(chat.revisions(), (1, None));
}

#[test]
fn an_update_of_a_full_cluster_loses_no_gpu_to_a_job() {
    let mut chat = ServiceFixture::new(&[3]).create(3, Plan::OnDemand);
    let job = chat.cluster.request(1, None);
    chat.update(1);
    chat.advance(150);
    assert_eq!(
        (chat.revisions().0, chat.nodes().len(), chat.cluster.status(job)),
        (2, 3, LeaseStatus::Pending)
    );
}

#[test]
fn a_service_does_not_backfill_a_hold_that_starts_after_its_lease_expires() {
    let mut chat = ServiceFixture::new(&[4]);
    chat.cluster.duration = Span::seconds(3 * 86_400);
    for gpus in [1, 4] {
        chat.cluster.request(gpus, None);
        chat.cluster.tick(&mut chat.scheduler);
    }
    chat.cluster.duration = Span::seconds(86_400);
    assert_eq!(chat.create(1, Plan::OnDemand).in_phase(Phase::Queued).len(), 1);
}

#[test]
fn rebalancing_avoids_more_expensive_models() {
    let mut chat = ServiceFixture::new(&[4]).create(2, Plan::OnDemand);
    chat.cluster.join(2, "b", 8, "h100");
    chat.advance(90);
    assert_eq!(chat.nodes(), [1, 1]);
}
