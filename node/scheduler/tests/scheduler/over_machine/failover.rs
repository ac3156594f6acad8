//! Delayed failover: a lease waits for a lost node to return, while standby GPUs are held for it.

use holdfast_proto::id::Nonce;
use holdfast_proto::limits::NODE_LOST_WAIT_MS;
use serde_json::{Value, json};

use super::*;

/// The remainder of the default failover delay of 14 s when a node is declared lost.
const REMAINING_WAIT_MS: u64 = 14_000 - NODE_LOST_WAIT_MS;

struct Fixture {
    cluster: Cluster,
    scheduler: Scheduler,
    lease: LeaseId,
}

impl Fixture {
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
        self.advance(0);
        node
    }

    fn advance(&mut self, ms: u64) -> LeaseStatus {
        self.cluster.now_ms += ms;
        self.cluster.settle(&mut self.scheduler);
        let state = self.cluster.state();
        state.reported_status(state.leases.get(&self.lease).unwrap(), Timestamp(self.cluster.now_ms))
    }

    fn standby(&self) -> Vec<u64> {
        let standby = &self.cluster.state().lease_fields(self.lease).standby;
        standby.iter().flatten().map(|node| node.0).collect()
    }

    fn submit_high_priority(&mut self) -> LeaseId {
        let mut create = self.cluster.lease_spec(1, None);
        create.terms.priority = 9;
        self.cluster.create(create)
    }
}

#[test]
fn a_lease_fails_over_to_its_standby_nodes_exactly_when_its_wait_ends() {
    for (gpus, wait_ms) in [(2, None), (1, Some(14_000)), (2, Some(60_000))] {
        let mut fixture = Fixture::new(gpus, json!({"failover_after_ms": wait_ms}));
        fixture.lose();
        assert_eq!(fixture.standby().is_empty(), wait_ms == Some(60_000));
        assert_eq!(
            fixture.advance(wait_ms.unwrap_or(14_000) - NODE_LOST_WAIT_MS - 1),
            LeaseStatus::Frozen
        );
        let standby = fixture.standby();
        assert_eq!(fixture.advance(1), LeaseStatus::Placed);
        assert_eq!(
            (fixture.cluster.nodes_of(fixture.lease), fixture.standby()),
            (standby, vec![])
        );
    }
}

#[test]
fn a_single_node_and_a_wait_of_zero_fail_over_at_once() {
    for (gpus, wait_ms) in [(1, None), (2, Some(0))] {
        let mut fixture = Fixture::new(gpus, json!({"failover_after_ms": wait_ms}));
        fixture.lose();
        assert_eq!(fixture.advance(0), LeaseStatus::Placed);
    }
}

#[test]
fn standby_gpus_are_held_against_a_higher_priority_even_under_a_new_leader() {
    let mut fixture = Fixture::new(2, json!({}));
    fixture.lose();
    let competitor = fixture.submit_high_priority();
    fixture.advance(3_000);
    fixture.scheduler = Scheduler::new();
    fixture.advance(0);
    assert_eq!(fixture.advance(REMAINING_WAIT_MS), LeaseStatus::Placed);
    assert_eq!(fixture.cluster.status(competitor), LeaseStatus::Pending);
}

#[test]
fn a_node_that_returns_frees_the_standby_gpus() {
    let mut fixture = Fixture::new(2, json!({}));
    let (node, competitor) = (fixture.lose(), fixture.submit_high_priority());
    fixture.advance(REMAINING_WAIT_MS - 1);
    let back = Command::ReturnNode {
        node,
        incarnation: Incarnation(node.0),
        generation: fixture.cluster.state().nodes.get(&node).unwrap().generation,
        nonce: Nonce(0),
        work: Vec::new(),
    };
    fixture.cluster.apply(Principal::Node(node), back).unwrap();
    assert_eq!((fixture.advance(0), fixture.standby()), (LeaseStatus::Active, vec![]));
    assert_eq!(fixture.cluster.status(competitor), LeaseStatus::Placed);
}

#[test]
fn a_lost_standby_node_is_replaced() {
    let mut fixture = Fixture::new(1, json!({"failover_after_ms": 14_000}));
    fixture.lose();
    let first = fixture.standby();
    fixture.cluster.lose(NodeId(first[0]));
    fixture.advance(2_000);
    assert_ne!(fixture.standby()[0], first[0]);
}

#[test]
fn nothing_is_preempted_during_the_wait() {
    let mut fixture = Fixture::new(2, json!({}));
    let spot = fixture.cluster.request_of("green", 1, Plan::Spot);
    fixture.cluster.tick(&mut fixture.scheduler);
    fixture.advance(1_800_000);
    fixture.lose();
    fixture.advance(REMAINING_WAIT_MS - 1);
    assert_eq!(fixture.cluster.status(spot), LeaseStatus::Active);
    fixture.advance(1);
    assert_eq!(fixture.cluster.status(spot), LeaseStatus::Migrating);
}

#[test]
fn a_reservation_stays_until_its_lease_has_waited() {
    let mut fixture = Fixture::with(|cluster| {
        // A reservation moves as a whole.
        cluster.join(5, "b", 1, "a100");
        let reservation = cluster.reserve(2, 0, 7_200).unwrap();
        cluster.claim(reservation, 2)
    });
    fixture.lose();
    assert_eq!(fixture.advance(REMAINING_WAIT_MS - 1), LeaseStatus::Frozen);
    assert_eq!(fixture.advance(1_000), LeaseStatus::Placed);
}

#[test]
fn a_rank_that_exits_or_a_drain_ends_the_wait() {
    for drains in [false, true] {
        let mut fixture = Fixture::new(2, json!({}));
        let (node, lease) = (fixture.lose(), fixture.lease);
        let (span, reason) = (Span::seconds(60), "dead".to_owned());
        match drains {
            true => drop(
                fixture
                    .cluster
                    .apply(operator(), Command::DrainNode { node, span, reason })
                    .unwrap(),
            ),
            false => fixture
                .cluster
                .stop_on(lease, NodeId(fixture.cluster.nodes_of(lease)[1])),
        }
        assert_eq!(fixture.advance(0), LeaseStatus::Placed);
    }
}

#[test]
fn a_spot_gang_waits_without_standby_gpus() {
    let mut fixture = Fixture::with(|cluster| cluster.request_of("green", 2, Plan::Spot));
    fixture.lose();
    assert_eq!((fixture.advance(0), fixture.standby()), (LeaseStatus::Frozen, vec![]));
    let competitor = fixture.submit_high_priority();
    assert_eq!(fixture.advance(0), LeaseStatus::Frozen);
    assert_eq!(fixture.cluster.status(competitor), LeaseStatus::Placed);
}
