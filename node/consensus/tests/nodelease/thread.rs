//! Runs the node lease on its production thread, with three nodes and an in-process transport.
//!
//! A `Question` is a renewal request, which is `in_force` if its sender holds a valid lease. A node's `quiet` is the
//! grace period of a planned restart.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_base::env::{OsClock, OsEntropy};
use holdfast_consensus::nodelease::client::{LeaseClientConfig, LocalView, NodeRegistration};
use holdfast_consensus::nodelease::thread::{
    HostAction, Leadership, LeaseDriver, LeaseDriverConfig, LeaseHost, LeaseRuntime,
};
use holdfast_consensus::nodelease::{ClusterView, Message, NodeView, Refusal, Renew, Reply, Timing, Verdict, wire};
use holdfast_net::memory::Network;
use holdfast_net::{Class, Service};
use holdfast_proto::id::{Generation, Incarnation, LeaseId, NodeId, Nonce};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::time::Timestamp;

const NODES: u64 = 3;
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone)]
struct View(BTreeMap<NodeId, NodeView>);

impl ClusterView for View {
    fn for_each_node(&self, visit: &mut dyn FnMut(NodeView)) {
        self.0.values().copied().for_each(visit);
    }
    fn node(&self, node: NodeId) -> Option<NodeView> {
        self.0.get(&node).copied()
    }
    fn for_each_limit(&self, node: NodeId, visit: &mut dyn FnMut(LeaseId, Timestamp)) {
        visit(LeaseId::from_index(node.0), Timestamp(61_000));
    }
}

/// State and leadership that all nodes share, as if replication took no time.
struct Cluster {
    view: Mutex<View>,
    index: Mutex<u64>,
    leader: Mutex<Option<NodeId>>,
    actions: Mutex<Vec<(NodeId, HostAction)>>,
    network: Network,
}

impl Cluster {
    fn set_status(&self, node: NodeId, generation: u64, status: NodeStatus) {
        let mut view = self.view.lock().unwrap();
        let entry = view.0.get_mut(&node).unwrap();
        (entry.generation, entry.status) = (Generation(generation), status);
        *self.index.lock().unwrap() += 1;
    }

    fn find_action(&self, wanted: impl Fn(&(NodeId, HostAction)) -> bool) -> Option<(NodeId, HostAction)> {
        self.actions
            .lock()
            .unwrap()
            .iter()
            .find(|action| wanted(action))
            .cloned()
    }
}

struct TestNode {
    node: NodeId,
    cluster: Arc<Cluster>,
}

impl LeaseHost for TestNode {
    type View = View;

    fn view(&self) -> Arc<View> {
        Arc::new(self.cluster.view.lock().unwrap().clone())
    }
    fn applied(&self) -> LocalView {
        let node = self.cluster.view.lock().unwrap().node(self.node).unwrap();
        let registration = NodeRegistration {
            incarnation: node.incarnation,
            generation: node.generation,
            status: node.status,
        };
        LocalView {
            index: *self.cluster.index.lock().unwrap(),
            standing: Some(registration),
        }
    }
    fn leadership(&self) -> Leadership {
        let leader = *self.cluster.leader.lock().unwrap();
        let leads = leader == Some(self.node);
        Leadership {
            term: leader.map_or(0, |leader| leader.0),
            leads,
            leader,
            voters: (1..=NODES).map(NodeId).collect(),
            own_term_applied: leads,
        }
    }
    fn stamp(&self) -> Timestamp {
        Timestamp(1_000)
    }
    fn confirm(&self) -> BoxFuture<'static, Option<u64>> {
        let barrier = self.leadership().leads.then(|| *self.cluster.index.lock().unwrap());
        Box::pin(std::future::ready(barrier))
    }
    fn duty(&self, action: HostAction) {
        self.cluster.actions.lock().unwrap().push((self.node, action));
    }
}

struct Fixture {
    cluster: Arc<Cluster>,
    drivers: Vec<Arc<LeaseDriver<TestNode>>>,
    // Dropped last.
    runtimes: Vec<LeaseRuntime>,
}

fn fixture() -> Fixture {
    fixture_with_partition(Vec::new())
}

/// The given nodes see the log but cannot renew.
fn fixture_with_partition(partitioned: Vec<NodeId>) -> Fixture {
    let node = |id| NodeView {
        node: NodeId(id),
        incarnation: Some(Incarnation(1)),
        generation: Generation(1),
        status: NodeStatus::Ready,
        quiet: None,
    };
    let cluster = Arc::new(Cluster {
        view: Mutex::new(View((1..=NODES).map(|id| (NodeId(id), node(id))).collect())),
        index: Mutex::new(5),
        leader: Mutex::new(Some(NodeId(1))),
        actions: Mutex::new(Vec::new()),
        network: Network::only(Class::Lease),
    });
    for node in partitioned {
        cluster.network.partition(node);
    }
    let (mut drivers, mut runtimes) = (Vec::new(), Vec::new());
    for id in 1..=NODES {
        let runtime = LeaseRuntime::start().unwrap();
        let (node, cluster) = (NodeId(id), cluster.clone());
        let (driver, task): (Arc<LeaseDriver<TestNode>>, _) = LeaseDriver::new(LeaseDriverConfig {
            timing: Timing::METRO,
            asker: LeaseClientConfig {
                node,
                incarnation: Incarnation(1),
                nonce_seed: id << 32,
                rebooted: false,
            },
            surroundings: Arc::new(TestNode {
                node,
                cluster: cluster.clone(),
            }),
            transport: cluster.network.transport(node),
            clock: Arc::new(OsClock),
            entropy: Arc::new(OsEntropy),
        });
        // The executor may be the first to see the registration.
        assert_eq!(driver.permit(), None);
        runtime.handle().spawn(task);
        cluster.network.add_service(node, Class::Lease, driver.clone());
        drivers.push(driver);
        runtimes.push(runtime);
    }
    Fixture {
        cluster,
        drivers,
        runtimes,
    }
}

