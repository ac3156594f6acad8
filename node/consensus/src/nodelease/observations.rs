//! Records when this replica observed node status changes, as leader or follower and across terms.
//!
//! A leader that has never renewed a node's lease uses these times to wait for its expiry. The rate limit on lost nodes
//! also survives leader changes, because every replica observes every loss. A time is recorded when the entry is
//! applied or later, never earlier, so waits can only be too long.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::id::{Generation, NodeId};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::time::Timestamp;

use super::Timing;
use super::server::ClusterView;

/// Window of the rate limit on lost nodes.
const MINUTE_MS: u64 = 60_000;

#[derive(Debug, Default)]
struct NodeObservation {
    /// The generation that was marked unreachable, and when that was observed.
    unreachable: Option<(Generation, u64)>,
    /// The restart grace period: its end in cluster time, which identifies it, and its local deadlines.
    quiet: Option<(Timestamp, RestartDeadlines)>,
    lost: Option<Generation>,
}

/// The deadlines of a quiet time (the grace period for a planned restart), on the local boot clock.
#[derive(Debug, Clone, Copy)]
pub(super) struct RestartDeadlines {
    /// Missed renewals are ignored until this time.
    pub(super) grace_end_ms: u64,
    /// The node is not marked lost before this time.
    pub(super) stopped_ms: u64,
}

impl RestartDeadlines {
    fn end_early((until, deadlines): (Timestamp, Self)) -> (Timestamp, Self) {
        (
            until,
            Self {
                grace_end_ms: 0,
                ..deadlines
            },
        )
    }
}

/// Boot-clock times of the status changes that this replica has applied.
#[derive(Debug, Default)]
pub(super) struct Observations {
    nodes: BTreeMap<NodeId, NodeObservation>,
    /// Generations marked lost by any leader in the last minute, and when this replica observed each.
    losses: BTreeMap<(NodeId, Generation), u64>,
}

impl Observations {
    /// Records the changes in the applied state since the last call.
    pub(super) fn update(&mut self, now_ms: u64, timing: &Timing, view: &impl ClusterView) {
        let mut present = BTreeSet::new();
        let (nodes, losses) = (&mut self.nodes, &mut self.losses);
        view.for_each_node(&mut |node| {
            present.insert(node.node);
            let observed = nodes.entry(node.node).or_default();
            let unreachable = matches!(node.status, NodeStatus::Unreachable | NodeStatus::Lost);
            if unreachable
                && observed
                    .unreachable
                    .is_none_or(|(generation, _)| generation != node.generation)
            {
                observed.unreachable = Some((node.generation, now_ms));
            }
            if node.status == NodeStatus::Lost && observed.lost != Some(node.generation) {
                observed.lost = Some(node.generation);
                losses.insert((node.node, node.generation), now_ms);
            }
            match node.quiet {
                None if observed.quiet.is_some() && view.has_ended_quiet(node.node) => observed.quiet = None,
                // It ended early, so missed renewals count again. The supervisors may still run until its original end,
                // so keep `stopped_ms`.
                None => {
                    observed.quiet = observed
                        .quiet
                        .take()
                        .map(RestartDeadlines::end_early)
                        .filter(|quiet| now_ms < quiet.1.stopped_ms)
                }
                Some(quiet) if observed.quiet.is_none_or(|(until, _)| until != quiet.until) => {
                    let grace_end_ms = now_ms + timing.outlast_ms(quiet.left_ms);
                    let before = observed.quiet.map_or(0, |(_, quiet)| quiet.stopped_ms);
                    let stopped_ms = before.max(now_ms + timing.outlast_ms(quiet.left_ms + timing.stop_bound_ms));
                    observed.quiet = Some((
                        quiet.until,
                        RestartDeadlines {
                            grace_end_ms,
                            stopped_ms,
                        },
                    ));
                }
                Some(_) => {}
            }
            if observed.quiet.is_some() && view.is_back(node.node) {
                observed.quiet = observed.quiet.map(RestartDeadlines::end_early);
            }
        });
        self.nodes.retain(|node, _| present.contains(node));
    }

    /// Whether the node was in the applied state at the last update.
    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
    }

    /// Returns when this replica first saw that generation marked unreachable or lost.
    pub(super) fn unreachable_ms(&self, node: NodeId, generation: Generation) -> Option<u64> {
        let (observed, at) = self.nodes.get(&node)?.unreachable?;
        (observed == generation).then_some(at)
    }

    /// Returns the deadlines of the node's quiet time, if any.
    pub(super) fn quiet(&self, node: NodeId) -> Option<RestartDeadlines> {
        self.nodes.get(&node)?.quiet.map(|(_, deadlines)| deadlines)
    }

    /// Drops the losses that have left the rate limit's window.
    pub(super) fn prune_losses(&mut self, now_ms: u64) {
        self.losses.retain(|_, at| now_ms < *at + MINUTE_MS);
    }

    /// Losses within the window.
    pub(super) fn losses(&self) -> impl Iterator<Item = NodeId> {
        self.losses.keys().map(|(node, _)| *node)
    }

    /// Whether this loss already counts against the rate limit.
    pub(super) fn has_lost(&self, loss: (NodeId, Generation)) -> bool {
        self.losses.contains_key(&loss)
    }

    /// Counts a loss that this leader is about to propose.
    pub(super) fn declare_lost(&mut self, loss: (NodeId, Generation), now_ms: u64) {
        self.losses.entry(loss).or_insert(now_ms);
    }
}
