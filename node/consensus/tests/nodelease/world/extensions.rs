//! Models the scheduler's `LeaseTimer` and control's `Restarts`, which lengthen and shorten node leases.

use holdfast_consensus::nodelease::Timing;
use holdfast_proto::node_lease::{LeaseTiming, WAN_TTL_MS};

use super::{Packet, TIMING, World};
use crate::machine::{Command, VOTERS};

/// Length of a quiet period, in which a restarting node need not renew. Longer than any node lease, and short enough
/// to expire during a random walk.
pub(crate) const RESTART_GRACE_MS: u64 = 18_000;

/// The shortest safe wait under this model's clock drift.
const SHORTEN_MS: u64 = Timing {
    node_ttl_ms: WAN_TTL_MS,
    ..TIMING
}
.lost_wait_ms();

impl World {
    /// Starts a quiet period (the grace period of a planned restart), and extends the supervisor's deadline if that
    /// commits immediately.
    pub(crate) fn start_quiet(&mut self, node: usize) {
        let (incarnation, until) = (self.nodes[node].incarnation, self.now_ms + RESTART_GRACE_MS);
        if self.nodes[node].client.is_none() || self.nodes[node].requested_quiet == until {
            return;
        }
        self.nodes[node].requested_quiet = until;
        self.propose(node, Command::Quiet(node, incarnation, until), None);
        self.exchange();
        let requested_ms = self.node_ms(node);
        if self.committed.nodes[node].quiet == Some(until) {
            let state = &mut self.nodes[node];
            state.client.as_mut().unwrap().quiet(requested_ms, RESTART_GRACE_MS);
            state.deadline_ms = state.deadline_ms.max(requested_ms + RESTART_GRACE_MS);
            self.count("quiet");
        }
    }

    /// Ends the quiet period in the node's replica, if its lease is valid. A duplicate of the command is held back.
    pub(crate) fn end_restart_grace(&mut self, node: usize) {
        let now_ms = self.node_ms(node);
        let state = &mut self.nodes[node];
        let renewed = state.client.as_mut().filter(|client| client.permit(now_ms).is_some());
        let Some((client, until)) = renewed.zip(state.machine.nodes[node].quiet) else {
            return;
        };
        let deadline_ms = client.end_restart_grace().unwrap();
        if self.model.shorten_first {
            state.deadline_ms = state.deadline_ms.min(deadline_ms);
        }
        let (command, challenge) = (Command::EndQuiet(node, state.incarnation, until), None);
        self.propose(node, command.clone(), challenge);
        self.hold(Packet::Proposal {
            node,
            command,
            challenge,
        });
        self.count("end of quiet");
    }

    /// Each leader takes a step towards the configured timing.
    pub(super) fn step_lease_timing(&mut self) {
        for index in 0..VOTERS {
            let now_ms = self.voter_ms(index);
            let voter = &mut self.voters[index];
            let timing = voter.machine.timing;
            if !voter.leads || voter.applied < voter.term_start {
                continue;
            }
            if voter.timing_seen.0 != (voter.term, timing) {
                voter.timing_seen = ((voter.term, timing), now_ms);
            }
            let waits = self.model.shortening_wait && now_ms < voter.timing_seen.1 + SHORTEN_MS;
            let (next, name) = match (timing, self.wan) {
                (LeaseTiming::Wan, true) | (LeaseTiming::Metro, false) => continue,
                (LeaseTiming::Shortening(_), _) if waits => continue,
                (_, true) => (LeaseTiming::Wan, "lengthened"),
                (LeaseTiming::Wan, false) => (LeaseTiming::Shortening(voter.log.len() as u64), "shortening"),
                (_, false) => (LeaseTiming::Metro, "shortened"),
            };
            let mut pending = voter.log[voter.applied..].iter();
            if !pending.any(|entry| matches!(entry.1, Command::SetTiming(..))) {
                voter.log.push((voter.term, Command::SetTiming(timing, next)));
                self.count(name);
            }
        }
    }
}
