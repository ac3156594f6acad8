//! Reservations: devices that a tenant has to itself for a window of time, booked ahead.
//!
//! A reservation names its devices, so that nobody else is granted one of them for longer than until its window begins.
//! Leases that claim it run on them, and pay nothing beside it. The rule: it costs its rate for the time that it had its
//! devices in the window, used or not, and who cancels pays a part of the whole at least: nobody keeps devices from others
//! for nothing.

use crate::condition::Condition;
use crate::id::{Name, ProjectId, ReservationId, TenantId};
use crate::lease::ResourceRequest;
use crate::placement::Allocation;
use crate::tariff::amount_micros;
use crate::time::{Span, Timestamp};

/// Level of the machine's rules from which on there are reservations.
pub const LEVEL: u32 = crate::version::RESERVATIONS;

/// Level of the machine's rules from which on reservations may have conditions.
pub const CONDITIONS_LEVEL: u32 = crate::version::RESERVATION_CONDITIONS;

/// Level of the machine's rules from which on a lease is refused that claims a reservation without a model that it accepts.
pub const CLAIM_LEVEL: u32 = crate::version::UNBILLED_OUTAGES;

/// Most reservations that one tenant has at once.
pub const RESERVATIONS_MAX: usize = 64;

/// How far ahead a window may begin, 90 days.
pub const AHEAD_MS_MAX: u64 = 90 * 24 * 3_600_000;

/// Shortest window, 1 min.
pub const WINDOW_MS_MIN: u64 = 60_000;

/// Longest window, 31 days.
pub const WINDOW_MS_MAX: u64 = 31 * 24 * 3_600_000;

/// Who cancels pays one part in so many of the price of the whole window at least.
pub const CANCELLED_PART: u64 = 10;

/// A stretch of time; its end is no part of it.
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
    /// Its first moment.
    pub from: Timestamp,
    /// The first moment after it.
    pub until: Timestamp,
}

impl Window {
    /// Reports whether the moment lies in it.
    #[must_use]
    pub fn has(&self, at: Timestamp) -> bool {
        self.from <= at && at < self.until
    }

    /// Returns what both have of time; `None` when they have nothing.
    #[must_use]
    pub fn overlap(&self, other: &Self) -> Option<Self> {
        let (from, until) = (self.from.max(other.from), self.until.min(other.until));
        (from < until).then_some(Self { from, until })
    }

    /// Returns how long it is.
    #[must_use]
    pub fn length(&self) -> Span {
        self.until.since(self.from)
    }
}

/// What a tenant asks to have for itself.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct ReserveDevices {
    /// Who pays.
    pub tenant: TenantId,
    /// Label for people, not unique.
    pub label: Option<Name>,
    /// Which devices; as many at most as at least.
    pub request: ResourceRequest,
    /// When the window begins; at once when that has passed.
    pub from: Timestamp,
    /// How long it is.
    pub span: Span,
    /// The devices, as they were planned; checked again when it is decided.
    pub allocations: Vec<Allocation>,
}

/// What a tenant asks to have for itself, under conditions.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct ReserveDevicesWith {
    /// The request.
    pub reserve: ReserveDevices,
    /// What it says beyond that; not empty. What is preferred, what devices have to be, and labels of nodes: the rest is for
    /// leases only.
    pub conditions: Vec<Condition>,
}

/// A reservation as it was made.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Reservation {
    /// Its id.
    pub reservation: ReservationId,
    /// Who pays.
    pub tenant: TenantId,
    /// The project that it belongs to.
    pub project: Option<ProjectId>,
    /// Label for people.
    pub label: Option<Name>,
    /// What was asked for; other devices that meet it may take the place of those that fail.
    pub request: ResourceRequest,
    /// When its devices are the tenant's.
    pub window: Window,
    /// Rate of all devices together, micro-units for one hour; it stays, whatever devices it gets later.
    pub micros_per_hour: u64,
    /// The devices.
    pub allocations: Vec<Allocation>,
}

impl Reservation {
    /// Returns the price of having had its devices for `had` of its window. `None` when it overflows.
    #[must_use]
    pub fn price_micros(&self, had: Span) -> Option<u64> {
        amount_micros(had, self.micros_per_hour)
    }

    /// Returns what is due at least when it is cancelled. Nothing is, when there were no devices that could serve it.
    #[must_use]
    pub fn cancelled_micros(&self) -> Option<u64> {
        match self.allocations.is_empty() {
            true => Some(0),
            false => Some(self.price_micros(self.window.length())? / CANCELLED_PART),
        }
    }
}

/// Other devices for a reservation, in place of those that cannot serve it.
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct MoveReservation {
    /// The reservation.
    pub reservation: ReservationId,
    /// The devices from now on; none when there are none that could serve it.
    pub allocations: Vec<Allocation>,
    /// What is wrong with those that it had, for a person.
    pub reason: String,
}

/// What a reservation came to.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct ReservationCharge {
    /// The reservation.
    pub reservation: ReservationId,
    /// Who pays.
    pub tenant: TenantId,
    /// How long it had its devices in its window.
    pub had: Span,
    /// Rate of all devices together, micro-units for one hour.
    pub micros_per_hour: u64,
    /// The price of that time, rounded half up once; a part of the whole at least when it was cancelled.
    pub amount_micros: u64,
}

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
    fn who_cancels_pays_a_tenth_at_least_unless_there_were_no_devices() {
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
