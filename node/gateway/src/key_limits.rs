//! Holds an API key to its request rate and its token budget.
//!
//! Each gateway counts its own requests at once, and those of the others as their rollups are committed. Together they
//! exceed a limit by at most what the others serve in two metering intervals.

use holdfast_proto::service::{KeyLimits, RequestCounts};

use crate::error::Error;

const MINUTE_MS: u64 = 60_000;

/// One key's recent requests: a leaky bucket that holds a minute's worth.
#[derive(Debug)]
pub(crate) struct KeyMeter {
    limits: KeyLimits,
    /// The requests that this gateway has admitted and not yet metered.
    pub(crate) open: u64,
    /// How many of the key's requests have entered the bucket.
    counted: u64,
    /// The most tokens that it has been seen to use. A rollup is out of sight between its commit and the next refresh.
    tokens: u64,
    /// In requests times [`MINUTE_MS`], as of `at_ms`.
    level: u64,
    at_ms: u64,
}

impl KeyMeter {
    /// Starts with an empty bucket, for a key that has this usage.
    pub(crate) fn new(limits: KeyLimits, used: &RequestCounts, now_ms: u64) -> Self {
        Self {
            limits,
            open: 0,
            counted: used.requests,
            tokens: 0,
            level: 0,
            at_ms: now_ms,
        }
    }

    /// Adds the requests that have been metered since the last call, on any gateway.
    pub(crate) fn observe(&mut self, used: &RequestCounts, now_ms: u64) {
        let (rate, requests) = (
            u64::from(self.limits.requests_per_minute.unwrap_or(0)),
            used.requests + self.open,
        );
        let drained = now_ms.saturating_sub(self.at_ms).saturating_mul(rate);
        let added = requests.saturating_sub(self.counted).saturating_mul(MINUTE_MS);
        self.level = self.level.saturating_sub(drained).saturating_add(added);
        self.tokens = self.tokens.max(used.input_tokens.saturating_add(used.output_tokens));
        (self.counted, self.at_ms) = (self.counted.max(requests), now_ms.max(self.at_ms));
    }

    /// Admits a request of a key that has this usage.
    pub(crate) fn admit(&mut self, used: &RequestCounts, now_ms: u64) -> Result<(), Error> {
        self.observe(used, now_ms);
        if let Some(budget) = self.limits.tokens_max.filter(|budget| self.tokens >= *budget) {
            return Err(Error::KeyBudget(budget));
        }
        if let Some(rate) = self.limits.requests_per_minute {
            let excess = self
                .level
                .saturating_add(MINUTE_MS)
                .saturating_sub(u64::from(rate) * MINUTE_MS);
            if excess > 0 {
                let seconds = excess.div_ceil(u64::from(rate) * 1_000);
                return Err(Error::KeyRate(rate, seconds.try_into().unwrap_or(u16::MAX)));
            }
        }
        self.open += 1;
        self.observe(used, now_ms);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_counts_open_requests_and_other_gateways() {
        let (mut limits, mut used) = (KeyLimits::default(), RequestCounts::default());
        (limits.requests_per_minute, used.requests) = (Some(6), 1_000);
        let mut meter = KeyMeter::new(limits, &used, 0);
        assert_eq!((0..9).filter(|_| meter.admit(&used, 0).is_ok()).count(), 6);
        assert_eq!(meter.admit(&used, 1_000), Err(Error::KeyRate(6, 9)));
        (meter.open, used.requests) = (0, 1_006);
        assert_eq!(meter.admit(&used, 10_000), Ok(()));
        used.requests += 3;
        assert_eq!(meter.admit(&used, 20_000), Err(Error::KeyRate(6, 30)));
        assert_eq!(meter.admit(&used, 50_000), Ok(()));
    }

    #[test]
    fn the_budget_counts_prompts_and_generated_tokens() {
        let (mut limits, mut used) = (KeyLimits::default(), RequestCounts::default());
        (limits.tokens_max, used.input_tokens, used.output_tokens) = (Some(100), 60, 39);
        let mut meter = KeyMeter::new(limits, &used, 0);
        assert_eq!(meter.admit(&used, 0), Ok(()));
        used.output_tokens += 1;
        assert_eq!(meter.admit(&used, 0), Err(Error::KeyBudget(100)));
        assert_eq!(meter.admit(&RequestCounts::default(), 0), Err(Error::KeyBudget(100)));
    }
}
