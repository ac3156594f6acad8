//! Node lease scale test: leader changes must not disturb a large number of healthy nodes.
//!
//! Voters are production replicas, so elections and quorum rounds take realistic time. Lease clients and servers are
//! production code too; only the thread that carries their messages is simulated. The test counts expired node leases,
//! which freeze workloads, and nodes declared unreachable, which may cause failover. Every node is healthy and
//! connected, so either is a control plane failure.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_consensus::nodelease::client::{LeaseClient, LeaseClientConfig, LocalView, NodeRegistration};
use holdfast_consensus::nodelease::server::{ClusterView, NodeView};
use holdfast_consensus::nodelease::thread::{HostAction, Leadership, LeaseDriver, LeaseDriverConfig, LeaseHost};
use holdfast_consensus::nodelease::wire::{Message, Renew, Reply};
use holdfast_consensus::nodelease::{Timing, Verdict, client, wire};
use holdfast_control::node_lease::{NodeLeaseHost, watch_leadership};
use holdfast_net::{Class, Transport};
use holdfast_proto::id::{Generation, Incarnation, LeaseId, NodeId};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::time::Timestamp;
use serde::Serialize;
use tokio::sync::mpsc;

use crate::runtime::{self, Host, Simulated};
use crate::world::assembly::LiveReplica;
use crate::world::clock::SimulatedEntropy;
use crate::world::cluster::Cluster;
use crate::world::judge::Judge;

/// First ID of the renewing nodes. Voters are numbered from 1.
const FIRST_NODE: u64 = 10_000;

/// Timeout of a renewal request, as in production.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a killed leader stays down.
const DOWN_MS: u64 = 1_000;

/// Time between leader kills: long enough for a failure to renew to show.
const KILL_INTERVAL: Duration = Duration::from_secs(6);

/// The result of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Outcome {
    /// Healthy nodes.
    pub nodes: u64,
    /// Leader changes.
    pub leader_changes: u64,
    /// Node lease expiries.
    pub frozen: u64,
    /// Nodes declared unreachable.
    pub unreachable: u64,
    /// Nodes declared lost, whose leases would have failed over.
    pub moved: u64,
    /// Renewal requests sent.
    pub questions: u64,
    /// Renewals received.
    pub renewals: u64,
    /// Minimum time remaining on any node lease at renewal.
    pub margin_ms_min: u64,
    /// Virtual time.
    pub simulated_ms: u64,
    /// Trace hash.
    pub trace: String,
}

/// State shared by all tasks of the scenario.
struct Shared {
    /// Copy-on-write, because reads far outnumber changes.
    nodes: Mutex<Arc<BTreeMap<NodeId, NodeView>>>,
    outcome: Mutex<Outcome>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    fn count(&self, change: impl FnOnce(&mut Outcome)) {
        change(&mut lock(&self.outcome));
    }

    /// Applies a leader's node status proposal as if it had committed.
    fn accept(&self, verdict: &Verdict) {
        let (generations, status) = match verdict {
            Verdict::Unreachable(generations) => (generations, NodeStatus::Unreachable),
            Verdict::Lost(generations) => (generations, NodeStatus::Lost),
        };
        for (node, generation) in generations {
            let mut nodes = lock(&self.nodes);
            let Some(view) = Arc::make_mut(&mut *nodes)
                .get_mut(node)
                .filter(|view| view.generation == *generation)
            else {
                continue;
            };
            if view.status != status {
                view.status = status;
                self.count(|outcome| match status {
                    NodeStatus::Lost => outcome.moved += 1,
                    _ => outcome.unreachable += 1,
                });
            }
        }
    }
}

/// A production voter whose node table is replaced by the scenario's.
struct Voter {
    inner: NodeLeaseHost,
    shared: Arc<Shared>,
}

impl LeaseHost for Voter {
    type View = NodeTable;

    fn view(&self) -> Arc<NodeTable> {
        Arc::new(NodeTable(lock(&self.shared.nodes).clone()))
    }

    fn applied(&self) -> LocalView {
        LocalView::default()
    }

    fn leadership(&self) -> Leadership {
        self.inner.leadership()
    }

    /// Returns the current cluster time.
    fn stamp(&self) -> Timestamp {
        self.inner.stamp()
    }

    fn confirm(&self) -> BoxFuture<'static, Option<u64>> {
        self.inner.confirm()
    }

    /// Handles an action of the lease driver. Only node status proposals (`Verdict`) matter here.
    fn duty(&self, action: HostAction) {
        if let HostAction::Verdict(verdict) = action {
            self.shared.accept(&verdict);
        }
    }
}

