//! Checks that the cheating customer never gets GPU time for less than the lowest price.
//!
//! [`super::money`] compares billed time with execution. Here, each billed interval must either have at least the
//! lowest price, or lie on a reservation that was itself billed for that time. Time that a renewal has added must have
//! the tariff of the renewal, or a later one.

use std::collections::BTreeMap;

use holdfast_proto::billing::ledger::DEVICE_TIME;
use holdfast_proto::condition;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{LeaseId, ReservationId};
use holdfast_proto::silence::SILENCE_MS_MIN;
use holdfast_proto::tariff::ChargeLine;

use super::{Checker, Observation};

pub(crate) const CHEATER: &str = "cheater";
/// The size of each of its reservations.
pub(crate) const RESERVED_GPUS: u32 = 2;
/// The lowest simulated price per GPU-hour: a floating spot price, at a fifth of the on-demand price.
const LOWEST_MICROS: u64 = 720_000;

#[derive(Debug, Default)]
struct Lease {
    gpus: u64,
    claim: Option<ReservationId>,
    tariff: u32,
    duration_ms: u64,
    expires_ms: u64,
    /// For each renewal, the duration before it and the tariff at its time.
    renewals: Vec<(u64, u32)>,
}

#[derive(Debug, Default)]
struct Reserved {
    /// GPU-milliseconds that its leases were not charged for, and that it was billed for.
    used: u64,
    billed: u64,
    /// The number of faults before it was made.
    faults_before: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Floor {
    tariff: u32,
    faults: u64,
    leases: BTreeMap<LeaseId, Lease>,
    reservations: BTreeMap<ReservationId, Reserved>,
}

impl Lease {
    /// Fails if a line bills added time under an older tariff, for longer than the leader may take to notice.
    fn check_tariff(&self, line: &ChargeLine) -> Result<(), String> {
        for (after_ms, tariff) in self.renewals.iter().filter(|(_, tariff)| *tariff > self.tariff) {
            let added_from_ms = self.expires_ms.saturating_sub(self.duration_ms - after_ms);
            if line
                .until
                .0
                .saturating_sub(added_from_ms.max(line.from.0) + line.unpaid.0)
                > SILENCE_MS_MIN
            {
                return Err(format!(
                    "{} is renewed under tariff {tariff}, and billed under {}",
                    line.lease, self.tariff
                ));
            }
        }
        Ok(())
    }
}

impl Floor {
    fn charge(&mut self, line: &ChargeLine) -> Result<(), String> {
        let Some(lease) = self
            .leases
            .get(&line.lease)
            .filter(|_| line.meter.as_str() == DEVICE_TIME)
        else {
            return Ok(());
        };
        match lease.claim.and_then(|id| self.reservations.get_mut(&id)) {
            Some(reserved) => reserved.used += (line.until.since(line.from).0 - line.unpaid.0) * lease.gpus,
            None if line.micros_per_hour < LOWEST_MICROS * lease.gpus => {
                return Err(format!(
                    "{} pays {} per hour on no reservation",
                    line.lease, line.micros_per_hour
                ));
            }
            None => lease.check_tariff(line)?,
        }
        Ok(())
    }

    fn replay(&mut self, event: &Event) -> Result<(), String> {
        match event {
            Event::TariffSet(tariff) => self.tariff = tariff.version,
            Event::LeaseRequested(requested) if requested.tenant.as_str() == CHEATER => {
                let lease = self.leases.entry(requested.lease).or_default();
                (lease.gpus, lease.tariff) = (requested.request.devices_min.into(), requested.tariff);
                lease.duration_ms = requested.terms.duration.0;
            }
            Event::ReservationMade(made) if made.tenant.as_str() == CHEATER => {
                self.reservations.entry(made.reservation).or_default().faults_before = self.faults;
            }
            Event::ReservationCharged(charge)
                if let Some(reserved) = self.reservations.get_mut(&charge.reservation) =>
            {
                reserved.billed = charge.had.0 * u64::from(RESERVED_GPUS);
                if u128::from(charge.amount_micros + 1) * 3_600_000 < u128::from(reserved.billed * LOWEST_MICROS) {
                    return Err(format!("{} costs only {}", charge.reservation, charge.amount_micros));
                }
            }
            Event::LeaseCharged(line) => return self.charge(line),
            // `NodeQuieted` announces a daemon restart, and `SilenceEnded` is the end of a quorum outage.
            Event::NodeUnreachable { .. } | Event::NodeQuieted { .. } | Event::SilenceEnded { .. } => self.faults += 1,
            event => self.replay_terms(event),
        }
        Ok(())
    }

