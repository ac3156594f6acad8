//! Branch-and-bound search for the cheapest node state.
//!
//! A family is all requests with the same device count and share. It indexes states by the cost of its smallest
//! request, which needs no CPU. That is a lower bound for the whole family, so the exact cost is computed only where
//! the bound beats the best so far, and the result equals that of a full scan.
//!
//! Sharing the index means that a node change is processed once per family, not for each of hundreds of rare request
//! classes.

use super::Request;
use super::band::{self, BANDS};
use super::pool::{Pool, StateName};
use super::price::{MILLI, Prices};
use super::quote::{LEVELS, beyond};
use super::shelf::{Entry, Found, Rank, Shelf};

/// The index is rebuilt when it exceeds this many entries plus four per live state.
const ENTRIES_MIN: usize = 64;

/// A family with a stale index uses a full scan if more than `live states / SELDOM` requests arrived since its last
/// one.
const SELDOM: u64 = 4;

/// The index of states for requests of one size.
#[derive(Debug, Clone)]
pub(super) struct Family {
    /// The family's request with no CPU, memory or constraints.
    least: Request,
    /// By node kind, then by spare CPU. A CPU-heavy request is expensive where little is spare.
    shelves: Vec<[Shelf; LEVELS]>,
    /// For each node kind, a bit mask of the device groups that can serve the smallest request.
    able: Vec<Option<u64>>,
    /// The offset reached in each band's change log. `epoch` identifies the prices used.
    read: [u64; BANDS],
    epoch: u32,
    /// The packer's request count at this family's last search.
    asked: u64,
    /// Reused buffer for changed states.
    names: Vec<StateName>,
}

/// A family's key: device count and milli per device.
pub(super) type Size = (u16, u16);

/// The packer's current scoring parameters.
#[derive(Clone, Copy)]
pub(super) struct Look<'a> {
    pub(super) prices: &'a Prices,
    pub(super) epoch: u32,
    pub(super) parts: u16,
    pub(super) seen: u64,
}

impl Family {
    pub(super) fn new(size: Size) -> Self {
        let (devices, milli) = size;
        Self {
            least: Request::of(devices, milli, 0, 0),
            shelves: Vec::new(),
            able: Vec::new(),
            read: [0; BANDS],
            epoch: 0,
            asked: 0,
            names: Vec::new(),
        }
    }

    /// Returns the cheapest node for a request, which is given with its eligible device groups for each node kind.
    pub(super) fn find(
        &mut self,
        pool: &mut Pool,
        asked: (&Request, &[Option<u64>]),
        look: Look<'_>,
        may: &dyn Fn(u32) -> bool,
    ) -> Option<u32> {
        if !self.catch_up(pool, look) {
            return scan(pool, asked, look, may);
        }
        let cpu_milli = asked.0.cpu_milli;
        let strands: [i64; LEVELS] =
            std::array::from_fn(|level| look.prices.stranded(i64::from(cpu_milli) * MILLI, beyond(level)));
        let mut best = Rank::LAST;
        for (kind, shelves) in self.shelves.iter_mut().enumerate() {
            if asked.1.get(kind).is_none_or(Option::is_none) {
                continue;
            }
            // Start with the most spare CPU: nothing is stranded there, so a good result prunes the rest early.
            for (shelf, strands) in shelves.iter_mut().zip(strands).rev() {
                best = shelf.search(best, strands, |entry, least, best| {
                    let cost = entry.bound.cost(look.prices, cpu_milli);
                    if cost.is_none_or(|cost| least.at(cost) >= best) {
                        return Found::Passed;
                    }
                    match pool.glance(entry.name).map(|glance| glance.first) {
                        Some(first) => Found::Alive(first, rank(pool, entry.name, asked, look, (may, best))),
                        None => Found::Dead,
                    }
                });
            }
        }
        best.node()
    }

    /// Brings the index up to date. Returns false if the family is so rare that a full scan is cheaper.
    fn catch_up(&mut self, pool: &mut Pool, look: Look<'_>) -> bool {
        let bands = first_band(&self.least)..BANDS;
        let living: usize = bands.clone().map(|band| pool.band(band).living.len()).sum();
        let told = |band: usize| {
            pool.band(band)
                .told_since(self.read[band])
                .map(|told| told.len() as u64)
        };
        let told: Option<u64> = bands.clone().map(told).sum();
        let fresh = told.is_some_and(|told| told <= living as u64);
        let seldom = !fresh && look.seen.saturating_sub(self.asked) > 1 + living as u64 / SELDOM;
        self.asked = look.seen;
        if seldom {
            return false;
        }
        let goes_on = fresh && self.epoch == look.epoch && self.len() <= ENTRIES_MIN + 4 * living;
        if !goes_on {
            self.shelves.iter_mut().flatten().for_each(Shelf::clear);
        }
        self.shelves.resize_with(pool.kinds.len(), Default::default);
        for kind in &pool.kinds[self.able.len()..] {
            self.able.push(kind.groups_for(&self.least));
        }
        self.epoch = look.epoch;
        let mut names = std::mem::take(&mut self.names);
        for band in bands {
            let (read, band) = (&mut self.read[band], pool.band(band));
            names.extend_from_slice(match goes_on {
                true => band.told_since(*read).unwrap_or_default(),
                false => &band.living,
            });
            *read = band.log_end();
        }
        names.drain(..).for_each(|name| self.take_in(pool, name, look));
        self.names = names;
        true
    }

    fn take_in(&mut self, pool: &mut Pool, name: StateName, look: Look<'_>) {
        let asked = (&self.least, &self.able[..]);
        let Some(bound) = pool.bound(name, asked, (look.prices, look.epoch)) else {
            return;
        };
        let (Some(glance), Some(cost)) = (pool.glance(name), bound.cost(look.prices, 0)) else {
            return;
        };
        let rank = Rank::new(cost, glance.fullness(look.parts), glance.first);
        self.shelves[glance.kind as usize][bound.level()].push(rank, Entry { name, bound });
    }

    /// Counts the entries in all buckets.
    pub(super) fn len(&self) -> usize {
        self.shelves.iter().flatten().map(Shelf::len).sum()
    }
}

/// Scores a request on a state's first acceptable node. Returns `None` if none fits or the state cannot beat `best`.
fn rank(
    pool: &mut Pool,
    name: StateName,
    asked: (&Request, &[Option<u64>]),
    look: Look<'_>,
    (may, best): (&dyn Fn(u32) -> bool, Rank),
) -> Option<Rank> {
    let quote = pool.quote(name, asked, (look.prices, look.epoch), best.cost())?;
    let glance = pool.glance(name)?;
    let fullness = glance.fullness(look.parts);
    if Rank::new(quote.cost, fullness, glance.first) >= best {
        return None;
    }
    let node = pool.first(name, asked.0.memory_mib, may)?;
    Some(Rank::new(quote.cost, fullness, node))
}

/// Scans all states, for a family so rare that every search would rebuild its index.
fn scan(pool: &mut Pool, asked: (&Request, &[Option<u64>]), look: Look<'_>, may: &dyn Fn(u32) -> bool) -> Option<u32> {
    let mut best = Rank::LAST;
    for band in first_band(asked.0)..BANDS {
        for at in 0..pool.band(band).living.len() {
            let name = pool.band(band).living[at];
            let found = rank(pool, name, asked, look, (may, best));
            best = found.map_or(best, |found| found.min(best));
        }
    }
    best.node()
}

/// The first band in which a request may fit.
fn first_band(request: &Request) -> usize {
    match request.devices {
        0 => 0,
        devices => band::of_request(devices, request.milli),
    }
}
