//! Probation: the period in which a new revision is rolled back automatically if it keeps failing.

use serde::{Deserialize, Serialize};

use super::Service;
use crate::time::{Span, Timestamp};

/// The serving revision's results on real requests.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Probation {
    /// Since when it has served requests without a failure.
    pub since: Option<Timestamp>,
    /// Crashes, and periods in which an instance failed most requests.
    pub failures: u32,
    /// The time of the last of them.
    pub failed_at: Option<Timestamp>,
}

impl Service {
    /// Returns the last revision that served before the stable one.
    #[must_use]
    pub fn previous(&self) -> Option<u32> {
        self.status.served.iter().rev().nth(1).copied()
    }

    /// Returns the revision to roll back to if the serving revision keeps failing; `None` unless the serving revision
    /// is on probation.
    #[must_use]
    pub fn fallback(&self) -> Option<u32> {
        let serving = self.serving()?.number;
        match self.status.stable {
            _ if self.options.probation() == Span(0) => None,
            stable if stable != Some(serving) => stable,
            _ => self.previous().filter(|_| self.status.proven < Some(serving)),
        }
    }
}
