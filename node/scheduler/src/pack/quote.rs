//! Computes a quote: the fragmentation cost of placing a request on a node in a given state.
//!
//! A quote depends only on the state, the request and the prices. Most of the packer's time goes into scanning states,
//! so each has a compact [`StateSummary`], stored contiguously.

use super::price::{MILLI, Prices};
use super::{Group, Request, WHOLE};

/// Maximum devices whose free shares are stored in the summary itself.
const INLINE_DEVICES: usize = 8;

/// The fields of a state that a search reads. Fits one cache line, because a full scan reads thousands.
#[derive(Debug, Clone, Copy)]
#[repr(align(64))]
pub(super) struct StateSummary {
    /// Incremented whenever the slot is reused.
    pub(super) generation: u32,
    pub(super) kind: u32,
    pub(super) cpu_milli: u32,
    /// The lowest node index in the state.
    pub(super) first: u32,
    /// Free milli of the emptiest device.
    largest: u16,
    /// Free milli of all devices.
    free_milli: u32,
    pub(super) alive: bool,
    devices: u16,
    inline: [u16; INLINE_DEVICES],
    /// The price epoch for which `usable` and `stranded` were computed.
    epoch: u32,
    /// Free device capacity less its expected waste.
    usable: i64,
    /// The cost of the part of it that lacks CPU.
    stranded: i64,
}

const _: () = assert!(size_of::<StateSummary>() == 64);

/// A placement within a node, and its cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Quote {
    pub(super) cost: i64,
    /// The chosen device group. `residual` is the chosen device's free milli, or 0 for several devices.
    pub(super) group: u8,
    pub(super) residual: u16,
}

/// A lower bound on the cost of requests of one size in a state, as a function of their CPU.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Bound {
    /// The cost, excluding capacity stranded after the placement.
    base_cost: i64,
    /// CPU needed by the remaining device capacity.
    need: i64,
    cpu_milli: u32,
}

/// Number of values of [`Bound::level`].
pub(super) const LEVELS: usize = 9;

/// Returns the upper bound on spare CPU at a level, in millicores.
pub(super) fn spare_cpu_max(level: usize) -> u32 {
    match level {
        0 => 0,
        level if level + 1 < LEVELS => 1_000 << (level - 1),
        _ => u32::MAX,
    }
}

impl Bound {
    /// Classifies the CPU beyond the free devices' needs: negative, under one core, under two, under four, and so on.
    pub(super) fn level(&self) -> usize {
        let spare = i64::from(self.cpu_milli) - self.need / MILLI;
        match usize::try_from(spare) {
            Ok(spare) => (1 + (usize::BITS - (spare / 1_000).leading_zeros()) as usize).min(LEVELS - 1),
            Err(_) => 0,
        }
    }

    /// Returns the bound for a request with this much CPU, or `None` if too little is free.
    pub(super) fn cost(&self, prices: &Prices, cpu_milli: u32) -> Option<i64> {
        let left = self.cpu_milli.checked_sub(cpu_milli)?;
        Some(self.base_cost + prices.stranded(self.need, left))
    }
}

impl StateSummary {
    /// Summarizes a state that has no nodes yet.
    pub(super) fn new(kind: u32, cpu_milli: u32, free: &[u16]) -> Self {
        let mut inline = [0; INLINE_DEVICES];
        if free.len() <= INLINE_DEVICES {
            inline[..free.len()].copy_from_slice(free);
        }
        Self {
            generation: 0,
            kind,
            cpu_milli,
            first: u32::MAX,
            largest: free.iter().copied().max().unwrap_or(0),
            free_milli: free.iter().copied().map(u32::from).sum(),
            alive: true,
            devices: u16::try_from(free.len()).unwrap_or(u16::MAX),
            inline,
            epoch: 0,
            usable: 0,
            stranded: 0,
        }
    }

    /// A quick feasibility check on CPU and the emptiest device.
    pub(super) fn may_fit(&self, request: &Request) -> bool {
        self.cpu_milli >= request.cpu_milli && self.largest >= request.milli
    }

    /// The tie-breaker for equal costs; lower is fuller and wins. Returns the free share quantized to `parts` steps, or
    /// the free device count if `parts` is 0.
    pub(super) fn fullness(&self, parts: u16) -> u16 {
        let all = u32::from(self.devices) * u32::from(WHOLE);
        let free = match parts {
            0 => Some(self.free_milli / u32::from(WHOLE)),
            parts => self.free_milli.saturating_mul(parts.into()).checked_div(all),
        };
        u16::try_from(free.unwrap_or(0)).unwrap_or(u16::MAX)
    }

    /// Whether the devices' free shares are stored inline.
    pub(super) fn is_inline(&self) -> bool {
        usize::from(self.devices) <= INLINE_DEVICES
    }

    /// Returns each device's free share, from `spilled` if they are not inline.
    fn free<'a>(&'a self, spilled: &'a [u16]) -> &'a [u16] {
        match self.is_inline() {
            true => &self.inline[..usize::from(self.devices)],
            false => spilled,
        }
    }

