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

use super::assembly::{Live, SimulatedReplica};
use super::clock::SimulatedEntropy;
use super::cluster::Cluster;
use super::judge::Judge;
use crate::check::Observation;
use crate::mutant::Mutant;
use crate::runtime::{self, Simulated};
use crate::workload::setup;

/// Share of runs in which each daemon start picks a random `timing` profile.
const WAN_WORLDS_PER_1000: u64 = 200;
const WAN_STARTS_PER_1000: u64 = 350;

pub(super) type Restarts = holdfast_control::restart::Restarts<Planted, Simulated>;

/// The production node lease driver on the simulated runtime.
pub type Keeper = thread::LeaseDriver<Planted, Simulated>;

/// The node lease's view of its replica, with an optional injected bug.
pub struct Planted {
    product: NodeLeaseHost,
    /// If set, confirms leadership with a quorum but does not wait to apply an entry of the leader's own term.
    hasty: Option<Arc<SimulatedReplica>>,
}

impl LeaseHost for Planted {
    type View = <NodeLeaseHost as LeaseHost>::View;

    fn view(&self) -> Arc<Self::View> {
        self.product.view()
    }

    fn applied(&self) -> LocalView {
        self.product.applied()
    }

    fn leadership(&self) -> Leadership {
        self.product.leadership()
    }

    fn stamp(&self) -> Timestamp {
        self.product.stamp()
    }

    fn confirm(&self) -> BoxFuture<'static, Option<u64>> {
        let Some(replica) = self.hasty.clone() else {
            return self.product.confirm();
        };
        Box::pin(async move {
            let round = replica.raft().get_read_linearizer(ReadPolicy::ReadIndex).await;
            round.ok().map(|round| round.read_log_id().index())
        })
    }

    fn duty(&self, duty: HostAction) {
        self.product.duty(duty);
    }
}

/// Reports granted renewals to the checkers.
struct Heard {
    inner: Arc<Keeper>,
    judge: Judge,
}

impl Service for Heard {
    fn call(self: Arc<Self>, from: NodeId, request: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        let decided = self.judge.decided();
        Box::pin(async move {
            let answer = self.inner.clone().call(from, request).await?;
            if let Ok(Message::Reply(Reply::Renewed(renewed))) = wire::decode(&answer) {
                self.judge.observe(&Observation::Renewed {
                    node: renewed.node,
                    generation: renewed.generation,
                    decided,
                });
            }
            Ok(answer)
        })
    }
}

/// Sets up the two features that extend a node lease: the timing profile and announced restarts.
pub(super) fn extend(
    cluster: &Cluster,
    place: usize,
    state: &ReadState,
    keeper: &Arc<Keeper>,
    propose: &Arc<dyn Propose>,
) -> Arc<Restarts> {
    let machine = &cluster.machines[place];
    let (me, (life, _)) = (machine.id, machine.life());
    let incarnation = setup::incarnation(me, life);
    // A mutant's targeted plan relies on the short lease duration.
    if cluster.mutant.is_none() && runtime::stream("distant", &[]).chance(WAN_WORLDS_PER_1000) {
        let wan = runtime::stream("timing", &[me.0, life.into()]).chance(WAN_STARTS_PER_1000);
        let report = report_timing::<Simulated>(me, incarnation, wan, state.clone(), propose.clone());
        runtime::spawn_on(machine.host, report);
    }
    Arc::new(Restarts {
        me,
        incarnation,
        state: state.clone(),
        clock: Arc::new(machine.clock.clone()),
        driver: Arc::downgrade(keeper),
        propose: Arc::downgrade(propose),
        progress: Default::default(),
    })
}

/// Starts the node lease client and server.
pub fn keep(
    cluster: &Cluster,
    place: usize,
    live: &Live,
    (incarnation, boot): (Incarnation, BootProof),
    state: &ReadState,
) -> (Arc<Keeper>, UnboundedReceiver<HostAction>) {
    let machine = &cluster.machines[place];
    let (node, host, (life, _)) = (machine.id, machine.host, machine.life());
    let (product, duties) = NodeLeaseHost::of(node, &live.replica, state.clone());
    let hasty = (cluster.mutant == Some(Mutant::RenewalBeforeOwnTerm)).then(|| live.replica.clone());
    let surroundings = Planted { product, hasty };
    let last_boot = state().nodes.get(&node).and_then(|node| node.boot);
    let draws = |name| runtime::stream(name, &[node.0, life.into()]);
    let keeper = LeaseDriverConfig {
        timing: Timing::METRO,
        asker: LeaseClientConfig {
            node,
            incarnation,
            nonce_seed: draws("nonces").next(),
            rebooted: last_boot.is_some_and(|last| last.boot != boot.boot),
        },
        surroundings: Arc::new(surroundings),
        transport: Arc::new(cluster.network.transport(host)),
        clock: Arc::new(machine.clock.clone()),
        entropy: Arc::new(SimulatedEntropy::new(draws("entropy"))),
    };
    let (keeper, task) = Keeper::with_rules(keeper, Mutant::rules(cluster.mutant));
    let heard = Heard {
        inner: keeper.clone(),
        judge: cluster.judge.clone(),
    };
    cluster.network.serve(host, Class::Lease, Arc::new(heard));
    runtime::spawn_on(host, live.replica.gather_reports(state.clone()));
    // A weak reference avoids a cycle, since `keeper` holds the replica.
    let gate = Arc::downgrade(&keeper);
    live.replica.set_gate(Arc::new(move |envelope| match gate.upgrade() {
        Some(keeper) => keeper.admits(&envelope.command),
        None => Err("the node stops".to_owned()),
    }));
    runtime::spawn_on(host, task);
    runtime::spawn_on(host, watch_leadership(Arc::downgrade(&keeper), live.replica.clone()));
    (keeper, duties)
}
