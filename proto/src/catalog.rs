//! The catalog of known GPU models, with their specifications and default prices.
//!
//! Each model has one canonical name, to which its aliases and driver strings resolve.

mod alias;
mod product;

use crate::id::Name;
use crate::lease::Plan;
use crate::tariff::{Price, Tariff};

pub use self::alias::resolve;
pub use self::product::{is_instance, model_of};

/// The interconnect between the GPUs of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fabric {
    /// All GPUs of a node have full bandwidth to each other.
    NvLink,
    /// Each GPU connects only to the host.
    Pcie,
}

/// A GPU model.
#[derive(Debug, PartialEq, Eq)]
pub struct GpuModel {
    /// The canonical name, used in requests, output and prices.
    pub name: &'static str,
    /// The product name that the driver reports.
    pub driver_name: &'static str,
    /// Other spellings that people use, lower case and without separators.
    pub aliases: &'static [&'static str],
    /// Memory, MiB.
    pub memory_mib: u32,
    /// CUDA compute capability times ten.
    pub compute_capability: u16,
    /// The interconnect within a node.
    pub fabric: Fabric,
    /// Whether it has ECC memory.
    pub ecc: bool,
    /// Whether it has a memory temperature sensor.
    pub memory_sensor: bool,
    /// Power limit, milliwatts.
    pub power_limit_mw: u32,
    /// Idle power, milliwatts.
    pub power_idle_mw: u32,
    /// Core temperature at which the GPU throttles, °C.
    pub slowdown_c: i32,
    /// Maximum SM clock, MHz.
    pub sm_clock_mhz: u32,
    /// Memory clock, MHz.
    pub memory_clock_mhz: u32,
    /// FP64 throughput without tensor cores, GFLOPS.
    pub fp64_gflops: u32,
    /// Whether it is a MIG instance. A request for `any` model prefers whole GPUs.
    pub instance: bool,
    /// Default on-demand price, in micro-units per GPU-hour.
    pub micros_per_hour: u64,
}

/// Whether a compute capability is that of a compute chip with HBM. Only these report a memory temperature.
#[doc(hidden)]
pub const fn has_hbm(compute_capability: u16) -> bool {
    matches!(compute_capability, 70 | 80 | 90 | 100 | 103)
}

/// A compact row of [`MODELS`]: name, driver name, aliases, memory in MiB, compute capability, fabric, ECC, power limit
/// and idle power, slowdown temperature, SM and memory clocks, FP64 throughput, and price in micro-units per hour.
macro_rules! model {
    ($name:literal, $driver:literal, $aliases:expr, $memory:literal, $capability:literal, $fabric:ident, $ecc:literal,
     $power:literal / $idle:literal W, $slowdown:literal C, $sm:literal / $mem:literal MHz, $fp64:literal GFLOPS,
     $price:literal) => {
        GpuModel {
            name: $name,
            driver_name: $driver,
            aliases: &$aliases,
            memory_mib: $memory,
            compute_capability: $capability,
            fabric: Fabric::$fabric,
            ecc: $ecc,
            memory_sensor: has_hbm($capability),
            power_limit_mw: $power * 1000,
            power_idle_mw: $idle * 1000,
            slowdown_c: $slowdown,
            sm_clock_mhz: $sm,
            memory_clock_mhz: $mem,
            fp64_gflops: $fp64,
            instance: false,
            micros_per_hour: $price,
        }
    };
}

/// A row for a MIG instance. Its power limit is proportional to its share of the GPU's seven slices.
macro_rules! mig {
    ($name:literal, $driver:literal, $memory:literal, $capability:literal, $slices:literal / 7 of $power:literal W,
     $slowdown:literal C, $sm:literal / $mem:literal MHz, $fp64:literal GFLOPS, $price:literal) => {
        GpuModel {
            power_limit_mw: $power * 1000 * $slices / 7,
            instance: true,
            ..model!($name, $driver, [], $memory, $capability, Pcie, true, 0 / 8 W, $slowdown C, $sm / $mem MHz,
                $fp64 GFLOPS, $price)
        }
    };
}

