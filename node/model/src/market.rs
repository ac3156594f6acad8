//! The GPUs that a model is sized for: the cluster's, or else the catalog's.

use holdfast_base::gpus::Devices;
use holdfast_proto::catalog::{self, Fabric, GpuModel};
use holdfast_proto::id::Name;
use holdfast_proto::limits::LEASE_DEVICES_MAX;

use crate::architecture::Architecture;
use crate::search::{Fixed, Search};
use crate::sizing::{Case, Gpu, Quant, Task, Workload};

/// GPUs per node, unless the cluster reports a number.
const NODE_GPUS: u32 = 8;

/// One GPU model, with its availability and price.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stock {
    /// Such as `h100`.
    pub model: Name,
    /// Memory and compute capability.
    pub gpu: Gpu,
    /// GPUs per node.
    pub node_gpus: u32,
    /// The most GPUs that one configuration may use.
    pub total: u32,
    /// Thousandths of a GPU, if a fraction was requested.
    pub share_milli: Option<u16>,
    /// GPUs that are free now; `None` without a cluster.
    pub free: Option<u32>,
    /// The on-demand price per GPU.
    pub micros_per_hour: Option<u64>,
    /// Simulated GPUs run any engine and format.
    pub is_simulated: bool,
}

/// A sized configuration.
pub struct Choice<'a> {
    /// The GPU model.
    pub stock: Stock,
    /// The workload and its parallel layout.
    pub case: Case<'a>,
}

/// The GPU models to choose from.
pub struct Market {
    /// The currency of all prices.
    pub currency: String,
    /// False for the catalog.
    pub is_cluster: bool,
    /// One entry per GPU model.
    pub stocks: Vec<Stock>,
}

impl Stock {
    fn of(model: &GpuModel) -> Self {
        Self {
            model: model.model_name(),
            gpu: Gpu {
                memory_mib: model.memory_mib,
                compute_capability: model.compute_capability,
            },
            node_gpus: NODE_GPUS,
            // Dozens of PCIe GPUs would be the cheapest way to hold a large model, and far too slow.
            total: if model.fabric == Fabric::NvLink {
                LEASE_DEVICES_MAX
            } else {
                NODE_GPUS
            },
            share_milli: None,
            free: None,
            micros_per_hour: Some(model.micros_per_hour),
            is_simulated: false,
        }
    }

    /// A catalog model, or any name that ends in its memory: `h100-80`, `h20-141gb`, `rtx5070ti-16gb`.
    fn named(name: &Name) -> Result<Self, String> {
        let unknown = match catalog::find(catalog::resolve(name, &[]).as_str()) {
            Ok(model) => return Ok(Self::of(model)),
            Err(error) => format!("{error}; for another one, append its memory, as in {name}-24gb"),
        };
        let split = name.as_str().trim_end_matches(['g', 'b']).rsplit_once('-');
        let (base, gib) = split
            .and_then(|(base, size)| Some((base, size.parse::<u32>().ok()?)))
            .filter(|(_, gib)| (1..=1_024).contains(gib))
            .ok_or(unknown)?;
        let known = catalog::find(&format!("{base}-{gib}gb"))
            .or_else(|_| catalog::find(base))
            .ok();
        Ok(match known {
            // Use the catalog's model if its memory is within 12.5 % of the given size.
            Some(model) if model.memory_mib.abs_diff(gib << 10) < gib << 7 => Self::of(model),
            _ => Self {
                model: name.clone(),
                // A GPU reports about half a percent less than it is sold with.
                gpu: Gpu {
                    memory_mib: gib * 1_019,
                    compute_capability: known.map_or(0, |model| model.compute_capability),
                },
                micros_per_hour: None,
                ..Self::of(&catalog::MODELS[0])
            },
        })
    }

    /// Returns an error message if the GPU's compute capability is too low for the workload. 0 (unknown) passes.
    pub fn obstacle(&self, workload: &Workload) -> Option<String> {
        let needed = match workload.quant {
            Quant::Bf16 if workload.task != Task::Inference => 70,
            Quant::Bf16 | Quant::Int8 | Quant::Int4 => 75,
            Quant::Fp8 | Quant::Mxfp4 | Quant::Nvfp4 => 80,
        };
        let why = || {
            format!(
                "{} is too old for this engine and format, which need compute capability {}.{}",
                self.model,
                needed / 10,
                needed % 10
            )
        };
        (!self.is_simulated && (1..needed).contains(&self.gpu.compute_capability)).then(why)
    }
}

impl Choice<'_> {
    /// GPUs across all nodes.
    pub fn gpus(&self) -> u32 {
        self.case.layout.gpus()
    }

    /// The GPU request, such as `2xh100`.
    pub fn devices(&self) -> String {
        let share = self
            .stock
            .share_milli
            .map(|milli| format!(":{}%", f64::from(milli) / 10.0));
        format!("{}x{}{}", self.gpus(), self.stock.model, share.unwrap_or_default())
    }

    /// The fewest nodes that hold the GPUs.
    pub fn nodes(&self) -> u32 {
        self.gpus().div_ceil(self.stock.node_gpus)
    }

    /// The on-demand price of all the GPUs.
    pub fn micros_per_hour(&self) -> Option<u64> {
        self.stock
            .micros_per_hour
            .map(|micros| micros.saturating_mul(self.gpus().into()))
    }
}

