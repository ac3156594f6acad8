//! Everything in a tariff beyond its GPU prices.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::cpu::CpuTerms;
use super::tax::TaxRate;
use super::terms::ReservationTerms;
use super::zone::{UtcOffset, Zone};
use crate::device::ModelName;
use crate::id::TenantId;
use crate::json_archive::{self, archive_as_json};
use crate::tariff::Tariff;
use crate::time::{Span, Timestamp};
use crate::version::{ACCOUNTING, BILLING, WORKSPACES};

/// The part of every grace period that is free.
pub const FREE_GRACE: Span = Span::seconds(10);
/// How long a spot placement can run and still be free when it is reclaimed.
pub const FIRST_HOUR: Span = Span::seconds(3_600);
/// The lowest floating spot price, as a share of the on-demand price.
pub const SPOT_FLOOR_PPM: u32 = 200_000;
/// The discounts that a commitment can have below cluster version 19.
pub const COMMITMENT_DISCOUNT_PPM: RangeInclusive<u32> = 300_000..=500_000;
/// The longest commitment, five years.
pub const COMMITMENT_MONTHS_MAX: u32 = 60;
/// The longest payment term.
pub const DUE_DAYS_MAX: u32 = 365;
/// Maximum SLA credit tiers.
pub const SLA_TIERS_MAX: usize = 16;
/// The highest bound on credited lost work, a week.
pub const LOST_WORK_MAX: Span = Span::seconds(7 * 86_400);
/// The default availability objective, 99.95 %.
pub const SLA_OBJECTIVE_PPM: u32 = 999_500;
/// The default SLA tiers as (availability threshold, credit), in parts per million. The lowest threshold that was
/// missed applies.
pub const SLA_TIERS: [(u32, u32); 3] = [(950_000, 1_000_000), (990_000, 250_000), (SLA_OBJECTIVE_PPM, 100_000)];

