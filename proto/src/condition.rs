//! Scheduling constraints and preferences that supplement a resource request.
//!
//! They are submitted with `create-lease-with` and recorded by `lease-conditioned`, which follows `lease-requested`.
//! [`Condition`] is append-only. Each variant is boxed, so that adding one does not change the layout of the others.

use crate::device::{DeviceKind, Traits};
use crate::id::{DeviceId, Name, ReservationId};
use crate::label::{self, Label};
use crate::limits::DEVICE_MILLI;
use crate::time::Timestamp;
use crate::version;

/// The cluster version that introduced lease conditions.
pub const LEVEL: u32 = crate::version::CONDITIONS;

/// The cluster version that introduced start deadlines.
pub const START_BY_LEVEL: u32 = crate::version::LABELS;

/// Maximum preferred models, and maximum preferred zones, per lease.
pub const PREFERRED_MAX: usize = 32;

/// Maximum weight of a preference.
pub const WEIGHT_MAX: u16 = 1_000;

/// Maximum conditions per lease.
pub const CONDITIONS_MAX: usize = 16;

/// A scheduling constraint or preference.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
#[serde(tag = "condition", rename_all = "kebab-case")]
pub enum Condition {
    /// Uses a fraction of one device, which other leases may share.
    Share(Box<Share>),
    /// Prefers some models or zones, without excluding others.
    Prefer(Box<Prefer>),
    /// Runs on a reservation's devices, within its window. Requires cluster version [`version::RESERVATIONS`].
    Claim(Box<Claim>),
    /// Selects devices by capability. Requires cluster version [`version::RESERVATIONS`].
    Only(Box<Only>),
    /// Selects nodes by label. Requires cluster version [`label::LEVEL`].
    Labelled(Box<Labelled>),
    /// Ends the lease if it has not started by a deadline. Requires cluster version [`START_BY_LEVEL`].
    StartBy(Box<StartBy>),
}

impl Condition {
    /// Returns the cluster version that this condition requires.
    #[must_use]
    pub fn level(&self) -> u32 {
        match self {
            Self::Share(_) | Self::Prefer(_) => LEVEL,
            Self::Claim(_) | Self::Only(_) => version::RESERVATIONS,
            Self::Labelled(_) => label::LEVEL,
            Self::StartBy(_) => START_BY_LEVEL,
        }
    }
}

/// A device selector: requirements other than the model.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Default,
    PartialEq,
    Eq,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct Only {
    /// The device kind; any if unset.
    pub kind: Option<DeviceKind>,
    /// Minimum memory, in MiB.
    pub memory_mib_min: u32,
    /// Minimum CUDA compute capability, times ten.
    pub compute_capability_min: u16,
    /// Whether the devices on each node must have full bandwidth to each other, as in one NVLink island.
    pub same_island: bool,
    /// The allowed device UUIDs; any if empty.
    pub devices: Vec<DeviceId>,
}

impl Only {
    /// Whether a single device matches. Does not check `same_island`.
    #[must_use]
    pub fn takes(&self, device: DeviceId, traits: Traits) -> bool {
        self.kind.is_none_or(|kind| kind == traits.kind)
            && traits.memory_mib >= self.memory_mib_min
            && traits.compute_capability >= self.compute_capability_min
            && (self.devices.is_empty() || self.devices.contains(&device))
    }
}

/// A node selector.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Labelled {
    /// A node must have all of these labels.
    pub labels: Vec<Label>,
}

/// A start deadline.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct StartBy {
    /// The time by which all ranks must be running.
    pub at: Timestamp,
}

/// The reservation that a lease runs in.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct Claim {
    /// The reservation.
    pub reservation: ReservationId,
}

/// Weighted placement preferences.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Prefer {
    /// Preferred models. Unlisted ones have weight 0.
    pub models: Vec<Weight>,
    /// Preferred zones. Unlisted ones have weight 0.
    pub zones: Vec<Weight>,
}

/// The weight of a preferred model or zone.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Weight {
    /// The model or zone.
    pub name: Name,
    /// Higher is better. Model and zone weights are added.
    pub weight: u16,
}

impl Prefer {
    /// Returns the weight of a model.
    #[must_use]
    pub fn of_model(&self, model: &Name) -> u16 {
        weight(&self.models, model)
    }

    /// Returns the weight of a zone.
    #[must_use]
    pub fn of_zone(&self, zone: &Name) -> u16 {
        weight(&self.zones, zone)
    }
}

fn weight(weights: &[Weight], name: &Name) -> u16 {
    let found = weights.iter().find(|weight| weight.name == *name);
    found.map_or(0, |weight| weight.weight)
}

/// A fraction of a device.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct Share {
    /// In thousandths of the device: 1 to 999.
    pub milli: u16,
}

/// Returns how much of each device a lease with these conditions holds, in thousandths.
#[must_use]
pub fn milli(conditions: &[Condition]) -> u16 {
    let share = conditions.iter().filter_map(|condition| match condition {
        Condition::Share(share) => Some(share.milli),
        _ => None,
    });
    share.min().unwrap_or(DEVICE_MILLI)
}

/// Returns the placement preferences, if any.
#[must_use]
pub fn preferred(conditions: &[Condition]) -> Option<&Prefer> {
    conditions.iter().find_map(|condition| match condition {
        Condition::Prefer(prefer) => Some(&**prefer),
        _ => None,
    })
}

/// Returns the device selector, if any.
#[must_use]
pub fn only(conditions: &[Condition]) -> Option<&Only> {
    conditions.iter().find_map(|condition| match condition {
        Condition::Only(only) => Some(&**only),
        _ => None,
    })
}

/// Returns the required node labels.
#[must_use]
pub fn labels(conditions: &[Condition]) -> &[Label] {
    let found = conditions.iter().find_map(|condition| match condition {
        Condition::Labelled(labelled) => Some(labelled.labels.as_slice()),
        _ => None,
    });
    found.unwrap_or_default()
}

/// Returns the start deadline, if any.
#[must_use]
pub fn start_by(conditions: &[Condition]) -> Option<Timestamp> {
    conditions.iter().find_map(|condition| match condition {
        Condition::StartBy(start) => Some(start.at),
        _ => None,
    })
}

/// Returns the claimed reservation, if any.
#[must_use]
pub fn claimed(conditions: &[Condition]) -> Option<ReservationId> {
    conditions.iter().find_map(|condition| match condition {
        Condition::Claim(claim) => Some(claim.reservation),
        _ => None,
    })
}

/// Returns `milli` thousandths of the price `micros`, rounded half up.
#[must_use]
pub fn share_of(micros: u64, milli: u16) -> u64 {
    let exact = u128::from(micros) * u128::from(milli);
    let whole = u128::from(DEVICE_MILLI);
    u64::try_from((exact + whole / 2) / whole).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fractional_price_rounds_half_up() {
        for (micros, milli, part) in [
            (2_400_000, 400, 960_000),
            (1, 500, 1),
            (1, 499, 0),
            (u64::MAX, 1000, u64::MAX),
            (7, 1000, 7),
            (0, 333, 0),
        ] {
            assert_eq!(share_of(micros, milli), part, "{milli} of {micros}");
        }
    }

    #[test]
    fn a_lease_without_a_share_holds_whole_devices() {
        assert_eq!(milli(&[]), 1000);
        assert_eq!(milli(&[Condition::Share(Box::new(Share { milli: 400 }))]), 400);
    }
}
