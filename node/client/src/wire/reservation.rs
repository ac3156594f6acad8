//! Requests and responses for reservations.

use std::collections::BTreeMap;

use holdfast_proto::device::DeviceKind;
use holdfast_proto::id::{DeviceId, LeaseId, Name, ReservationId};
use holdfast_proto::label::Label;
use holdfast_proto::lease::Spread;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::lease::{LeaseOrder, default_cpu, default_memory, default_spread, is_default};
use super::preview::PreviewMember;
use super::pricing::Fees;

/// A request to reserve devices for a time window.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReservationOrder {
    /// The tenant to bill. A tenant's token may name only its own. Defaults to the token's tenant, or `default` for an
    /// operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<Name>,
    /// Display name; need not be unique.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<Name>,
    /// Start of the window in Unix milliseconds; now if absent or in the past.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_ms: Option<u64>,
    /// Length of the window; required unless `months` is given.
    #[serde(default, skip_serializing_if = "is_default")]
    pub duration_ms: u64,
    /// Makes it a commitment for this many months of 730 hours, at a discount. Cancelling owes the remaining term.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub months: Option<u32>,
    /// Number of devices.
    pub devices: u32,
    /// Accepted models, best first; empty accepts any.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    #[serde(deserialize_with = "holdfast_base::gpus::deserialize_models")]
    pub models: Vec<Name>,
    /// All devices must be of one model.
    #[serde(default)]
    pub same_model: bool,
    /// All devices must be on one node.
    #[serde(default)]
    pub single_node: bool,
    /// CPU per device, in millicores.
    #[serde(default = "default_cpu")]
    pub cpu_milli_per_device: u32,
    /// Memory per device, in MiB.
    #[serde(default = "default_memory")]
    pub memory_mib_per_device: u32,
    /// Accepted zones; empty accepts any.
    #[serde(default)]
    pub zones: Vec<Name>,
    /// `pack` or `zones`.
    #[serde(default = "default_spread")]
    pub spread: Spread,
    /// `gpu`, `fpga` or `other`; any when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_kind: Option<DeviceKind>,
    /// Minimum memory per device, in MiB.
    #[serde(default, skip_serializing_if = "is_default")]
    pub device_memory_mib_min: u32,
    /// Minimum CUDA compute capability, times ten.
    #[serde(default, skip_serializing_if = "is_default")]
    pub compute_capability_min: u16,
    /// The devices on each node must share one NVLink island.
    #[serde(default, skip_serializing_if = "is_default")]
    pub same_island: bool,
    /// Only these devices, by their UUIDs; any when empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub device_ids: Vec<DeviceId>,
    /// Only on nodes with all of these labels, such as `cooling=liquid`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<Label>,
    /// Preferred models, with weights from 1 to 1,000. Model and zone weights are added.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, u16>)]
    #[serde(deserialize_with = "holdfast_base::gpus::deserialize_by_model")]
    pub prefer_models: BTreeMap<Name, u16>,
    /// Preferred zones, with weights from 1 to 1,000.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, u16>)]
    pub prefer_zones: BTreeMap<Name, u16>,
}

/// One device, from now on. The cluster rejects it until `duration_ms` or `months` is set.
impl Default for ReservationOrder {
    fn default() -> Self {
        Self::of(LeaseOrder::default(), None)
    }
}

impl ReservationOrder {
    /// Builds a reservation request with the resources and constraints of a lease request.
    pub fn of(lease: LeaseOrder, from_ms: Option<u64>) -> Self {
        let (cpu_milli_per_device, memory_mib_per_device) = lease.reserved_per_device();
        Self {
            tenant: lease.tenant,
            label: lease.label,
            from_ms,
            duration_ms: lease.duration_ms,
            months: None,
            devices: lease.devices,
            models: lease.models,
            same_model: lease.same_model,
            single_node: lease.single_node,
            cpu_milli_per_device,
            memory_mib_per_device,
            zones: lease.zones,
            spread: lease.spread,
            device_kind: lease.device_kind,
            device_memory_mib_min: lease.device_memory_mib_min,
            compute_capability_min: lease.compute_capability_min,
            same_island: lease.same_island,
            device_ids: lease.device_ids,
            labels: lease.labels,
            prefer_models: lease.prefer_models,
            prefer_zones: lease.prefer_zones,
        }
    }

