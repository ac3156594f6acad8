//! Reserves standby capacity for a lease that is waiting for an unreachable node.
//!
//! The standby is tracked as an in-flight placement but never proposed, so other plans avoid its GPUs. Like a proposal,
//! it expires and is planned again, which detects a failed standby node. Only the node list goes into the Raft log:
//! those nodes prefetch the lease's data, and later plans prefer them, even under a new leader.

use std::sync::Arc;

use holdfast_proto::command::Command;
use holdfast_proto::failover::STANDBY;
use holdfast_proto::lease::{EndReason, Plan};
use holdfast_proto::setting::Setting;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;

use crate::Scheduler;
use crate::pass::{Outcome, Pass};
use crate::reason::Reason;

/// Moves leases with standby nodes to the head of the queue, so that no other lease takes them between two plans.
pub(crate) fn standby_first<'a>(state: &State, mut queue: Vec<&'a Arc<Lease>>) -> Vec<&'a Arc<Lease>> {
    queue.sort_by_key(|lease| state.standby_of(lease).is_empty());
    queue
}

/// Returns the reason for a lease that waits for a lost node.
pub(crate) fn reason(state: &State, lease: &Lease, now: Timestamp) -> Option<Reason> {
    let (until, node) = state.failover_wait(lease, now)?;
    let (label, until) = (
        &state.nodes.get(&node)?.spec.label,
        Timestamp(until.0 - until.0 % 1_000),
    );
    let action = state.stops_with_node(lease).map_or("failing over", |_| "stopping");
    let text = format!("{label} is unreachable; {action} at {until} unless it returns");
    Some(Reason::everywhere(text))
}

impl Scheduler {
    /// Returns whether a lease is waiting for a lost node or stops with it, and reserves standby capacity once failover
    /// is near. Never preempts.
    pub(crate) fn stand_by(
        &mut self,
        now_ms: u64,
        stamp: Timestamp,
        state: &State,
        pass: &mut Pass,
        lease: &Lease,
    ) -> bool {
        let stops = state.stops_with_node(lease).is_some();
        let Some((until, _)) = state.failover_wait(lease, stamp) else {
            return stops;
        };
        let left = until.since(stamp);
        self.replan_at(now_ms + left.0);
        // A hold cannot be preempted, so it would give a spot lease more protection than running does.
        if stops || lease.precedence().plan == Plan::Spot {
            return true;
        }
        if left > STANDBY {
            self.replan_at(now_ms + left.0 - STANDBY.0);
        } else if let Outcome::Placed(allocations) = self.plan(pass, state, lease, stamp) {
            self.commit(now_ms, pass, state, lease, allocations);
            self.placing
                .entry(lease.id())
                .and_modify(|proposal| proposal.is_standby = true);
        }
        true
    }

    /// Proposes changes to each waiting lease's reason and standby nodes, and the stop of a workspace whose wait is over.
    pub(crate) fn report_waits(&self, stamp: Timestamp, state: &State, waiting: &[&Arc<Lease>]) -> Vec<Command> {
        let mut commands = Vec::new();
        for lease in waiting {
            if state.stops_with_node(lease).is_some() && state.failover_wait(lease, stamp).is_none() {
                commands.push(Command::EndLease {
                    lease: lease.id(),
                    reason: EndReason::Released,
                    renewal: lease.renewal,
                });
                continue;
            }
            let (id, reason) = (lease.id(), reason(state, lease, stamp).map(|reason| reason.to_string()));
            if let Some(reason) = reason.filter(|reason| lease.reason.as_ref() != Some(reason)) {
                commands.push(Command::DeferPlacement { lease: id, reason });
            }
            let nodes = match self.placing.get(&id) {
                Some(proposal) if proposal.is_standby => proposal.nodes().collect(),
                Some(_) => continue,
                None => Vec::new(),
            };
            if nodes != state.standby_of(lease) {
                let setting = Box::new(Setting::Standby(id, lease.epoch, nodes));
                commands.push(Command::Set { setting });
            }
        }
        commands
    }
}
