//! Groups nodes into states: equivalence classes with the same kind, free CPU and free devices.
//!
//! A state is live while it has a node, and its slot is then reused, so memory is bounded by the node count.

use std::collections::{BTreeSet, HashMap};

use super::band::{self, BANDS, Band};
use super::price::Prices;
use super::quote::{Bound, Quote, StateSummary};
use super::supply::Supply;
use super::{Grant, Group, Kind, Request, WHOLE};

/// The properties shared by all nodes in a state.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Key {
    kind: u32,
    cpu_milli: u32,
    /// Free milli of each device, in group order and descending within a group.
    free: Box<[u16]>,
}

/// A state, and the nodes in it.
#[derive(Debug, Clone)]
struct State {
    key: Key,
    nodes: BTreeSet<u32>,
    band: usize,
    /// Its index in its band's list of live states.
    band_index: usize,
}

/// A node's free resources.
#[derive(Debug, Clone)]
struct Node {
    kind: u32,
    cpu_milli: u32,
    memory_mib: u32,
    /// Free milli of each device, in group order.
    free: Vec<u16>,
    /// The slot of its state; `None` during an update.
    state: Option<u32>,
}

/// A generational index, which distinguishes a state from later ones in the same slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StateId {
    pub(super) slot: u32,
    pub(super) generation: u32,
}

/// Nodes by state.
#[derive(Debug, Clone, Default)]
pub(super) struct Pool {
    pub(super) kinds: Vec<Kind>,
    nodes: Vec<Node>,
    states: Vec<State>,
    /// Indexed by slot, like `states`.
    summaries: Vec<StateSummary>,
    free_slots: Vec<u32>,
    slots: HashMap<Key, u32>,
    bands: [Band; BANDS],
    pub(super) supply: Supply,
}

impl Pool {
    pub(super) fn kind(&mut self, kind: Kind) -> u32 {
        let at = self.kinds.iter().position(|known| *known == kind).unwrap_or_else(|| {
            self.kinds.push(kind);
            self.kinds.len() - 1
        });
        u32::try_from(at).expect("kind count is at most the node count, which fits in u32")
    }

    pub(super) fn add(&mut self, kind: Kind, cpu_milli: u32, memory_mib: u32, free: Vec<u16>) -> u32 {
        assert_eq!(kind.devices(), free.len(), "expected one free share per device");
        self.supply.add(&kind, cpu_milli, memory_mib);
        let kind = self.kind(kind);
        let id = u32::try_from(self.nodes.len()).expect("a pool has fewer than four billion nodes");
        self.nodes.push(Node {
            kind,
            cpu_milli,
            memory_mib,
            free,
            state: None,
        });
        self.enter_state(id);
        id
    }

    /// Sets a node's free resources.
    pub(super) fn set(&mut self, id: u32, cpu_milli: u32, memory_mib: u32, free: Vec<u16>) {
        self.leave_state(id);
        let node = &mut self.nodes[id as usize];
        assert_eq!(node.free.len(), free.len(), "a node's device count must not change");
        (node.cpu_milli, node.memory_mib, node.free) = (cpu_milli, memory_mib, free);
        self.enter_state(id);
    }

    pub(super) fn len(&self) -> usize {
        self.states.len() - self.free_slots.len()
    }

    pub(super) fn band(&self, band: usize) -> &Band {
        &self.bands[band]
    }

    /// Returns a state's summary, if the state is live.
    pub(super) fn summary(&self, state_id: StateId) -> Option<&StateSummary> {
        let summary = &self.summaries[state_id.slot as usize];
        (summary.generation == state_id.generation && summary.alive).then_some(summary)
    }

    pub(super) fn state_of(&self, node: u32) -> Option<StateId> {
        let slot = self.nodes[node as usize].state?;
        Some(self.state_id(slot))
    }

    /// Returns the first node in a state that has enough memory and passes the filter.
    pub(super) fn first(&self, state_id: StateId, memory_mib: u32, allowed: &dyn Fn(u32) -> bool) -> Option<u32> {
        let nodes = &self.states[state_id.slot as usize].nodes;
        nodes
            .iter()
            .copied()
            .find(|node| self.nodes[*node as usize].memory_mib >= memory_mib && allowed(*node))
    }

