//! The classes of `--work`. They need clap, so they are apart from the GPU catalog in [`holdfast_proto::catalog`].

#[doc(hidden)]
pub use holdfast_proto::catalog::*;
use holdfast_proto::id::Name;

/// What work is, as far as some models suit it better than others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum WorkClass {
    /// Cards with full mutual bandwidth and 40 GB at least.
    Training,
    /// Cards that correct memory errors, without the price of such bandwidth.
    Inference,
    /// Cards that draw.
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

    /// The models that suit it, with their weights: of two the cheaper one is preferred.
    pub fn preferred(self) -> Vec<(Name, u16)> {
        let mut suited: Vec<&GpuModel> = MODELS.iter().filter(|model| self.suits(model)).collect();
        suited.sort_by_key(|model| std::cmp::Reverse(model.micros_per_hour));
        let weights = (1..).zip(suited);
        weights.map(|(weight, model)| (model.model_name(), weight)).collect()
    }
}

#[cfg(test)]
mod tests;
