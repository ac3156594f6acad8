//! The placement of one layer: greedy replication and packing, then local search.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::Topology;

/// The width of the local search. In `plan`, the busiest GPU tries swaps with at most this many of the least loaded.
/// Each step of `adapt` tries this many overloaded GPUs, each with four times as many swap partners.
const PARTNERS: usize = 12;
/// Maximum local search swaps after the greedy packing in `plan`. More gain little.
const INITIAL_SWAPS_MAX: usize = 4;

/// Returns a load as an integer sort key: non-negative floats order like their bits. `f64::from_bits` reverses it.
fn sort_key(load: f64) -> u64 {
    load.max(0.0).to_bits()
}

/// Packs items into bins of equal capacity: the heaviest first, each into the lightest bin with room. Returns the bins, one after another.
fn pack(mut items: Vec<(f64, u32)>, bins: usize) -> Vec<u32> {
    let capacity = items.len() / bins;
    items.sort_unstable_by_key(|(weight, item)| (Reverse(sort_key(*weight)), *item));
    let (mut packed, mut open) = (
        vec![0; items.len()],
        BinaryHeap::from_iter((0..bins).map(|bin| Reverse((0, 0, bin)))),
    );
    for (weight, item) in items {
        let Reverse((load, used, bin)) = open.pop().expect("the bins have room for all items");
        packed[bin * capacity + used] = item;
        if used + 1 < capacity {
            open.push(Reverse((sort_key(f64::from_bits(load) + weight), used + 1, bin)));
        }
    }
    packed
}

pub(super) struct Layer<'a> {
    loads: &'a [f64],
    slots: Vec<u32>,
    per_gpu: usize,
    /// The pool size. Experts move only within a pool of consecutive GPUs.
    pool_gpus: usize,
    /// Each expert's number of copies.
    copies: Vec<u32>,
    gpu_loads: Vec<f64>,
}

impl<'a> Layer<'a> {
    fn new(loads: &'a [f64], topology: Topology, slots: Vec<u32>) -> Self {
        let mut layer = Self {
            loads,
            per_gpu: slots.len() / topology.gpus,
            pool_gpus: topology.gpus / topology.pools(),
            slots,
            copies: vec![0; loads.len()],
            gpu_loads: Vec::new(),
        };
        layer
            .slots
            .iter()
            .for_each(|expert| layer.copies[*expert as usize] += 1);
        layer.update_gpu_loads();
        layer
    }

    /// Plans a layer from scratch:
    ///
    /// 1. Packs the expert groups into pools.
    /// 2. In each pool, gives each redundant slot to the expert with the highest load per copy.
    /// 3. Packs the pool's copies onto its GPUs.
    /// 4. Swaps slots to lower the load of the busiest GPU.
    pub(super) fn plan(loads: &'a [f64], topology: Topology) -> Self {
        let (pools, group_size) = (topology.pools(), loads.len() / topology.groups);
        let groups = loads
            .chunks(group_size)
            .zip(0..)
            .map(|(group, at)| (group.iter().sum(), at));
        let mut slots = Vec::new();
        for groups in pack(groups.collect(), pools).chunks(topology.groups / pools) {
            let experts = groups
                .iter()
                .flat_map(|group| *group as usize * group_size..(*group as usize + 1) * group_size);
            let mut busiest: BinaryHeap<_> = experts
                .map(|expert| (sort_key(loads[expert]), Reverse(1_u32), expert))
                .collect();
            for _ in 0..topology.redundant / pools {
                let mut top = busiest.peek_mut().expect("a pool has experts");
                let (_, Reverse(copies), expert) = *top;
                *top = (
                    sort_key(loads[expert] / f64::from(copies + 1)),
                    Reverse(copies + 1),
                    expert,
                );
            }
            let copies = busiest.into_iter().flat_map(|(load, Reverse(copies), expert)| {
                std::iter::repeat_n((f64::from_bits(load), expert as u32), copies as usize)
            });
            slots.extend(pack(copies.collect(), topology.gpus / pools));
        }
        let mut layer = Self::new(loads, topology, slots);
        for _ in 0..INITIAL_SWAPS_MAX {
            let Some((_, from, to)) = layer.best_swap(layer.busiest(), &layer.partners(layer.busiest()), 0.0) else {
                break;
            };
            layer.slots.swap(from, to);
            layer.update_gpu_loads();
        }
        layer
    }

