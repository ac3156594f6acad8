//! Billing pauses as of cluster version 19. A pause starts at a node's last response or at an announced restart, and
//! lasts until all ranks have reported. From version 25, one also starts when a new daemon inherits a rank.

use std::collections::BTreeSet;

use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::NodeId;
use holdfast_proto::node_lease::LeaseTiming;
use holdfast_proto::silence::SILENCE_MS_MIN;

use super::{Account, Ledger};

/// The ranks of the current attempt that have not exited, and those of them that have yet to report.
#[derive(Debug, Default)]
pub(super) struct Ranks {
    running: BTreeSet<NodeId>,
    awaiting_report: BTreeSet<NodeId>,
    started: BTreeSet<NodeId>,
    /// Nodes with a new daemon since the attempt was accepted.
    inherited: BTreeSet<NodeId>,
}

/// Returns the node whose restart or unreachability ends with an event.
fn recovered_node(event: &Event) -> Option<NodeId> {
    match event {
        Event::NodeRegistered { node, .. } | Event::NodeReturned { node, .. } => Some(*node),
        _ => event.reconnected(),
    }
}

impl Ledger {
    /// Starts and ends the billing pauses that an event affects.
    pub(super) fn pause(&mut self, record: &EventRecord) {
        match &record.event {
            // `NodeQuieted` announces a daemon restart.
            Event::NodeQuieted { node, .. } => drop(self.restarting.insert(*node)),
            event if let Some(node) = recovered_node(event) => drop(self.restarting.remove(&node)),
            Event::FieldsSet(set) if let Some(timing) = set.fields.lease_timing => self.timing = timing,
            Event::AccountSet { tenant, account } => {
                self.credit_limits
                    .insert(tenant.clone(), account.credit_limit_micros.is_some());
            }
            _ => {}
        }
        let update = |account: &mut Account| {
            let is_limited = self.reports && self.credit_limits.get(&account.tenant) == Some(&true);
            account.overdraft_ms = SILENCE_MS_MIN * u64::from(is_limited);
            account.replay_pause_event(record, &self.restarting, self.reports, self.timing);
            if self.awaits_new_daemons && !account.claims {
                account.await_new_daemons(record);
            }
        };
        match record.event.lease() {
            Some(lease) => self.accounts.get_mut(&lease).into_iter().for_each(update),
            None => self.accounts.values_mut().for_each(update),
        }
    }
}

impl Account {
    /// Pauses billing, or keeps it from starting, while the report on an inherited rank is missing.
    fn await_new_daemons(&mut self, record: &EventRecord) {
        let ranks = &self.ranks;
        let from_ms = match record.event {
            Event::NodeRegistered { node, .. } if ranks.running.contains(&node) => record.at.0,
            Event::LeaseActivated { .. } | Event::LeaseThawed { .. } => record.at.0,
            Event::LeaseRepriced { from, .. } => from.0,
            _ => return,
        };
        let sets = [&ranks.running, &ranks.started, &ranks.awaiting_report];
        if ranks
            .inherited
            .iter()
            .any(|node| sets.iter().all(|set| set.contains(node)))
            && let Some(interval) = &mut self.interval
        {
            interval.paused_since_ms.get_or_insert(from_ms);
        }
    }

    fn replay_pause_event(
        &mut self,
        record: &EventRecord,
        restarting: &BTreeSet<NodeId>,
        nodes_report: bool,
        timing: LeaseTiming,
    ) {
        let (at_ms, ranks) = (record.at.0, &mut self.ranks);
        let is_restarting = !ranks.running.is_disjoint(restarting);
        match record.event {
            Event::AllocationStarted { node, .. } => drop(ranks.started.insert(node)),
            Event::NodeRegistered { node, .. } => drop(ranks.inherited.insert(node)),
            _ => {}
        }
        match (&record.event, &mut self.interval) {
            (Event::StartAccepted { .. }, _) => {
                *ranks = Ranks {
                    running: self.allocations.iter().map(|part| part.node).collect(),
                    ..Ranks::default()
                };
            }
            (Event::AllocationExited { epoch, node, .. }, _) if *epoch == self.epoch => {
                ranks.running.remove(node);
            }
            _ if !nodes_report => {}
            // After a gap in the log, such as a loss of quorum, every rank must report its run time.
            (Event::SilenceEnded { .. }, _) => ranks.awaiting_report.clone_from(&ranks.running),
            (event, interval) if recovered_node(event).is_some_and(|node| ranks.running.contains(&node)) => {
                ranks.awaiting_report.clone_from(&ranks.running);
                interval.iter_mut().for_each(|interval| interval.frozen_ms = None);
            }
            (Event::FieldsSet(set), _)
                if let Some(report) = set
                    .fields
                    .rank_report
                    .as_ref()
                    .filter(|report| report.epoch == self.epoch) =>
            {
                ranks.awaiting_report.remove(&report.node);
                if ranks.awaiting_report.is_empty() && !is_restarting && self.reachable && self.interval.is_some() {
                    self.resume(at_ms, true);
                }
            }
            // The node may have failed at any time since its last contact (`last_heard`).
            (Event::FieldsSet(set), Some(interval)) if let Some(contact) = set.fields.last_heard => {
                let is_own = set.node().is_some_and(|node| ranks.running.contains(&node));
                interval.unnoticed_ms +=
                    record.at.since(contact).0.min(SILENCE_MS_MIN.max(timing.ttl_ms())) * u64::from(is_own);
            }
            (Event::LeaseRepriced { from, .. }, Some(interval)) if is_restarting => {
                interval.paused_since_ms = Some(from.0)
            }
            (_, Some(interval)) if is_restarting => interval.paused_since_ms = interval.paused_since_ms.or(Some(at_ms)),
            _ => {}
        }
    }
}
