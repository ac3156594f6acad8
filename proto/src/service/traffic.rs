//! Metered requests: the rollups of gateways, and their sums.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::{NodeId, TokenId};
use crate::time::Timestamp;

/// Upper bounds of the latency histogram. One more bucket holds everything slower.
pub const LATENCY_BOUNDS_MS: [u64; 15] = [
    1, 2, 5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 30_000, 60_000,
];
/// Minutes of history in the state.
const MINUTES_KEPT: u64 = 60;

/// Requests by bucket of [`LATENCY_BOUNDS_MS`].
type Histogram = [u64; LATENCY_BOUNDS_MS.len() + 1];

/// Returns the bucket of a latency.
#[must_use]
pub fn latency_bucket(us: u64) -> usize {
    LATENCY_BOUNDS_MS.partition_point(|bound| bound * 1_000 < us)
}

/// Returns the upper bound in milliseconds of the bucket that holds a quantile, or the highest bound.
#[must_use]
pub fn latency_quantile(histogram: &Histogram, percent: u64) -> Option<u64> {
    let total: u128 = histogram.iter().copied().map(u128::from).sum();
    let mut cumulative = 0;
    let bucket = histogram.iter().position(|count| {
        cumulative += u128::from(*count);
        cumulative > 0 && cumulative * 100 >= total * u128::from(percent)
    })?;
    Some(LATENCY_BOUNDS_MS[bucket.min(LATENCY_BOUNDS_MS.len() - 1)])
}

/// Requests and their tokens.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestCounts {
    /// Authenticated requests.
    pub requests: u64,
    /// Of those, the ones that got 429 or a status from 500, or whose response was cut off by the instance.
    pub errors: u64,
    /// Prompt tokens.
    pub input_tokens: u64,
    /// Generated tokens.
    pub output_tokens: u64,
    /// Streamed responses that reported no usage, so that their tokens are estimates.
    pub estimated: u64,
}

impl RequestCounts {
    /// Adds `more`.
    pub fn add(&mut self, more: &Self) {
        self.requests = self.requests.saturating_add(more.requests);
        self.errors = self.errors.saturating_add(more.errors);
        self.input_tokens = self.input_tokens.saturating_add(more.input_tokens);
        self.output_tokens = self.output_tokens.saturating_add(more.output_tokens);
        self.estimated = self.estimated.saturating_add(more.estimated);
    }
}

/// The requests of one API key or access token.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyUsage {
    /// The key or token.
    pub key: TokenId,
    /// Its requests.
    pub counts: RequestCounts,
}

/// One gateway's counters since its last rollup.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", schema(as = RequestRollup))]
pub struct Rollup {
    /// The gateway's node.
    pub node: NodeId,
    /// Rises with each of its rollups, so that a repeated one counts once.
    pub serial: u64,
    /// Requests by key.
    pub usage: Vec<KeyUsage>,
    /// Requests by the time to their first byte: up to 1, 2, 5, 10, 25 … 60,000 ms, and above.
    #[cfg_attr(feature = "schema", schema(value_type = Vec<u64>))]
    pub latency: Histogram,
}

/// One minute of traffic, summed over all gateways.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Minute {
    /// Its requests.
    pub counts: RequestCounts,
    /// Their latency.
    pub latency: Histogram,
}

/// The sums of a service's rollups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// Totals since the service was created.
    pub total: RequestCounts,
    /// Totals for each API key.
    pub by_key: BTreeMap<TokenId, RequestCounts>,
    /// The last hour, by minutes since 1970.
    pub minutes: BTreeMap<u64, Minute>,
    /// The serial of each gateway's last rollup.
    pub serials: BTreeMap<NodeId, u64>,
}

impl Traffic {
    /// Returns the minutes of the hour that ends with the one of `now`.
    #[must_use]
    pub fn last_hour(now: Timestamp) -> std::ops::RangeInclusive<u64> {
        let minute = now.0 / 60_000;
        minute.saturating_sub(MINUTES_KEPT - 1)..=minute
    }

    /// Adds a rollup that was committed at `at`.
    pub fn add(&mut self, rollup: &Rollup, at: Timestamp) {
        let hour = Self::last_hour(at);
        self.serials.insert(rollup.node, rollup.serial);
        self.minutes.retain(|minute, _| hour.contains(minute));
        let minute = self.minutes.entry(*hour.end()).or_default();
        for (sum, count) in minute.latency.iter_mut().zip(rollup.latency) {
            *sum = sum.saturating_add(count);
        }
        for KeyUsage { key, counts } in &rollup.usage {
            minute.counts.add(counts);
            self.total.add(counts);
            if let Some(sum) = self.by_key.get_mut(key) {
                sum.add(counts);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantile_is_the_bound_of_its_bucket() {
        let mut histogram = Histogram::default();
        assert_eq!(latency_quantile(&histogram, 50), None);
        for (us, count) in [(1_000, 50), (1_001, 49), (3_600_000_000, 1)] {
            histogram[latency_bucket(us)] += count;
        }
        let quantiles = [50, 99, 100].map(|percent| latency_quantile(&histogram, percent));
        assert_eq!(quantiles, [1, 2, 60_000].map(Some));
    }
}
