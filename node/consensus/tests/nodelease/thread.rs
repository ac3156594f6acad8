//! Runs the node lease on its production thread, with three nodes and an in-process transport.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_base::env::{OsClock, OsEntropy};
use holdfast_consensus::nodelease::client::{Applied, AskerSetup, Standing};
use holdfast_consensus::nodelease::thread::{Duty, Keeper, KeeperSetup, Leadership, LeaseRuntime, Surroundings};
use holdfast_consensus::nodelease::{ClusterView, Message, NodeView, Refusal, Renew, Reply, Timing, Verdict, wire};
use holdfast_net::memory::Network;
use holdfast_net::{Class, Service};
use holdfast_proto::id::{Generation, Incarnation, LeaseId, NodeId, Nonce};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::time::Timestamp;

const NODES: u64 = 3;
const PATIENCE: Duration = Duration::from_secs(60);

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
    duties: Mutex<Vec<(NodeId, Duty)>>,
    network: Network,
}

impl Cluster {
    fn set_status(&self, node: NodeId, generation: u64, status: NodeStatus) {
        let mut view = self.view.lock().unwrap();
        let entry = view.0.get_mut(&node).unwrap();
        (entry.generation, entry.status) = (Generation(generation), status);
        *self.index.lock().unwrap() += 1;
    }

    fn saw(&self, wanted: impl Fn(&(NodeId, Duty)) -> bool) -> Option<(NodeId, Duty)> {
        self.duties.lock().unwrap().iter().find(|duty| wanted(duty)).cloned()
    }
}

struct Place {
    node: NodeId,
    cluster: Arc<Cluster>,
}

impl Surroundings for Place {
    type View = View;

    fn view(&self) -> Arc<View> {
        Arc::new(self.cluster.view.lock().unwrap().clone())
    }
    fn applied(&self) -> Applied {
        let node = self.cluster.view.lock().unwrap().node(self.node).unwrap();
        let standing = Standing {
            incarnation: node.incarnation,
            generation: node.generation,
            status: node.status,
        };
        Applied {
            index: *self.cluster.index.lock().unwrap(),
            standing: Some(standing),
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
    fn duty(&self, duty: Duty) {
        self.cluster.duties.lock().unwrap().push((self.node, duty));
    }
}

struct Rig {
    cluster: Arc<Cluster>,
    keepers: Vec<Arc<Keeper<Place>>>,
    // Dropped last.
    runtimes: Vec<LeaseRuntime>,
}

fn rig() -> Rig {
    rig_with_cut(Vec::new())
}

/// The given nodes see the log but cannot renew.
fn rig_with_cut(cut: Vec<NodeId>) -> Rig {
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
        duties: Mutex::new(Vec::new()),
        network: Network::only(Class::Lease),
    });
    for node in cut {
        cluster.network.partition(node);
    }
    let (mut keepers, mut runtimes) = (Vec::new(), Vec::new());
    for id in 1..=NODES {
        let runtime = LeaseRuntime::start().unwrap();
        let (node, cluster) = (NodeId(id), cluster.clone());
        let (keeper, task): (Arc<Keeper<Place>>, _) = Keeper::new(KeeperSetup {
            timing: Timing::METRO,
            asker: AskerSetup {
                node,
                incarnation: Incarnation(1),
                nonce_seed: id << 32,
                rebooted: false,
            },
            surroundings: Arc::new(Place {
                node,
                cluster: cluster.clone(),
            }),
            transport: cluster.network.transport(node),
            clock: Arc::new(OsClock),
            entropy: Arc::new(OsEntropy),
        });
        // The executor may be the first to see the registration.
        assert_eq!(keeper.permit(), None);
        runtime.handle().spawn(task);
        cluster.network.add_service(node, Class::Lease, keeper.clone());
        keepers.push(keeper);
        runtimes.push(runtime);
    }
    Rig {
        cluster,
        keepers,
        runtimes,
    }
}

