//! The billing time zone, as a table of UTC offsets.
//!
//! The node that receives a tariff fills the table from its tz database. Replicas read only the table, so they agree on every
//! month's end whatever their own databases say.

use serde::{Deserialize, Serialize};

use super::month::Month;
use crate::time::Timestamp;

/// Maximum offsets per zone: decades of up to four changes a year.
pub const OFFSETS_MAX: usize = 256;
/// No zone is further from UTC.
pub const OFFSET_SECONDS_MAX: i32 = 16 * 3_600;

/// An offset from UTC, which holds until the next one.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UtcOffset {
    /// When it begins.
    pub from: Timestamp,
    /// Positive east of Greenwich.
    pub seconds: i32,
}

/// Offsets in order of time; UTC before the first.
#[derive(Debug, Clone, Copy, Default)]
pub struct Zone<'a>(pub &'a [UtcOffset]);

fn shift(at: Timestamp, seconds: i32) -> Timestamp {
    Timestamp(at.0.saturating_add_signed(i64::from(seconds) * 1_000))
}

impl Zone<'_> {
    /// Returns the offset at a moment, in seconds.
    #[must_use]
    pub fn offset(self, at: Timestamp) -> i32 {
        let current = self.0.iter().rfind(|offset| offset.from <= at);
        current.map_or(0, |offset| offset.seconds)
    }

    /// Shifts `at` by the zone's offset, so that formatting the result as UTC gives the local time.
    #[must_use]
    pub fn local(self, at: Timestamp) -> Timestamp {
        shift(at, self.offset(at))
    }

    /// Returns a month's first moment, also where daylight saving skips or repeats its midnight.
    #[must_use]
    pub fn start(self, month: Month) -> Timestamp {
        let mut start = month.start();
        for offset in self.0 {
            if start < offset.from {
                break;
            }
            start = shift(month.start(), offset.seconds.saturating_neg()).max(offset.from);
        }
        start
    }
}
