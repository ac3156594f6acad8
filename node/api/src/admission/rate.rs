//! Request rates, for each party.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use holdfast_base::share::Party;

/// A party may send this many seconds' worth of requests at once.
const BURST_SECONDS: u64 = 10;

/// A token bucket, counted in thousandths of a request so that every millisecond adds a whole number.
#[derive(Debug, Default)]
struct Bucket {
    /// Tokens taken and not yet refilled, as of `at_ms`. Zero is a full bucket.
    spent: u64,
    at_ms: u64,
}

impl Bucket {
    /// Takes up to `wanted` requests; returns how many.
    fn take(&mut self, now_ms: u64, per_second: u64, wanted: u64) -> u64 {
        let refill = now_ms.saturating_sub(self.at_ms).saturating_mul(per_second);
        (self.spent, self.at_ms) = (self.spent.saturating_sub(refill), now_ms.max(self.at_ms));
        let taken = wanted.min(per_second * BURST_SECONDS - self.spent.div_ceil(1_000));
        self.spent += taken * 1_000;
        taken
    }
}

/// The buckets of recent parties, and when the full ones are next dropped.
#[derive(Debug, Default)]
pub(crate) struct Rates(Mutex<(BTreeMap<Party, Bucket>, u64)>);

impl Rates {
    /// Takes up to `wanted` requests from a party's bucket; returns how many.
    pub(crate) fn take(&self, party: &Party, now_ms: u64, per_second: u64, wanted: u64) -> u64 {
        let (buckets, sweep_ms) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if now_ms >= *sweep_ms {
            buckets.retain(|_, bucket| now_ms < bucket.at_ms + BURST_SECONDS * 1_000);
            *sweep_ms = now_ms + BURST_SECONDS * 1_000;
        }
        buckets
            .entry(party.clone())
            .or_default()
            .take(now_ms, per_second, wanted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_party_has_a_burst_and_then_the_rate() {
        let (rates, party) = (Rates::default(), |host| Party::Address([10, 0, 0, host].into()));
        assert_eq!(rates.take(&party(1), 5_000, 3, 100), 30);
        assert_eq!(rates.take(&party(1), 5_333, 3, 1), 0);
        assert_eq!(rates.take(&party(2), 5_333, 3, 1), 1);
        assert_eq!(rates.take(&party(1), 5_334, 3, 9), 1);
        assert_eq!(rates.take(&party(1), 9_000_000, 3, 100), 30);
        assert_eq!(rates.0.lock().unwrap().0.len(), 1);
    }
}