fn until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn all_nodes_renew_and_a_partitioned_node_returns() {
    let rig = rig();
    until("a permit on every node", || {
        rig.keepers.iter().all(|keeper| keeper.permit().is_some())
    });
    for (id, keeper) in (1..).zip(&rig.keepers) {
        let limits = keeper.run_until();
        assert!(
            matches!(limits[..], [(lease, until_ms)] if lease.index == id && until_ms > 60_000),
            "{limits:?}"
        );
    }

    let lone = NodeId(3);
    rig.cluster.network.partition(lone);
    // On a heavily loaded machine, other nodes may time out in the same tick.
    let given_up = |duty: &(NodeId, Duty)| matches!(&duty.1, Duty::Verdict(Verdict::Unreachable(nodes)) if nodes.contains(&(lone, Generation(1))));
    until("the unreachable verdict", || rig.cluster.saw(given_up).is_some());
    rig.cluster.set_status(lone, 1, NodeStatus::Unreachable);
    rig.cluster.network.heal(lone);
    let returns = |duty: &(NodeId, Duty)| duty.0 == lone && matches!(duty.1, Duty::Return { .. });
    until("the return request", || rig.cluster.saw(returns).is_some());
    let Some((_, Duty::Return { generation, nonce })) = rig.cluster.saw(returns) else {
        panic!("expected a return request")
    };
    assert!(rig.keepers[0].admits_return(lone, generation, nonce));
    assert!(!rig.keepers[0].admits_return(lone, generation, Nonce(nonce.0 ^ 1)));
    assert!(
        !rig.keepers[1].admits_return(lone, generation, nonce),
        "a follower must not admit a return"
    );

    rig.cluster.set_status(lone, 2, NodeStatus::Ready);
    rig.keepers[2].learnt(Generation(2));
    until("a permit of the new generation", || {
        rig.keepers[2]
            .permit()
            .is_some_and(|permit| permit.generation == Generation(2))
    });
}

#[test]
fn new_leader_is_discovered_and_a_forged_sender_is_rejected() {
    let rig = rig();
    until("a permit on every node", || {
        rig.keepers.iter().all(|keeper| keeper.permit().is_some())
    });
    *rig.cluster.leader.lock().unwrap() = Some(NodeId(2));
    let before = rig.keepers[2].deadline_ms();
    until("renewals by the new leader", || {
        rig.keepers[2].deadline_ms() > before.map(|before| before + 2_000)
    });

    let question = |node| Renew {
        node,
        incarnation: Incarnation(1),
        generation: Generation(1),
        nonce: Nonce(1),
        in_force: true,
    };
    let ask = |to: usize, from: u64, renew: Renew| {
        let frame = wire::encode(&Message::Question(renew));
        let service: Arc<Keeper<Place>> = rig.keepers[to].clone();
        rig.runtimes[to].handle().block_on(service.call(NodeId(from), frame))
    };
    assert!(ask(1, 3, question(NodeId(1))).is_err(), "another node's renewal");
    let told = wire::decode(&ask(0, 3, question(NodeId(3))).unwrap()).unwrap();
    let refusal = Refusal::NotLeader {
        leader: Some(NodeId(2)),
    };
    assert_eq!(
        told,
        Message::Reply(Reply::Refused {
            nonce: Nonce(1),
            refusal
        })
    );
    let service: Arc<Keeper<Place>> = rig.keepers[0].clone();
    assert!(
        rig.runtimes[0]
            .handle()
            .block_on(service.call(NodeId(3), Bytes::from_static(b"rubbish")))
            .is_err()
    );
}

#[test]
fn registration_counts_as_contact_with_the_old_leader() {
    let (old, new) = (NodeId(1), NodeId(2));
    let rig = rig_with_cut(vec![new]);
    until("a contact with the leader", || rig.keepers[1].last_heard(old).is_some());
    assert_eq!(rig.keepers[1].deadline_ms(), None);
    until("the leader's permit", || rig.keepers[0].permit().is_some());
    assert_eq!(
        rig.keepers[0].last_heard(new),
        None,
        "the leader's own registration is not a contact"
    );

    *rig.cluster.leader.lock().unwrap() = Some(new);
    until("the new leader's permit", || rig.keepers[1].permit().is_some());
    assert!(rig.keepers[1].last_heard(old).is_some());
}