    /// Builds a lease request with the same resources and constraints.
    pub fn shape(&self) -> LeaseOrder {
        LeaseOrder {
            models: self.models.clone(),
            same_model: self.same_model,
            single_node: self.single_node,
            cpu_milli_per_device: self.cpu_milli_per_device,
            memory_mib_per_device: self.memory_mib_per_device,
            zones: self.zones.clone(),
            spread: self.spread,
            device_kind: self.device_kind,
            device_memory_mib_min: self.device_memory_mib_min,
            compute_capability_min: self.compute_capability_min,
            same_island: self.same_island,
            device_ids: self.device_ids.clone(),
            labels: self.labels.clone(),
            prefer_models: self.prefer_models.clone(),
            prefer_zones: self.prefer_zones.clone(),
            ..LeaseOrder::new(self.devices, self.duration_ms, Vec::new())
        }
    }
}

/// The placement and price of a reservation request. A quote reserves nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReservationQuote {
    /// Start of the window.
    pub from_ms: u64,
    /// End of the window.
    pub until_ms: u64,
    /// The placement, by rank.
    pub members: Vec<PreviewMember>,
    /// ISO 4217 code of the currency.
    pub currency: String,
    /// Price of all devices for one hour, after the tenant's discount.
    pub micros_per_hour: u64,
    /// Price of the whole window, used or not.
    pub total_micros: u64,
    /// Minimum charge if it is cancelled.
    pub cancelled_micros: u64,
    /// The length of a commitment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub months: Option<u32>,
    /// The tax on `total_micros`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tax_micros: u64,
    /// The tenant's discount, fees and tax rate; absent below cluster version 13.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fees: Option<Fees>,
}

/// A newly created reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReservationAccepted {
    /// Its id.
    pub reservation: ReservationId,
    /// Log index of the entry that created it.
    pub index: u64,
}

/// A cancelled reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReservationCancelled {
    /// Log index of the entry that ended it.
    pub index: u64,
    /// The final charge; absent in the response to a retry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub charged_micros: Option<u64>,
}

/// A reservation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReservationView {
    /// Its id.
    pub id: ReservationId,
    /// The tenant that is billed.
    pub tenant: Name,
    /// Display name.
    pub label: Option<Name>,
    /// Number of devices requested.
    pub devices: u32,
    /// Accepted models, best first; empty for any.
    pub models: Vec<Name>,
    /// Descriptions of its other constraints.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<String>,
    /// Start of the window.
    pub from_ms: u64,
    /// End of the window.
    pub until_ms: u64,
    /// The placement, by rank; empty while no suitable devices are available.
    pub members: Vec<PreviewMember>,
    /// Leases that claim it.
    pub leases: Vec<LeaseId>,
    /// ISO 4217 code of the currency in which it was booked.
    pub currency: String,
    /// Rate of all devices, after the tenant's discount.
    pub micros_per_hour: u64,
    /// Cost so far.
    pub so_far_micros: u64,
    /// Total cost if it runs to its end.
    #[serde(default)]
    pub total_micros: u64,
    /// Total cost if it is cancelled now.
    #[serde(default)]
    pub cancelled_micros: u64,
    /// The length of a commitment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub months: Option<u32>,
    /// Its tenant's funds do not cover it, or it still waits for GPUs since they do. It holds none, and is not billed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub suspended: bool,
}

/// A list of reservations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReservationList {
    /// Current and future reservations, ordered by start time.
    pub reservations: Vec<ReservationView>,
}
