//! The tariff's terms for leases without GPUs.

use serde::{Deserialize, Serialize};

/// The prices of one core and of 1 GiB for one hour in a USD tariff that names none.
const USD_MICROS_DEFAULT: (u64, u64) = (40_000, 5_000);
/// How many leases without GPUs a tenant may hold, unless the tariff says otherwise.
pub const LEASES_DEFAULT: u32 = 8;

/// Prices and the per-tenant limit for leases without GPUs.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct CpuTerms {
    /// Price of one core for one hour. Unset, it is 0.04 in USD; other currencies have no default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub core_micros_per_hour: Option<u64>,
    /// Price of 1 GiB of memory for one hour. Unset, it is 0.005 in USD; other currencies have no default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gib_micros_per_hour: Option<u64>,
    /// Maximum CPU-only leases per tenant, including queued ones; 8 if unset.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leases_max: Option<u32>,
}

impl CpuTerms {
    /// Returns the hourly prices of one core and of 1 GiB; `None` unless both have one.
    #[must_use]
    pub fn prices(&self, currency: &str) -> Option<(u64, u64)> {
        let (core, gib) = (currency == "USD").then_some(USD_MICROS_DEFAULT).unzip();
        self.core_micros_per_hour.or(core).zip(self.gib_micros_per_hour.or(gib))
    }

    /// Returns the hourly price of this CPU and memory, rounded half up once.
    #[must_use]
    pub fn rate(&self, currency: &str, cpu_milli: u32, memory_mib: u32) -> Option<u64> {
        // Milli-cores per core times MiB per GiB, so that both terms are summed before rounding.
        const DENOMINATOR: u128 = 1_000 * 1_024;
        let (core, gib) = self.prices(currency)?;
        let exact = u128::from(core) * u128::from(cpu_milli) * 1_024 + u128::from(gib) * u128::from(memory_mib) * 1_000;
        Some(u64::try_from((exact + DENOMINATOR / 2) / DENOMINATOR).unwrap_or(u64::MAX))
    }
}
