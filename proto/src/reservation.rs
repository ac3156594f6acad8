//! Advance reservations of devices for a time window.
//!
//! A reservation pins specific devices, which other leases may use only until the window begins. Leases that claim it
//! run on them at no extra charge. It is billed for the time that it held devices within the window, used or not.
//! Cancelling has a minimum charge, so that blocking capacity is never free.

use crate::condition::Condition;
use crate::id::{Name, ProjectId, ReservationId, TenantId};
use crate::lease::ResourceRequest;
use crate::placement::Allocation;
use crate::tariff::amount_micros;
use crate::time::{Span, Timestamp};

/// The cluster version that introduced reservations.
pub const LEVEL: u32 = crate::version::RESERVATIONS;

/// The cluster version that introduced reservation conditions.
pub const CONDITIONS_LEVEL: u32 = crate::version::RESERVATION_CONDITIONS;

/// The cluster version from which a claim is rejected if the reservation has no model that the lease accepts.
pub const CLAIM_LEVEL: u32 = crate::version::UNBILLED_OUTAGES;

/// Maximum concurrent reservations per tenant.
pub const RESERVATIONS_MAX: usize = 64;

/// How far ahead a window may begin, 90 days.
pub const AHEAD_MS_MAX: u64 = 90 * 24 * 3_600_000;

/// Shortest window, 1 min.
pub const WINDOW_MS_MIN: u64 = 60_000;

/// Longest window, 31 days.
pub const WINDOW_MS_MAX: u64 = 31 * 24 * 3_600_000;

/// The minimum cancellation charge is the price of the whole window divided by this.
pub const CANCELLATION_DIVISOR: u64 = 10;

/// A half-open time interval.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct Window {
    /// The start, inclusive.
    pub from: Timestamp,
    /// The end, exclusive.
    pub until: Timestamp,
}

impl Window {
    /// Whether the window contains `at`.
    #[must_use]
    pub fn has(&self, at: Timestamp) -> bool {
        self.from <= at && at < self.until
    }

    /// Returns the intersection, or `None` if it is empty.
    #[must_use]
    pub fn overlap(&self, other: &Self) -> Option<Self> {
        let (from, until) = (self.from.max(other.from), self.until.min(other.until));
        (from < until).then_some(Self { from, until })
    }

    /// Returns the duration.
    #[must_use]
    pub fn length(&self) -> Span {
        self.until.since(self.from)
    }
}

/// A reservation request.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct ReserveDevices {
    /// The owning tenant.
    pub tenant: TenantId,
    /// A display name; not unique.
    pub label: Option<Name>,
    /// The requested resources. The minimum and maximum device counts must be equal.
    pub request: ResourceRequest,
    /// The start of the window. A time in the past means now.
    pub from: Timestamp,
    /// The window's duration.
    pub span: Span,
    /// The planned devices, which the state machine validates again.
    pub allocations: Vec<Allocation>,
}

/// A reservation request with conditions.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct ReserveDevicesWith {
    /// The request.
    pub reserve: ReserveDevices,
    /// The conditions; not empty. Only preferences, device selectors and node selectors apply to reservations.
    pub conditions: Vec<Condition>,
}

/// A reservation.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Reservation {
    /// Its id.
    pub reservation: ReservationId,
    /// The owning tenant.
    pub tenant: TenantId,
    /// The project that it belongs to.
    pub project: Option<ProjectId>,
    /// A display name.
    pub label: Option<Name>,
    /// The requested resources. Failed devices may be replaced by others that match.
    pub request: ResourceRequest,
    /// The reserved window.
    pub window: Window,
    /// The total rate of all devices, in micro-units per hour. Replacing devices does not change it.
    pub micros_per_hour: u64,
    /// The devices.
    pub allocations: Vec<Allocation>,
}

impl Reservation {
    /// Returns the price of holding the devices for a duration, or `None` on overflow.
    #[must_use]
    pub fn price_micros(&self, duration: Span) -> Option<u64> {
        amount_micros(duration, self.micros_per_hour)
    }

    /// Returns the minimum cancellation charge, or `None` on overflow. It is 0 while the reservation has no devices.
    #[must_use]
    pub fn cancelled_micros(&self) -> Option<u64> {
        match self.allocations.is_empty() {
            true => Some(0),
            false => Some(self.price_micros(self.window.length())? / CANCELLATION_DIVISOR),
        }
    }
}

/// Replaces a reservation's unusable devices.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct MoveReservation {
    /// The reservation.
    pub reservation: ReservationId,
    /// The new devices; empty if there is no replacement.
    pub allocations: Vec<Allocation>,
    /// Why the previous devices were unusable.
    pub reason: String,
}

/// The charge for a reservation.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct ReservationCharge {
    /// The reservation.
    pub reservation: ReservationId,
    /// The owning tenant.
    pub tenant: TenantId,
    /// How long it held devices within its window.
    pub had: Span,
    /// The total rate of all devices, in micro-units per hour.
    pub micros_per_hour: u64,
    /// The price of that time, rounded half up once. If it was cancelled, at least the minimum cancellation charge.
    pub amount_micros: u64,
}

released_names!(reservation);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::id::NodeId;
    use crate::lease::Spread;

    #[test]
    fn windows_that_touch_do_not_overlap() {
        let window = |from, until| Window {
            from: Timestamp(from),
            until: Timestamp(until),
        };
        for (one, other, both) in [
            (window(0, 10), window(10, 20), None),
            (window(0, 11), window(10, 20), Some(window(10, 11))),
            (window(5, 6), window(0, 9), Some(window(5, 6))),
            (window(5, 5), window(0, 9), None),
        ] {
            assert_eq!((one.overlap(&other), other.overlap(&one)), (both, both));
        }
        assert!(window(0, 10).has(Timestamp(0)) && !window(0, 10).has(Timestamp(10)));
    }

    #[test]
    fn cancellation_costs_ten_percent_unless_no_devices_are_held() {
        let mut reservation = Reservation {
            reservation: ReservationId(1),
            tenant: "blue".parse().unwrap(),
            project: None,
            label: None,
            request: ResourceRequest {
                devices_min: 1,
                devices_max: 1,
                models: Vec::new(),
                same_model: false,
                single_node: false,
                cpu_milli_per_device: 0,
                memory_mib_per_device: 0,
                zones: Vec::new(),
                spread: Spread::Pack,
            },
            window: Window {
                from: Timestamp(3_600_000),
                until: Timestamp(11 * 3_600_000),
            },
            micros_per_hour: 100,
            allocations: vec![Allocation {
                node: NodeId(1),
                rank: 0,
                devices: Vec::new(),
                cpu_milli: 0,
                memory_mib: 0,
            }],
        };
        assert_eq!(reservation.price_micros(reservation.window.length()), Some(1000));
        assert_eq!(reservation.cancelled_micros(), Some(100));
        reservation.allocations.clear();
        assert_eq!(reservation.cancelled_micros(), Some(0));
    }
}