impl Market {
    /// The catalog's GPUs at list prices, without MIG instances.
    pub fn of_catalog() -> Self {
        Self {
            currency: catalog::first_tariff().currency,
            is_cluster: false,
            stocks: catalog::MODELS
                .iter()
                .filter(|model| !model.instance)
                .map(Stock::of)
                .collect(),
        }
    }

    /// The GPUs that a cluster offers. A `node_gpus` of 0 means that the cluster does not report it.
    pub fn of_cluster(currency: String, mut stocks: Vec<Stock>) -> Self {
        for stock in &mut stocks {
            // NCCL does not join MIG instances.
            if catalog::is_instance(&stock.model) {
                stock.total = 1;
            }
            if stock.node_gpus == 0 {
                stock.node_gpus = NODE_GPUS;
            }
        }
        Self {
            currency,
            is_cluster: true,
            stocks,
        }
    }

    /// The models that a request accepts, with the memory of its fraction.
    fn accepted(&self, devices: &Devices) -> Result<Vec<Stock>, String> {
        let present: Vec<Name> = self.stocks.iter().map(|stock| stock.model.clone()).collect();
        let find = |name: &Name| {
            let resolved = catalog::resolve(name, &present);
            let here = |name: &Name| self.stocks.iter().find(|stock| stock.model == *name).cloned();
            let elsewhere = |stock: Stock| match self.is_cluster {
                true => here(&stock.model).unwrap_or(Stock {
                    free: Some(0),
                    micros_per_hour: None,
                    ..stock
                }),
                false => stock,
            };
            here(&resolved).map_or_else(|| Stock::named(name).map(elsewhere), Ok)
        };
        let mut stocks = match &devices.models[..] {
            [] => self
                .stocks
                .iter()
                .filter(|stock| stock.total >= devices.count)
                .cloned()
                .collect(),
            names => names.iter().map(find).collect::<Result<Vec<_>, _>>()?,
        };
        for stock in &mut stocks {
            let share = |whole: u64| whole.saturating_mul(devices.share_milli.unwrap_or(1_000).into()) / 1_000;
            stock.gpu.memory_mib = share(stock.gpu.memory_mib.into()) as u32;
            stock.micros_per_hour = stock.micros_per_hour.map(share);
            stock.share_milli = devices.share_milli;
        }
        Ok(stocks)
    }

    /// Returns the requested GPUs with their verdicts, or else each model's smallest configuration that fits. Best first: by verdict,
    /// then those that are free now, then by price.
    pub fn choices<'a>(
        &self,
        model: &'a Architecture,
        (workload, fixed): (Workload, Fixed),
        devices: Option<&Devices>,
    ) -> Result<Vec<Choice<'a>>, String> {
        let search = |stock: &Stock| Search {
            model,
            workload,
            gpu: stock.gpu,
            node_gpus: stock.node_gpus,
            fixed,
        };
        fixed.check(model, workload.task)?;
        let mut choices = Vec::new();
        match devices {
            Some(Devices { most: Some(_), .. }) => {
                return Err("a model needs a fixed number of GPUs".to_owned());
            }
            Some(devices) => {
                for stock in self.accepted(devices)? {
                    choices.push(Choice {
                        case: search(&stock).best(devices.count)?,
                        stock,
                    });
                }
            }
            None => {
                let usable = self
                    .stocks
                    .iter()
                    .filter(|stock| stock.micros_per_hour.is_some() && stock.obstacle(&workload).is_none());
                let smallest = |stock: &Stock| {
                    Some(Choice {
                        case: search(stock).smallest(stock.total.min(LEASE_DEVICES_MAX))?,
                        stock: stock.clone(),
                    })
                };
                choices.extend(usable.filter_map(smallest));
            }
        }
        choices.sort_by_cached_key(|choice| {
            let must_wait = choice.stock.free.is_some_and(|free| free < choice.gpus());
            (
                choice.case.estimate().verdict,
                must_wait,
                choice.micros_per_hour().unwrap_or(u64::MAX),
                choice.gpus(),
            )
        });
        Ok(choices)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_gpu_may_be_named_with_its_memory() {
        let named = |name: &str| {
            Stock::named(&name.parse().unwrap()).map(|stock| (stock.model.to_string(), stock.gpu.memory_mib))
        };
        for (name, model, memory_mib) in [
            ("h100-80", "h100", 81_559),
            ("a100-40", "a100-40gb", 40_960),
            ("h20-96gb", "h20", 97_871),
            ("h20-141", "h20-141", 143_679),
            ("rtx5070ti-16gb", "rtx5070ti-16gb", 16_304),
        ] {
            assert_eq!(named(name), Ok((model.to_owned(), memory_mib)));
        }
        assert!(named("rtx5070ti").unwrap_err().ends_with("as in rtx5070ti-24gb"));
    }
}
