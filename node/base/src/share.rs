//! Divides a node's threads, memory and connections among those who use them.
//!
//! One rule applies to every resource, and at two levels: among tenants, and among one tenant's members. A party has a
//! maximum, and must leave free as much as it holds, or as much as the others hold. A few parties that take all they can
//! therefore never lock out a newcomer. An eighth of each resource is reserved for the node itself.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use holdfast_proto::id::TenantId;
use tokio::sync::Notify;

const RESERVE_DIVISOR: u64 = 8;
/// How often a blocked thread looks for room.
const POLL: Duration = Duration::from_millis(10);
/// The memory for tenants' file lists is a quarter of the machine's. Half of the minimum holds the largest tree.
const MEMORY_MIB: std::ops::RangeInclusive<u64> = 4 << 10..=32 << 10;

/// The memory that the daemon spends on tenants' file lists.
pub static LIST_MEMORY: LazyLock<Pool> = LazyLock::new(|| {
    let mib = tenants_memory_mib();
    Pool::new("MiB of memory for file lists", mib, mib / 2)
});

/// The memory for the file lists of copies. A client sets their pace, so they must not hold what saves and starts need.
pub static COPY_MEMORY: LazyLock<Pool> = LazyLock::new(|| {
    let mib = tenants_memory_mib();
    Pool::new("MiB of memory for copies", mib, mib / 2)
});

/// The memory that the daemon may spend on one kind of work for all tenants.
#[must_use]
pub fn tenants_memory_mib() -> u64 {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total_kib = text.split_whitespace().nth(1).and_then(|kib| kib.parse::<u64>().ok());
    (total_kib.unwrap_or(0) >> 12).clamp(*MEMORY_MIB.start(), *MEMORY_MIB.end())
}

/// Who uses a resource.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Party {
    /// An operator, or the daemon itself. Only the node's capacity limits it.
    Node,
    /// A tenant.
    Tenant(TenantId),
    /// A user, who also counts towards the tenant.
    Member(TenantId, String),
    /// All callers without an account, who count like one tenant.
    Anonymous,
    /// One of those callers.
    Address(IpAddr),
}

impl Party {
    /// A tenant's user, or else the tenant.
    #[must_use]
    pub fn of(tenant: &TenantId, user: Option<&str>) -> Self {
        user.map_or_else(
            || Self::Tenant(tenant.clone()),
            |user| Self::Member(tenant.clone(), user.to_owned()),
        )
    }

    /// The party whose share it uses too.
    #[must_use]
    pub fn parent(&self) -> Option<Self> {
        match self {
            Self::Member(tenant, _) => Some(Self::Tenant(tenant.clone())),
            Self::Address(_) => Some(Self::Anonymous),
            _ => None,
        }
    }
}

impl fmt::Display for Party {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node => out.write_str("the operator"),
            Self::Tenant(tenant) => write!(out, "tenant {tenant}"),
            Self::Member(_, user) => write!(out, "member {user}"),
            Self::Anonymous => out.write_str("clients without a token"),
            Self::Address(address) => write!(out, "clients without a token at {address}"),
        }
    }
}