/// Fees, discounts and billing rules. A lease or reservation keeps those in force at its request, except where noted.
///
/// Stored by name: append members only, and skip them while they have their default.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = BillingPolicy))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Policy {
    /// Price of storing 1 GB for 730 hours, including replicas. Volumes always pay the current policy's price.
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
    /// Whether spot prices follow utilization.
    pub spot_floating: bool,
    /// The notice period for a floating spot price. Always read from the current policy.
    pub spot_notice: Span,
    /// How long a spot lease is warned before its GPUs are reclaimed.
    pub reclaim_notice: Span,
    /// Whether a spot placement that is reclaimed in its first hour is free.
    pub free_first_hour: bool,
    /// Whether missed availability is credited automatically.
    pub sla_credits: bool,
    /// How long workloads are warned before funds or a budget run out. Always read from the current policy.
    pub stop_notice: Span,
    /// The name of the tax. Like the seller and the retention, it is read when a month closes.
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
    /// Whether prices include the tax.
    #[serde(skip_serializing_if = "is_default")]
    pub tax_included: bool,
    /// The availability objective; unset for 99.95 %.
    #[serde(skip_serializing_if = "is_default")]
    pub sla_objective_ppm: Option<u32>,
    /// The SLA credit tiers, lowest availability first. If empty: 10 % below the objective, 25 % below 99 %, and 100 %
    /// below 95 %.
    #[serde(skip_serializing_if = "is_default")]
    pub sla_tiers: Vec<SlaTier>,
    /// Maximum running time credited when a fault loses the progress since the last checkpoint; unset for no credit.
    #[serde(skip_serializing_if = "is_default")]
    pub lost_work_max: Option<Span>,
    /// The credit limit that a new tenant gets: 0 for prepaid, unset for no limit.
    #[serde(skip_serializing_if = "is_default")]
    pub new_tenant_credit_limit_micros: Option<u64>,
    /// The GPU quota of a tenant that is created without one; unset for no limit.
    #[serde(skip_serializing_if = "is_default")]
    pub new_tenant_devices_max: Option<u32>,
    /// The IANA time zone of months and invoice dates; unset for UTC. Like the invoice settings that follow, it is read
    /// when a month closes.
    #[serde(skip_serializing_if = "is_default")]
    pub time_zone: Option<String>,
    /// The zone's offsets. The API fills them in, and leaves them out of the tariff that it returns.
    #[serde(skip_serializing_if = "is_default")]
    pub utc_offsets: Vec<UtcOffset>,
    /// The language of invoices; unset for English.
    #[serde(skip_serializing_if = "is_default")]
    pub language: Option<Language>,
    /// Starts consecutive invoice numbers, such as `INV-000001`; unset for numbers made of month, tenant and currency.
    #[serde(skip_serializing_if = "is_default")]
    pub first_invoice_number: Option<String>,
    /// The operator's tax ID.
    #[serde(skip_serializing_if = "is_default")]
    pub seller_tax_id: Option<String>,
    /// Tenants' tax IDs.
    #[serde(skip_serializing_if = "is_default")]
    #[cfg_attr(feature = "schema", schema(value_type = BTreeMap<String, String>))]
    pub tenant_tax_ids: BTreeMap<TenantId, String>,
    /// Days from an invoice's issue to its due date; unset for no due date, amount due or paid mark.
    #[serde(skip_serializing_if = "is_default")]
    pub due_days: Option<u32>,
    /// Whether a negative invoice is a credit note, and refunds name the invoices that they correct.
    #[serde(skip_serializing_if = "is_default")]
    pub credit_notes: bool,
    /// Whether invoice lines give GPU hours at the price of one GPU, rather than hours of the whole lease.
    #[serde(skip_serializing_if = "is_default")]
    pub gpu_hours: bool,
    /// Whether CSV starts with the byte-order mark by which Excel recognises UTF-8. It always does in Chinese.
    #[serde(skip_serializing_if = "is_default")]
    pub csv_bom: bool,
    /// The terms of leases without GPUs, which keep the prices of their request.
    #[serde(skip_serializing_if = "is_default")]
    pub cpu: CpuTerms,
    /// How long volumes are kept once their tenant exceeds its credit limit; indefinitely if unset. Always read from
    /// the current policy.
    #[serde(skip_serializing_if = "is_default")]
    pub keep_unpaid: Option<Span>,
    /// The credit that a person gets for signing up.
    #[serde(skip_serializing_if = "is_default")]
    pub trial_credit_micros: Option<u64>,
    /// The storage quota of a tenant that is created without one; unset for 4 TiB in a sandbox.
    #[serde(skip_serializing_if = "is_default")]
    pub new_tenant_storage_bytes_max: Option<u64>,
    /// Limits on new reservations and commitments.
    #[serde(skip_serializing_if = "is_default")]
    pub reservations: ReservationTerms,
    /// How long a running service keeps its prices after a change of tariff; unset for 7 days. Always read from the
    /// current policy.
    #[serde(skip_serializing_if = "is_default")]
    pub service_notice: Option<Span>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The language of an invoice.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = InvoiceLanguage))]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Language {
    /// English.
    #[default]
    En,
    /// Simplified Chinese.
    Zh,
}

