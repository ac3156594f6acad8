//! Current availability and prices.

use holdfast_proto::id::Name;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The GPUs of one model in one zone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ZoneOffer {
    /// The zone.
    pub zone: Name,
    /// GPUs, whatever their state.
    pub total: u32,
    /// GPUs that a new lease could get now.
    pub free: u32,
}

/// One GPU model. Prices are for one GPU and one hour, after the tenant's discount; null if the plan is not offered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GpuOffer {
    /// The model.
    pub model: Name,
    /// Memory of its smallest GPU, in MiB.
    pub memory_mib: u32,
    /// Its lowest CUDA compute capability, times ten; 0 when unknown.
    #[serde(default)]
    pub compute_capability: u16,
    /// The largest number of these GPUs on one node.
    #[serde(default)]
    pub node_gpus: u32,
    /// All of them are simulated, so they run no GPU kernels.
    #[serde(default)]
    pub simulated: bool,
    /// GPUs, whatever their state.
    pub total: u32,
    /// Whole GPUs that are healthy, unleased and unreserved, on nodes that are ready and not cordoned.
    pub free: u32,
    /// Availability by zone, ordered by name.
    pub zones: Vec<ZoneOffer>,
    /// On-demand price.
    pub on_demand_micros: Option<u64>,
    /// Current spot price.
    pub spot_micros: Option<u64>,
    /// Price in a reservation without a commitment.
    pub reserved_micros: Option<u64>,
}

/// The response of `/v1/offers`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OfferList {
    /// ISO 4217 code of the prices.
    pub currency: String,
    /// Ordered by model.
    pub offers: Vec<GpuOffer>,
}
