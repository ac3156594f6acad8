//! The packer's cost model. These prices measure fragmentation, not money.
//!
//! A node's cost is the expected waste of its devices, plus the square of the capacity stranded for lack of CPU, minus
//! its free capacity of scarce models. Expected waste assumes that a device is offered a series of single-device
//! requests from the mix, and accepts each one that lowers its waste.
//!
//! All arithmetic is fixed-point, so every platform computes the same prices. Waste and cost are in 1/65536 milli
//! (thousandths of a device).

use super::knobs::Knobs;
use super::mix::{Mix, SIZE_STEP};
use super::supply::Supply;
use super::{Models, WHOLE};

/// One milli, in the units of waste and cost.
pub const MILLI: i64 = 1 << 16;

const WHOLE_INDEX: usize = WHOLE as usize;

/// Assumed CPU per device while the mix is empty, in millicores.
const CPU_PER_DEVICE: i64 = 8_000;

/// The cost model for one request mix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prices {
    /// Expected waste, indexed by a device's free milli.
    waste: Vec<i64>,
    /// Mean CPU per whole device, in millicores.
    cpu_per_device: i64,
    /// Device milli per millicore, in 1/1048576. Precomputed to avoid a division on the hot path.
    milli_per_cpu: i64,
    /// Cost per milli, by model.
    scarcity: Vec<i64>,
    stranded_permille: i64,
    need_permille: i64,
}

impl Prices {
    /// Computes prices from the request mix and the pool's supply.
    #[must_use]
    pub fn of(mix: &Mix, supply: &Supply, knobs: &Knobs) -> Self {
        let cpu = mix.cpu_milli.saturating_mul(u64::from(WHOLE)).checked_div(mix.milli);
        let cpu = cpu.map_or(CPU_PER_DEVICE, |cpu| {
            i64::try_from(cpu).unwrap_or(i64::MAX).clamp(1, 1 << 24)
        });
        Self {
            waste: waste(mix, knobs.horizon),
            cpu_per_device: cpu,
            milli_per_cpu: (i64::from(WHOLE) << 20) / cpu,
            scarcity: supply.scarcity(mix, knobs),
            stranded_permille: knobs.stranded_permille,
            need_permille: knobs.need_permille,
        }
    }

    /// Expected waste of a device with `residual` milli free.
    #[must_use]
    pub fn waste(&self, residual: u16) -> i64 {
        self.waste[residual as usize]
    }

    /// Cost of taking one milli of a model.
    #[must_use]
    pub fn scarcity(&self, model: u8) -> i64 {
        self.scarcity.get(model as usize).copied().unwrap_or(0)
    }

    /// CPU needed for `usable` device capacity, in 1/65536 millicores.
    #[must_use]
    pub fn need(&self, usable: i64) -> i64 {
        usable / 1000 * self.cpu_per_device / 1000 * self.need_permille
    }

    /// Cost of the device capacity stranded on a node that needs `need` CPU but has only `cpu_milli` free.
    #[must_use]
    pub fn stranded(&self, need: i64, cpu_milli: u32) -> i64 {
        let shortfall = need - i64::from(cpu_milli) * MILLI;
        if shortfall <= 0 {
            return 0;
        }
        let milli = ((shortfall >> 10) * self.milli_per_cpu) >> 10;
        // Drop half the fractional bits, so that the square has the usual 16.
        let root = milli >> 8;
        root.saturating_mul(root) / 1_000_000 * self.stranded_permille
    }

    /// Whether these prices differ enough from `other` to replace them: by over `milli` in waste, 0.02 in scarcity, or
    /// 2 % in CPU per device.
    #[must_use]
    pub fn moved(&self, other: &Self, milli: i64) -> bool {
        let differs =
            |a: &[i64], b: &[i64], by: i64| a.len() != b.len() || a.iter().zip(b).any(|(a, b)| (a - b).abs() > by);
        differs(&self.waste, &other.waste, milli * MILLI)
            || differs(&self.scarcity, &other.scarcity, MILLI / 50)
            || (self.cpu_per_device - other.cpu_per_device).abs() * 50 > other.cpu_per_device
    }
}

/// Returns the expected waste after `horizon` single-device requests, indexed by free milli.
///
/// Sizes are multiples of `SIZE_STEP`, so any remainder is always wasted and only multiples need computing.
fn waste(mix: &Mix, horizon: u32) -> Vec<i64> {
    const STEP: usize = SIZE_STEP as usize;
    // A whole device takes 26 bits in fixed point. Using `u32` lets the multiplications vectorize.
    let steps = 0..=u32::from(WHOLE / SIZE_STEP);
    let mut waste: Vec<u32> = steps.map(|steps| (steps * u32::from(SIZE_STEP)) << 16).collect();
    let all: u64 = mix.sizes.values().sum();
    let sizes = mix.sizes.iter().filter(|(size, _)| **size > 0);
    // Each size in steps, and its probability in 1/65536.
    let probability = |(size, count): (&u16, &u64)| {
        let probability = u128::from(*count) * 65_536 / u128::from(all);
        (usize::from(*size) / STEP, u32::try_from(probability).unwrap_or(0))
    };
    let sizes: Vec<(usize, u32)> = sizes.map(probability).collect();
    let mut gains = vec![0_u64; waste.len()];
    for _ in 0..horizon {
        gains.fill(0);
        for (size, probability) in &sizes {
            let (here, after) = (&waste[*size..], &waste[..waste.len() - size]);
            for ((gain, here), after) in gains[*size..].iter_mut().zip(here).zip(after) {
                *gain += u64::from(here.saturating_sub(*after)) * u64::from(*probability);
            }
        }
        for (waste, gain) in waste.iter_mut().zip(&gains) {
            *waste -= u32::try_from(gain >> 16).unwrap_or(0);
        }
    }
    let remainder = |residual: usize| i64::try_from(residual % STEP).unwrap_or(0) * MILLI;
    (0..=WHOLE_INDEX)
        .map(|residual| i64::from(waste[residual / STEP]) + remainder(residual))
        .collect()
}

impl Models {
    /// Whether the set contains a model.
    #[must_use]
    pub fn has(self, model: u8) -> bool {
        self == Self::ANY || (model < 128 && self.0 >> model & 1 == 1)
    }
}
