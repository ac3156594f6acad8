//! Time that was posted at the end of a month or a reservation, before a failure of its node could have been detected.

use holdfast_proto::billing::ledger::{Entry, Item, Kind};
use holdfast_proto::billing::money::{scale, signed};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{NodeId, ReservationId};
use holdfast_proto::tariff::amount_micros;
use holdfast_proto::time::Timestamp;

use super::runtime::AttemptTab;
use crate::machine::state::{Lease, State};

/// The latest posted time of a reservation's GPUs on one node. Its layout is frozen once released.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(in crate::machine) struct Unconfirmed {
    item: Item,
    micros_per_hour: u64,
    from: Timestamp,
    pub until: Timestamp,
}

impl State {
    /// Notes that a reservation's time is posted up to `until`.
    pub(in crate::machine) fn note_posted(&mut self, id: ReservationId, until: Timestamp) {
        let (Some(reserved), Some(booking), Some(coverage)) = (
            self.reservations.get(&id),
            self.books.bookings.get(&id),
            self.books.coverage.get(&id),
        ) else {
            return;
        };
        let (made, available) = (&reserved.made, self.available_to(reserved));
        for part in &made.allocations {
            let gpus = part.devices.iter().filter(|device| available.contains(device)).count();
            let mut posted = Unconfirmed {
                item: booking.item.clone(),
                micros_per_hour: scale(made.micros_per_hour, gpus as u64, made.request.devices_min.into()),
                from: coverage.unchanged_since(),
                until: until.min(made.window.until),
            };
            // A reservation may end while the time posted at the month's end is still unconfirmed.
            match self.books.unconfirmed.get(&(part.node, id)) {
                Some(_) if gpus == 0 => continue,
                Some(earlier) if posted.micros_per_hour <= earlier.micros_per_hour => posted.from = earlier.from,
                _ => {}
            }
            self.books.unconfirmed.insert((part.node, id), posted);
        }
    }

    /// Returns the credits for a node's posted time after it `failed`.
    pub(in crate::machine) fn posted_after(&self, node: NodeId, failed: Timestamp) -> Vec<Entry> {
        let reservations = self.books.unconfirmed.iter().filter(|((of, _), _)| *of == node);
        let leases = self.leases_on(node).into_iter().filter_map(|id| self.leases.get(&id));
        // A lease that keeps running while partitioned is settled from its node's report: see `accrued_while_dead`.
        let stopped = leases.filter(|lease| lease.awaits(node) && !lease.runs_when_isolated());
        reservations
            .filter_map(|(_, posted)| self.credit_from(posted.clone(), failed))
            .chain(stopped.filter_map(|lease| self.accrued_after(lease, failed)))
            .collect()
    }

    /// Returns the credit for the time, posted at a month's end, after a lease's workload `stopped`.
    pub(in crate::machine) fn accrued_after(&self, lease: &Lease, stopped: Timestamp) -> Option<Entry> {
        let tab = self.books.tab(lease.id());
        let open = lease
            .meter
            .open
            .filter(|_| lease.meter.runs() && stopped < tab.accrued.until)?;
        let posted = Unconfirmed {
            item: self.lease_item(lease),
            micros_per_hour: open.micros_per_hour,
            from: open.from.plus(open.unpaid).max(tab.up_since),
            until: tab.accrued.until,
        };
        self.credit_from(posted, stopped)
    }

    /// Like [`Self::accrued_after`], for an attempt that may have run on an unreachable node, once all ranks have
    /// reported their exit.
    pub(in crate::machine) fn accrued_while_dead(&self, lease: &Lease, tab: &AttemptTab) -> Option<Entry> {
        // A metering pause is never backdated into posted time, so in this case the gap starts exactly with the month.
        let until = self.books.month_start(self.books.month()?);
        if tab.gap != Some(until) || !tab.is_over() || !lease.runs_when_isolated() {
            return None;
        }
        // After a power loss, the reported time may end before the node's last response.
        let responses = tab
            .ranks
            .keys()
            .filter_map(|node| self.fields_of(&Entity::Node(*node)).last_heard);
        let posted = Unconfirmed {
            item: self.lease_item(lease),
            micros_per_hour: tab.micros_per_hour,
            from: self.failed_at(responses.filter(|last_contact| *last_contact < until).max()?, until),
            until,
        };
        self.credit_from(posted, tab.started?.plus(tab.alive()))
    }

    fn credit_from(&self, posted: Unconfirmed, failed: Timestamp) -> Option<Entry> {
        let (from, month) = (posted.from.max(failed), self.books.month()?);
        let micros = amount_micros(posted.until.since(from), posted.micros_per_hour).filter(|micros| *micros > 0)?;
        let entry = Entry::new(posted.item, month, Kind::SlaCredit, posted.until, 0, -signed(micros));
        Some(Entry { from, ..entry })
    }
}
