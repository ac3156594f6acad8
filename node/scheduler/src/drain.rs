//! Evicts leases from draining nodes, and finishes each drain once its node is empty.
//!
//! A lease that has a checkpoint or has not started moves as soon as it fits elsewhere. Other leases run until the
//! drain's deadline. A lease stops before it restarts, so it never needs two sets of devices. A node is empty only when
//! its workloads are confirmed stopped.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::command::Command;
use holdfast_proto::fleet::StepPhase;
use holdfast_proto::id::{LeaseId, NodeId};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;

use crate::cluster_view::ClusterView;
use crate::limits::Limits;
use crate::plan::find;
use crate::{REPROPOSE_MS, calendar, cpu_only, request};

/// Minimum interval between searches for new placements, each of which builds a full cluster view.
const CHECK_INTERVAL_MS: u64 = 1_000;
/// Maximum evictions per step.
const EVICTED_MAX: usize = 64;

/// The leader's progress on drains.
#[derive(Debug, Default)]
pub(crate) struct Drains {
    /// When each in-flight command was proposed, by node and, for evictions, by lease.
    in_flight: BTreeMap<(NodeId, Option<LeaseId>), u64>,
    checked_ms: Option<u64>,
    /// When each node was last found to hold data that no other node in service has. The check reads every shard, so it
    /// does not run at every step.
    copying: BTreeMap<NodeId, u64>,
    /// Nodes whose `FinishDrain` was deferred by `hold`.
    deferred: BTreeSet<NodeId>,
}

/// When a lease leaves a draining node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EvictionTiming {
    /// It is already ending or migrating; the drain waits for it to stop.
    Stops,
    /// It moves once it fits elsewhere, or at the deadline.
    WhenPlaced,
    /// It runs until it ends or the deadline passes.
    AtDeadline,
}

/// Classifies a lease by its state, regardless of whether the deadline has passed.
#[must_use]
pub fn eviction_timing(lease: &Lease) -> EvictionTiming {
    // `given_up` means that the placement was abandoned, as after a preemption, and never starts again.
    let is_abandoned = lease.placement.as_ref().is_none_or(|placement| placement.given_up);
    match lease.status {
        _ if is_abandoned => EvictionTiming::Stops,
        LeaseStatus::Placed | LeaseStatus::Starting => EvictionTiming::WhenPlaced,
        LeaseStatus::Active | LeaseStatus::Frozen if !lease.checkpoints.is_empty() => EvictionTiming::WhenPlaced,
        LeaseStatus::Active | LeaseStatus::Frozen => EvictionTiming::AtDeadline,
        LeaseStatus::Pending | LeaseStatus::Migrating | LeaseStatus::Ending(_) | LeaseStatus::Ended(_) => {
            EvictionTiming::Stops
        }
    }
}

impl Drains {
    /// Returns the evictions and drain completions that are due.
    pub(crate) fn step(&mut self, now_ms: u64, stamp: Timestamp, state: &State) -> Vec<Command> {
        self.in_flight.retain(|_, at| now_ms < *at + REPROPOSE_MS);
        self.copying.retain(|_, at| now_ms < *at + CHECK_INTERVAL_MS);
        let mut commands = Vec::new();
        if state.drains.is_empty() {
            return commands;
        }
        let check_due = self.checked_ms.is_none_or(|at| now_ms >= at + CHECK_INTERVAL_MS);
        let (mut cached_view, mut cpu_allocations) = (None, Vec::new());
        for (node, drain) in state.drains.iter().filter(|(_, drain)| drain.drained.is_none()) {
            let leases = state.leases_on(*node);
            if leases.is_empty() && !self.copying.contains_key(node) {
                if awaits_replicas(state, *node, stamp >= drain.until) {
                    self.copying.insert(*node, now_ms);
                } else if self.mark_in_flight(*node, None, now_ms) {
                    commands.push(Command::FinishDrain { node: *node });
                }
            }
            for lease in leases.iter().filter_map(|lease| state.leases.get(lease)) {
                let evict = match eviction_timing(lease) {
                    EvictionTiming::Stops => false,
                    _ if stamp >= drain.until => true,
                    EvictionTiming::WhenPlaced if check_due && lease.requested.request.is_cpu_only() => {
                        self.checked_ms = Some(now_ms);
                        let (demand, planned) = (request::of(state, lease), Vec::from_iter(&cpu_allocations));
                        let found = cpu_only::place(state, lease, &demand, &planned, stamp);
                        found.map(|found| cpu_allocations.extend(found)).is_ok()
                    }
                    EvictionTiming::WhenPlaced if check_due => {
                        self.checked_ms = Some(now_ms);
                        hold_replacement(
                            state,
                            cached_view.get_or_insert_with(|| calendar::unreserved(state, stamp)),
                            lease,
                        )
                    }
                    EvictionTiming::WhenPlaced | EvictionTiming::AtDeadline => false,
                };
                if evict && commands.len() < EVICTED_MAX && self.mark_in_flight(*node, Some(lease.id()), now_ms) {
                    commands.push(Command::EvictLease {
                        lease: lease.id(),
                        epoch: lease.epoch,
                        node: *node,
                    });
                }
            }
        }
        commands
    }

    /// Defers `FinishDrain` for each node where `waits` is true, by removing it from `commands`. Returns whether any
    /// deferred command remains for a later step.
    pub(crate) fn hold(&mut self, commands: &mut Vec<Command>, waits: &dyn Fn(NodeId) -> bool) -> bool {
        let mut previously_deferred = std::mem::take(&mut self.deferred);
        commands.retain(|command| {
            let Command::FinishDrain { node } = command else {
                return true;
            };
            previously_deferred.remove(node);
            self.deferred.extend(waits(*node).then_some(*node));
            !self.deferred.contains(node)
        });
        for node in &previously_deferred {
            if waits(*node) {
                self.deferred.insert(*node);
            } else {
                // The deferred command was never proposed, so the next step need not wait for its retry timeout.
                self.in_flight.remove(&(*node, None));
            }
        }
        !previously_deferred.is_empty() || !self.deferred.is_empty()
    }

    /// Records a command as proposed. Returns false if it is already in flight.
    fn mark_in_flight(&mut self, node: NodeId, lease: Option<LeaseId>, now_ms: u64) -> bool {
        match self.in_flight.contains_key(&(node, lease)) {
            true => false,
            false => self.in_flight.insert((node, lease), now_ms).is_none(),
        }
    }
}

/// Whether a drain waits for the node's data to be copied.
fn awaits_replicas(state: &State, node: NodeId, is_overdue: bool) -> bool {
    // After rolling maintenance the node rejoins with its data, so full disks elsewhere must not block the drain.
    let mut steps = state.maintenance().into_iter().flat_map(|run| &run.steps);
    if is_overdue && steps.any(|step| step.node == node && step.phase == StepPhase::Draining) {
        return false;
    }
    state.can_hand_over(node) && state.replicas_needed_on(node).next().is_some()
}

/// Whether a lease fits elsewhere. If so, records the placement in the view so that no other lease counts on it.
fn hold_replacement(state: &State, view: &mut ClusterView, lease: &Lease) -> bool {
    if state.claim_of(lease.id()).is_some() {
        // Its reservation is relocated only after the lease has stopped.
        return false;
    }
    let mut demand = request::of(state, lease);
    if Limits::default().narrow(state, lease, &mut demand).is_err() {
        return false;
    }
    let found = find(view, None, &demand);
    if let Some(allocations) = &found {
        view.grant(demand.lease, demand.milli, allocations);
    }
    found.is_some()
}

released_names!(drain);
