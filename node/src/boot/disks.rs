//! Holds a restored cluster's scheduler back until the surviving disks are attached.
//!
//! A lease that started before its disk is attached would write new files, and those take precedence.

use std::time::Duration;

use holdfast_control::context::Shared;
use holdfast_proto::node::NodeStatus;
use holdfast_storage::machine::State;
use tokio::time::{Instant, sleep};

/// How long the next machine is awaited, because some may be gone for good.
const JOIN_TIMEOUT: Duration = Duration::from_secs(300);
/// Time for the last node to offer what its disk has.
const ATTACH_DELAY: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn count_nodes(state: &State) -> usize {
    let registered = state.nodes.values().filter(|node| node.incarnation.is_some());
    registered.filter(|node| node.status != NodeStatus::Removed).count()
}

/// Returns once the cluster has `expected` nodes, or none has joined for a while.
pub(super) async fn await_attached(shared: &Shared, expected: usize) {
    let (mut joined, mut deadline) = (0, Instant::now() + JOIN_TIMEOUT);
    while joined < expected && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        let now = count_nodes(&(shared.state)());
        if now > joined {
            (joined, deadline) = (now, Instant::now() + JOIN_TIMEOUT);
            tracing::warn!(
                "{joined} of the backup's {expected} nodes have joined; leases start when all have, or {JOIN_TIMEOUT:?} after the last"
            );
        }
    }
    sleep(ATTACH_DELAY).await;
}
