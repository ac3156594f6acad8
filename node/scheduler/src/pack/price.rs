//! Prices: what free devices in each state are expected to be lost for, and so what each placement costs the pool.
//!
//! Made of a mix by the packer, asked for each pair of a node's state and a request. The one rule: integers only, so
//! that every machine comes to the same prices. Waste and cost are in 1/65536 milli.
//!
//! The cost of a node is the expected waste of its devices, plus the square of what is stranded for lack of CPU, less
//! what is free of a scarce model. Waste follows from offering a device a number of requests for one device, each of
//! which it takes if that lowers its expected waste.

use super::knobs::Knobs;
use super::mix::{Mix, SIZE_STEP};
use super::stock::Stock;
use super::{Models, WHOLE};

/// One milli, in the units of waste and cost.
pub const MILLI: i64 = 1 << 16;

const WHOLE_AT: usize = WHOLE as usize;

/// CPU that a device needs while nothing is known, in thousandths of a core.
const CPU_PER_DEVICE: i64 = 8_000;

/// Prices of one mix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prices {
    /// By residual: expected waste.
    waste: Vec<i64>,
    /// CPU for a whole device, in thousandths of a core.
    cpu_per_device: i64,
    /// Its reciprocal: milli of a device for a thousandth of a core, in 1/1048576. A division less where it counts.
    milli_per_cpu: i64,
    /// By model: cost of one milli.
    scarcity: Vec<i64>,
    stranded_permille: i64,
    need_permille: i64,
}

impl Prices {
    /// Makes prices of a mix, for a pool that has this stock.
    #[must_use]
    pub fn of(mix: &Mix, stock: &Stock, knobs: &Knobs) -> Self {
        let cpu = mix.cpu_milli.saturating_mul(u64::from(WHOLE)).checked_div(mix.milli);
        let cpu = cpu.map_or(CPU_PER_DEVICE, |cpu| {
            i64::try_from(cpu).unwrap_or(i64::MAX).clamp(1, 1 << 24)
        });
        Self {
            waste: waste(mix, knobs.horizon),
            cpu_per_device: cpu,
            milli_per_cpu: (i64::from(WHOLE) << 20) / cpu,
            scarcity: stock.scarcity(mix, knobs),
            stranded_permille: knobs.stranded_permille,
            need_permille: knobs.need_permille,
        }
    }

    /// Expected waste of a device of which `residual` milli are free.
    #[must_use]
    pub fn waste(&self, residual: u16) -> i64 {
        self.waste[residual as usize]
    }

    /// Cost of taking one milli of a model.
    #[must_use]
    pub fn scarcity(&self, model: u8) -> i64 {
        self.scarcity.get(model as usize).copied().unwrap_or(0)
    }

    /// CPU that is needed to use `usable` of a node's devices, in 1/65536 thousandths of a core.
    #[must_use]
    pub fn need(&self, usable: i64) -> i64 {
        usable / 1000 * self.cpu_per_device / 1000 * self.need_permille
    }

    /// Cost of what is stranded for lack of CPU, when `need` is needed on a node and `cpu_milli` is left.
    #[must_use]
    pub fn stranded(&self, need: i64, cpu_milli: u32) -> i64 {
        let short = need - i64::from(cpu_milli) * MILLI;
        if short <= 0 {
            return 0;
        }
        let milli = ((short >> 10) * self.milli_per_cpu) >> 10;
        // Half of the fraction's bits each, so that the square has as many as the rest.
        let root = milli >> 8;
        root.saturating_mul(root) / 1_000_000 * self.stranded_permille
    }

    /// Whether these prices differ from others by enough to plan by them.
    #[must_use]
    pub fn moved(&self, other: &Self, milli: i64) -> bool {
        let apart =
            |a: &[i64], b: &[i64], by: i64| a.len() != b.len() || a.iter().zip(b).any(|(a, b)| (a - b).abs() > by);
        apart(&self.waste, &other.waste, milli * MILLI)
            || apart(&self.scarcity, &other.scarcity, MILLI / 50)
            || (self.cpu_per_device - other.cpu_per_device).abs() * 50 > other.cpu_per_device
    }
}

/// By residual: the waste that is expected after `horizon` requests for one device.
///
/// Sizes are whole steps, so what is free beyond a whole step is lost whatever comes: only whole steps are worked out.
fn waste(mix: &Mix, horizon: u32) -> Vec<i64> {
    const STEP: usize = SIZE_STEP as usize;
    // A whole device's milli in 1/65536 take 26 bits: pairs of 32 bits are multiplied several at once.
    let steps = 0..=u32::from(WHOLE / SIZE_STEP);
    let mut waste: Vec<u32> = steps.map(|steps| (steps * u32::from(SIZE_STEP)) << 16).collect();
    let all: u64 = mix.sizes.values().sum();
    let sizes = mix.sizes.iter().filter(|(size, _)| **size > 0);
    // In steps, and in 1/65536 of all requests.
    let share = |(size, count): (&u16, &u64)| {
        let share = u128::from(*count) * 65_536 / u128::from(all);
        (usize::from(*size) / STEP, u32::try_from(share).unwrap_or(0))
    };
    let sizes: Vec<(usize, u32)> = sizes.map(share).collect();
    let mut gains = vec![0_u64; waste.len()];
    for _ in 0..horizon {
        gains.fill(0);
        for (size, share) in &sizes {
            let (here, after) = (&waste[*size..], &waste[..waste.len() - size]);
            for ((gain, here), after) in gains[*size..].iter_mut().zip(here).zip(after) {
                *gain += u64::from(here.saturating_sub(*after)) * u64::from(*share);
            }
        }
        for (waste, gain) in waste.iter_mut().zip(&gains) {
            *waste -= u32::try_from(gain >> 16).unwrap_or(0);
        }
    }
    let beyond = |residual: usize| i64::try_from(residual % STEP).unwrap_or(0) * MILLI;
    (0..=WHOLE_AT)
        .map(|residual| i64::from(waste[residual / STEP]) + beyond(residual))
        .collect()
}

impl Models {
    /// Whether a model is among them.
    #[must_use]
    pub fn has(self, model: u8) -> bool {
        self == Self::ANY || (model < 128 && self.0 >> model & 1 == 1)
    }
}
