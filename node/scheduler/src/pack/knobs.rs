//! Tuning parameters of the packing policy.
//!
//! To avoid overfitting, the values were fixed before evaluation on other request mixes.

/// The packing policy's parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Knobs {
    /// How many future requests a device is assumed to be offered, when estimating its waste.
    pub horizon: u32,
    /// Weight of capacity stranded for lack of CPU, in thousandths. It multiplies (stranded milli)² / 1,000.
    pub stranded_permille: i64,
    /// CPU that usable free devices are assumed to need, in thousandths of the mix's mean CPU per device.
    pub need_permille: i64,
    /// Weight of a model's scarcity, in thousandths.
    pub scarcity_permille: i64,
    /// Cap on scarcity, in thousandths.
    pub scarcity_max_permille: i64,
    /// The mix's counts are halved when it reaches this many requests, so that old ones decay.
    pub remembered_max: u64,
    /// Minimum number of requests between price updates.
    pub learned_min: u64,
    /// Interval between price updates, in thousandths of the mix's request count.
    pub relearn_permille: u64,
    /// Ties are broken by a node's free share, quantized to this many steps. 0 uses the free device count instead.
    pub fullness_parts: u16,
    /// A change in expected waste must exceed this many milli to replace the current prices.
    pub moved_min_milli: i64,
}

/// The default parameters.
pub const KNOBS: Knobs = Knobs {
    horizon: 60,
    stranded_permille: 300,
    need_permille: 1030,
    scarcity_permille: 250,
    scarcity_max_permille: 2000,
    remembered_max: 65_536,
    learned_min: 8,
    relearn_permille: 125,
    fullness_parts: 10,
    moved_min_milli: 4,
};

/// The parameters for leases. Ties go to the node with fewer free devices, to limit fragmentation.
pub const LEASES: Knobs = Knobs {
    fullness_parts: 0,
    ..KNOBS
};
