//! Reservations as clients order and see them.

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

/// An order for devices in a window of time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReservationOrder {
    /// Who pays; a tenant's token may leave it out or name its own, an operator's order without it is for `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<Name>,
    /// Label for people, not unique.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<Name>,
    /// When the window begins, in milliseconds since 1970; now when absent or past.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_ms: Option<u64>,
    /// How long it is; required unless `months` is given.
    #[serde(default, skip_serializing_if = "is_default")]
    pub duration_ms: u64,
    /// Makes it a commitment for this many months of 730 hours, at a discount. Cancelling owes the remaining term.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub months: Option<u32>,
    /// How many devices.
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
    /// CPU for each device, in thousandths of a core.
    #[serde(default = "default_cpu")]
    pub cpu_milli_per_device: u32,
    /// Memory for each device, in MiB.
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
    /// Least memory of each device, in MiB.
    #[serde(default, skip_serializing_if = "is_default")]
    pub device_memory_mib_min: u32,
    /// Least CUDA compute capability of each device, times ten.
    #[serde(default, skip_serializing_if = "is_default")]
    pub compute_capability_min: u16,
    /// The devices of each node must have full mutual bandwidth.
    #[serde(default, skip_serializing_if = "is_default")]
    pub same_island: bool,
    /// Only these devices, by their UUIDs; any when empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub device_ids: Vec<DeviceId>,
    /// Only on nodes with all of these labels, such as `cooling=liquid`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<Label>,
    /// Models that are preferred, with weights from 1 to 1,000; weights of model and zone add up.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, u16>)]
    #[serde(deserialize_with = "holdfast_base::gpus::deserialize_by_model")]
    pub prefer_models: BTreeMap<Name, u16>,
    /// Zones that are preferred, with weights from 1 to 1,000.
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
    /// The reservation of what a lease of this shape would have.
    pub fn of(shape: LeaseOrder, from_ms: Option<u64>) -> Self {
        let (cpu_milli_per_device, memory_mib_per_device) = shape.reserved_per_device();
        Self {
            tenant: shape.tenant,
            label: shape.label,
            from_ms,
            duration_ms: shape.duration_ms,
            months: None,
            devices: shape.devices,
            models: shape.models,
            same_model: shape.same_model,
            single_node: shape.single_node,
            cpu_milli_per_device,
            memory_mib_per_device,
            zones: shape.zones,
            spread: shape.spread,
            device_kind: shape.device_kind,
            device_memory_mib_min: shape.device_memory_mib_min,
            compute_capability_min: shape.compute_capability_min,
            same_island: shape.same_island,
            device_ids: shape.device_ids,
            labels: shape.labels,
            prefer_models: shape.prefer_models,
            prefer_zones: shape.prefer_zones,
        }
    }

    /// A lease that would have what is reserved.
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

/// What a reservation would be. Nothing is reserved by asking.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReservationQuote {
    /// When it would begin.
    pub from_ms: u64,
    /// When it would be over.
    pub until_ms: u64,
    /// Where the devices are, by rank.
    pub members: Vec<PreviewMember>,
    /// ISO 4217 code of the currency.
    pub currency: String,
    /// Price of all devices for one hour, after the tenant's discount.
    pub micros_per_hour: u64,
    /// Price of the whole window, used or not.
    pub total_micros: u64,
    /// What is due at least when it is cancelled.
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

/// A reservation that now exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReservationAccepted {
    /// Its id.
    pub reservation: ReservationId,
    /// Log index of the entry that made it.
    pub index: u64,
}

/// A reservation that was given back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReservationCancelled {
    /// Log index of the entry that ended it.
    pub index: u64,
    /// What it came to; absent when the request was answered before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub charged_micros: Option<u64>,
}

/// A reservation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReservationView {
    /// Its id.
    pub id: ReservationId,
    /// Who pays.
    pub tenant: Name,
    /// Label for people.
    pub label: Option<Name>,
    /// How many devices were asked for.
    pub devices: u32,
    /// Accepted models, best first; empty for any.
    pub models: Vec<Name>,
    /// What was asked for beyond that, in words.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<String>,
    /// When it begins.
    pub from_ms: u64,
    /// When it is over.
    pub until_ms: u64,
    /// Where its devices are, by rank; none while there are none that could serve it.
    pub members: Vec<PreviewMember>,
    /// Leases that claim it.
    pub leases: Vec<LeaseId>,
    /// ISO 4217 code of the currency in which it was booked.
    pub currency: String,
    /// Rate of all devices, after the tenant's discount.
    pub micros_per_hour: u64,
    /// What it costs so far.
    pub so_far_micros: u64,
    /// What it costs in all if it is kept to its end.
    #[serde(default)]
    pub total_micros: u64,
    /// What it costs in all if it is cancelled now.
    #[serde(default)]
    pub cancelled_micros: u64,
    /// The length of a commitment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub months: Option<u32>,
}

/// A list of reservations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReservationList {
    /// Those that are not over, the first to begin first.
    pub reservations: Vec<ReservationView>,
}
