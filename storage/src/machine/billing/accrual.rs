//! Turns metered time and bytes into ledger entries.
//!
//! `books` is the billing state, including the ledger. A reservation record's `made` is the reservation itself.

use std::sync::Arc;

use holdfast_proto::billing::ledger::{Entry, GRACE_TIME, Item, Kind, MINIMUM_TIME, REPORTED_TIME, Subject};
use holdfast_proto::billing::money::{GB, scale, signed};
use holdfast_proto::billing::month::{Month, STANDARD_MONTH};
use holdfast_proto::device::ModelName;
use holdfast_proto::event::LeaseRequested;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::lease::Plan;
use holdfast_proto::limits::DEVICE_MILLI;
use holdfast_proto::placement::Allocation;
use holdfast_proto::reservation::{Reservation, ReservationCharge};
use holdfast_proto::tariff::{ChargeLine, amount_micros};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::RELEASE_0_4;

use super::{Accrued, Booking, Store};
use crate::machine::meter;
use crate::machine::state::{Lease, State};

/// Returns the entry for the part of a charge line not billed in earlier months. The lease's earlier lines total
/// `charged_micros`.
pub(super) fn line_entry(item: Item, month: Month, line: &ChargeLine, charged_micros: u64, accrued: Accrued) -> Entry {
    let kind = match line.meter.as_str() {
        GRACE_TIME => Kind::Grace,
        MINIMUM_TIME => Kind::Minimum,
        _ => Kind::Gpu,
    };
    let prior = signed(charged_micros.saturating_add(accrued.micros));
    let amount = signed(line.amount_micros) - signed(accrued.micros);
    Entry {
        from: line.from.max(accrued.until).min(line.until),
        quantity: meter::charged(line).0.saturating_sub(accrued.span.0),
        unit_micros: line.micros_per_hour,
        opened_at: Some(line.opened_at),
        ..Entry::new(item, month, kind, line.until, prior, amount)
    }
}

impl Booking {
    /// Returns the entry for reservation time not billed in earlier months. `served_time` is the total time for which
    /// the reservation has held its GPUs.
    fn entry(&self, reservation: &Reservation, month: Month, served_time: Span, at: Timestamp) -> Option<Entry> {
        let total = signed(amount_micros(served_time, reservation.micros_per_hour).unwrap_or(u64::MAX));
        let (prior, until) = (signed(self.accrued.micros), at.min(reservation.window.until));
        (served_time > self.accrued.span).then(|| Entry {
            from: reservation.window.from.max(self.accrued.until).min(until),
            quantity: served_time.0 - self.accrued.span.0,
            unit_micros: reservation.micros_per_hour,
            ..Entry::new(self.item.clone(), month, Kind::Reservation, until, prior, total - prior)
        })
    }

    /// Returns the entries of a reservation's final charge.
    pub(in crate::machine) fn close(
        &self,
        reservation: &Reservation,
        charge: &ReservationCharge,
        month: Month,
        at: Timestamp,
    ) -> impl Iterator<Item = Entry> + use<> {
        // `charge.had` is the time the GPUs were held. Any charge beyond its price is the cancellation fee.
        let used = signed(reservation.price_micros(charge.had).unwrap_or(u64::MAX));
        let fee = signed(charge.amount_micros) - used;
        let fee = (fee > 0).then(|| Entry::new(self.item.clone(), month, Kind::Cancellation, at, used, fee));
        self.entry(reservation, month, charge.had, at).into_iter().chain(fee)
    }
}

impl Store {
    pub(in crate::machine) fn new(item: Item, tariff: u32, at: Timestamp) -> Self {
        Self {
            item,
            tariff,
            from: at,
            bytes: 0,
            counted: at,
            byte_ms: 0,
            transferred_bytes: 0,
            storage_micros: 0,
            transfer_micros: 0,
        }
    }

    /// Counts the stored bytes up to `at`.
    pub(in crate::machine) fn advance(&mut self, at: Timestamp) {
        self.byte_ms += u128::from(self.bytes) * u128::from(at.since(self.counted).0);
        self.counted = self.counted.max(at);
    }
}

