//! What the control loops of one node share.

use std::sync::Arc;

use holdfast_base::env::{Clock, Entropy};
use holdfast_consensus::Propose;
use holdfast_consensus::nodelease::thread::Keeper;
use holdfast_consensus::replica::Replica;
use holdfast_net::Transport;
use holdfast_proto::host::HostReport;
use holdfast_proto::id::{Incarnation, NodeId};
use holdfast_storage::adapter::Adapter;
use holdfast_storage::source::{CommittedSource, ReadState};
use openraft_rt_tokio::TokioRuntime;
use tokio::sync::watch;

use crate::node_lease::NodeSurroundings;

/// The Raft replica of a production node.
pub type NodeReplica = Replica<TokioRuntime, Adapter<TokioRuntime>>;
/// Its node lease.
pub type NodeKeeper = Keeper<NodeSurroundings>;
/// Its part in announced restarts.
#[doc(hidden)]
pub type NodeRestarts = crate::restart::Restarts<NodeSurroundings, TokioRuntime>;

/// Why the node stops by itself.
#[derive(Debug, Clone)]
pub struct Fatal(pub String);

/// Stops the node from anywhere; the first reason is the one that is told.
#[derive(Debug, Clone)]
pub struct Stopper(Arc<watch::Sender<Option<Fatal>>>);

impl Stopper {
    /// Returns a stopper and the receiver of its reason.
    pub fn channel() -> (Self, watch::Receiver<Option<Fatal>>) {
        let (fatal, stopped) = watch::channel(None);
        (Self(Arc::new(fatal)), stopped)
    }

    /// Says why the node cannot go on.
    pub fn stop(&self, why: impl Into<String>) {
        self.0.send_if_modified(|reason| {
            let is_first = reason.is_none();
            if is_first {
                *reason = Some(Fatal(why.into()));
            }
            is_first
        });
    }
}

/// What the parts of a running node share.
#[derive(Clone)]
pub struct Shared {
    /// This node.
    pub me: NodeId,
    /// This start of its daemon.
    pub incarnation: Incarnation,
    /// Reads the applied state.
    pub state: ReadState,
    /// Notifies of applied entries.
    pub source: Arc<dyn CommittedSource>,
    /// The Raft replica.
    pub replica: Arc<NodeReplica>,
    /// Proposes commands through the leader.
    pub propose: Arc<dyn Propose>,
    /// Reaches the other nodes.
    pub transport: Arc<dyn Transport>,
    /// The boot and wall clocks.
    pub clock: Arc<dyn Clock>,
    /// The random source.
    pub entropy: Arc<dyn Entropy>,
    /// Stops the node on a fatal error.
    pub stopper: Stopper,
    /// Each probe updates its own part; `host::report` replicates the whole.
    pub host: tokio::sync::watch::Sender<HostReport>,
}
