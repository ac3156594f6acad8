//! Families: requests for as many devices with as much of each share one order of states, whatever else they ask for.
//!
//! The packer asks a family where one of its requests costs least. States stand in it by what the least request of the
//! family costs there, one without CPU, on shelves by kind of node and by the CPU that is left beyond need. A request
//! works out what it costs itself only where that bound is below the best so far. The one rule: a bound is never above
//! the cost of any request of the family, so what is found is what a look at all states finds.
//!
//! Rare classes are why: each change of a node is taken in once for each family, and not for each of hundreds of classes.

use super::Request;
use super::band::{self, BANDS};
use super::pool::{Pool, StateName};
use super::price::{MILLI, Prices};
use super::quote::{LEVELS, beyond};
use super::shelf::{Entry, Found, Rank, Shelf};

/// Shelves with so many entries more than four for each state are made anew.
const ENTRIES_MIN: usize = 64;

/// A family looks at all states without shelves if more requests came between two of its own than its living states by
/// this.
const SELDOM: u64 = 4;

/// The requests of one size.
#[derive(Debug, Clone)]
pub(super) struct Family {
    /// The least of them: it asks for nothing beside.
    least: Request,
    /// By kind of node, and by the CPU beyond need: where that is short, much CPU is dear.
    shelves: Vec<[Shelf; LEVELS]>,
    /// By kind of node: groups that can serve the least of them.
    able: Vec<Option<u64>>,
    /// How far each band was read, and by which prices.
    read: [u64; BANDS],
    epoch: u32,
    /// When it was asked last, in requests seen.
    asked: u64,
    /// Room for what was told.
    names: Vec<StateName>,
}

/// What a family is found by: devices, and milli of each.
pub(super) type Size = (u16, u16);

/// By what is looked: prices and their epoch, parts of fullness, and requests seen.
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

    /// Where a request of the family costs least: by kind, `able` says which groups can serve it.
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
            // From the most CPU on: there nothing is stranded, so the best is soon known.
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

    /// Takes in what was told of states since it was asked last; false when that is so long ago that it is not worth it.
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

    /// Entries of all shelves.
    pub(super) fn len(&self) -> usize {
        self.shelves.iter().flatten().map(Shelf::len).sum()
    }
}

/// The rank of a request on the first node of a state that it may take; none when it fits on none, or is seen not to be
/// better than `best`.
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

/// Looks over all states, for a family that comes so seldom that its shelves would be made anew each time.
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