/// Why a party gets no more of a resource for now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Exhausted {
    /// It holds its share: the party, the size of the share, and the resource.
    #[error("{0} reached this node's limit of {1} {2}; retry later")]
    Share(Party, u64, &'static str),
    /// Others hold all of the resource.
    #[error("this node has no more {0}; retry, or use another node")]
    Node(&'static str),
}

impl From<Exhausted> for io::Error {
    fn from(exhausted: Exhausted) -> Self {
        Self::new(io::ErrorKind::ResourceBusy, exhausted)
    }
}

#[derive(Debug, Default)]
struct Usage {
    total: u64,
    /// A tenant's entry includes its members'.
    held: BTreeMap<Party, u64>,
}

#[derive(Debug)]
struct Inner {
    unit: &'static str,
    capacity: u64,
    tenant_max: u64,
    usage: Mutex<Usage>,
    freed: Notify,
}

/// A limited resource. Clones refer to the same one.
#[derive(Debug, Clone)]
pub struct Pool(Arc<Inner>);

/// Units of a [`Pool`], which return to it when this is dropped.
#[derive(Debug)]
pub struct Share {
    pool: Pool,
    party: Party,
    units: u64,
}

/// How much more a party may take of `limit`, if it holds `held` of the `total` in use and may hold `max`.
fn room(limit: u64, total: u64, held: u64, max: u64) -> u64 {
    let free = limit.saturating_sub(total);
    let fair = free.saturating_sub(total - held).max(free.saturating_sub(held) / 2);
    let first = u64::from(held == 0).min(free);
    fair.max(first).min(max.saturating_sub(held))
}

impl Pool {
    /// Creates a pool. `unit` is a plural noun for messages, such as `open streams`.
    #[must_use]
    pub fn new(unit: &'static str, capacity: u64, tenant_max: u64) -> Self {
        Self(Arc::new(Inner {
            unit,
            capacity,
            tenant_max,
            usage: Mutex::default(),
            freed: Notify::new(),
        }))
    }

    /// The units in use.
    #[must_use]
    pub fn taken(&self) -> u64 {
        self.usage().total
    }

    /// Returns a share of no units, which can [grow](Share::grow_to).
    #[must_use]
    pub fn empty(&self, party: &Party) -> Share {
        Share {
            pool: self.clone(),
            party: party.clone(),
            units: 0,
        }
    }

    /// Takes one unit.
    pub fn take(&self, party: &Party) -> Result<Share, Exhausted> {
        self.take_up_to(party, 1)
    }

    /// Takes at least one unit, and as many as possible up to `most`.
    pub fn take_up_to(&self, party: &Party, most: u64) -> Result<Share, Exhausted> {
        let mut share = self.empty(party);
        share.add(1, most).map(|()| share)
    }

    /// Waits for this many units.
    pub async fn wait(&self, party: &Party, units: u64) -> Share {
        let mut share = self.empty(party);
        loop {
            let freed = self.0.freed.notified();
            match share.grow_to(units) {
                Ok(()) => return share,
                Err(_) => freed.await,
            }
        }
    }

    /// Blocks until a unit is free, or `waiting` fails.
    pub fn block(&self, party: &Party, waiting: impl Fn() -> io::Result<()>) -> io::Result<Share> {
        loop {
            if let Ok(share) = self.take(party) {
                return Ok(share);
            }
            waiting()?;
            std::thread::sleep(POLL);
        }
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.0.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns how much more a party may take, which is at least `least`.
    fn available(&self, usage: &Usage, party: &Party, least: u64) -> Result<u64, Exhausted> {
        let (pool, held) = (&*self.0, |party: &Party| usage.held.get(party).copied().unwrap_or(0));
        let (limit, own) = (pool.capacity - pool.capacity / RESERVE_DIVISOR, held(party));
        let (units, is_own_limit) = match party.parent() {
            _ if *party == Party::Node => (pool.capacity.saturating_sub(usage.total), false),
            None => (
                room(limit, usage.total, own, pool.tenant_max),
                own > 0 || least > pool.tenant_max,
            ),
            Some(parent) => {
                let limit = held(&parent) + self.available(usage, &parent, least)?;
                // A member leaves a quarter for colleagues, even before they ask.
                let max = pool.tenant_max - pool.tenant_max / 4;
                (room(limit, held(&parent), own, max), true)
            }
        };
        match is_own_limit {
            _ if units >= least => Ok(units),
            true => Err(Exhausted::Share(party.clone(), own + units, pool.unit)),
            false => Err(Exhausted::Node(pool.unit)),
        }
    }
}

impl Share {
    /// How many units it has.
    #[must_use]
    pub fn units(&self) -> u64 {
        self.units
    }

    /// Who holds it.
    #[must_use]
    pub fn party(&self) -> &Party {
        &self.party
    }

    /// Takes more units until it has this many.
    pub fn grow_to(&mut self, units: u64) -> Result<(), Exhausted> {
        match units.saturating_sub(self.units) {
            0 => Ok(()),
            more => self.add(more, more),
        }
    }

    /// Grows a share of memory to this many bytes. Less than a MiB is free.
    pub fn cover(&mut self, bytes: u64) -> Result<(), Exhausted> {
        self.grow_to(bytes >> 20)
    }

    /// Exchanges its units for as many of another pool's.
    pub fn move_to(&mut self, pool: &Pool) -> Result<(), Exhausted> {
        let mut moved = pool.empty(&self.party);
        moved.grow_to(self.units).map(|()| *self = moved)
    }

    /// Returns units until it has at most this many.
    pub fn shrink_to(&mut self, units: u64) {
        let fewer = self.units.saturating_sub(units);
        if fewer == 0 {
            return;
        }
        let mut usage = self.pool.usage();
        (self.units, usage.total) = (units, usage.total - fewer);
        for party in self.party.parent().iter().chain([&self.party]) {
            match usage.held.get_mut(party) {
                Some(held) if *held > fewer => *held -= fewer,
                _ => drop(usage.held.remove(party)),
            }
        }
        drop(usage);
        self.pool.0.freed.notify_waiters();
    }

    fn add(&mut self, least: u64, most: u64) -> Result<(), Exhausted> {
        let mut usage = self.pool.usage();
        let more = self.pool.available(&usage, &self.party, least)?.min(most);
        (self.units, usage.total) = (self.units + more, usage.total + more);
        for party in self.party.parent().into_iter().chain([self.party.clone()]) {
            *usage.held.entry(party).or_default() += more;
        }
        Ok(())
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}
