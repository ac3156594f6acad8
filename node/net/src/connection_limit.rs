//! Limits concurrent connections from untrusted clients.
//!
//! Each costs a file descriptor, a handshake and memory before it authenticates. One source may hold at most half of
//! the permits, so it cannot lock others out.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// IPv6 addresses with the same prefix of this length count as one source, because a host can choose the remaining
/// bits.
const V6_OWNER_BITS: u32 = 64;

/// A semaphore for connections, with a cap per source.
#[derive(Debug)]
pub struct Places {
    most: usize,
    taken: Mutex<Taken>,
}

#[derive(Debug, Default)]
struct Taken {
    all: usize,
    by_source: BTreeMap<IpAddr, usize>,
}

/// A permit for one connection, released on drop.
#[derive(Debug)]
pub struct Place {
    places: Arc<Places>,
    source: IpAddr,
}

impl Places {
    /// Creates a limit with the given number of permits.
    pub fn new(most: usize) -> Arc<Self> {
        Arc::new(Self {
            most,
            taken: Mutex::default(),
        })
    }

    /// Takes a permit, unless the total or the source's cap is reached.
    pub fn take(self: &Arc<Self>, from: IpAddr) -> Option<Place> {
        let source = owner(from);
        let mut taken = self.held();
        let own = taken.by_source.get(&source).copied().unwrap_or(0);
        if taken.all >= self.most || own >= self.most.div_ceil(2) {
            return None;
        }
        taken.all += 1;
        taken.by_source.insert(source, own + 1);
        Some(Place {
            places: self.clone(),
            source,
        })
    }

    /// The number of permits in use.
    pub fn taken(&self) -> usize {
        self.held().all
    }

    fn held(&self) -> MutexGuard<'_, Taken> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.places.held();
        taken.all -= 1;
        if let Some(own) = taken.by_source.get_mut(&self.source) {
            *own -= 1;
            if *own == 0 {
                taken.by_source.remove(&self.source);
            }
        }
    }
}

fn owner(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let bits = address.to_bits() >> (128 - V6_OWNER_BITS) << (128 - V6_OWNER_BITS);
            IpAddr::V6(Ipv6Addr::from_bits(bits))
        }
        address => address,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn one_source_gets_at_most_half_of_the_permits() {
        let places = Places::new(4);
        let take = |text: &str| places.take(text.parse().unwrap());
        let (first, _second) = (take("2001:db8::1").unwrap(), take("2001:db8::2").unwrap());
        assert!(take("2001:db8::3").is_none());
        let _others = (take("10.0.0.1").unwrap(), take("::ffff:10.0.0.2").unwrap());
        assert!(take("10.0.0.3").is_none(), "all permits are in use");
        drop(first);
        assert!(take("2001:db8::4").is_some());
        assert_eq!(places.taken(), 3, "a dropped permit is released");
    }
}