    /// Recomputes the cached costs, once per price epoch.
    pub(super) fn reprice(&mut self, spilled: &[u16], prices: &Prices, epoch: u32) {
        if self.epoch == epoch {
            return;
        }
        let usable_capacity = |residual: &u16| i64::from(*residual) * MILLI - prices.waste(*residual);
        self.usable = self.free(spilled).iter().map(usable_capacity).sum();
        self.stranded = prices.stranded(prices.need(self.usable), self.cpu_milli);
        self.epoch = epoch;
    }

    /// Returns a request's cheapest placement, or `None` if it does not fit or its lower bound exceeds `cost_max`.
    pub(super) fn quote(
        &self,
        spilled: &[u16],
        (groups, eligible): (&[Group], u64),
        request: &Request,
        prices: &Prices,
        cost_max: i64,
    ) -> Option<Quote> {
        let cpu = self.cpu_milli.checked_sub(request.cpu_milli)?;
        if request.devices == 0 {
            return Some(Quote {
                cost: prices.stranded(prices.need(self.usable), cpu) - self.stranded,
                group: 0,
                residual: 0,
            });
        }
        let milli = i64::from(request.devices) * i64::from(request.milli);
        let mut best: Option<Quote> = None;
        self.for_each_option(
            spilled,
            (groups, eligible),
            request,
            prices,
            |group, residual, waste, scarcity_cost| {
                // The stranding cost is never negative, so most states are pruned before computing it.
                let lower_bound = waste - self.stranded + scarcity_cost;
                if lower_bound > cost_max {
                    return;
                }
                let cost = lower_bound + prices.stranded(prices.need(self.usable - milli * MILLI - waste), cpu);
                // On a tie prefer the later option, whose device is fuller.
                if best.is_none_or(|best| cost <= best.cost) {
                    best = Some(Quote { cost, group, residual });
                }
            },
        );
        best
    }

    /// Returns a lower bound on the cost of requests of this size, or `None` if none fits.
    pub(super) fn bound(
        &self,
        spilled: &[u16],
        eligible: (&[Group], u64),
        request: &Request,
        prices: &Prices,
    ) -> Option<Bound> {
        let (mut lower_bound, mut waste_max) = (i64::MAX, 0);
        if request.devices == 0 {
            lower_bound = 0;
        }
        self.for_each_option(spilled, eligible, request, prices, |_, _, waste, scarcity_cost| {
            lower_bound = lower_bound.min(waste + scarcity_cost);
            waste_max = waste_max.max(waste);
        });
        let milli = i64::from(request.devices) * i64::from(request.milli);
        (lower_bound != i64::MAX).then(|| Bound {
            base_cost: lower_bound - self.stranded,
            // The option with the most waste leaves the least capacity to strand, which keeps this a lower bound.
            need: prices.need(self.usable - milli * MILLI - waste_max),
            cpu_milli: self.cpu_milli,
        })
    }

    /// Visits each possible placement with its group, the device's free milli, the added waste and the scarcity cost.
    fn for_each_option(
        &self,
        spilled: &[u16],
        (groups, eligible): (&[Group], u64),
        request: &Request,
        prices: &Prices,
        mut visit: impl FnMut(u8, u16, i64, i64),
    ) {
        let milli = i64::from(request.devices) * i64::from(request.milli);
        let mut rest = self.free(spilled);
        for (number, group) in (0_u8..).zip(groups) {
            let (free, after) = rest.split_at(group.devices.into());
            rest = after;
            if request.devices > 0 && eligible >> number & 1 == 1 {
                let scarcity_cost = prices.scarcity(group.model) * milli;
                for_each_in_group(free, request, prices, |residual, waste| {
                    visit(number, residual, waste, scarcity_cost)
                });
            }
        }
    }
}

/// Visits each possible placement in one group with the device's free milli and the added waste.
fn for_each_in_group(free: &[u16], request: &Request, prices: &Prices, mut visit: impl FnMut(u16, i64)) {
    let milli = request.milli;
    let added_waste = |residual: u16| prices.waste(residual - milli) - prices.waste(residual);
    if request.devices > 1 {
        if let Some(waste) = multi_device_waste(free, milli, request.devices.into(), &added_waste) {
            visit(0, waste);
        }
        return;
    }
    let mut last = None;
    for residual in free.iter().copied().take_while(|residual| *residual >= milli) {
        if last.replace(residual) != Some(residual) {
            visit(residual, added_waste(residual));
        }
    }
}

/// Returns the waste added by taking the cheapest `devices` devices.
fn multi_device_waste(free: &[u16], milli: u16, devices: usize, added_waste: &impl Fn(u16) -> i64) -> Option<i64> {
    if *free.get(devices - 1)? < milli {
        return None;
    }
    if milli == WHOLE {
        return Some(added_waste(WHOLE) * i64::try_from(devices).unwrap_or(i64::MAX));
    }
    let fits = free.iter().take_while(|free| **free >= milli);
    let mut costs: Vec<i64> = fits.map(|free| added_waste(*free)).collect();
    costs.sort_unstable();
    Some(costs[..devices].iter().sum())
}