/// All models, ordered by name. Prices are only defaults.
///
/// Slowdown temperatures of the A10G, A100, B200, GB200, H100, L40S, RTX 3090 and T4 are from `nvidia-smi` captures; the others
/// are estimates from related GPUs. Clocks and idle power are approximate and serve only the simulator.
pub static MODELS: &[GpuModel] = &[
    model!("a10", "NVIDIA A10", ["a1024gb"], 23_028, 86, Pcie, true, 150 / 16 W, 95 C, 1695 / 6251 MHz, 976 GFLOPS, 600_000),
    model!("a100", "NVIDIA A100-SXM4-80GB", ["a10080gb", "a100sxm", "a100sxm4", "pg509210"], 81_920, 80, NvLink, true,
        400 / 55 W, 89 C, 1410 / 1593 MHz, 9_700 GFLOPS, 1_800_000),
    mig!("a100-1g-10gb", "NVIDIA A100-SXM4-80GB MIG 1g.10gb", 9_728, 80, 1 / 7 of 400 W, 89 C, 1410 / 1593 MHz, 1_386 GFLOPS,
        260_000),
    mig!("a100-2g-20gb", "NVIDIA A100-SXM4-80GB MIG 2g.20gb", 19_968, 80, 2 / 7 of 400 W, 89 C, 1410 / 1593 MHz, 2_771 GFLOPS,
        515_000),
    mig!("a100-3g-40gb", "NVIDIA A100-SXM4-80GB MIG 3g.40gb", 40_192, 80, 3 / 7 of 400 W, 89 C, 1410 / 1593 MHz, 4_157 GFLOPS,
        900_000),
    model!("a100-40gb", "NVIDIA A100-SXM4-40GB", ["a10040gb", "a100sxm440gb", "a100pg509200"], 40_960, 80, NvLink, true,
        400 / 50 W, 89 C, 1410 / 1215 MHz, 9_700 GFLOPS, 1_300_000),
    model!("a100-pcie", "NVIDIA A100 80GB PCIe", ["a100pcie80gb"], 81_920, 80, Pcie, true,
        300 / 45 W, 89 C, 1410 / 1512 MHz, 9_700 GFLOPS, 1_400_000),
    model!("a100-pcie-40gb", "NVIDIA A100-PCIE-40GB", ["a10040gbpcie"], 40_960, 80, Pcie, true,
        250 / 35 W, 89 C, 1410 / 1215 MHz, 9_700 GFLOPS, 1_100_000),
    model!("a10g", "NVIDIA A10G", [], 23_028, 86, Pcie, true,
        300 / 16 W, 95 C, 1710 / 6251 MHz, 500 GFLOPS, 700_000),
    model!("a30", "NVIDIA A30", [], 24_576, 80, Pcie, true,
        165 / 28 W, 89 C, 1440 / 1215 MHz, 5_200 GFLOPS, 550_000),
    model!("a40", "NVIDIA A40", [], 46_068, 86, Pcie, true,
        300 / 22 W, 95 C, 1740 / 7251 MHz, 585 GFLOPS, 650_000),
    model!("a6000", "NVIDIA RTX A6000", ["rtxa6000"], 49_140, 86, Pcie, true, 300 / 22 W, 93 C, 2100 / 8001 MHz, 605 GFLOPS, 800_000),
    model!("a800", "NVIDIA A800-SXM4-80GB", ["a80080gb", "a800sxm"], 81_920, 80, NvLink, true,
        400 / 55 W, 89 C, 1410 / 1593 MHz, 9_700 GFLOPS, 1_600_000),
    model!("b200", "NVIDIA B200", ["b200sxm"], 183_359, 100, NvLink, true,
        1000 / 140 W, 91 C, 1965 / 3996 MHz, 37_000 GFLOPS, 5_500_000),
    model!("b300", "NVIDIA B300 SXM6 AC", ["b300sxm"], 275_040, 103, NvLink, true,
        1400 / 140 W, 91 C, 2032 / 3996 MHz, 1_200 GFLOPS, 7_000_000),
    model!("gb200", "NVIDIA GB200", [], 189_471, 100, NvLink, true,
        1200 / 150 W, 89 C, 2062 / 3996 MHz, 40_000 GFLOPS, 6_500_000),
    model!("gh200", "NVIDIA GH200 480GB", ["gh200120gb", "gh20096gb"], 97_871, 90, Pcie, true,
        700 / 75 W, 89 C, 1980 / 2619 MHz, 34_000 GFLOPS, 3_200_000),
    model!("h100", "NVIDIA H100 80GB HBM3", ["h10080gb", "h100sxm", "h100sxm5"], 81_559, 90, NvLink, true,
        700 / 70 W, 89 C, 1980 / 2619 MHz, 34_000 GFLOPS, 2_900_000),
    mig!("h100-1g-10gb", "NVIDIA H100 80GB HBM3 MIG 1g.10gb", 9_984, 90, 1 / 7 of 700 W, 89 C, 1980 / 2619 MHz, 4_857 GFLOPS,
        420_000),
    mig!("h100-2g-20gb", "NVIDIA H100 80GB HBM3 MIG 2g.20gb", 20_096, 90, 2 / 7 of 700 W, 89 C, 1980 / 2619 MHz, 9_714 GFLOPS,
        830_000),
    mig!("h100-3g-40gb", "NVIDIA H100 80GB HBM3 MIG 3g.40gb", 40_448, 90, 3 / 7 of 700 W, 89 C, 1980 / 2619 MHz, 14_571 GFLOPS,
        1_450_000),
    model!("h100-nvl", "NVIDIA H100 NVL", [], 95_830, 90, Pcie, true,
        400 / 60 W, 89 C, 1785 / 2619 MHz, 30_000 GFLOPS, 2_700_000),
    model!("h100-pcie", "NVIDIA H100 PCIe", [], 81_559, 90, Pcie, true,
        350 / 50 W, 89 C, 1755 / 1593 MHz, 25_600 GFLOPS, 2_300_000),
    model!("h20", "NVIDIA H20", [], 97_871, 90, NvLink, true,
        500 / 70 W, 89 C, 1980 / 2619 MHz, 1_000 GFLOPS, 1_500_000),
    model!("h200", "NVIDIA H200", ["h200sxm", "h200141gb"], 143_771, 90, NvLink, true,
        700 / 75 W, 89 C, 1980 / 3201 MHz, 34_000 GFLOPS, 3_600_000),
    model!("h200-nvl", "NVIDIA H200 NVL", [], 143_771, 90, Pcie, true,
        600 / 70 W, 89 C, 1785 / 3201 MHz, 30_000 GFLOPS, 3_300_000),
    model!("h800", "NVIDIA H800", ["h800sxm"], 81_559, 90, NvLink, true,
        700 / 70 W, 89 C, 1980 / 2619 MHz, 1_000 GFLOPS, 2_500_000),
    model!("l4", "NVIDIA L4", ["l424gb"], 23_034, 89, Pcie, true, 72 / 12 W, 90 C, 2040 / 6251 MHz, 473 GFLOPS, 500_000),
    model!("l40", "NVIDIA L40", [], 46_068, 89, Pcie, true,
        300 / 33 W, 90 C, 2490 / 9001 MHz, 1_400 GFLOPS, 1_000_000),
    model!("l40s", "NVIDIA L40S", ["l40s48gb"], 46_068, 89, Pcie, true, 350 / 33 W, 90 C, 2520 / 9001 MHz, 1_430 GFLOPS, 1_100_000),
    model!("rtx3090", "NVIDIA GeForce RTX 3090", ["3090", "geforcertx3090"], 24_576, 86, Pcie, false,
        350 / 25 W, 95 C, 2100 / 9751 MHz, 556 GFLOPS, 250_000),
    model!("rtx4090", "NVIDIA GeForce RTX 4090", ["4090", "geforcertx4090"], 24_564, 89, Pcie, false,
        450 / 22 W, 95 C, 3105 / 10501 MHz, 1_290 GFLOPS, 450_000),
    model!("rtx4090-d", "NVIDIA GeForce RTX 4090 D", ["4090d"], 24_564, 89, Pcie, false,
        425 / 22 W, 95 C, 3105 / 10501 MHz, 1_150 GFLOPS, 400_000),
    model!("rtx5090", "NVIDIA GeForce RTX 5090", ["5090", "geforcertx5090"], 32_607, 120, Pcie, false,
        575 / 28 W, 95 C, 3090 / 14001 MHz, 1_640 GFLOPS, 650_000),
    model!("rtx6000-ada", "NVIDIA RTX 6000 Ada Generation", ["6000ada"], 49_140, 89, Pcie, true,
        300 / 25 W, 90 C, 3105 / 10001 MHz, 1_400 GFLOPS, 950_000),
    model!("t4", "Tesla T4", ["t416gb", "teslat4"], 15_360, 75, Pcie, true, 70 / 10 W, 93 C, 1590 / 5001 MHz, 253 GFLOPS, 250_000),
    model!("v100", "Tesla V100-SXM2-32GB", ["v10032gb", "teslav100", "v100sxm2"], 32_768, 70, NvLink, true,
        300 / 42 W, 87 C, 1530 / 877 MHz, 7_800 GFLOPS, 700_000),
    model!("v100-16gb", "Tesla V100-SXM2-16GB", [], 16_384, 70, NvLink, true,
        300 / 40 W, 87 C, 1530 / 877 MHz, 7_800 GFLOPS, 550_000),
];

