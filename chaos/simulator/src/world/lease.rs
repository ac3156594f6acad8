//! The node lease of one life, as `boot` starts it: it asks for its node, and answers others while its replica leads.
//!
//! The judge hears of every renewal that a leader gives to another node. The one rule: what is planted here is a bug in
//! who may answer, and nothing in what is asked or answered.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_consensus::Propose;
use holdfast_consensus::nodelease::thread::{Duty, KeeperSetup, Leadership, Surroundings};
use holdfast_consensus::nodelease::wire::{Message, Reply};
use holdfast_consensus::nodelease::{Applied, AskerSetup, Timing, thread, wire};
use holdfast_control::node_lease::{NodeSurroundings, report_timing, tell_leaders};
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

/// Worlds in which each start of a daemon draws its `timing`, and the starts that draw "wan".
const WAN_WORLDS_PER_1000: u64 = 200;
const WAN_STARTS_PER_1000: u64 = 350;

pub(super) type Restarts = holdfast_control::restart::Restarts<Planted, Simulated>;

/// The product's, in a world.
pub type Keeper = thread::Keeper<Planted, Simulated>;

/// What the node lease looks at, with a bug or none.
pub struct Planted {
    product: NodeSurroundings,
    /// Asks a quorum itself, and does not look whether its replica has caught up with its leadership.
    hasty: Option<Arc<SimulatedReplica>>,
}

impl Surroundings for Planted {
    type View = <NodeSurroundings as Surroundings>::View;

    fn view(&self) -> Arc<Self::View> {
        self.product.view()
    }

    fn applied(&self) -> Applied {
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

    fn duty(&self, duty: Duty) {
        self.product.duty(duty);
    }
}

/// Tells the judge which renewals are given.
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

/// Starts what lengthens the node lease: the configured timing, and announced restarts.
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
    // A mutant's trap counts on the short lease.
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
        keeper: Arc::downgrade(keeper),
        propose: Arc::downgrade(propose),
        progress: Default::default(),
    })
}

/// Starts the node lease: it asks for this node, and answers others when its replica leads.
pub fn keep(
    cluster: &Cluster,
    place: usize,
    live: &Live,
    (incarnation, boot): (Incarnation, BootProof),
    state: &ReadState,
) -> (Arc<Keeper>, UnboundedReceiver<Duty>) {
    let machine = &cluster.machines[place];
    let (node, host, (life, _)) = (machine.id, machine.host, machine.life());
    let (product, duties) = NodeSurroundings::of(node, &live.replica, state.clone());
    let hasty = (cluster.mutant == Some(Mutant::RenewalBeforeOwnTerm)).then(|| live.replica.clone());
    let surroundings = Planted { product, hasty };
    let last_boot = state().nodes.get(&node).and_then(|node| node.boot);
    let draws = |name| runtime::stream(name, &[node.0, life.into()]);
    let keeper = KeeperSetup {
        timing: Timing::METRO,
        asker: AskerSetup {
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
    // Weak, for the keeper holds the replica.
    let gate = Arc::downgrade(&keeper);
    live.replica.set_gate(Arc::new(move |envelope| match gate.upgrade() {
        Some(keeper) => keeper.admits(&envelope.command),
        None => Err("the node stops".to_owned()),
    }));
    runtime::spawn_on(host, task);
    runtime::spawn_on(host, tell_leaders(Arc::downgrade(&keeper), live.replica.clone()));
    (keeper, duties)
}