/// Starts the lease server on a newly started voter.
fn start_lease_server(shared: &Arc<Shared>, cluster: &Cluster, index: usize, live: &LiveReplica) {
    let machine = &cluster.machines[index];
    let (node, host, (restart_count, _)) = (machine.id, machine.host, machine.incarnation_and_boot());
    let source = live.source.clone();
    let (inner, _) = NodeLeaseHost::of(node, &live.replica, Arc::new(move || source.state()));
    let rng = runtime::stream("voter", &[node.0, restart_count.into()]);
    let (driver, task): (Arc<LeaseDriver<Voter, Simulated>>, _) = LeaseDriver::new(LeaseDriverConfig {
        // The timing profile for voters in one metro area.
        timing: Timing::METRO,
        asker: LeaseClientConfig {
            node,
            incarnation: incarnation(node),
            nonce_seed: 0,
            rebooted: false,
        },
        surroundings: Arc::new(Voter {
            inner,
            shared: shared.clone(),
        }),
        transport: Arc::new(cluster.network.transport(host)),
        clock: Arc::new(machine.clock.clone()),
        entropy: Arc::new(SimulatedEntropy::new(rng)),
    });
    cluster.network.serve(host, Class::Lease, driver.clone());
    runtime::spawn_on(host, task);
    runtime::spawn_on(host, watch_leadership(Arc::downgrade(&driver), live.replica.clone()));
}

/// The part of the replicated state that the lease server reads.
struct NodeTable(Arc<BTreeMap<NodeId, NodeView>>);

impl ClusterView for NodeTable {
    fn for_each_node(&self, visit: &mut dyn FnMut(NodeView)) {
        self.0.values().for_each(|view| visit(*view));
    }

    fn node(&self, node: NodeId) -> Option<NodeView> {
        self.0.get(&node).copied()
    }

    fn for_each_limit(&self, _: NodeId, _: &mut dyn FnMut(LeaseId, Timestamp)) {}
}

fn incarnation(node: NodeId) -> Incarnation {
    Incarnation(node.0 | (1 << 63))
}

/// Runs `nodes` healthy nodes and kills the leader `changes` times.
pub fn run(seed: u64, nodes: u64, changes: u64) -> Outcome {
    let shared = Arc::new(Shared {
        nodes: Mutex::default(),
        outcome: Mutex::new(Outcome {
            margin_ms_min: u64::MAX,
            ..Outcome::default()
        }),
    });
    let judge = Judge::default();
    let world = run_scenario(shared.clone(), judge.clone(), nodes, changes);
    let ((), finished) = Simulated::seeded(seed).simulate(world);
    let mut outcome = lock(&shared.outcome).clone();
    outcome.nodes = nodes;
    if outcome.margin_ms_min == u64::MAX {
        // No node lease was renewed.
        outcome.margin_ms_min = 0;
    }
    outcome.leader_changes = judge.counts().leader_changes;
    outcome.simulated_ms = u64::try_from(finished.elapsed.as_millis()).unwrap_or(u64::MAX);
    outcome.trace = format!("{:016x}", finished.trace.hash());
    outcome
}

async fn run_scenario(shared: Arc<Shared>, judge: Judge, nodes: u64, changes: u64) {
    let voters = shared.clone();
    let on_start = move |cluster: &Cluster, index: usize, live: &LiveReplica| {
        start_lease_server(&voters, cluster, index, live);
        None
    };
    let cluster = Cluster::with_start_hook(3, 0, judge, None, Arc::new(on_start));
    crate::world::bootstrap(&cluster, false).await;
    let mut rng = runtime::stream("nodes", &[]);
    for number in 0..nodes {
        let node = NodeId(FIRST_NODE + number);
        let view = NodeView {
            node,
            incarnation: Some(incarnation(node)),
            generation: Generation(1),
            status: NodeStatus::Ready,
            // No announced restart.
            quiet: None,
        };
        Arc::make_mut(&mut *lock(&shared.nodes)).insert(node, view);
        // Within the clock drift bound of ±1 %.
        runtime::set_rate(Host(node.0), rng.between(990_000, 1_010_000));
        let initial_delay = Duration::from_millis(rng.below(Timing::METRO.renew_every_ms));
        runtime::spawn_on(
            Host(node.0),
            run_lease_client(shared.clone(), cluster.clone(), node, initial_delay),
        );
    }
    runtime::sleep(KILL_INTERVAL).await;
    for _ in 0..changes {
        while cluster.leader().is_none() {
            runtime::sleep(Duration::from_millis(10)).await;
        }
        if let Some(index) = cluster.leader() {
            cluster.crash(index, false, DOWN_MS);
        }
        runtime::sleep(KILL_INTERVAL).await;
    }
}

