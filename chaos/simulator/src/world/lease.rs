//! Runs the production node lease: a client that renews this node's lease, and a server that is active on the leader.
//!
//! Every renewal granted to another node is reported to the checkers. The bug injected here changes when a leader may
//! grant renewals, not the messages.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_consensus::Propose;
use holdfast_consensus::nodelease::thread::{HostAction, Leadership, LeaseDriverConfig, LeaseHost};
use holdfast_consensus::nodelease::wire::{Message, Reply};
use holdfast_consensus::nodelease::{LeaseClientConfig, LocalView, Timing, thread, wire};
use holdfast_control::node_lease::{NodeLeaseHost, report_timing, watch_leadership};
use holdfast_net::{Class, Refusal, Service};
use holdfast_proto::id::{Incarnation, NodeId};
use holdfast_proto::node::BootProof;
use holdfast_proto::time::Timestamp;
use holdfast_storage::source::ReadState;
use openraft::ReadPolicy;
use tokio::sync::mpsc::UnboundedReceiver;

use super::assembly::{LiveReplica, SimulatedReplica};
use super::clock::SimulatedEntropy;
use super::cluster::Cluster;
use super::judge::Judge;
use crate::check::Observation;
use crate::mutant::Mutant;
use crate::runtime::{self, Simulated};
use crate::workload::setup;

/// Share of runs in which each daemon start picks a random `timing` profile.
const WAN_RUNS_PER_1000: u64 = 200;
/// In those runs, the share of daemon starts that pick `wan`.
const WAN_STARTS_PER_1000: u64 = 350;

pub(super) type Restarts = holdfast_control::restart::Restarts<MutantEnvironment, Simulated>;

/// The production node lease driver on the simulated runtime.
pub type Keeper = thread::LeaseDriver<MutantEnvironment, Simulated>;

/// The node lease's view of its replica, with an optional injected bug.
pub struct MutantEnvironment {
    inner: NodeLeaseHost,
    /// If set, confirms leadership with a quorum but does not wait to apply an entry of the leader's own term.
    unchecked_leader: Option<Arc<SimulatedReplica>>,
}

impl LeaseHost for MutantEnvironment {
    type View = <NodeLeaseHost as LeaseHost>::View;

    fn view(&self) -> Arc<Self::View> {
        self.inner.view()
    }

    fn applied(&self) -> LocalView {
        self.inner.applied()
    }

    fn leadership(&self) -> Leadership {
        self.inner.leadership()
    }

    /// Returns the current cluster time.
    fn stamp(&self) -> Timestamp {
        self.inner.stamp()
    }

    fn confirm(&self) -> BoxFuture<'static, Option<u64>> {
        let Some(replica) = self.unchecked_leader.clone() else {
            return self.inner.confirm();
        };
        Box::pin(async move {
            let round = replica.raft().get_read_linearizer(ReadPolicy::ReadIndex).await;
            round.ok().map(|round| round.read_log_id().index())
        })
    }

    /// Submits an action that the lease driver requests.
    fn duty(&self, action: HostAction) {
        self.inner.duty(action);
    }
}

/// Reports granted renewals to the checkers.
struct ObservedLeaseService {
    inner: Arc<Keeper>,
    judge: Judge,
}

impl Service for ObservedLeaseService {
    fn call(self: Arc<Self>, from: NodeId, request: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        let commit_index = self.judge.applied_index();
        Box::pin(async move {
            let response = self.inner.clone().call(from, request).await?;
            if let Ok(Message::Reply(Reply::Renewed(renewed))) = wire::decode(&response) {
                self.judge.observe(&Observation::Renewed {
                    node: renewed.node,
                    generation: renewed.generation,
                    decided: commit_index,
                });
            }
            Ok(response)
        })
    }
}

/// Sets up the two features that extend a node lease: the timing profile and announced restarts.
pub(super) fn extend(
    cluster: &Cluster,
    index: usize,
    state: &ReadState,
    driver: &Arc<Keeper>,
    propose: &Arc<dyn Propose>,
) -> Arc<Restarts> {
    let machine = &cluster.machines[index];
    let (me, (restart_count, _)) = (machine.id, machine.incarnation_and_boot());
    let incarnation = setup::incarnation(me, restart_count);
    // A mutant's targeted plan relies on the short lease duration.
    if cluster.mutant.is_none() && runtime::stream("distant", &[]).chance(WAN_RUNS_PER_1000) {
        let wan = runtime::stream("timing", &[me.0, restart_count.into()]).chance(WAN_STARTS_PER_1000);
        let report = report_timing::<Simulated>(me, incarnation, wan, state.clone(), propose.clone());
        runtime::spawn_on(machine.host, report);
    }
    Arc::new(Restarts {
        me,
        incarnation,
        state: state.clone(),
        clock: Arc::new(machine.clock.clone()),
        driver: Arc::downgrade(driver),
        propose: Arc::downgrade(propose),
        progress: Default::default(),
    })
}

/// Starts the node lease client and server.
pub fn start(
    cluster: &Cluster,
    index: usize,
    live: &LiveReplica,
    (incarnation, boot): (Incarnation, BootProof),
    state: &ReadState,
) -> (Arc<Keeper>, UnboundedReceiver<HostAction>) {
    let machine = &cluster.machines[index];
    let (node, host, (restart_count, _)) = (machine.id, machine.host, machine.incarnation_and_boot());
    let (inner, actions) = NodeLeaseHost::of(node, &live.replica, state.clone());
    let unchecked_leader = (cluster.mutant == Some(Mutant::RenewalBeforeOwnTerm)).then(|| live.replica.clone());
    let environment = MutantEnvironment {
        inner,
        unchecked_leader,
    };
    let last_boot = state().nodes.get(&node).and_then(|node| node.boot);
    let rng = |name| runtime::stream(name, &[node.0, restart_count.into()]);
    let config = LeaseDriverConfig {
        // The timing profile for voters in one metro area.
        timing: Timing::METRO,
        asker: LeaseClientConfig {
            node,
            incarnation,
            nonce_seed: rng("nonces").next(),
            rebooted: last_boot.is_some_and(|last| last.boot != boot.boot),
        },
        surroundings: Arc::new(environment),
        transport: Arc::new(cluster.network.transport(host)),
        clock: Arc::new(machine.clock.clone()),
        entropy: Arc::new(SimulatedEntropy::new(rng("entropy"))),
    };
    let (driver, task) = Keeper::with_rules(config, Mutant::rules(cluster.mutant));
    let service = ObservedLeaseService {
        inner: driver.clone(),
        judge: cluster.judge.clone(),
    };
    cluster.network.serve(host, Class::Lease, Arc::new(service));
    runtime::spawn_on(host, live.replica.gather_reports(state.clone()));
    // A weak reference avoids a cycle, since `driver` holds the replica.
    let weak_driver = Arc::downgrade(&driver);
    live.replica
        .set_gate(Arc::new(move |envelope| match weak_driver.upgrade() {
            Some(driver) => driver.admits(&envelope.command),
            None => Err("the node stops".to_owned()),
        }));
    runtime::spawn_on(host, task);
    runtime::spawn_on(host, watch_leadership(Arc::downgrade(&driver), live.replica.clone()));
    (driver, actions)
}

released_names!(world::lease);
