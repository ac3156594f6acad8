//! The response to a request for a lease's price.

use holdfast_proto::id::{Name, ReservationId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::is_default;
use crate::wire::pricing::Fees;

/// The estimated cost of a lease request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Quote {
    /// ISO 4217 code of the currency.
    pub currency: String,
    /// Version of the prices.
    pub tariff: u32,
    /// One offer for each accepted model that the cluster has, in the order of preference.
    pub offers: Vec<Offer>,
    /// Maximum cost of its GPU time: the highest `most_micros` of any offer, or the cap. Storage, transfer and tax are
    /// extra.
    pub most_micros: u64,
    /// The tax on `most_micros`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tax_micros: u64,
    /// The tenant's discount, fees and tax rate; absent below cluster version 13.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fees: Option<Fees>,
    /// The reservation that pays for its GPU time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reservation: Option<ReservationId>,
    /// The plan is `reserved`, but no current reservation has room, so it is billed on demand.
    #[serde(default, skip_serializing_if = "is_default")]
    pub overage: bool,
    /// The request names no plan, and `reservation` is a commitment. The lease continues on demand if that ends, or if a
    /// lease that names it needs the GPUs. Without `reservation`, it starts later, and the price applies only if the
    /// commitment has no room then.
    #[serde(default, skip_serializing_if = "is_default")]
    pub guest: bool,
    /// A reservation of the tenant that has idle GPUs of the same model, but does not pay for this lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_reservation: Option<ReservationId>,
}

/// The price of one model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Offer {
    /// The model.
    pub model: Name,
    /// Price of one device for one hour, before the tenant's discount.
    pub micros_per_device_hour: u64,
    /// Hourly price of all devices after the discount. An elastic lease is priced at its maximum size.
    pub micros_per_hour: u64,
    /// Price of the whole duration at that rate, not capped.
    pub total_micros: u64,
    /// Free and healthy devices of the model now.
    pub free: u32,
    /// Run time until the cost cap is reached, if the cap is below the total.
    pub capped_after_ms: Option<u64>,
    /// The extra cost if the workload uses its whole grace period.
    #[serde(default)]
    pub grace_micros: u64,
    /// The further top-up to the minimum charge.
    #[serde(default)]
    pub minimum_micros: u64,
    /// The highest rate that the lease can run at: a floating spot price is bounded by the on-demand price and the ceiling.
    #[serde(default)]
    pub most_micros_per_hour: u64,
    /// The duration, grace period and minimum charge at that rate, not capped.
    #[serde(default)]
    pub most_micros: u64,
    /// Present if the lease's CPU or memory is a larger share of a node than its GPUs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub billed_share: Option<BilledShare>,
}

/// The billed size of each leased GPU, in thousandths of a GPU, when CPU or memory is the lease's largest share of a
/// node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BilledShare {
    /// The minimum across nodes.
    pub milli: u32,
    /// The maximum across nodes.
    pub most_milli: u32,
}

impl BilledShare {
    /// `None` if a request for `milli` thousandths of each GPU is billed for just that.
    #[doc(hidden)]
    pub fn of(billed: &std::ops::RangeInclusive<u32>, milli: u16) -> Option<Self> {
        (*billed.end() > milli.into()).then_some(Self {
            milli: *billed.start(),
            most_milli: *billed.end(),
        })
    }
}