    /// Re-plans from `kept`, the current experts of each remaining GPU, until the balance reaches `goal`.
    pub(super) fn adapt(loads: &'a [f64], topology: Topology, kept: &[&[u32]], goal: f64) -> Self {
        let per_gpu = (loads.len() + topology.redundant) / topology.gpus;
        let of_gpu =
            |gpu: usize| (0..per_gpu).map(move |at| kept.get(gpu).and_then(|experts| experts.get(at)).copied());
        let mut slots: Vec<Option<u32>> = (0..topology.gpus).flat_map(of_gpu).collect();
        let mut copies = vec![0_u32; loads.len()];
        slots.iter().flatten().for_each(|expert| copies[*expert as usize] += 1);
        // Place experts without a copy first. They take empty slots, and then replace the least useful redundant
        // copies.
        let load_with = |expert: usize, copies: u32| {
            if copies == 0 {
                u64::MAX
            } else {
                sort_key(loads[expert] / f64::from(copies))
            }
        };
        while copies.contains(&0) || slots.contains(&None) {
            let wanted = (0..loads.len())
                .max_by_key(|expert| load_with(*expert, copies[*expert]))
                .unwrap_or(0);
            let load_if_evicted =
                |slot: &&mut Option<u32>| slot.map(|expert| load_with(expert as usize, copies[expert as usize] - 1));
            let slot = slots.iter_mut().min_by_key(load_if_evicted).expect("a layer has slots");
            slot.replace(wanted as u32)
                .into_iter()
                .for_each(|expert| copies[expert as usize] -= 1);
            copies[wanted] += 1;
        }
        let mut layer = Self::new(loads, topology, slots.into_iter().flatten().collect());
        // The highest GPU load at which the balance still reaches `goal`.
        let limit = loads.iter().sum::<f64>() / topology.gpus as f64 / goal;
        // Every step lowers the cost. The cap of two steps per slot only bounds the running time.
        for _ in 0..layer.slots.len() * 2 {
            let mut busy: Vec<usize> = (0..topology.gpus).filter(|gpu| layer.gpu_loads[*gpu] > limit).collect();
            busy.sort_by_key(|gpu| Reverse(sort_key(layer.gpu_loads[*gpu])));
            if !busy.into_iter().take(PARTNERS).any(|gpu| layer.offload(gpu, limit)) {
                break;
            }
        }
        layer
    }

    fn slot_load(&self, slot: usize) -> f64 {
        let expert = self.slots[slot] as usize;
        self.loads[expert] / f64::from(self.copies[expert])
    }

    fn slots_of(&self, gpu: usize) -> std::ops::Range<usize> {
        gpu * self.per_gpu..(gpu + 1) * self.per_gpu
    }

    fn update_gpu_loads(&mut self) {
        let gpus = 0..self.slots.len() / self.per_gpu;
        self.gpu_loads = gpus
            .map(|gpu| self.slots_of(gpu).map(|slot| self.slot_load(slot)).sum())
            .collect();
    }

    fn busiest(&self) -> usize {
        (0..self.gpu_loads.len())
            .max_by_key(|gpu| sort_key(self.gpu_loads[*gpu]))
            .unwrap_or(0)
    }

    /// The other GPUs of a GPU's pool, least loaded first.
    fn pool(&self, gpu: usize) -> Vec<usize> {
        let first = gpu - gpu % self.pool_gpus;
        let mut others: Vec<usize> = (first..first + self.pool_gpus).filter(|other| *other != gpu).collect();
        others.sort_unstable_by_key(|other| (sort_key(self.gpu_loads[*other]), *other));
        others
    }

    /// The least loaded GPUs to swap with. About 64 of their slots are tried, which bounds the search.
    fn partners(&self, gpu: usize) -> Vec<usize> {
        self.pool(gpu)
            .into_iter()
            .take(PARTNERS.min(64 / self.per_gpu).max(1))
            .collect()
    }

    /// Returns the swap of two slots that lowers the cost most, and by how much.
    fn best_swap(&self, gpu: usize, partners: &[usize], limit: f64) -> Option<(f64, usize, usize)> {
        let mut best: Option<(f64, usize, usize)> = None;
        for other in partners {
            let (ours, theirs) = (self.gpu_loads[gpu], self.gpu_loads[*other]);
            let before = cost(ours, limit) + cost(theirs, limit);
            for from in self.slots_of(gpu) {
                for to in self.slots_of(*other) {
                    let shift = self.slot_load(from) - self.slot_load(to);
                    let gain = before - cost(ours - shift, limit) - cost(theirs + shift, limit);
                    // A relative gain below 1e-9 may be only floating-point rounding.
                    if gain > best.map_or(before * 1e-9, |(best, ..)| best) {
                        best = Some((gain, from, to));
                    }
                }
            }
        }
        best
    }