/// A model name that is not in the catalog.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown GPU model {asked:?}; known models: {}", known_names())]
pub struct UnknownModel {
    /// The requested name, truncated to 64 characters and with control characters replaced.
    pub asked: String,
}

/// Finds a model by its name, an alias or the driver's name, ignoring case and separators.
///
/// # Errors
/// If no model matches. The error lists the known models.
pub fn find(name: &str) -> Result<&'static GpuModel, UnknownModel> {
    // The scheduler looks up canonical names in every pass.
    if let Ok(at) = MODELS.binary_search_by(|model| model.name.cmp(name)) {
        return Ok(&MODELS[at]);
    }
    let wanted = plain(name);
    let is_match = |model: &&GpuModel| {
        plain(model.name) == wanted || plain(model.driver_name) == wanted || model.aliases.contains(&wanted.as_str())
    };
    let stripped = wanted.strip_prefix("nvidia").unwrap_or(&wanted).to_owned();
    let by_stripped = |model: &&GpuModel| {
        plain(model.name) == stripped
            || model.aliases.contains(&stripped.as_str())
            || plain(model.driver_name).strip_prefix("nvidia") == Some(&stripped)
    };
    let found = MODELS.iter().find(is_match).or_else(|| MODELS.iter().find(by_stripped));
    found.ok_or_else(|| UnknownModel { asked: printable(name) })
}

