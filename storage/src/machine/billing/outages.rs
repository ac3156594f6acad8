//! Starts and ends outages. Outages are counted only here, so the list in `holdfast why` adds up to the totals in
//! `holdfast sla`.

use std::sync::Arc;

use holdfast_proto::fields::Entity;
use holdfast_proto::id::LeaseId;
use holdfast_proto::outage::{OUTAGES_MAX, Outage, OutageCause};
use holdfast_proto::time::Timestamp;
use holdfast_proto::version::RESILIENCE;

use crate::machine::state::State;

impl State {
    /// Starts an outage, or moves the start of the current one back. Downtime is counted in the lease's tab (its
    /// running billing state).
    pub(in crate::machine) fn begin_outage(&mut self, id: LeaseId, fault: Timestamp, cause: OutageCause) {
        let tab = self.books.tab(id);
        let lease = self.leases.get(&id).filter(|lease| lease.end_reason().is_none());
        let Some(covered) = lease
            .and_then(|lease| self.covered_from(lease))
            .filter(|_| !tab.excused)
        else {
            return;
        };
        let fault = fault.max(covered).max(tab.up_since);
        // A fault that continues the previous outage does not count as a new one.
        let is_new = tab.down_since.is_none() && fault > tab.up_since;
        let from = tab.down_since.map_or(fault, |since| since.min(fault));
        self.books.change_tab(id, |tab| {
            tab.outages += u32::from(is_new);
            tab.down_since = Some(from);
        });
        self.change_outages(id, |outages| match outages.last_mut() {
            Some(last) if !is_new => (last.from, last.until) = (last.from.min(from), None),
            _ => outages.push(Outage {
                from,
                until: None,
                cause,
            }),
        });
    }

    /// Ends the current outage, if there is one.
    pub(in crate::machine) fn end_outage(&mut self, id: LeaseId, at: Timestamp, month_end: Timestamp) {
        let Some(since) = self.books.tab(id).down_since else {
            return;
        };
        self.books.change_tab(id, |tab| {
            tab.down.0 += at.min(month_end).since(since).0;
            tab.down_later.0 += at.since(since.max(month_end)).0;
            (tab.down_since, tab.up_since) = (None, at);
        });
        self.change_outages(id, |outages| {
            if let Some(last) = outages.last_mut() {
                last.until = Some(at.max(last.from));
            }
        });
    }

    fn change_outages(&mut self, id: LeaseId, change: impl FnOnce(&mut Vec<Outage>)) {
        // Individual outages are recorded only from cluster version (`level`) `RESILIENCE` on.
        if self.cluster.level >= RESILIENCE && self.leases.contains_key(&id) {
            let mut fields = self.lease_fields(id).clone();
            let outages = fields.outages.get_or_insert_default();
            change(outages);
            outages.drain(..outages.len().saturating_sub(OUTAGES_MAX));
            self.fields.insert(Entity::Lease(id), Arc::new(fields));
        }
    }
}
