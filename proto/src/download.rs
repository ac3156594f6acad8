//! Images, inputs and Hugging Face models, which nodes download for a lease and then copy from each other.

use crate::workload::Workload;

/// The variable that lists a workload's Hugging Face models, each as `NAME[@REVISION]`, separated by commas.
pub const MODELS_VARIABLE: &str = "HOLDFAST_MODELS";
/// Maximum downloads that one node caches. Each of its reports lists them all.
pub const CACHED_MAX: usize = 128;
/// Length of a source ID, a hash of a tenant and a source. It is only a hint, so collisions are harmless.
pub const SOURCE_ID_BYTES: usize = 16;

/// Returns the models to download before a workload starts.
pub fn models(workload: &Workload) -> impl Iterator<Item = &str> {
    let list = workload.environment.iter().rfind(|(name, _)| name == MODELS_VARIABLE);
    let models = list.into_iter().flat_map(|(_, list)| list.split(',')).map(str::trim);
    models.filter(|model| !model.is_empty()).take(crate::job::PATHS_MAX)
}
