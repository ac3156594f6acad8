//! Placement constraints: node labels, start deadlines, rack power and device kinds.

use holdfast_proto::condition::{Labelled, StartBy};

use super::*;

impl Cluster {
    /// Requests devices under a condition.
    pub(super) fn request_with(&mut self, devices: u32, condition: Condition) -> LeaseId {
        let create = CreateLeaseWith {
            lease: self.lease_spec(devices, None),
            conditions: vec![condition],
        };
        let created = self.apply(operator(), Command::CreateLeaseWith(Box::new(create)));
        created.unwrap();
        LeaseId::from_index(self.index)
    }

    /// Reports a node's labels.
    pub(super) fn label(&mut self, node: u64, labels: &[&str]) {
        let report = Command::ReportLabels {
            node: NodeId(node),
            incarnation: Incarnation(node),
            labels: labels.iter().map(|label| label.parse().unwrap()).collect(),
        };
        self.apply(Principal::Node(NodeId(node)), report).unwrap();
    }
}

#[test]
fn required_label_excludes_nodes_until_they_have_it() {
    let mut cluster = Cluster::at_version(&[(4, "a100"), (4, "a100"), (4, "a100")], 5);
    let mut scheduler = Scheduler::new();
    cluster.label(2, &["cooling=liquid"]);
    let liquid = || {
        let labels = vec!["cooling=liquid".parse().unwrap()];
        Condition::Labelled(Box::new(Labelled { labels }))
    };
    let first = cluster.request_with(4, liquid());
    let second = cluster.request_with(4, liquid());
    cluster.tick(&mut scheduler);
    assert_eq!(
        (cluster.status(first), cluster.nodes_of(first)),
        (LeaseStatus::Active, vec![2])
    );
    assert_eq!(cluster.reason(second).unwrap(), "busy: 0 of 4 GPUs free, 4 requested");
    let explained = explain::lease(cluster.state(), cluster.state().leases.get(&second).unwrap());
    let removed = [("lack a required label", 2), ("have no matching GPU free", 1)];
    assert_eq!(explained.removed, removed);
    cluster.label(3, &["cooling=liquid"]);
    cluster.tick(&mut scheduler);
    assert_eq!(cluster.nodes_of(second), [3]);
}

#[test]
fn start_deadline_ends_only_unstarted_leases() {
    let mut cluster = Cluster::at_version(&[(4, "a100")], 5);
    let mut scheduler = Scheduler::new();
    cluster.duration = Span::seconds(3_600);
    let start_by = Timestamp(cluster.now_ms + 30_000);
    let soon = || Condition::StartBy(Box::new(StartBy { at: start_by }));
    let (first, second) = (cluster.request_with(4, soon()), cluster.request_with(4, soon()));
    while cluster.now_ms < start_by.0 - 1_000 {
        cluster.tick(&mut scheduler);
    }
    assert_eq!(cluster.status(second), LeaseStatus::Pending);
    (0..2).for_each(|_| cluster.tick(&mut scheduler));
    assert_eq!(cluster.status(second), LeaseStatus::Ended(EndReason::NotStarted));
    assert_eq!(cluster.status(first), LeaseStatus::Active);
    assert!(cluster.state().leases.get(&second).unwrap().meter.lines.is_empty());
}

#[test]
fn rack_power_limit_caps_allocations() {
    let mut cluster = Cluster::at_version(&[(4, "a100"), (4, "a100"), (1, "a100")], 5);
    let mut scheduler = Scheduler::new();
    // Enough for five GPUs at 400 W each.
    cluster.label(1, &["rack=r7", "rack-watts=2100"]);
    cluster.label(2, &["rack=r7"]);
    cluster.label(3, &["rack=r8", "rack-watts=100"]);
    let (first, second, third) = [4, 2, 1].map(|devices| cluster.request(devices, None)).into();
    (0..2).for_each(|_| cluster.tick(&mut scheduler));
    let status = |cluster: &Cluster| [first, second, third].map(|lease| cluster.status(lease));
    let (active, pending) = (LeaseStatus::Active, LeaseStatus::Pending);
    assert_eq!(status(&cluster), [active, pending, active]);
    let why = explain::lease(cluster.state(), cluster.state().leases.get(&second).unwrap());
    let why = why.reason.unwrap().to_string();
    assert!(why.contains("4 in racks at their power limit"), "{why}");
    // Releasing one GPU frees too little power for two; releasing four frees enough.
    for (lease, expected) in [(third, pending), (first, active)] {
        cluster.apply(operator(), Command::ReleaseLease { lease }).unwrap();
        (0..3).for_each(|_| cluster.tick(&mut scheduler));
        assert_eq!(cluster.status(second), expected, "after {lease}");
    }
}

#[test]
fn any_device_means_any_gpu() {
    // This includes a GPU model that is not in the catalog.
    let mut cluster = Cluster::at_version(&[(1, "x1000"), (4, "u250")], 5);
    let mut scheduler = Scheduler::new();
    let price = |model, micros_per_device_hour| Price {
        model: name(model),
        plan: Plan::OnDemand,
        micros_per_device_hour,
    };
    let tariff = Tariff {
        version: 2,
        currency: "USD".to_owned(),
        prices: vec![price("u250", 100), price("x1000", 2_000_000)],
    };
    cluster.apply(operator(), Command::SetTariff(tariff)).unwrap();
    let (first, second) = (cluster.request(1, None), cluster.request(1, None));
    (0..2).for_each(|_| cluster.tick(&mut scheduler));
    assert_eq!(cluster.nodes_of(first), [1]);
    assert_eq!(cluster.status(second), LeaseStatus::Pending);
}
