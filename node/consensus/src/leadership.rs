//! Leadership state, derived from openraft's metrics.
//!
//! In openraft one leader can succeed another within a term, so always identify a leader by both term and node.

use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::BoxFuture;
use holdfast_proto::id::NodeId;
use holdfast_storage::types::{LeaderId, Types, Vote};
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{AsyncRuntime, RaftMetrics};
use openraft_rt::watch::{Watch, WatchReceiver, WatchSender};

use crate::ReadError;

/// This replica's view of the current leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// The current term. Two leaders may share it, so compare it together with `leader`.
    pub term: u64,
    /// Whether this replica is the leader.
    pub is_self: bool,
    /// Whether this replica is the leader and has applied one of its own entries, and thus all earlier committed
    /// entries.
    pub own_term_applied: bool,
}

impl Leadership {
    /// Derives the leadership state from openraft's metrics.
    pub fn of<RT: AsyncRuntime>(metrics: &RaftMetrics<Types<RT>>) -> Self {
        let leading = leading(metrics);
        Self {
            leader: metrics.current_leader.map(NodeId),
            term: metrics.current_term,
            is_self: leading.is_some(),
            own_term_applied: leading.is_some() && metrics.last_applied.map(|applied| applied.leader_id) == leading,
        }
    }
}

/// Returns this replica's leader ID if it is the leader.
pub fn leading<RT: AsyncRuntime>(metrics: &RaftMetrics<Types<RT>>) -> Option<LeaderId> {
    let own = metrics.state.is_leader() && metrics.vote.committed && metrics.vote.leader_id.node_id == metrics.id;
    own.then_some(metrics.vote.leader_id)
}

/// Changes whenever the leadership does. It includes the vote, which never repeats, so a leadership that changes and
/// changes back between two reads is noticed too.
pub(crate) type LeadershipChanges<RT> = WatchReceiverOf<Types<RT>, Option<(Vote, Leadership)>>;

/// Spawns a task that follows the metrics until openraft stops. They change with every append, as do a follower's server
/// metrics, and every forwarded request waits for a change of leader: only this task should wake that often.
pub(crate) fn watch_leadership<RT: AsyncRuntime>(
    mut metrics: WatchReceiverOf<Types<RT>, RaftMetrics<Types<RT>>>,
) -> LeadershipChanges<RT> {
    let (sender, changes) = RT::Watch::channel(None);
    drop(RT::spawn(async move {
        loop {
            let now = {
                let metrics = metrics.borrow_and_update();
                (metrics.vote, Leadership::of(&metrics))
            };
            sender.send_if_different(Some(now));
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }));
    changes
}

/// Boot-clock time of the last message from the leader. openraft reports the last leader until another is elected,
/// which never happens without a quorum, so this shows how stale that report is.
#[derive(Debug, Default)]
pub struct LeaderContact(AtomicU64);

impl LeaderContact {
    /// Records a message from the leader.
    pub fn beat(&self, boot_ms: u64) {
        // Zero is reserved for "never".
        self.0.store(boot_ms.max(1), Ordering::Relaxed);
    }

    /// Returns the time since the leader's last message, or `None` if there has been none.
    pub fn silent_ms(&self, boot_ms: u64) -> Option<u64> {
        let last = self.0.load(Ordering::Relaxed);
        (last > 0).then(|| boot_ms.saturating_sub(last))
    }
}

/// A leadership that a quorum has confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConfirmedLeadership {
    /// The read index: the commit index when the round began. Apply up to it before acting on the confirmation.
    pub index: u64,
    /// The leadership that was confirmed.
    pub leadership: Leadership,
}

/// Observes and confirms leadership.
pub trait Lead: Send + Sync + 'static {
    /// Returns this replica's current view, which may be stale.
    fn leadership(&self) -> Leadership;

    /// Waits until the leadership differs from `seen`.
    fn changed(&self, seen: Leadership) -> BoxFuture<'_, Leadership>;

    /// Confirms leadership with a quorum round that starts after the call. Fails unless this replica is the leader and
    /// has applied one of its own entries.
    fn confirm(&self) -> BoxFuture<'_, Result<ConfirmedLeadership, ReadError>>;
}

released_names!(leadership);
