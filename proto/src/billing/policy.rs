//! Everything in a tariff beyond its GPU prices.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::device::ModelName;
use crate::id::TenantId;
use crate::json_archive::{self, archive_as_json};
use crate::tariff::Tariff;
use crate::time::{Span, Timestamp};

/// The part of every grace period that is free.
pub const FREE_GRACE: Span = Span::seconds(10);
/// How long a spot placement can run and still be free when it is reclaimed.
pub const FIRST_HOUR: Span = Span::seconds(3_600);
/// The lowest floating spot price, as a share of the on-demand price.
pub const SPOT_FLOOR_PPM: u32 = 200_000;
/// The discounts that a commitment can have.
pub const COMMITMENT_DISCOUNT_PPM: RangeInclusive<u32> = 300_000..=500_000;
/// The longest commitment, five years.
pub const COMMITMENT_MONTHS_MAX: u32 = 60;
/// The availability objective, 99.95 %.
pub const SLA_OBJECTIVE_PPM: u32 = 999_500;
/// Availability below the first figure earns the second as a credit; the lowest tier that applies counts.
pub const SLA_TIERS: [(u32, u32); 3] = [(950_000, 1_000_000), (990_000, 250_000), (SLA_OBJECTIVE_PPM, 100_000)];

/// Fees, discounts and billing rules. A lease or reservation keeps those in force at its request, except where noted.
///
/// Stored by name: append members only, and skip them while they have their default.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = BillingPolicy))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Policy {
    /// Price of storing 1 GB of checkpoints and outputs for 730 hours; replicas are included.
    pub storage_micros_per_gb_month: u64,
    /// Price of copying 1 GB of checkpoints to one other zone.
    pub transfer_micros_per_gb: u64,
    /// The least time billed for a lease that ran.
    pub minimum: Span,
    /// The longest grace period that a lease may request.
    pub grace_max: Span,
    /// The commitments on offer, shortest first.
    pub commitments: Vec<CommitmentTerm>,
    /// Tenants' discounts on all GPU prices.
    #[cfg_attr(feature = "schema", schema(value_type = BTreeMap<String, u32>))]
    pub discounts: BTreeMap<TenantId, u32>,
    /// Whether spot prices follow utilisation.
    pub spot_floating: bool,
    /// How long before it applies a floating spot price is announced. The current policy's value counts.
    pub spot_notice: Span,
    /// How long a spot lease is warned before its GPUs are reclaimed.
    pub reclaim_notice: Span,
    /// Whether a spot placement that is reclaimed in its first hour is free.
    pub free_first_hour: bool,
    /// Whether missed availability is credited automatically.
    pub sla_credits: bool,
    /// How long workloads are warned before funds or a budget run out. The current policy's value counts.
    pub stop_notice: Span,
    /// What the tax is called. This and the following members count as they are when a month closes.
    pub tax_name: String,
    /// The tax rate.
    pub tax_ppm: u32,
    /// Tenants with another tax rate.
    #[cfg_attr(feature = "schema", schema(value_type = BTreeMap<String, u32>))]
    pub tenant_tax: BTreeMap<TenantId, u32>,
    /// The operator's name and address on invoices.
    pub seller: String,
    /// How many closed months keep their records; unset for all.
    pub keep_months: Option<u32>,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            storage_micros_per_gb_month: 0,
            transfer_micros_per_gb: 0,
            minimum: Span(0),
            grace_max: Span::seconds(3_600),
            commitments: [(1, 300_000), (12, 400_000), (36, 500_000)]
                .map(|(months, discount_ppm)| CommitmentTerm { months, discount_ppm })
                .into(),
            discounts: BTreeMap::new(),
            spot_floating: false,
            spot_notice: Span::seconds(300),
            reclaim_notice: Span(0),
            free_first_hour: false,
            sla_credits: false,
            stop_notice: Span::seconds(600),
            tax_name: "Tax".to_owned(),
            tax_ppm: 0,
            tenant_tax: BTreeMap::new(),
            seller: String::new(),
            keep_months: None,
        }
    }
}

impl Policy {
    /// Returns a tenant's discount.
    #[must_use]
    pub fn discount_of(&self, tenant: &TenantId) -> u32 {
        self.discounts.get(tenant).copied().unwrap_or(0)
    }

    /// Returns a tenant's tax rate.
    #[must_use]
    pub fn tax_of(&self, tenant: &TenantId) -> u32 {
        self.tenant_tax.get(tenant).copied().unwrap_or(self.tax_ppm)
    }

    /// Returns the discount of a commitment; `None` if it is shorter than any on offer.
    #[must_use]
    pub fn commitment_discount(&self, months: u32) -> Option<u32> {
        let term = self.commitments.iter().rfind(|term| term.months <= months);
        term.map(|term| term.discount_ppm)
    }
}

/// Returns the part of a grace period that is billed if the workload uses it.
#[must_use]
pub fn billed_grace(grace: Span) -> Span {
    Span(grace.0.saturating_sub(FREE_GRACE.0))
}

/// Returns the share of a lease's monthly fee that an availability earns as a credit.
#[must_use]
pub fn sla_credit_ppm(availability_ppm: u32) -> u32 {
    let tier = SLA_TIERS.iter().find(|(below, _)| availability_ppm < *below);
    tier.map_or(0, |(_, credit)| *credit)
}

/// New prices and policy.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TariffChange {
    /// The prices. Their version is one more than that of the tariff which the author saw.
    pub tariff: Tariff,
    /// The policy.
    pub policy: Policy,
    /// When they apply; unset for now.
    pub effective: Option<Timestamp>,
}

positional! {
    /// The discount of commitments of at least this length.
    #[derive(Copy)]
    pub struct CommitmentTerm {
        /// Months of 730 hours.
        pub months: u32,
        /// Off the on-demand price.
        pub discount_ppm: u32,
    }

    /// A floating spot price.
    pub struct SpotPrice {
        /// The model.
        pub model: ModelName,
        /// For one GPU and one hour.
        pub micros: u64,
        /// When it applies.
        pub from: Timestamp,
    }
}

archive_as_json!(Policy, json_archive::exact);
archive_as_json!(TariffChange, json_archive::exact);