    /// Returns a request's cheapest placement in a state, or `None` if it does not fit or its lower bound exceeds
    /// `cost_max`.
    pub(super) fn quote(
        &mut self,
        state_id: StateId,
        (request, eligible): (&Request, &[Option<u64>]),
        prices: (&Prices, u32),
        cost_max: i64,
    ) -> Option<Quote> {
        let (summary, spilled, groups, eligible) = self.priced(state_id, (request, eligible), prices)?;
        summary.quote(spilled, (groups, eligible), request, prices.0, cost_max)
    }

    /// Returns a lower bound on the cost of any request of this size in a state, or `None` if none fits.
    pub(super) fn bound(
        &mut self,
        state_id: StateId,
        query: (&Request, &[Option<u64>]),
        prices: (&Prices, u32),
    ) -> Option<Bound> {
        let (summary, spilled, groups, eligible) = self.priced(state_id, query, prices)?;
        summary.bound(spilled, (groups, eligible), query.0, prices.0)
    }

    /// Prices a state. Returns its summary, its free shares unless they are inline, its device groups and the mask of
    /// eligible groups. Returns `None` if a quick check shows that the request cannot fit.
    fn priced(
        &mut self,
        state_id: StateId,
        (request, eligible): (&Request, &[Option<u64>]),
        (prices, epoch): (&Prices, u32),
    ) -> Option<(&StateSummary, &[u16], &[Group], u64)> {
        let summary = &mut self.summaries[state_id.slot as usize];
        if summary.generation != state_id.generation || !summary.alive || !summary.may_fit(request) {
            return None;
        }
        let eligible = eligible[summary.kind as usize]?;
        // Avoid a cache miss on the state when the summary has the data.
        let spilled: &[u16] = match summary.is_inline() {
            true => &[],
            false => &self.states[state_id.slot as usize].key.free,
        };
        summary.reprice(spilled, prices, epoch);
        Some((summary, spilled, &self.kinds[summary.kind as usize].groups, eligible))
    }

    /// Allocates a request's resources on a node.
    pub(super) fn take(&mut self, id: u32, request: &Request, quote: Quote, prices: &Prices) -> Grant {
        let grant = Grant {
            node: id,
            devices: self.pick(id, request, quote, prices),
            milli: request.milli,
            cpu_milli: request.cpu_milli,
            memory_mib: request.memory_mib,
        };
        self.change(&grant, false);
        grant
    }

    /// Chooses a request's devices on a node.
    pub(super) fn pick(&self, id: u32, request: &Request, quote: Quote, prices: &Prices) -> Vec<u16> {
        let node = &self.nodes[id as usize];
        match request.devices {
            0 => Vec::new(),
            _ => self.kinds[node.kind as usize].pick(&node.free, request, quote, prices),
        }
    }

    /// Allocates a grant's resources, or frees them if `release` is set.
    pub(super) fn change(&mut self, grant: &Grant, release: bool) {
        self.leave_state(grant.node);
        let node = &mut self.nodes[grant.node as usize];
        let adjust = |free: u32, by: u32| {
            if release {
                free.checked_add(by)
            } else {
                free.checked_sub(by)
            }
        };
        node.cpu_milli = adjust(node.cpu_milli, grant.cpu_milli).expect("free CPU stays in range");
        node.memory_mib = adjust(node.memory_mib, grant.memory_mib).expect("free memory stays in range");
        for device in &grant.devices {
            let free = &mut node.free[*device as usize];
            let milli = adjust(u32::from(*free), u32::from(grant.milli)).and_then(|free| u16::try_from(free).ok());
            *free = milli
                .filter(|milli| *milli <= WHOLE)
                .expect("free device share stays in range");
        }
        self.enter_state(grant.node);
    }

    fn leave_state(&mut self, id: u32) {
        let Some(slot) = self.nodes[id as usize].state.take() else {
            return;
        };
        let state = &mut self.states[slot as usize];
        state.nodes.remove(&id);
        let summary = &mut self.summaries[slot as usize];
        summary.first = state.nodes.first().copied().unwrap_or(u32::MAX);
        if state.nodes.is_empty() {
            self.slots.remove(&state.key);
            self.free_slots.push(slot);
            summary.alive = false;
            let (band, index) = (state.band, state.band_index);
            self.bands[band].live.swap_remove(index);
            if let Some(moved) = self.bands[band].live.get(index) {
                self.states[moved.slot as usize].band_index = index;
            }
        }
    }