/// No accepted model has the requested FP64 throughput.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("none of these models reaches {asked} TFLOPS at double precision; the fastest, {fastest}, reaches {most}")]
pub struct TooSlow {
    asked: String,
    fastest: &'static str,
    most: String,
}

/// Formats GFLOPS as TFLOPS, rounded down to one decimal.
fn tflops(gflops: u32) -> String {
    format!("{}.{}", gflops / 1_000, gflops % 1_000 / 100)
}

/// Filters `accepted` by minimum FP64 throughput, preserving order. An empty list stands for all whole-GPU models,
/// cheapest first.
///
/// # Errors
/// If none is fast enough. The error names the fastest.
pub fn fast_enough(accepted: &[Name], gflops_min: u32) -> Result<Vec<Name>, TooSlow> {
    let mut candidates: Vec<&'static GpuModel> = match accepted {
        [] => MODELS.iter().filter(|model| !model.instance).collect(),
        accepted => accepted
            .iter()
            .filter_map(|name| find(resolve(name, &[]).as_str()).ok())
            .collect(),
    };
    if accepted.is_empty() {
        candidates.sort_by_key(|model| model.micros_per_hour);
    }
    let fast = candidates.iter().filter(|model| model.fp64_gflops >= gflops_min);
    match fast.map(|model| model.model_name()).collect::<Vec<_>>() {
        none if none.is_empty() => {
            let all = if candidates.is_empty() {
                MODELS.iter().collect()
            } else {
                candidates
            };
            let fastest = all.into_iter().max_by_key(|model| model.fp64_gflops);
            let fastest = fastest.expect("the catalog is not empty");
            Err(TooSlow {
                asked: tflops(gflops_min),
                fastest: fastest.name,
                most: tflops(fastest.fp64_gflops),
            })
        }
        fast => Ok(fast),
    }
}

/// Sorts models by FP64 throughput per price, best first. Falls back to the default price where `price` returns `None`.
pub fn rank_by_fp64(models: &mut [Name], price: impl Fn(&Name) -> Option<u64>) {
    models.sort_by_cached_key(|name| {
        let micros_per_tflops = |model: &GpuModel| {
            u128::from(price(name).unwrap_or(model.micros_per_hour)) * 1_000 / u128::from(model.fp64_gflops)
        };
        find(name.as_str()).map_or(u128::MAX, micros_per_tflops)
    });
}

/// Normalizes a name to at most 64 lowercase ASCII letters and digits.
#[doc(hidden)]
pub fn plain(name: &str) -> String {
    name.chars()
        .filter(char::is_ascii_alphanumeric)
        .take(64)
        .map(|c| c.to_ascii_lowercase())
        .collect()
}

fn printable(text: &str) -> String {
    text.chars()
        .take(64)
        .map(|c| if c.is_control() { '\u{fffd}' } else { c })
        .collect()
}

/// All names, for messages.
pub fn known_names() -> String {
    let names: Vec<&str> = MODELS.iter().map(|model| model.name).collect();
    names.join(", ")
}

