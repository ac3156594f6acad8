//! The whole tariff, the fees in a quote, and the comparison of plans.

use holdfast_proto::billing::policy::{Policy, SpotPrice};
use holdfast_proto::id::Name;
use holdfast_proto::lease::Plan;
use holdfast_proto::tariff::Tariff;
use serde::de::Error as _;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use utoipa::ToSchema;

use super::cluster::typed_tariff;
use super::lease::{default_grace, is_default};

/// Maximum number of checkpoints in a comparison.
pub const CHECKPOINTS_MAX: u32 = 100_000;
/// Maximum checkpoint size in a comparison, 100 TB. It keeps the total size within 64 bits.
pub const CHECKPOINT_BYTES_MAX: u64 = 100_000_000_000_000;

/// Prices and policy. A token that is bound to a tenant sees no other tenant's discount or tax rate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PricingView {
    /// The listed prices.
    pub tariff: Tariff,
    /// Fees, discounts and billing rules.
    pub policy: Policy,
    /// The spot prices that are charged now.
    pub spot: Vec<SpotView>,
    /// The tariff that replaces this one at a later date.
    pub scheduled: Option<ScheduledTariff>,
}

/// A model's spot price: the listed one capped at on demand, or the floating one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SpotView {
    /// The model.
    pub model: Name,
    /// For one GPU and one hour, before the tenant's discount.
    pub micros_per_device_hour: u64,
    /// The announced change.
    pub next: Option<SpotPrice>,
}

/// A tariff that is not in force yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ScheduledTariff {
    /// The listed prices.
    pub tariff: Tariff,
    /// Fees, discounts and billing rules.
    pub policy: Policy,
    /// When it applies.
    pub effective_ms: u64,
}

/// Replaces prices and policy, and drops any scheduled tariff.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PricingOrder {
    /// All prices; the version is one more than that in force.
    #[serde(deserialize_with = "typed_tariff")]
    pub tariff: Tariff,
    /// The whole policy. An absent member takes its default, except that those which responses omit at their default, from
    /// `tax_included` on, keep the value in force: an older client does not know them.
    #[serde(deserialize_with = "strict_policy")]
    pub policy: Policy,
    /// When it applies, at most 400 days ahead; now when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub effective_ms: Option<u64>,
    /// Validate without applying.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dry_run: bool,
}

impl PricingOrder {
    /// Returns the JSON body that replaces the `current` policy entirely: it also names the members that return to their default.
    #[must_use]
    pub fn replacing(&self, current: &Policy) -> Value {
        let mut body = json!(self);
        for ((name, new), (_, old)) in self
            .policy
            .optional_members()
            .into_iter()
            .zip(current.optional_members())
        {
            if new != old {
                body["policy"][name] = new;
            }
        }
        body
    }
}

/// Rejects unknown members: a misspelt one would silently reset a fee.
fn strict_policy<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Policy, D::Error> {
    let members = Map::deserialize(from)?;
    for (name, value) in &members {
        let parsed = Policy::deserialize(json!({ name: value }));
        let parsed = parsed.map_err(|error| D::Error::custom(format!("`{name:.64}`: {error}")))?;
        if json!(parsed).get(name).is_none() && parsed.optional_members().iter().all(|(known, _)| known != name) {
            return Err(D::Error::custom(format!("unknown field `{name:.64}`")));
        }
    }
    Policy::deserialize(Value::Object(members)).map_err(D::Error::custom)
}

/// The terms that apply to one tenant's request, beside the GPU prices.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Fees {
    /// The tenant's discount in parts per million, which the quoted rates include.
    pub discount_ppm: u32,
    /// Minimum billed time for a lease that ran.
    pub minimum_ms: u64,
    /// The part of the grace period that is billed if the workload uses it.
    pub billed_grace_ms: u64,
    /// Price of storing 1 GB of checkpoints and outputs for 730 hours.
    pub storage_micros_per_gb_month: u64,
    /// Price of copying 1 GB of checkpoints to another zone.
    pub transfer_micros_per_gb: u64,
    /// The name of the tax.
    pub tax_name: String,
    /// The rate of the tax that is added to the tenant's prices, in parts per million.
    pub tax_ppm: u32,
    /// The rate of the tax that its prices include.
    #[serde(default, skip_serializing_if = "is_default")]
    pub included_tax_ppm: u32,
}

/// The usage to price under every plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ComparisonOrder {
    /// The tenant whose discount and tax apply; defaults to the token's tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<Name>,
    /// Number of GPUs.
    pub devices: u32,
    /// A fraction of one GPU, in thousandths.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share_milli: Option<u16>,
    /// The models to compare; empty for all that the cluster has.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    #[serde(deserialize_with = "holdfast_base::gpus::deserialize_models")]
    pub models: Vec<Name>,
    /// How long the workload runs.
    pub duration_ms: u64,
    /// Its grace period, which counts as fully used.
    #[serde(default = "default_grace")]
    pub grace_ms: u64,
    /// How many checkpoints it writes, evenly spaced and the last at its end.
    #[serde(default, skip_serializing_if = "is_default")]
    pub checkpoints: u32,
    /// The size of each.
    #[serde(default, skip_serializing_if = "is_default")]
    pub checkpoint_bytes: u64,
    /// How long checkpoints outlive the lease; 7 days when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_checkpoints_ms: Option<u64>,
}

/// The cost of the same usage for each model and plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Comparison {
    /// ISO 4217 code of the currency.
    pub currency: String,
    /// Version of the prices.
    pub tariff: u32,
    /// The tenant's terms.
    pub fees: Fees,
    /// By model, then plan.
    pub plans: Vec<PlanCost>,
}

/// The cost of one model under one plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlanCost {
    /// The model.
    pub model: Name,
    /// The plan; `reserved` is a reservation or commitment, which is billed used or not.
    pub plan: Plan,
    /// The length of a commitment, in months of 730 hours.
    pub months: Option<u32>,
    /// Price of all GPUs for one hour, after the tenant's discount.
    pub micros_per_hour: u64,
    /// The highest that this rate can be; see `most_micros`.
    #[serde(default)]
    pub most_micros_per_hour: u64,
    /// The running time, or the whole term.
    pub gpu_micros: u64,
    /// The billed part of the grace period.
    pub grace_micros: u64,
    /// The top-up to the minimum charge.
    pub minimum_micros: u64,
    /// Stored checkpoints.
    pub storage_micros: u64,
    /// Checkpoints copied to another zone.
    pub transfer_micros: u64,
    /// The exact sum of these five.
    pub subtotal_micros: u64,
    /// The tax.
    pub tax_micros: u64,
    /// The rounded lines and the tax, as on an invoice.
    pub total_micros: u64,
    /// The same if a floating spot price rises to the on-demand price, and on the nodes where CPU and memory cost most.
    pub most_micros: u64,
    /// Present if CPU or memory is a larger share of a node than the GPUs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub billed_share: Option<super::lease::BilledShare>,
}

/// A lease's rate under a later tariff.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct NextRate {
    /// When it applies.
    pub from_ms: u64,
    /// The hourly rate.
    pub micros_per_hour: u64,
}

impl NextRate {
    #[doc(hidden)]
    #[must_use]
    pub fn new(from_ms: u64, micros_per_hour: u64) -> Self {
        Self {
            from_ms,
            micros_per_hour,
        }
    }
}
