//! Devices, their capabilities and their health grades.

use crate::id::{DeviceId, Name};

/// The type of a device. Devices other than GPUs are declared in a node's configuration.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum DeviceKind {
    /// A CUDA GPU.
    Gpu,
    /// A field-programmable gate array.
    Fpga,
    /// Anything else with a model and a count.
    Other,
}

/// A device model such as `h100`: a lowercase [`Name`], which is safe to print.
pub type ModelName = Name;

/// One device as its node reported it.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Device {
    /// The device's UUID.
    pub id: DeviceId,
    /// The device type.
    pub kind: DeviceKind,
    /// Model, for example `a100`.
    pub model: ModelName,
    /// Memory in MiB; 0 when the kind has none.
    pub memory_mib: u32,
    /// CUDA compute capability times ten (80 for 8.0); 0 when unknown.
    pub compute_capability: u16,
    /// The interconnect group. Devices of one node in the same island have full bandwidth to each other.
    pub island: u16,
    /// NUMA node; `None` if unknown.
    pub numa: Option<u16>,
}

/// A device's capabilities, independent of its model name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Traits {
    /// The device type.
    pub kind: DeviceKind,
    /// Memory in MiB; 0 when the kind has none.
    pub memory_mib: u32,
    /// CUDA compute capability times ten; 0 when unknown.
    pub compute_capability: u16,
}

impl Device {
    /// Returns the device's capabilities.
    #[must_use]
    pub fn traits(&self) -> Traits {
        Traits {
            kind: self.kind,
            memory_mib: self.memory_mib,
            compute_capability: self.compute_capability,
        }
    }
}

/// The health state of a device.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Grade {
    /// Schedulable.
    Healthy,
    /// Unschedulable, but running workloads stay.
    Suspect,
    /// Memory is still in use after its lease ended. Unschedulable until the memory is freed.
    Dirty,
    /// Out of the pool until an operator or a reset clears it.
    Quarantined,
    /// Fell off the bus, or is no longer reported by its node.
    Missing,
}

impl Grade {
    /// Whether workloads on the device must stop and migrate.
    #[must_use]
    pub fn ends_work(self) -> bool {
        matches!(self, Self::Quarantined | Self::Missing)
    }
}
