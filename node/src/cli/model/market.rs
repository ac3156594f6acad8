//! The GPUs that a model is sized for: the cluster's, or else the catalog's.

use holdfast_base::gpus::Devices;
use holdfast_client::Client;
use holdfast_client::wire::offer::OfferList;
use holdfast_client::wire::preview::Preview;
use holdfast_device::catalog::{self, Fabric, GpuModel};
use holdfast_model::architecture::{Architecture, Basis};
use holdfast_model::search::{Fixed, Search};
use holdfast_model::sizing::{Case, GIB, Gpu, Quant, Task, Verdict, Workload};
use holdfast_proto::id::Name;
use holdfast_proto::limits::LEASE_DEVICES_MAX;

use crate::cli::error::CliError;
use crate::cli::lease::LeaseArgs;
use crate::cli::shape::ShapeArgs;

/// Without a cluster to ask.
const NODE_GPUS: u32 = 8;
/// Short, so that a preview is rejected for its shape alone.
const PREVIEW_MS: u64 = 60_000;

/// One GPU model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::cli) struct Stock {
    pub(in crate::cli) model: Name,
    pub(in crate::cli) gpu: Gpu,
    pub(in crate::cli) node_gpus: u32,
    total: u32,
    share_milli: Option<u16>,
    pub(in crate::cli) free: Option<u32>,
    pub(in crate::cli) micros_per_hour: Option<u64>,
    pub(in crate::cli) is_simulated: bool,
}

/// A sized configuration.
pub(in crate::cli) struct Choice<'a> {
    pub(in crate::cli) stock: Stock,
    pub(in crate::cli) case: Case<'a>,
}

pub(in crate::cli) struct Market {
    pub(in crate::cli) currency: String,
    pub(in crate::cli) is_cluster: bool,
    pub(in crate::cli) stocks: Vec<Stock>,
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

    /// Why engines do not run this workload here, whatever the memory.
    pub(in crate::cli) fn obstacle(&self, workload: &Workload) -> Option<String> {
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
    pub(in crate::cli) fn gpus(&self) -> u32 {
        self.case.layout.gpus()
    }

    /// As `lease` takes it.
    pub(in crate::cli) fn devices(&self) -> String {
        let share = self
            .stock
            .share_milli
            .map(|milli| format!(":{}%", f64::from(milli) / 10.0));
        format!("{}x{}{}", self.gpus(), self.stock.model, share.unwrap_or_default())
    }

    pub(in crate::cli) fn nodes(&self) -> u32 {
        self.gpus().div_ceil(self.stock.node_gpus)
    }

    pub(in crate::cli) fn micros_per_hour(&self) -> Option<u64> {
        self.stock
            .micros_per_hour
            .map(|micros| micros.saturating_mul(self.gpus().into()))
    }

    fn shaped(&self, mut shape: ShapeArgs) -> ShapeArgs {
        let devices = &mut shape.place.devices;
        (devices.count, devices.models) = (self.gpus(), vec![self.stock.model.clone()]);
        shape.nodes = shape.nodes.or(Some(self.nodes()));
        shape
    }

    /// Returns the first choice that the lease's other constraints allow. If they allow none, the error is that of the first.
    pub(in crate::cli) async fn first_allowed(
        choices: Vec<Self>,
        lease: &LeaseArgs,
        client: &Client,
    ) -> Result<Option<Self>, CliError> {
        let mut rejection = None;
        for choice in choices {
            let preview = async {
                let order = choice
                    .shaped(lease.shape.clone())
                    .order(PREVIEW_MS, vec!["true".to_owned()])?;
                Ok::<_, CliError>(client.ask::<Preview>("/v1/previews", &order).await?)
            };
            match preview.await {
                Ok(_) => return Ok(Some(choice)),
                Err(error) => rejection = rejection.or(Some(error)),
            }
        }
        rejection.map_or(Ok(None), Err)
    }

    /// Makes a lease ask for this, unless it cannot fit. Returns a line for the user.
    pub(in crate::cli) fn apply(&self, lease: &mut LeaseArgs) -> Result<String, CliError> {
        let estimate = self.case.estimate();
        let (needed, usable) = (estimate.memory.total() / GIB, estimate.usable_bytes as f64 / GIB);
        let line = format!("{}: needs {needed:.1} of {usable:.1} GiB on each GPU", self.devices());
        lease.shape = self.shaped(lease.shape.clone());
        let basis = self.case.model.basis;
        if let Some(caveat) = basis.caveat() {
            let doubt = if estimate.verdict == Verdict::Fits {
                ""
            } else {
                ", so it may not fit"
            };
            return Ok(format!("warning: {line}{doubt}; this is {caveat}"));
        }
        match estimate.verdict {
            _ if basis == Basis::Unknown => Ok(format!("{}: not checked against the model's size", self.devices())),
            Verdict::Fits => Ok(line),
            Verdict::Borderline => Ok(format!("warning: {line}, which is borderline")),
            Verdict::No => Err(CliError::Usage(format!(
                "{line}; lower --context, or see `holdfast fit`"
            ))),
        }
    }
}

impl Market {
    pub(in crate::cli) fn of_catalog() -> Self {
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

    pub(in crate::cli) fn of_cluster(list: OfferList) -> Self {
        let stocks = list.offers.into_iter().map(|offer| Stock {
            gpu: Gpu {
                memory_mib: offer.memory_mib,
                compute_capability: offer.compute_capability,
            },
            // NCCL does not join MIG instances.
            total: if catalog::is_instance(&offer.model) {
                1
            } else {
                offer.total
            },
            model: offer.model,
            node_gpus: if offer.node_gpus == 0 {
                NODE_GPUS
            } else {
                offer.node_gpus
            },
            share_milli: None,
            free: Some(offer.free),
            micros_per_hour: offer.on_demand_micros,
            is_simulated: offer.simulated,
        });
        Self {
            currency: list.currency,
            is_cluster: true,
            stocks: stocks.collect(),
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
    pub(in crate::cli) fn choices<'a>(
        &self,
        model: &'a Architecture,
        (workload, fixed): (Workload, Fixed),
        devices: Option<&Devices>,
    ) -> Result<Vec<Choice<'a>>, CliError> {
        let search = |stock: &Stock| Search {
            model,
            workload,
            gpu: stock.gpu,
            node_gpus: stock.node_gpus,
            fixed,
        };
        fixed.check(model, workload.task).map_err(CliError::Usage)?;
        let mut choices = Vec::new();
        match devices {
            Some(Devices { most: Some(_), .. }) => {
                return Err(CliError::Usage("a model needs a fixed number of GPUs".to_owned()));
            }
            Some(devices) => {
                for stock in self.accepted(devices).map_err(CliError::Usage)? {
                    choices.push(Choice {
                        case: search(&stock).best(devices.count).map_err(CliError::Usage)?,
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
