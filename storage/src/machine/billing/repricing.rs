//! When a lease moves to a later tariff: for the time that a renewal has added, and a service's instance after notice.
//!
//! `cluster.level` is the cluster version.

use std::sync::Arc;

use holdfast_proto::billing::terms::Repricing;
use holdfast_proto::lease::Plan;
use holdfast_proto::placement::Allocation;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Timestamp;
use holdfast_proto::version::RELEASE_0_4;

use crate::machine::state::{Lease, State};

impl Lease {
    /// Returns the GPUs of its last placement.
    pub(in crate::machine) fn allocations(&self) -> Vec<Allocation> {
        let members = self.placement.iter().flat_map(|placement| &placement.members);
        members.map(|member| member.allocation.clone()).collect()
    }
}

impl State {
    /// Returns the later tariffs that a lease will move to, oldest first.
    pub(in crate::machine) fn repricings(&self, lease: &Lease) -> &[Repricing] {
        self.lease_fields(lease.id()).repricings.as_deref().unwrap_or_default()
    }

    /// Whether the current tariff is newer than the last one that a lease has or will have.
    pub(in crate::machine) fn has_older_tariff(&self, lease: &Lease) -> bool {
        let last = self.repricings(lease).last();
        self.cluster.level >= RELEASE_0_4
            && last.map_or(lease.requested.tariff, |last| last.tariff()) < self.cluster.tariff
    }

    /// Returns the hourly rate of a lease's last placement under a tariff.
    ///
    /// # Errors
    /// When the tariff has another currency, lacks a price, or has a fixed spot price above the lease's ceiling.
    pub(in crate::machine) fn rate_under(&self, lease: &Lease, tariff: u32) -> Result<u64, Rejection> {
        let (requested, allocations) = (&lease.requested, lease.allocations());
        let unsuitable = |field: &str, given: &str, allowed: &str| Rejection::OutOfRange {
            field: format!("{field} of the new tariff"),
            given: given.to_owned(),
            allowed: format!("{allowed} for this lease; request a new one"),
        };
        let [before, after] = [requested.tariff, tariff].map(|tariff| self.currency(tariff));
        if before != after {
            return Err(unsuitable("currency", after, before));
        }
        if self.is_uncharged(lease) {
            return Ok(0);
        }
        if requested.request.is_cpu_only() && self.cpu_price(tariff, &requested.request).is_none() {
            return Err(unsuitable("CPU price", "absent", "set"));
        }
        let is_fixed_spot = requested.terms.plan == Plan::Spot && !self.policy(tariff).spot_floating;
        let ceiling = self.lease_fields(lease.id()).spot_ceiling_micros;
        for model in self.models_in(allocations.iter()).into_keys() {
            let price = self.price(tariff, &model, requested.terms.plan);
            let price = price.ok_or(Rejection::PriceUnknown { model })?;
            if is_fixed_spot && ceiling.is_some_and(|ceiling| price > ceiling) {
                return Err(unsuitable("spot price", "above the ceiling", "within it"));
            }
        }
        let mut repriced = lease.clone();
        Arc::make_mut(&mut repriced.requested).tariff = tariff;
        Ok(self.lease_rate(&repriced, &allocations))
    }

    /// Returns the last of a lease's repricings that has begun, as its position and its start.
    pub(in crate::machine) fn begun_repricing(&self, lease: &Lease, now: Timestamp) -> Option<(usize, Timestamp)> {
        let starts = self.repricings(lease).iter().enumerate();
        starts
            .filter_map(|(position, change)| Some((position, change.start(lease.duration, self.expiry(lease, now))?)))
            .rfind(|(_, start)| *start <= now)
    }

    /// Like [`Self::begun_repricing`], if that tariff can price the lease. Otherwise it keeps its price until it expires.
    pub(in crate::machine) fn due_repricing(&self, lease: &Lease, now: Timestamp) -> Option<(usize, Timestamp)> {
        self.begun_repricing(lease, now).filter(|(position, _)| {
            self.rate_under(lease, self.repricings(lease)[*position].tariff())
                .is_ok()
        })
    }

    /// Whether a lease is a service's instance that has had no notice of the current tariff.
    pub(in crate::machine) fn needs_notice(&self, lease: &Lease) -> bool {
        self.has_older_tariff(lease) && self.is_instance(lease)
    }

    /// Returns the placed leases that need a notice or a new tariff now.
    pub(in crate::machine) fn leases_to_reprice(&self, now: Timestamp) -> impl Iterator<Item = &Arc<Lease>> {
        // Older tariffs are dropped once no lease has them.
        let has_older = self.cluster.level >= RELEASE_0_4 && self.tariffs.len() > 1;
        let placed = has_older.then(|| self.placed_leases()).into_iter().flatten();
        placed.filter(move |lease| {
            lease.end_reason().is_none() && (self.needs_notice(lease) || self.due_repricing(lease, now).is_some())
        })
    }

    /// Returns when a placed lease's hourly rate will next change with its tariff, and to what.
    #[doc(hidden)]
    #[must_use]
    pub fn next_rate(&self, lease: &Lease) -> Option<(Timestamp, u64)> {
        let placement = lease.placement.as_ref().filter(|_| lease.end_reason().is_none())?;
        let expires = self.expiry(lease, self.applied.stamp);
        self.repricings(lease).iter().find_map(|change| {
            let rate = self.rate_under(lease, change.tariff()).ok()?;
            (rate != placement.micros_per_hour).then_some((change.start(lease.duration, expires)?, rate))
        })
    }
}
