//! The request mix: the distribution of past requests, from which prices are derived.

use std::collections::BTreeMap;

use super::{Models, Request, WHOLE};

/// Request histograms with exponential decay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mix {
    /// Single-device requests, by milli.
    pub(super) sizes: BTreeMap<u16, u64>,
    /// Total CPU of requests with devices, in millicores.
    pub(super) cpu_milli: u64,
    /// Total device share requested, in milli.
    pub(super) milli: u64,
    /// Device share requested, by node requirements.
    pub(super) needs: BTreeMap<Need, u64>,
    /// Requests counted.
    pub(super) requests: u64,
}

/// The minimum capacity of a node that can serve a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Need {
    pub(super) models: Models,
    pub(super) devices: u16,
    pub(super) cpu_milli: u32,
    pub(super) memory_mib: u32,
}

/// Maximum distinct needs. Further ones are ignored until old ones decay.
const NEEDS_MAX: usize = 1024;

/// Sizes are rounded up to a multiple of this many milli, which bounds the cost of computing prices.
pub(super) const SIZE_STEP: u16 = 10;

/// Fixed-point weight of one request, so that halving loses little precision.
const ONE: u64 = 1024;

impl Mix {
    /// Creates an empty mix.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Builds a mix from requests that are known in advance, without decay.
    pub fn of<'a>(requests: impl IntoIterator<Item = &'a Request>) -> Self {
        let mut mix = Self::new();
        requests.into_iter().for_each(|request| mix.count(request));
        mix
    }

    /// Counts a request, first halving all counts if the mix has reached `remembered_max` requests.
    pub fn learn(&mut self, request: &Request, remembered_max: u64) {
        if self.requests / ONE >= remembered_max {
            self.halve();
        }
        self.count(request);
    }

    /// Returns the request count after decay.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.requests / ONE
    }

    fn count(&mut self, request: &Request) {
        self.requests += ONE;
        if request.devices == 0 {
            return;
        }
        let milli = u64::from(request.devices) * u64::from(request.milli) * ONE;
        self.cpu_milli = self.cpu_milli.saturating_add(u64::from(request.cpu_milli) * ONE);
        self.milli = self.milli.saturating_add(milli);
        if request.devices == 1 {
            let size = request.milli.min(WHOLE).next_multiple_of(SIZE_STEP);
            *self.sizes.entry(size).or_default() += ONE;
        }
        let need = Need::of(request);
        if self.needs.len() < NEEDS_MAX || self.needs.contains_key(&need) {
            *self.needs.entry(need).or_default() += milli;
        }
    }

    fn halve(&mut self) {
        for value in [&mut self.cpu_milli, &mut self.milli, &mut self.requests] {
            *value /= 2;
        }
        halve(&mut self.needs);
        halve(&mut self.sizes);
    }
}

impl Need {
    fn of(request: &Request) -> Self {
        Self {
            models: request.models,
            devices: request.devices,
            cpu_milli: quantize(request.cpu_milli),
            memory_mib: quantize(request.memory_mib),
        }
    }
}

/// Keeps the four most significant bits, to group similar requests. Rounds down, so a node that can serve a request is
/// never considered too small.
fn quantize(number: u32) -> u32 {
    let low = (u32::BITS - number.leading_zeros()).saturating_sub(4);
    number >> low << low
}

/// Halves all counts and drops those that reach zero.
fn halve<K: Ord>(counts: &mut BTreeMap<K, u64>) {
    counts.retain(|_, count| {
        *count /= 2;
        *count > 0
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_requests_decay() {
        let request = |milli| Request::of(1, milli, 1_000, 0);
        let mut mix = Mix::new();
        (0..64).for_each(|_| mix.learn(&request(500), 64));
        (0..64).for_each(|_| mix.learn(&request(250), 64));
        assert!(mix.sizes[&250] > mix.sizes[&500] && mix.requests() <= 65);
        (0..2_000).for_each(|_| mix.learn(&request(250), 64));
        assert_eq!(mix.sizes.keys().collect::<Vec<_>>(), [&250]);
    }
}
