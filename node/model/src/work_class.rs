//! Workload classes for `--work`.

use holdfast_proto::catalog::{Fabric, GpuModel, MODELS, has_hbm};
use holdfast_proto::id::Name;

/// A type of workload, which selects the preferred GPU models.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum WorkClass {
    /// GPUs with NVLink and at least 40 GB.
    Training,
    /// GPUs with ECC memory, without the cost of NVLink.
    Inference,
    /// GPUs suited to rendering.
    Graphics,
}

impl WorkClass {
    fn suits(self, model: &GpuModel) -> bool {
        let linked = model.fabric == Fabric::NvLink;
        match self {
            _ if model.instance => false,
            Self::Training => linked && model.memory_mib >= 40_000,
            Self::Inference => !linked && model.ecc,
            Self::Graphics => !has_hbm(model.compute_capability) && model.name != "t4",
        }
    }

    /// Returns the suitable models with preference weights. Cheaper models weigh more.
    pub fn preferred(self) -> Vec<(Name, u16)> {
        let mut suited: Vec<&GpuModel> = MODELS.iter().filter(|model| self.suits(model)).collect();
        suited.sort_by_key(|model| std::cmp::Reverse(model.micros_per_hour));
        let weights = (1..).zip(suited);
        weights.map(|(weight, model)| (model.model_name(), weight)).collect()
    }
}