    fn enter_state(&mut self, id: u32) {
        let node = &self.nodes[id as usize];
        let mut free: Box<[u16]> = node.free.as_slice().into();
        let mut rest = &mut free[..];
        for group in &self.kinds[node.kind as usize].groups {
            let (here, after) = rest.split_at_mut(group.devices as usize);
            here.sort_unstable_by(|a, b| b.cmp(a));
            rest = after;
        }
        let key = Key {
            kind: node.kind,
            cpu_milli: node.cpu_milli,
            free,
        };
        let slot = match self.slots.get(&key) {
            Some(slot) => *slot,
            None => self.create_state(key),
        };
        if self.summaries[slot as usize].first > id {
            self.summaries[slot as usize].first = id;
            let state_id = self.state_id(slot);
            self.bands[self.states[slot as usize].band].log_change(state_id);
        }
        self.states[slot as usize].nodes.insert(id);
        self.nodes[id as usize].state = Some(slot);
    }

    fn create_state(&mut self, key: Key) -> u32 {
        let whole = key.free.iter().filter(|free| **free == WHOLE).count();
        let band = band::of_state(key.free.iter().copied().max().unwrap_or(0), whole);
        let mut summary = StateSummary::new(key.kind, key.cpu_milli, &key.free);
        let state = State {
            key: key.clone(),
            nodes: BTreeSet::new(),
            band,
            band_index: self.bands[band].live.len(),
        };
        let slot = match self.free_slots.pop() {
            Some(slot) => {
                let before = &mut self.summaries[slot as usize];
                summary.generation = before.generation.wrapping_add(1);
                *before = summary;
                self.states[slot as usize] = state;
                slot
            }
            None => {
                self.states.push(state);
                self.summaries.push(summary);
                u32::try_from(self.states.len() - 1).expect("there are no more states than nodes")
            }
        };
        self.slots.insert(key, slot);
        let state_id = self.state_id(slot);
        self.bands[band].live.push(state_id);
        slot
    }

    fn state_id(&self, slot: u32) -> StateId {
        StateId {
            slot,
            generation: self.summaries[slot as usize].generation,
        }
    }
}

#[cfg(test)]
impl Pool {
    pub(super) fn nodes(&self) -> usize {
        self.nodes.len()
    }

    pub(super) fn memory_of(&self, node: u32) -> u32 {
        self.nodes[node as usize].memory_mib
    }

    pub(super) fn free_of(&self, node: u32) -> (u32, u32, Vec<u16>) {
        let node = &self.nodes[node as usize];
        (node.cpu_milli, node.memory_mib, node.free.clone())
    }

    pub(super) fn log_len(&self) -> usize {
        self.bands.iter().map(Band::log_len).max().unwrap_or(0)
    }
}

impl Kind {
    /// Returns the device count of a node of this kind.
    #[must_use]
    pub fn devices(&self) -> usize {
        self.groups.iter().map(|group| group.devices as usize).sum()
    }

    /// Returns a bit mask of the device groups that can serve a request, or `None` if this kind cannot.
    pub(super) fn groups_for(&self, request: &Request) -> Option<u64> {
        let zone = request.zones == super::Models::ANY || request.zones.has(self.zone);
        if !zone || (self.last && !request.last) {
            return None;
        }
        let eligible = |(number, group): (u32, &Group)| u64::from(request.models.has(group.model)) << number.min(63);
        let groups = (0_u32..).zip(&self.groups).map(eligible).fold(0, |all, one| all | one);
        (groups != 0 || request.devices == 0).then_some(groups)
    }

    fn pick(&self, free: &[u16], request: &Request, quote: Quote, prices: &Prices) -> Vec<u16> {
        let start: usize = self.groups[..quote.group as usize]
            .iter()
            .map(|group| group.devices as usize)
            .sum();
        let group = start..start + self.groups[quote.group as usize].devices as usize;
        let mut fits: Vec<usize> = group.filter(|at| free[*at] >= request.milli).collect();
        match request.devices {
            1 => fits.retain(|at| free[*at] == quote.residual),
            _ => fits.sort_by_key(|at| prices.waste(free[*at] - request.milli) - prices.waste(free[*at])),
        }
        let mut picked: Vec<u16> = fits
            .into_iter()
            .take(request.devices as usize)
            .map(|at| at as u16)
            .collect();
        assert_eq!(picked.len(), request.devices as usize, "quoted devices must be free");
        picked.sort_unstable();
        picked
    }
}
