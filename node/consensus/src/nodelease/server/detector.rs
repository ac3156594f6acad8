//! The failure detector: decides when a node is unreachable, and when it is lost.

use holdfast_proto::node::NodeStatus;

use super::{ClusterView, LeaseServer, NodeView, Output, REPROPOSE_TICKS, Verdict};
use crate::nodelease::loss_limit;

impl LeaseServer {
    /// Runs the failure detector for one healthy tick.
    pub(super) fn detect_failures(&mut self, now_ms: u64, ready_ms: u64, view: &impl ClusterView) -> Vec<Output> {
        let (mut unreachable, mut lost) = (Vec::new(), Vec::new());
        self.observations.prune_losses(now_ms);
        view.for_each_node(&mut |node| match node.status {
            NodeStatus::Ready if self.check_unreachable(now_ms, ready_ms, node) => {
                unreachable.push((node.node, node.generation))
            }
            NodeStatus::Unreachable if self.check_lost(now_ms, ready_ms, node) => {
                lost.push((node.node, node.generation))
            }
            _ => {}
        });
        if self.rules.loss_cap {
            loss_limit::apply(&self.timing, &self.observations, view, &mut lost);
        }
        for (node, generation) in &lost {
            self.observations.declare_lost((*node, *generation), now_ms);
            self.trackers.entry(*node).or_default().proposed_ticks = Some(0);
        }
        let mut outputs = Vec::new();
        if !unreachable.is_empty() {
            outputs.push(Output::Propose(Verdict::Unreachable(unreachable)));
        }
        if !lost.is_empty() {
            outputs.push(Output::Propose(Verdict::Lost(lost)));
        }
        outputs
    }

    /// Counts a healthy tick against a ready node. Returns true if it should be proposed unreachable, in which case its
    /// generation is revoked.
    fn check_unreachable(&mut self, now_ms: u64, ready_ms: u64, node: NodeView) -> bool {
        // `quiet` is the grace period of a planned restart.
        let is_restarting = self.rules.quiet
            && self
                .observations
                .quiet(node.node)
                .is_some_and(|quiet| now_ms < quiet.grace_end_ms);
        let tracker = self.trackers.entry(node.node).or_default();
        if tracker.generation != node.generation {
            // A new generation resets the failure detector and invalidates older challenges.
            tracker.generation = node.generation;
            tracker.missed_ticks = 0;
            tracker.contact_ms = now_ms;
            tracker.proposed_ticks = None;
            tracker
                .challenges
                .retain(|(generation, _)| *generation >= node.generation);
        }
        if is_restarting {
            tracker.missed_ticks = 0;
            tracker.contact_ms = now_ms;
            return false;
        }
        tracker.missed_ticks = tracker.missed_ticks.saturating_add(1);
        if tracker.revoked == Some(node.generation) {
            return tick_repropose(&mut tracker.proposed_ticks);
        }
        let elapsed_ticks = now_ms.saturating_sub(tracker.contact_ms.max(ready_ms)) / self.timing.tick_ms;
        let missed = if self.rules.good_ticks {
            u64::from(tracker.missed_ticks)
        } else {
            elapsed_ticks
        };
        if missed < u64::from(self.timing.silence_ticks) {
            return false;
        }
        tracker.revoked = Some(node.generation);
        tracker.proposed_ticks = Some(0);
        true
    }

    /// Whether to propose an unreachable node as lost: its renewals have expired and its workloads have had time to
    /// stop, even with maximum clock drift.
    fn check_lost(&mut self, now_ms: u64, ready_ms: u64, node: NodeView) -> bool {
        let observed = self.observations.unreachable_ms(node.node, node.generation);
        let restart_stopped_ms = self.observations.quiet(node.node).map_or(0, |quiet| quiet.stopped_ms);
        let tracker = self.trackers.entry(node.node).or_default();
        // Any renewal from an earlier leader was requested before this one was elected. The wait can therefore start at
        // `ready_ms`, even if `NodeUnreachable` was applied later.
        let inherited_ms = observed.map_or(ready_ms, |observed| observed.min(ready_ms));
        // Without a quorum the node could not return, so that time does not count.
        let resumed_ms = self.leading.as_ref().map_or(0, |leading| leading.resumed_ms);
        let base_ms = tracker.renewed_ms.unwrap_or(inherited_ms).max(resumed_ms);
        // Nor could it return without a leader, so it gets as long as a ready node to discover this one.
        let discovery_ms = ready_ms + u64::from(self.timing.silence_ticks) * self.timing.tick_ms;
        let waited = now_ms
            >= (base_ms + self.timing.lost_wait_ms())
                .max(restart_stopped_ms)
                .max(discovery_ms);
        if self.rules.lost_wait && !waited {
            return false;
        }
        match tracker.proposed_ticks {
            // The counter may be left over from marking it unreachable. The loss itself has not been proposed yet.
            Some(_) if !self.observations.has_lost((node.node, node.generation)) => true,
            _ => tick_repropose(&mut tracker.proposed_ticks),
        }
    }
}

/// Counts a healthy tick since the last proposal, and returns whether to propose again.
fn tick_repropose(proposed_ticks: &mut Option<u32>) -> bool {
    let ticks = proposed_ticks.map_or(REPROPOSE_TICKS, |ticks| ticks + 1);
    let due = ticks >= REPROPOSE_TICKS;
    *proposed_ticks = Some(if due { 0 } else { ticks });
    due
}