impl GpuModel {
    /// Returns the canonical name as a [`Name`].
    pub fn model_name(&self) -> Name {
        self.name.parse().expect("catalog names are valid; a test parses each")
    }
}

/// The default spot price, as a percentage of the on-demand price.
const SPOT_PERCENT: u64 = 40;

/// The prices that a new cluster starts with: every model on demand and spot, in US dollars.
pub fn first_tariff() -> Tariff {
    let price = |model: &GpuModel, plan, percent| Price {
        model: model.model_name(),
        plan,
        micros_per_device_hour: model.micros_per_hour * percent / 100,
    };
    let prices = |model| {
        [
            price(model, Plan::OnDemand, 100),
            price(model, Plan::Spot, SPOT_PERCENT),
        ]
    };
    Tariff {
        version: 1,
        currency: "USD".to_owned(),
        prices: MODELS.iter().flat_map(prices).collect(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn every_spelling_resolves_to_exactly_one_model() {
        let mut seen = std::collections::BTreeMap::new();
        for model in MODELS {
            assert_eq!(model.model_name().as_str(), model.name);
            for spelling in [model.name, model.driver_name].iter().chain(model.aliases) {
                assert_eq!(find(spelling).unwrap().name, model.name, "{spelling}");
                assert!(
                    seen.insert(plain(spelling), model.name)
                        .is_none_or(|other| other == model.name)
                );
            }
        }
        assert!(MODELS.is_sorted_by_key(|model| model.name));
    }

    #[test]
    fn lookup_ignores_case_and_separators() {
        for (spelling, name) in [
            ("H100", "h100"),
            ("RTX 4090", "rtx4090"),
            ("rtx-4090", "rtx4090"),
            ("4090", "rtx4090"),
            ("nvidia-h200", "h200"),
            ("A100_40GB", "a100-40gb"),
        ] {
            assert_eq!(find(spelling).unwrap().name, name);
        }
    }

    #[test]
    fn unknown_model_error_lists_known_models() {
        let text = find("h1\u{1b}00x").unwrap_err().to_string();
        assert!(text.contains("a100, ") && text.contains("v100"), "{text}");
        assert!(!text.contains('\u{1b}'), "{text}");
        assert!(find("").is_err());
        assert!(find(&"9".repeat(10_000)).is_err());
    }

    #[test]
    fn fp64_minimum_excludes_slow_models() {
        let names = |names: &[&str]| names.iter().map(|name| name.parse().unwrap()).collect::<Vec<Name>>();
        let fast = |accepted: &[&str], gflops| fast_enough(&names(accepted), gflops);
        assert_eq!(fast(&["rtx4090", "h100", "a100"], 9_700), Ok(names(&["h100", "a100"])));
        assert_eq!(
            fast(&[], 31_000),
            Ok(names(&["h100", "gh200", "h200", "b200", "gb200"]))
        );
        let slow = fast(&["l4", "rtx4090"], 9_700).unwrap_err().to_string();
        assert!(
            slow.contains("reaches 9.7 TFLOPS at double precision; the fastest, rtx4090, reaches 1.2"),
            "{slow}"
        );
    }

    #[test]
    fn models_rank_by_fp64_per_price() {
        let mut models = ["b300", "l4", "a100", "h100"].map(|name| name.parse::<Name>().unwrap());
        rank_by_fp64(&mut models, |_| None);
        assert_eq!(models.each_ref().map(Name::as_str), ["h100", "a100", "l4", "b300"]);
        rank_by_fp64(&mut models, |name| (name.as_str() == "a100").then_some(500_000));
        assert_eq!(models[0].as_str(), "a100");
    }

    #[test]
    fn slowdown_temperatures_and_memory_sensors_match_real_gpus() {
        for (name, slowdown_c, sensor) in [
            ("a100", 89, true),
            ("a10g", 95, false),
            ("b200", 91, true),
            ("gb200", 89, true),
            ("h100", 89, true),
            ("l40s", 90, false),
            ("rtx3090", 95, false),
            ("t4", 93, false),
        ] {
            let model = find(name).unwrap();
            assert_eq!((model.slowdown_c, model.memory_sensor), (slowdown_c, sensor), "{name}");
        }
    }

    #[test]
    fn the_first_tariff_prices_every_model_in_order() {
        let tariff = first_tariff();
        assert_eq!(tariff.prices.len(), 2 * MODELS.len());
        assert!(
            tariff
                .prices
                .is_sorted_by_key(|price| (price.model.clone(), price.plan))
        );
        assert!(tariff.prices.iter().all(|price| price.micros_per_device_hour > 0));
    }
}
