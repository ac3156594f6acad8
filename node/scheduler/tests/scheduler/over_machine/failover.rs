//! A lease waits for a lost node, and its replacement is held meanwhile.

use holdfast_proto::id::Nonce;
use holdfast_proto::limits::NODE_LOST_WAIT_MS;
use serde_json::{Value, json};

use super::*;

/// What is left of the default wait when a node is declared lost.
const LEFT_MS: u64 = 14_000 - NODE_LOST_WAIT_MS;

struct Scene {
    cluster: Cluster,
    scheduler: Scheduler,
    lease: LeaseId,
}

impl Scene {
    /// Starts a lease on three nodes with one GPU each, beside a voter without any.
    fn with(request: impl FnOnce(&mut Cluster) -> LeaseId) -> Self {
        let mut cluster = Cluster::at_version(&[(0, "a100"), (1, "a100"), (1, "a100"), (1, "a100")], LEVEL_MAX);
        cluster.duration = Span::seconds(3_600);
        let (lease, mut scheduler) = (request(&mut cluster), Scheduler::new());
        cluster.tick(&mut scheduler);
        Self {
            cluster,
            scheduler,
            lease,
        }
    }

    fn new(gpus: u32, fields: Value) -> Self {
        Self::with(|cluster| cluster.request_extended(cluster.lease_spec(gpus, None), fields))
    }

    fn lose(&mut self) -> NodeId {
        let node = NodeId(self.cluster.nodes_of(self.lease)[0]);
        self.cluster.lose(node);
        self.after(0);
        node
    }

    fn after(&mut self, ms: u64) -> LeaseStatus {
        self.cluster.now_ms += ms;
        self.cluster.settle(&mut self.scheduler);
        let state = self.cluster.state();
        state.reported_status(state.leases.get(&self.lease).unwrap(), Timestamp(self.cluster.now_ms))
    }

    fn standby(&self) -> Vec<u64> {
        let standby = &self.cluster.state().lease_fields(self.lease).standby;
        standby.iter().flatten().map(|node| node.0).collect()
    }

    fn urgent_rival(&mut self) -> LeaseId {
        let mut create = self.cluster.lease_spec(1, None);
        create.terms.priority = 9;
        self.cluster.create(create)
    }
}

#[test]
fn a_lease_fails_over_to_its_standby_nodes_exactly_when_its_wait_ends() {
    for (gpus, wait_ms) in [(2, None), (1, Some(14_000)), (2, Some(60_000))] {
        let mut scene = Scene::new(gpus, json!({"failover_after_ms": wait_ms}));
        scene.lose();
        assert_eq!(scene.standby().is_empty(), wait_ms == Some(60_000));
        assert_eq!(
            scene.after(wait_ms.unwrap_or(14_000) - NODE_LOST_WAIT_MS - 1),
            LeaseStatus::Frozen
        );
        let standby = scene.standby();
        assert_eq!(scene.after(1), LeaseStatus::Placed);
        assert_eq!(
            (scene.cluster.nodes_of(scene.lease), scene.standby()),
            (standby, vec![])
        );
    }
}

#[test]
fn a_single_node_and_a_wait_of_zero_fail_over_at_once() {
    for (gpus, wait_ms) in [(1, None), (2, Some(0))] {
        let mut scene = Scene::new(gpus, json!({"failover_after_ms": wait_ms}));
        scene.lose();
        assert_eq!(scene.after(0), LeaseStatus::Placed);
    }
}

#[test]
fn standby_gpus_are_held_against_a_higher_priority_even_under_a_new_leader() {
    let mut scene = Scene::new(2, json!({}));
    scene.lose();
    let rival = scene.urgent_rival();
    scene.after(3_000);
    scene.scheduler = Scheduler::new();
    scene.after(0);
    assert_eq!(scene.after(LEFT_MS), LeaseStatus::Placed);
    assert_eq!(scene.cluster.status(rival), LeaseStatus::Pending);
}

#[test]
fn a_node_that_returns_frees_the_standby_gpus() {
    let mut scene = Scene::new(2, json!({}));
    let (node, rival) = (scene.lose(), scene.urgent_rival());
    scene.after(LEFT_MS - 1);
    let back = Command::ReturnNode {
        node,
        incarnation: Incarnation(node.0),
        generation: scene.cluster.state().nodes.get(&node).unwrap().generation,
        nonce: Nonce(0),
        work: Vec::new(),
    };
    scene.cluster.apply(Principal::Node(node), back).unwrap();
    assert_eq!((scene.after(0), scene.standby()), (LeaseStatus::Active, vec![]));
    assert_eq!(scene.cluster.status(rival), LeaseStatus::Placed);
}

#[test]
fn a_lost_standby_node_is_replaced() {
    let mut scene = Scene::new(1, json!({"failover_after_ms": 14_000}));
    scene.lose();
    let first = scene.standby();
    scene.cluster.lose(NodeId(first[0]));
    scene.after(2_000);
    assert_ne!(scene.standby()[0], first[0]);
}

#[test]
fn nothing_is_preempted_during_the_wait() {
    let mut scene = Scene::new(2, json!({}));
    let spot = scene.cluster.request_of("green", 1, Plan::Spot);
    scene.cluster.tick(&mut scene.scheduler);
    scene.after(1_800_000);
    scene.lose();
    scene.after(LEFT_MS - 1);
    assert_eq!(scene.cluster.status(spot), LeaseStatus::Active);
    scene.after(1);
    assert_eq!(scene.cluster.status(spot), LeaseStatus::Migrating);
}

#[test]
fn a_reservation_stays_until_its_lease_has_waited() {
    let mut scene = Scene::with(|cluster| {
        // A reservation moves as a whole.
        cluster.join(5, "b", 1, "a100");
        let reservation = cluster.reserve(2, 0, 7_200).unwrap();
        cluster.claim(reservation, 2)
    });
    scene.lose();
    assert_eq!(scene.after(LEFT_MS - 1), LeaseStatus::Frozen);
    assert_eq!(scene.after(1_000), LeaseStatus::Placed);
}

#[test]
fn a_rank_that_exits_or_a_drain_ends_the_wait() {
    for drains in [false, true] {
        let mut scene = Scene::new(2, json!({}));
        let (node, lease) = (scene.lose(), scene.lease);
        let (span, reason) = (Span::seconds(60), "dead".to_owned());
        match drains {
            true => drop(
                scene
                    .cluster
                    .apply(operator(), Command::DrainNode { node, span, reason })
                    .unwrap(),
            ),
            false => scene.cluster.stop_on(lease, NodeId(scene.cluster.nodes_of(lease)[1])),
        }
        assert_eq!(scene.after(0), LeaseStatus::Placed);
    }
}

#[test]
fn a_spot_gang_waits_without_standby_gpus() {
    let mut scene = Scene::with(|cluster| cluster.request_of("green", 2, Plan::Spot));
    scene.lose();
    assert_eq!((scene.after(0), scene.standby()), (LeaseStatus::Frozen, vec![]));
    let rival = scene.urgent_rival();
    assert_eq!(scene.after(0), LeaseStatus::Frozen);
    assert_eq!(scene.cluster.status(rival), LeaseStatus::Placed);
}
