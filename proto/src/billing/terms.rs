//! The tariff's limits on reservations, and the later tariffs that a lease moves to.

use serde::{Deserialize, Serialize};

use crate::reservation::{AHEAD_MS_MAX, RESERVATIONS_MAX, WINDOW_MS_MIN};
use crate::time::{Span, Timestamp};

const DAY: Span = Span::seconds(86_400);

/// How long a running service keeps its prices after a change of tariff, unless the tariff says otherwise.
pub const SERVICE_NOTICE_DEFAULT: Span = Span(7 * DAY.0);
/// The longest such notice.
pub const SERVICE_NOTICE_MAX: Span = Span(400 * DAY.0);

/// What a tenant may reserve. A limit that is set applies to every tenant; one that is unset has a stricter default for
/// self-service tenants.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ReservationTerms {
    /// The shortest time window; by default 1 minute, or 1 day for self-service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shortest: Option<Span>,
    /// How far ahead a reservation may begin; by default 90 days, or 7 for self-service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ahead_max: Option<Span>,
    /// How many reservations a tenant may hold; by default 64, or 4 for self-service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub per_tenant: Option<u32>,
    /// Whether trial credit can pay for a reservation.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub trial_credit: bool,
}

impl ReservationTerms {
    /// Returns the shortest window, the longest lead time and the highest count that apply to a tenant.
    #[must_use]
    pub fn limits(&self, is_self_service: bool) -> (Span, Span, usize) {
        let (shortest, ahead_max, per_tenant) = match is_self_service {
            true => (DAY, Span(7 * DAY.0), 4),
            false => (Span(WINDOW_MS_MIN), Span(AHEAD_MS_MAX), RESERVATIONS_MAX),
        };
        (
            self.shortest.unwrap_or(shortest),
            self.ahead_max.unwrap_or(ahead_max),
            self.per_tenant.map_or(per_tenant, |count| count as usize),
        )
    }
}

/// A lease's move to a later tariff.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Repricing {
    /// The time that a renewal has added.
    Renewal {
        /// The tariff's version.
        tariff: u32,
        /// The lease's duration before the renewal.
        after: Span,
    },
    /// The end of a service's notice period.
    Notice {
        /// The tariff's version.
        tariff: u32,
        /// When it applies.
        from: Timestamp,
    },
}

impl Repricing {
    /// Returns the tariff's version.
    #[must_use]
    pub fn tariff(self) -> u32 {
        let (Self::Renewal { tariff, .. } | Self::Notice { tariff, .. }) = self;
        tariff
    }

    /// Returns when it applies to a lease with this total duration and expiry; `None` if that depends on a start that
    /// has not happened.
    #[must_use]
    pub fn start(self, duration: Span, expires: Option<Timestamp>) -> Option<Timestamp> {
        match self {
            Self::Renewal { after, .. } => {
                Some(Timestamp(expires?.0.saturating_sub(duration.0.saturating_sub(after.0))))
            }
            Self::Notice { from, .. } => Some(from),
        }
    }
}