    /// Gives a slot to another expert.
    fn assign(&mut self, slot: usize, expert: u32) {
        let before = std::mem::replace(&mut self.slots[slot], expert);
        self.copies[before as usize] -= 1;
        self.copies[expert as usize] += 1;
    }

    /// Returns the reassignment of one redundant slot that lowers the cost most: to another copy of one of this GPU's experts.
    fn best_copy(&self, gpu: usize, limit: f64) -> Option<(f64, usize, u32)> {
        let mut holders = vec![Vec::new(); self.loads.len()];
        self.slots
            .iter()
            .enumerate()
            .for_each(|(slot, expert)| holders[*expert as usize].push(slot / self.per_gpu));
        let spare = self.pool(gpu).into_iter().flat_map(|other| self.slots_of(other));
        let (mut best, mut changes) = (None::<(f64, usize, u32)>, Vec::new());
        for slot in spare.filter(|slot| self.copies[self.slots[*slot] as usize] > 1) {
            for expert in self
                .slots_of(gpu)
                .map(|ours| self.slots[ours])
                .filter(|expert| *expert != self.slots[slot])
            {
                changes.clear();
                for (expert, step) in [(expert as usize, 1.0), (self.slots[slot] as usize, -1.0)] {
                    let copies = f64::from(self.copies[expert]);
                    let (before, after) = (self.loads[expert] / copies, self.loads[expert] / (copies + step));
                    changes.extend(holders[expert].iter().map(|gpu| (*gpu, after - before)));
                    changes.push((slot / self.per_gpu, step * after));
                }
                changes.sort_unstable_by_key(|(gpu, _)| *gpu);
                let of_gpu = |changes: &[(usize, f64)]| {
                    let load = self.gpu_loads[changes[0].0];
                    cost(load, limit) - cost(load + changes.iter().map(|(_, change)| change).sum::<f64>(), limit)
                };
                let gain: f64 = changes.chunk_by(|one, other| one.0 == other.0).map(of_gpu).sum();
                // As in `best_swap`, ignore gains that may be only rounding.
                if gain > best.map_or(cost(self.gpu_loads[gpu], limit) * 1e-9, |(best, ..)| best) {
                    best = Some((gain, slot, expert));
                }
            }
        }
        best
    }

    /// Applies the swap or copy with the best gain per changed slot. Returns whether there was one.
    fn offload(&mut self, gpu: usize, limit: f64) -> bool {
        let partners: Vec<usize> = self.pool(gpu).into_iter().take(4 * PARTNERS).collect();
        // A swap changes two slots and a copy one, so a swap must gain twice as much.
        match (self.best_swap(gpu, &partners, limit), self.best_copy(gpu, limit)) {
            (Some((gain, from, to)), copy) if copy.is_none_or(|(other, ..)| gain > 2.0 * other) => {
                self.slots.swap(from, to)
            }
            (_, Some((_, slot, expert))) => self.assign(slot, expert),
            _ => return false,
        }
        self.update_gpu_loads();
        true
    }

    /// Counts the slots whose expert differs from the one that they had.
    pub(super) fn moved(&self, kept: &[&[u32]]) -> usize {
        let before = |slot: usize| kept.get(slot / self.per_gpu)?.get(slot % self.per_gpu);
        (0..self.slots.len())
            .filter(|slot| before(*slot) != Some(&self.slots[*slot]))
            .count()
    }

    /// Returns the mean GPU load divided by the maximum. 1 is perfectly balanced.
    pub(super) fn balance(&self) -> f64 {
        match self.gpu_loads[self.busiest()] {
            0.0 => 1.0,
            most => self.gpu_loads.iter().sum::<f64>() / self.gpu_loads.len() as f64 / most,
        }
    }

    pub(super) fn into_slots(self) -> Vec<u32> {
        self.slots
    }
}

/// The cost that the search minimizes: a GPU's load above the limit, squared, so that the busiest count most.
fn cost(load: f64, limit: f64) -> f64 {
    (load - limit).max(0.0).powi(2)
}