/// The credit for a month's availability below a threshold.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlaTier {
    /// The threshold, at most the objective.
    pub below_ppm: u32,
    /// The share of the month's fee.
    pub credit_ppm: u32,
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
            tax_included: false,
            sla_objective_ppm: None,
            sla_tiers: Vec::new(),
            lost_work_max: None,
            new_tenant_credit_limit_micros: None,
            new_tenant_devices_max: None,
            time_zone: None,
            utc_offsets: Vec::new(),
            language: None,
            first_invoice_number: None,
            seller_tax_id: None,
            tenant_tax_ids: BTreeMap::new(),
            due_days: None,
            credit_notes: false,
            gpu_hours: false,
            csv_bom: false,
            cpu: CpuTerms::default(),
            keep_unpaid: None,
            trial_credit_micros: None,
            new_tenant_storage_bytes_max: None,
            reservations: ReservationTerms::default(),
            service_notice: None,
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

    /// Returns a tenant's tax rate, and whether prices include it.
    #[must_use]
    pub fn tax_rate(&self, tenant: &TenantId) -> TaxRate {
        let ppm = self.tax_of(tenant);
        let included = self.tax_included && ppm > 0;
        TaxRate { ppm, included }
    }

    /// Returns the availability objective in parts per million.
    #[must_use]
    pub fn sla_objective(&self) -> u32 {
        self.sla_objective_ppm.unwrap_or(SLA_OBJECTIVE_PPM)
    }

    /// Returns the share of a month's fee that an availability earns if SLA credits are granted.
    #[must_use]
    pub fn sla_credit(&self, availability_ppm: u32) -> u32 {
        if availability_ppm >= self.sla_objective() {
            return 0;
        }
        if self.sla_tiers.is_empty() {
            // The mildest default tier reaches up to the objective, wherever that is.
            return sla_credit_ppm(availability_ppm.min(SLA_OBJECTIVE_PPM - 1));
        }
        let tier = self.sla_tiers.iter().find(|tier| availability_ppm < tier.below_ppm);
        tier.map_or(0, |tier| tier.credit_ppm)
    }

    /// Returns the billing time zone.
    #[must_use]
    pub fn zone(&self) -> Zone<'_> {
        Zone(&self.utc_offsets)
    }

    /// Returns the name and value of every member that JSON omits while it has its default.
    #[must_use]
    pub fn optional_members(&self) -> Vec<(&'static str, Value)> {
        macro_rules! named {
            ($($member:ident)*) => { vec![$((stringify!($member), json!(self.$member))),*] };
        }
        named! {
            tax_included sla_objective_ppm sla_tiers lost_work_max new_tenant_credit_limit_micros
            new_tenant_devices_max time_zone utc_offsets language first_invoice_number seller_tax_id tenant_tax_ids
            due_days credit_notes gpu_hours csv_bom cpu keep_unpaid trial_credit_micros new_tenant_storage_bytes_max
            reservations service_notice
        }
    }

    /// Returns the cluster version that can decode it.
    #[must_use]
    pub fn version(&self) -> u32 {
        if self.new_tenant_storage_bytes_max.is_some()
            || self.reservations != ReservationTerms::default()
            || self.service_notice.is_some()
        {
            return crate::version::RELEASE_0_4;
        }
        if self.trial_credit_micros.is_some() {
            return crate::version::SELF_SERVICE;
        }
        if self.cpu != CpuTerms::default() || self.keep_unpaid.is_some() {
            return WORKSPACES;
        }
        match self.optional_members() == Self::default().optional_members() {
            true => BILLING,
            false => ACCOUNTING,
        }
    }

    /// Returns the discount of a commitment; `None` if it is shorter than any on offer.
    #[must_use]
    pub fn commitment_discount(&self, months: u32) -> Option<u32> {
        let term = self.commitments.iter().rfind(|term| term.months <= months);
        term.map(|term| term.discount_ppm)
    }
}

/// Splits an invoice number into its prefix and its counter. `None` unless it has at most 40 letters, digits and `-_./`, and
/// ends in 1 to 18 digits.
#[must_use]
pub fn split_invoice_number(number: &str) -> Option<(&str, u64)> {
    let prefix = number.trim_end_matches(|letter: char| letter.is_ascii_digit());
    let digits = &number[prefix.len()..];
    let is_plain = prefix
        .chars()
        .all(|letter| letter.is_alphanumeric() || "-_./".contains(letter));
    (is_plain && number.chars().count() <= 40 && digits.len() <= 18).then_some((prefix, digits.parse().ok()?))
}

/// Returns the part of a grace period that is billed if the workload uses it.
#[must_use]
pub fn billed_grace(grace: Span) -> Span {
    Span(grace.0.saturating_sub(FREE_GRACE.0))
}

/// Returns the share of a lease's monthly fee that an availability earns as a credit by default.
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
    /// When the change takes effect; immediately if unset.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credits_follow_the_objective_and_the_tiers() {
        let credits = |sla_objective_ppm, tiers: &[(u32, u32)]| {
            let tiers = tiers
                .iter()
                .map(|&(below_ppm, credit_ppm)| SlaTier { below_ppm, credit_ppm });
            let policy = Policy {
                sla_objective_ppm,
                sla_tiers: tiers.collect(),
                ..Policy::default()
            };
            [999_900, 999_500, 999_499, 989_999, 949_999].map(|ppm| policy.sla_credit(ppm) / 10_000)
        };
        // Each result is the credit, in percent, at the five availabilities above.
        assert_eq!(credits(None, &[]), [0, 0, 10, 25, 100]);
        assert_eq!(credits(Some(999_900), &[]), [0, 10, 10, 25, 100]);
        assert_eq!(credits(Some(980_000), &[]), [0, 0, 0, 0, 100]);
        assert_eq!(
            credits(None, &[(950_000, 300_000), (990_000, 50_000)]),
            [0, 0, 0, 5, 30]
        );
    }
}