fn until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn all_nodes_renew_and_a_partitioned_node_returns() {
    let fixture = fixture();
    until("a permit on every node", || {
        fixture.drivers.iter().all(|driver| driver.permit().is_some())
    });
    for (id, driver) in (1..).zip(&fixture.drivers) {
        let limits = driver.run_until();
        assert!(
            matches!(limits[..], [(lease, until_ms)] if lease.index == id && until_ms > 60_000),
            "{limits:?}"
        );
    }

    let isolated = NodeId(3);
    fixture.cluster.network.partition(isolated);
    // On a heavily loaded machine, other nodes may time out in the same tick.
    let is_unreachable = |action: &(NodeId, HostAction)| matches!(&action.1, HostAction::Verdict(Verdict::Unreachable(nodes)) if nodes.contains(&(isolated, Generation(1))));
    until("the unreachable verdict", || {
        fixture.cluster.find_action(is_unreachable).is_some()
    });
    fixture.cluster.set_status(isolated, 1, NodeStatus::Unreachable);
    fixture.cluster.network.heal(isolated);
    let returns = |action: &(NodeId, HostAction)| action.0 == isolated && matches!(action.1, HostAction::Return { .. });
    until("the return request", || fixture.cluster.find_action(returns).is_some());
    let Some((_, HostAction::Return { generation, nonce })) = fixture.cluster.find_action(returns) else {
        panic!("expected a return request")
    };
    assert!(fixture.drivers[0].admits_return(isolated, generation, nonce));
    assert!(!fixture.drivers[0].admits_return(isolated, generation, Nonce(nonce.0 ^ 1)));
    assert!(
        !fixture.drivers[1].admits_return(isolated, generation, nonce),
        "a follower must not admit a return"
    );

    fixture.cluster.set_status(isolated, 2, NodeStatus::Ready);
    fixture.drivers[2].observe_generation(Generation(2));
    until("a permit of the new generation", || {
        fixture.drivers[2]
            .permit()
            .is_some_and(|permit| permit.generation == Generation(2))
    });
}

#[test]
fn new_leader_is_discovered_and_a_forged_sender_is_rejected() {
    let fixture = fixture();
    until("a permit on every node", || {
        fixture.drivers.iter().all(|driver| driver.permit().is_some())
    });
    *fixture.cluster.leader.lock().unwrap() = Some(NodeId(2));
    let before = fixture.drivers[2].deadline_ms();
    until("renewals by the new leader", || {
        fixture.drivers[2].deadline_ms() > before.map(|before| before + 2_000)
    });

    let request = |node| Renew {
        node,
        incarnation: Incarnation(1),
        generation: Generation(1),
        nonce: Nonce(1),
        in_force: true,
    };
    let send = |to: usize, from: u64, renew: Renew| {
        let frame = wire::encode(&Message::Question(renew));
        let service: Arc<LeaseDriver<TestNode>> = fixture.drivers[to].clone();
        fixture.runtimes[to]
            .handle()
            .block_on(service.call(NodeId(from), frame))
    };
    assert!(send(1, 3, request(NodeId(1))).is_err(), "another node's renewal");
    let response = wire::decode(&send(0, 3, request(NodeId(3))).unwrap()).unwrap();
    let rejection = Refusal::NotLeader {
        leader: Some(NodeId(2)),
    };
    assert_eq!(
        response,
        Message::Reply(Reply::Refused {
            nonce: Nonce(1),
            refusal: rejection
        })
    );
    let service: Arc<LeaseDriver<TestNode>> = fixture.drivers[0].clone();
    assert!(
        fixture.runtimes[0]
            .handle()
            .block_on(service.call(NodeId(3), Bytes::from_static(b"rubbish")))
            .is_err()
    );
}

#[test]
fn registration_counts_as_contact_with_the_old_leader() {
    let (old, new) = (NodeId(1), NodeId(2));
    let fixture = fixture_with_partition(vec![new]);
    until("a contact with the leader", || {
        fixture.drivers[1].last_heard(old).is_some()
    });
    assert_eq!(fixture.drivers[1].deadline_ms(), None);
    until("the leader's permit", || fixture.drivers[0].permit().is_some());
    assert_eq!(
        fixture.drivers[0].last_heard(new),
        None,
        "the leader's own registration is not a contact"
    );
    assert!(fixture.drivers[0].registered_at().is_some());

    *fixture.cluster.leader.lock().unwrap() = Some(new);
    until("the new leader's permit", || fixture.drivers[1].permit().is_some());
    assert!(fixture.drivers[1].last_heard(old).is_some());
}
