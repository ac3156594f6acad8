//! Handles shared by a node's control loops.

use std::sync::Arc;

use holdfast_base::env::{Clock, Entropy};
use holdfast_consensus::Propose;
use holdfast_consensus::nodelease::thread::LeaseDriver;
use holdfast_consensus::replica::Replica;
use holdfast_net::Transport;
use holdfast_proto::host::HostReport;
use holdfast_proto::id::{Incarnation, NodeId};
use holdfast_storage::adapter::Adapter;
use holdfast_storage::source::{CommittedSource, ReadState};
use openraft_rt_tokio::TokioRuntime;
use tokio::sync::watch;

use crate::node_lease::NodeLeaseHost;

/// The Raft replica of a production node.
pub type NodeReplica = Replica<TokioRuntime, Adapter<TokioRuntime>>;
/// The node lease driver of a production node.
pub type NodeLeaseDriver = LeaseDriver<NodeLeaseHost>;
/// The planned-restart handler of a production node.
#[doc(hidden)]
pub type NodeRestarts = crate::restart::Restarts<NodeLeaseHost, TokioRuntime>;

/// A fatal error that stops the node.
#[derive(Debug, Clone)]
pub struct Fatal(pub String);

/// Stops the node from any task. Only the first reason is reported.
#[derive(Debug, Clone)]
pub struct Stopper(Arc<watch::Sender<Option<Fatal>>>);

impl Stopper {
    /// Returns a stopper and the receiver of its reason.
    pub fn channel() -> (Self, watch::Receiver<Option<Fatal>>) {
        let (fatal, stopped) = watch::channel(None);
        (Self(Arc::new(fatal)), stopped)
    }

    /// Stops the node with a reason.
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

/// Handles shared by the components of a running node.
#[derive(Clone)]
pub struct Shared {
    /// This node.
    pub me: NodeId,
    /// This daemon's incarnation.
    pub incarnation: Incarnation,
    /// Reads the applied state.
    pub state: ReadState,
    /// Notifies of applied entries.
    pub source: Arc<dyn CommittedSource>,
    /// The Raft replica.
    pub replica: Arc<NodeReplica>,
    /// Proposes commands through the leader.
    pub propose: Arc<dyn Propose>,
    /// Sends RPCs to other nodes.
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

released_names!(context);
