//! Places for strangers: connections that have not shown yet that they may be here.
//!
//! Each costs a file, a handshake and memory, whoever opens it. The HTTPS server and the client lane ask here before they take one on. The one
//! rule: no source has more than half of all places, so that nobody alone can keep others out.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Bits of an IPv6 address that name who has it; the rest is the owner's to choose.
const V6_OWNER_BITS: u32 = 64;

/// How many strangers there may be, and are.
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

/// One place, until it is dropped.
#[derive(Debug)]
pub struct Place {
    places: Arc<Places>,
    source: IpAddr,
}

impl Places {
    /// So many places.
    pub fn new(most: usize) -> Arc<Self> {
        Arc::new(Self {
            most,
            taken: Mutex::default(),
        })
    }

    /// Takes a place; `None` when there is none for this source.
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

    /// How many are taken.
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
    fn one_source_has_half_of_all_places_however_many_addresses_it_has() {
        let places = Places::new(4);
        let take = |text: &str| places.take(text.parse().unwrap());
        let (first, _second) = (take("2001:db8::1").unwrap(), take("2001:db8::2").unwrap());
        assert!(take("2001:db8::3").is_none());
        let _others = (take("10.0.0.1").unwrap(), take("::ffff:10.0.0.2").unwrap());
        assert!(take("10.0.0.3").is_none(), "all are taken");
        drop(first);
        assert!(take("2001:db8::4").is_some());
        assert_eq!(places.taken(), 3, "what is dropped is free again");
    }
}
