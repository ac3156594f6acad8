//! Limits concurrent connections from untrusted clients.
//!
//! Each costs a file descriptor, a handshake and memory before it authenticates. One source may hold at most half of
//! the permits, rounded up, so it cannot lock others out.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// IPv6 addresses with the same prefix of this length count as one source, because a host can choose the remaining
/// bits.
const V6_PREFIX_BITS: u32 = 64;

/// A semaphore for connections, with a cap per source.
#[derive(Debug)]
pub struct ConnectionLimit {
    max: usize,
    counts: Mutex<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    total: usize,
    by_source: BTreeMap<IpAddr, usize>,
}

/// A permit for one connection, released on drop.
#[derive(Debug)]
pub struct ConnectionPermit {
    limit: Arc<ConnectionLimit>,
    source: IpAddr,
}

impl ConnectionLimit {
    /// Creates a limit with the given number of permits.
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self {
            max,
            counts: Mutex::default(),
        })
    }

    /// Takes a permit, unless the total or the source's cap is reached.
    pub fn take(self: &Arc<Self>, from: IpAddr) -> Option<ConnectionPermit> {
        let source = source_of(from);
        let mut counts = self.lock();
        let count = counts.by_source.get(&source).copied().unwrap_or(0);
        if counts.total >= self.max || count >= self.max.div_ceil(2) {
            return None;
        }
        counts.total += 1;
        counts.by_source.insert(source, count + 1);
        Some(ConnectionPermit {
            limit: self.clone(),
            source,
        })
    }

    /// The number of permits in use.
    pub fn taken(&self) -> usize {
        self.lock().total
    }

    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut counts = self.limit.lock();
        counts.total -= 1;
        if let Some(count) = counts.by_source.get_mut(&self.source) {
            *count -= 1;
            if *count == 0 {
                counts.by_source.remove(&self.source);
            }
        }
    }
}

/// The address, or the IPv6 prefix, under which a client is counted.
#[doc(hidden)]
#[must_use]
pub fn source_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let bits = address.to_bits() >> (128 - V6_PREFIX_BITS) << (128 - V6_PREFIX_BITS);
            IpAddr::V6(Ipv6Addr::from_bits(bits))
        }
        address => address,
    }
}

released_names!(connection_limit);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn one_source_gets_at_most_half_of_the_permits() {
        let limit = ConnectionLimit::new(4);
        let take = |text: &str| limit.take(text.parse().unwrap());
        let (first, _second) = (take("2001:db8::1").unwrap(), take("2001:db8::2").unwrap());
        assert!(take("2001:db8::3").is_none());
        let _others = (take("10.0.0.1").unwrap(), take("::ffff:10.0.0.2").unwrap());
        assert!(take("10.0.0.3").is_none(), "all permits are in use");
        drop(first);
        assert!(take("2001:db8::4").is_some());
        assert_eq!(limit.taken(), 3, "a dropped permit is released");
    }
}