impl State {
    /// Returns the models of allocations, or else the requested ones, and the number of GPUs.
    fn gpus<'a>(
        &self,
        allocations: impl Iterator<Item = &'a Allocation> + Clone,
        requested: &[ModelName],
    ) -> (Vec<ModelName>, u32) {
        let count: usize = allocations.clone().map(|part| part.devices.len()).sum();
        let models: Vec<_> = self.models_in(allocations).into_keys().collect();
        let models = if models.is_empty() { requested.to_vec() } else { models };
        (models, u32::try_from(count).unwrap_or(u32::MAX))
    }

    pub(super) fn item_of<'a>(
        &self,
        requested: &LeaseRequested,
        allocations: impl Iterator<Item = &'a Allocation> + Clone,
        milli: u16,
    ) -> Item {
        let (models, count) = self.gpus(allocations, &requested.request.models);
        Item {
            tenant: requested.tenant.clone(),
            project: requested.project.clone(),
            subject: Subject::Lease(requested.lease),
            label: requested.label.clone(),
            plan: Some(
                self.claim_of(requested.lease)
                    .map_or(requested.terms.plan, |_| Plan::Reserved),
            ),
            models,
            gpu_milli: count.max(requested.request.devices_min).saturating_mul(milli.into()),
            discount_ppm: self.policy(requested.tariff).discount_of(&requested.tenant),
            currency: self.currency(requested.tariff).to_owned(),
        }
    }

    pub(in crate::machine) fn lease_item(&self, lease: &Lease) -> Item {
        let members = lease.placement.iter().flat_map(|placement| &placement.members);
        self.item_of(
            &lease.requested,
            members.map(|member| &member.allocation),
            self.milli_of(lease.id()),
        )
    }

    pub(in crate::machine) fn booking_of(&self, reservation: &Reservation) -> Booking {
        let (models, _) = self.gpus(reservation.allocations.iter(), &reservation.request.models);
        let item = Item {
            tenant: reservation.tenant.clone(),
            project: reservation.project.clone(),
            subject: Subject::Reservation(reservation.reservation),
            label: reservation.label.clone(),
            plan: Some(Plan::Reserved),
            models,
            gpu_milli: reservation.request.devices_min.saturating_mul(DEVICE_MILLI.into()),
            discount_ppm: self.current_policy().discount_of(&reservation.tenant),
            currency: self.currency(self.cluster.tariff).to_owned(),
        };
        let accrued = Accrued::default();
        Booking { item, accrued }
    }

    /// Returns the ledger entry for a charge line that has not been added to the lease's meter yet.
    pub(in crate::machine) fn lease_entry(&self, lease: &Lease, line: &ChargeLine, month: Month) -> Entry {
        let accrued = self.books.tab(lease.id()).accrued;
        if line.meter.as_str() == REPORTED_TIME {
            let posted = lease.meter.charged_micros.saturating_add(accrued.micros);
            return line_entry(self.lease_item(lease), month, line, posted, Accrued::default());
        }
        line_entry(self.lease_item(lease), month, line, lease.meter.charged_micros, accrued)
    }

    /// Splits a lease's running billing interval at `at`, a time in the recent past. Returns the actual split time and
    /// the charge line up to it.
    ///
    /// The split is moved forward past any accrual, pause or outage that the meter has already counted.
    pub(in crate::machine) fn cut(&self, lease: &Lease, at: Timestamp) -> (Timestamp, Option<ChargeLine>) {
        // The tab is the lease's running billing state.
        let (tab, opened) = (self.books.tab(lease.id()), lease.meter.open.map(|open| open.from));
        let at = [lease.since, tab.accrued.until, tab.up_since]
            .into_iter()
            .chain(opened)
            .fold(at, Timestamp::max);
        (at, self.past_line(lease, at))
    }

    /// Returns the line up to `at`, a time in the recent past. A pause may have begun since.
    fn past_line(&self, lease: &Lease, at: Timestamp) -> Option<ChargeLine> {
        match lease.meter.open?.suspended {
            Some(paused) if self.cluster.level >= RELEASE_0_4 => meter::line_until(lease, paused.min(at)),
            _ => meter::line(lease, at),
        }
    }

    /// Returns the end of a pause for billing purposes: `at`, clamped to the lease's expiry.
    ///
    /// Cluster versions without the ledger do not clamp, so they also subtract time after the expiry, which can cancel
    /// a whole bill.
    pub(in crate::machine) fn pause_end(&self, lease: LeaseId, at: Timestamp) -> Timestamp {
        let expires = self.leases.get(&lease).and_then(|lease| lease.expires);
        expires
            .filter(|_| self.books.head.is_some())
            .map_or(at, |expires| expires.min(at))
    }

    /// Returns the leases that hold GPUs, in order, without looking at the queue.
    #[doc(hidden)]
    pub fn placed_leases(&self) -> impl Iterator<Item = &Arc<Lease>> {
        let mut ids: Vec<LeaseId> = self.index.on_node.keys().map(|(_, lease)| *lease).collect();
        ids.sort_unstable();
        ids.dedup();
        ids.into_iter().filter_map(|id| self.leases.get(&id))
    }

    /// Returns a storage meter's unposted storage and transfer charges up to `at`.
    pub(in crate::machine) fn store_entries(
        &self,
        store: &Store,
        month: Month,
        at: Timestamp,
    ) -> impl Iterator<Item = Entry> + use<> {
        let (mut store, policy) = (store.clone(), self.policy(store.tariff));
        store.advance(at);
        let byte_months = u64::try_from(store.byte_ms / u128::from(STANDARD_MONTH.0)).unwrap_or(u64::MAX);
        let meters = [
            (
                Kind::Storage,
                byte_months,
                policy.storage_micros_per_gb_month,
                store.storage_micros,
            ),
            (
                Kind::Transfer,
                store.transferred_bytes,
                policy.transfer_micros_per_gb,
                store.transfer_micros,
            ),
        ];
        let used = meters
            .into_iter()
            .filter(|(_, quantity, price, _)| *quantity > 0 && *price > 0);
        used.map(move |(kind, quantity, unit_micros, prior)| {
            let amount = signed(scale(quantity, unit_micros, GB));
            Entry {
                from: store.from,
                quantity,
                unit_micros,
                ..Entry::new(store.item.clone(), month, kind, store.counted, prior, amount)
            }
        })
    }

    /// Returns the chosen tenants' unposted usage up to `at`: running leases, reservations and storage.
    #[must_use]
    pub fn accruals(&self, at: Timestamp, includes_tenant: &dyn Fn(&TenantId) -> bool) -> Vec<Entry> {
        self.accruals_at(at, at, includes_tenant)
    }

    /// Like [`Self::accruals`], with the leases' meters read at `metered`.
    pub(in crate::machine) fn accruals_at(
        &self,
        at: Timestamp,
        metered: Timestamp,
        includes_tenant: &dyn Fn(&TenantId) -> bool,
    ) -> Vec<Entry> {
        let Some(month) = self.books.month() else {
            return Vec::new();
        };
        let leases = self
            .placed_leases()
            .filter(|lease| includes_tenant(&lease.requested.tenant));
        let leases = leases.filter_map(|lease| {
            let mut entry = self.lease_entry(
                lease,
                &self.past_line(lease, metered.max(self.books.tab(lease.id()).up_since))?,
                month,
            );
            entry.until = entry.until.min(at).max(entry.from);
            (entry.quantity > 0).then_some(entry)
        });
        let bookings = self
            .books
            .bookings
            .iter()
            .filter(|(_, booking)| includes_tenant(&booking.item.tenant));
        let reservations = bookings.filter_map(|(id, booking)| {
            let reserved = self.reservations.get(id)?;
            booking.entry(&reserved.made, month, self.served(reserved, at), at)
        });
        let stores = self
            .books
            .stores
            .values()
            .filter(|store| includes_tenant(&store.item.tenant));
        let stores = stores.flat_map(|store| self.store_entries(store, month, at));
        leases.chain(reservations).chain(stores).collect()
    }
}