    fn replay_terms(&mut self, event: &Event) {
        let id = match event {
            Event::FieldsSet(set) => set.lease(),
            event => event.lease(),
        };
        let Some(lease) = id.and_then(|id| self.leases.get_mut(&id)) else {
            return;
        };
        match event {
            Event::LeaseConditioned { conditions, .. } => lease.claim = condition::claimed(conditions),
            Event::FieldsSet(set) => lease.tariff = set.fields.tariff.unwrap_or(lease.tariff),
            Event::LeaseActivated { expires, .. } => lease.expires_ms = expires.0,
            Event::LeaseRenewed { duration, expires, .. } => {
                // A job that leaves the queue gets a later expiry, but no more time.
                lease
                    .renewals
                    .extend((duration.0 > lease.duration_ms).then_some((lease.duration_ms, self.tariff)));
                (lease.duration_ms, lease.expires_ms) = (duration.0, expires.map_or(0, |expires| expires.0));
            }
            _ => {}
        }
    }

    fn check_reservations(&self) -> Result<(), String> {
        for (id, reserved) in &self.reservations {
            // The time that it takes to detect each fault may be free.
            let free = (self.faults - reserved.faults_before) * SILENCE_MS_MIN * u64::from(RESERVED_GPUS);
            if reserved.used > reserved.billed + free + u64::from(RESERVED_GPUS) {
                return Err(format!(
                    "{id} ran {} GPU-ms, and is billed {}",
                    reserved.used, reserved.billed
                ));
            }
        }
        Ok(())
    }
}

impl Checker for Floor {
    fn name(&self) -> &'static str {
        "floor"
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        match observation {
            // A log entry was committed.
            Observation::Decided { events, .. } => events
                .iter()
                .try_for_each(|record: &EventRecord| self.replay(&record.event)),
            // All leases and reservations have ended.
            Observation::GivenBack => self.check_reservations(),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::id::{Cursor, Epoch};
    use holdfast_proto::time::{Span, Timestamp};

    use super::*;
    use crate::workload::setup;

    const LEASE: LeaseId = LeaseId { cell: 0, index: 9 };

    /// Bills 20 s of a lease that was renewed after 10 s under tariff 2. Its reservation, if any, is billed `reserved_ms`.
    fn accepts(tariff: u32, micros_per_hour: u64, reserved_ms: Option<u64>) -> bool {
        let (mut floor, claim) = (Floor::default(), reserved_ms.map(|_| ReservationId(1)));
        let (duration_ms, expires_ms, renewals) = (20_000, 20_000, vec![(10_000, 2)]);
        floor.leases.insert(
            LEASE,
            Lease {
                gpus: 1,
                claim,
                tariff,
                duration_ms,
                expires_ms,
                renewals,
            },
        );
        floor.reservations.entry(ReservationId(1)).or_default().billed = reserved_ms.unwrap_or(0);
        let line = ChargeLine {
            lease: LEASE,
            epoch: Epoch(1),
            meter: setup::name(DEVICE_TIME),
            opened_at: Cursor::default(),
            from: Timestamp(0),
            until: Timestamp(20_000),
            unpaid: Span(0),
            micros_per_hour,
            amount_micros: micros_per_hour / 180,
        };
        floor.charge(&line).and_then(|()| floor.check_reservations()).is_ok()
    }

    #[test]
    fn time_is_paid_by_its_line_or_by_its_reservation() {
        assert!(accepts(2, LOWEST_MICROS, None));
        assert!(!accepts(2, LOWEST_MICROS - 1, None));
        assert!(accepts(2, 0, Some(20_000)));
        assert!(!accepts(2, 0, Some(19_000)));
    }

    #[test]
    fn added_time_has_the_tariff_of_its_renewal() {
        assert!(!accepts(1, LOWEST_MICROS, None));
        assert!(accepts(3, LOWEST_MICROS, None));
    }
}
