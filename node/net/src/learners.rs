//! Tracks which peers are Raft learners. Their connections run on a separate thread, so that they never delay a voter's
//! heartbeat.

use std::collections::BTreeSet;
use std::sync::{OnceLock, PoisonError, RwLock};

use holdfast_proto::id::NodeId;
use tokio::runtime::Handle;

/// The learners and their runtime. It only decides where work runs, so it may be out of date.
#[derive(Debug, Default)]
pub struct Learners {
    nodes: RwLock<BTreeSet<NodeId>>,
    runtime: OnceLock<Handle>,
}

impl Learners {
    /// Sets the runtime, once. Without one, learners are treated like voters.
    pub fn run_on(&self, runtime: &Handle) {
        self.runtime.get_or_init(|| runtime.clone());
    }

    /// Replaces the set. Open connections move with their next packet.
    pub fn set(&self, nodes: BTreeSet<NodeId>) {
        *self.nodes.write().unwrap_or_else(PoisonError::into_inner) = nodes;
    }

    /// Returns the learners' runtime if the node is one.
    pub(crate) fn runtime_of(&self, node: NodeId) -> Option<&Handle> {
        let nodes = || self.nodes.read().unwrap_or_else(PoisonError::into_inner);
        self.runtime.get().filter(|_| nodes().contains(&node))
    }
}
