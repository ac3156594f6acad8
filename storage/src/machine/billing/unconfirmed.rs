//! Time that was posted at the end of a month or a reservation, before a failure of its node could have been detected.

use holdfast_proto::billing::ledger::{Entry, Item, Kind};
use holdfast_proto::billing::money::{scale, signed};
use holdfast_proto::id::{NodeId, ReservationId};
use holdfast_proto::tariff::amount_micros;
use holdfast_proto::time::Timestamp;

use crate::machine::state::State;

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
            let posted = Unconfirmed {
                item: booking.item.clone(),
                micros_per_hour: scale(made.micros_per_hour, gpus as u64, made.request.devices_min.into()),
                from: coverage.unchanged_since(),
                until: until.min(made.window.until),
            };
            self.books.unconfirmed.insert((part.node, id), posted);
        }
    }

    /// Returns the credits for what was posted of a node's time after it `failed`.
    pub(in crate::machine) fn posted_after(&self, node: NodeId, failed: Timestamp) -> Vec<Entry> {
        let reservations = self.books.unconfirmed.iter().filter(|((of, _), _)| *of == node);
        let leases = self.leases_on(node).into_iter().filter_map(|id| {
            let (lease, tab) = (self.leases.get(&id)?, self.books.tab(id));
            let open = lease.meter.open.filter(|_| lease.meter.runs() && lease.awaits(node))?;
            // One that runs while isolated is settled by its node's report.
            (failed < tab.accrued.until && !lease.runs_when_isolated()).then(|| Unconfirmed {
                item: self.lease_item(lease),
                micros_per_hour: open.micros_per_hour,
                from: open.from.plus(open.unpaid).max(tab.up_since),
                until: tab.accrued.until,
            })
        });
        let credit = |posted: Unconfirmed| {
            let from = posted.from.max(failed);
            let micros =
                amount_micros(posted.until.since(from), posted.micros_per_hour).filter(|micros| *micros > 0)?;
            let entry = Entry::new(
                posted.item,
                self.books.month()?,
                Kind::SlaCredit,
                posted.until,
                0,
                -signed(micros),
            );
            Some(Entry { from, ..entry })
        };
        reservations
            .map(|(_, posted)| posted.clone())
            .chain(leases)
            .filter_map(credit)
            .collect()
    }
}
