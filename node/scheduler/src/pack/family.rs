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
use super::bucket::{Bucket, Entry, Evaluation, Score};
use super::pool::{Pool, StateId};
use super::price::{MILLI, Prices};
use super::quote::{LEVELS, spare_cpu_max};

/// The index is rebuilt when it exceeds this many entries plus four per live state.
const ENTRIES_MIN: usize = 64;

/// A family with a stale index uses a full scan if more than `live states / SCAN_DIVISOR` requests arrived since its
/// last search.
const SCAN_DIVISOR: u64 = 4;

/// The index of states for requests of one size.
#[derive(Debug, Clone)]
pub(super) struct Family {
    /// The family's request with no CPU, memory or constraints.
    smallest: Request,
    /// By node kind, then by spare CPU. A CPU-heavy request is expensive where little is spare.
    buckets: Vec<[Bucket; LEVELS]>,
    /// For each node kind, a bit mask of the device groups that can serve the smallest request.
    eligible: Vec<Option<u64>>,
    /// The offset reached in each band's change log. `epoch` identifies the prices used.
    log_offsets: [u64; BANDS],
    epoch: u32,
    /// The packer's request count at this family's last search.
    last_search: u64,
    /// Reused buffer for changed states.
    changed: Vec<StateId>,
}

/// A family's key: device count and milli per device.
pub(super) type Size = (u16, u16);

/// The packer's current scoring parameters.
#[derive(Clone, Copy)]
pub(super) struct SearchContext<'a> {
    pub(super) prices: &'a Prices,
    pub(super) epoch: u32,
    pub(super) fullness_parts: u16,
    pub(super) request_count: u64,
}

impl Family {
    pub(super) fn new(size: Size) -> Self {
        let (devices, milli) = size;
        Self {
            smallest: Request::of(devices, milli, 0, 0),
            buckets: Vec::new(),
            eligible: Vec::new(),
            log_offsets: [0; BANDS],
            epoch: 0,
            last_search: 0,
            changed: Vec::new(),
        }
    }

    /// Returns the cheapest node for a request, which is given with its eligible device groups for each node kind.
    pub(super) fn find(
        &mut self,
        pool: &mut Pool,
        query: (&Request, &[Option<u64>]),
        context: SearchContext<'_>,
        allowed: &dyn Fn(u32) -> bool,
    ) -> Option<u32> {
        if !self.catch_up(pool, context) {
            return scan(pool, query, context, allowed);
        }
        let cpu_milli = query.0.cpu_milli;
        let stranded: [i64; LEVELS] = std::array::from_fn(|level| {
            context
                .prices
                .stranded(i64::from(cpu_milli) * MILLI, spare_cpu_max(level))
        });
        let mut best = Score::WORST;
        for (kind, buckets) in self.buckets.iter_mut().enumerate() {
            if query.1.get(kind).is_none_or(Option::is_none) {
                continue;
            }
            // Start with the most spare CPU: nothing is stranded there, so a good result prunes the rest early.
            for (bucket, stranded) in buckets.iter_mut().zip(stranded).rev() {
                best = bucket.search(best, stranded, |entry, lower_bound, best| {
                    let cost = entry.bound.cost(context.prices, cpu_milli);
                    if cost.is_none_or(|cost| lower_bound.with_cost(cost) >= best) {
                        return Evaluation::Pruned;
                    }
                    match pool.summary(entry.state_id).map(|summary| summary.first) {
                        Some(first) => Evaluation::Alive(
                            first,
                            score_state(pool, entry.state_id, query, context, (allowed, best)),
                        ),
                        None => Evaluation::Dead,
                    }
                });
            }
        }
        best.node()
    }

    /// Brings the index up to date. Returns false if the family is so rare that a full scan is cheaper.
    fn catch_up(&mut self, pool: &mut Pool, context: SearchContext<'_>) -> bool {
        let bands = first_band(&self.smallest)..BANDS;
        let live: usize = bands.clone().map(|band| pool.band(band).live.len()).sum();
        let changes = |band: usize| {
            pool.band(band)
                .changes_since(self.log_offsets[band])
                .map(|changes| changes.len() as u64)
        };
        let changes: Option<u64> = bands.clone().map(changes).sum();
        let fresh = changes.is_some_and(|changes| changes <= live as u64);
        let is_rare = !fresh && context.request_count.saturating_sub(self.last_search) > 1 + live as u64 / SCAN_DIVISOR;
        self.last_search = context.request_count;
        if is_rare {
            return false;
        }
        let incremental = fresh && self.epoch == context.epoch && self.len() <= ENTRIES_MIN + 4 * live;
        if !incremental {
            self.buckets.iter_mut().flatten().for_each(Bucket::clear);
        }
        self.buckets.resize_with(pool.kinds.len(), Default::default);
        for kind in &pool.kinds[self.eligible.len()..] {
            self.eligible.push(kind.groups_for(&self.smallest));
        }
        self.epoch = context.epoch;
        let mut changed = std::mem::take(&mut self.changed);
        for band in bands {
            let (offset, band) = (&mut self.log_offsets[band], pool.band(band));
            changed.extend_from_slice(match incremental {
                true => band.changes_since(*offset).unwrap_or_default(),
                false => &band.live,
            });
            *offset = band.log_end();
        }
        changed
            .drain(..)
            .for_each(|state_id| self.insert(pool, state_id, context));
        self.changed = changed;
        true
    }

    fn insert(&mut self, pool: &mut Pool, state_id: StateId, context: SearchContext<'_>) {
        let query = (&self.smallest, &self.eligible[..]);
        let Some(bound) = pool.bound(state_id, query, (context.prices, context.epoch)) else {
            return;
        };
        let (Some(summary), Some(cost)) = (pool.summary(state_id), bound.cost(context.prices, 0)) else {
            return;
        };
        let score = Score::new(cost, summary.fullness(context.fullness_parts), summary.first);
        self.buckets[summary.kind as usize][bound.level()].push(score, Entry { state_id, bound });
    }

    /// Counts the entries in all buckets.
    pub(super) fn len(&self) -> usize {
        self.buckets.iter().flatten().map(Bucket::len).sum()
    }
}

/// Scores a request on a state's first acceptable node. Returns `None` if none fits or the state cannot beat `best`.
fn score_state(
    pool: &mut Pool,
    state_id: StateId,
    query: (&Request, &[Option<u64>]),
    context: SearchContext<'_>,
    (allowed, best): (&dyn Fn(u32) -> bool, Score),
) -> Option<Score> {
    let quote = pool.quote(state_id, query, (context.prices, context.epoch), best.cost())?;
    let summary = pool.summary(state_id)?;
    let fullness = summary.fullness(context.fullness_parts);
    if Score::new(quote.cost, fullness, summary.first) >= best {
        return None;
    }
    let node = pool.first(state_id, query.0.memory_mib, allowed)?;
    Some(Score::new(quote.cost, fullness, node))
}

/// Scans all states, for a family so rare that every search would rebuild its index.
fn scan(
    pool: &mut Pool,
    query: (&Request, &[Option<u64>]),
    context: SearchContext<'_>,
    allowed: &dyn Fn(u32) -> bool,
) -> Option<u32> {
    let mut best = Score::WORST;
    for band in first_band(query.0)..BANDS {
        for at in 0..pool.band(band).live.len() {
            let state_id = pool.band(band).live[at];
            let found = score_state(pool, state_id, query, context, (allowed, best));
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