fn boot_ms() -> u64 {
    runtime::local_now().since_boot_ns() / 1_000_000
}

/// Runs one node's lease client, after an initial delay.
async fn run_lease_client(shared: Arc<Shared>, cluster: Cluster, node: NodeId, initial_delay: Duration) {
    runtime::sleep(initial_delay).await;
    let setup = LeaseClientConfig {
        node,
        incarnation: incarnation(node),
        nonce_seed: node.0 << 20,
        rebooted: false,
    };
    let mut lease_client = LeaseClient::new(Timing::METRO, setup, cluster.nodes());
    let (sender, mut replies) = mpsc::unbounded_channel();
    let mut frozen = false;
    loop {
        let now_ms = boot_ms();
        if let Some(deadline_ms) = lease_client.deadline_ms() {
            let passed = now_ms >= deadline_ms;
            if passed && !frozen {
                shared.count(|outcome| outcome.frozen += 1);
            }
            frozen = passed;
        }
        let status = lock(&shared.nodes)
            .get(&node)
            .map(|view| (view.generation, view.status));
        let Some((generation, status)) = status else { return };
        let registration = NodeRegistration {
            incarnation: Some(incarnation(node)),
            generation,
            status,
        };
        lease_client.set_nodes(lock(&shared.nodes).len() as u64);
        let mut outputs = lease_client.applied(LocalView {
            index: u64::MAX,
            standing: Some(registration),
        });
        outputs.extend(lease_client.tick(now_ms));
        send(&shared, &cluster, node, outputs, &sender);
        let wait_ms = lease_client.wake_ms(now_ms).saturating_sub(now_ms).max(1);
        let arrived = runtime::timeout(Duration::from_millis(wait_ms), replies.recv()).await;
        if let Ok(Some((from, reply))) = arrived {
            let before = lease_client.deadline_ms();
            let outputs = lease_client.reply(boot_ms(), from, &reply);
            record_margin(&shared, before, lease_client.deadline_ms());
            send(&shared, &cluster, node, outputs, &sender);
        }
    }
}

fn record_margin(shared: &Shared, before: Option<u64>, after: Option<u64>) {
    if after <= before {
        return;
    }
    let remaining_ms = before.map(|deadline_ms| deadline_ms.saturating_sub(boot_ms()));
    shared.count(|outcome| {
        outcome.renewals += 1;
        if let Some(remaining_ms) = remaining_ms {
            outcome.margin_ms_min = outcome.margin_ms_min.min(remaining_ms);
        }
    });
}

/// Carries `(sender, reply)` pairs to a node's lease client.
type Replies = mpsc::UnboundedSender<(NodeId, Reply)>;

fn send(shared: &Shared, cluster: &Cluster, node: NodeId, outputs: Vec<client::Output>, replies: &Replies) {
    for output in outputs {
        if let client::Output::Send { to, renew } = output {
            shared.count(|outcome| outcome.questions += 1);
            runtime::spawn_on(
                Host(node.0),
                request_renewal(cluster.clone(), node, to, renew, replies.clone()),
            );
        }
    }
}

/// Sends one renewal request (a `Question`) to a voter and forwards the reply.
async fn request_renewal(cluster: Cluster, node: NodeId, to: NodeId, renew: Renew, replies: Replies) {
    let transport = cluster.network.transport(Host(node.0));
    let call = transport.call(to, Class::Lease, wire::encode(&Message::Question(renew)));
    let response = runtime::timeout(REQUEST_TIMEOUT, call).await.ok().and_then(Result::ok);
    if let Some(Ok(Message::Reply(reply))) = response.map(|frame| wire::decode(&frame)) {
        // The lease client may have exited.
        let _ = replies.send((to, reply));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_changes_do_not_disturb_a_thousand_nodes() {
        let outcome = run(1, 1_000, 5);
        assert!(outcome.leader_changes >= 5, "{outcome:?}");
        assert!(outcome.renewals >= 1_000 * 2 * 30, "{outcome:?}");
        assert_eq!(
            (outcome.moved, outcome.unreachable, outcome.frozen),
            (0, 0, 0),
            "{outcome:?}"
        );
    }

    #[test]
    fn outcome_is_deterministic() {
        assert_eq!(run(2, 20, 1), run(2, 20, 1));
    }
}
