//! Conditions: what a request for a lease says beyond the resource request of the first version.
//!
//! A lease with conditions is requested by `create-lease-with`, and `lease-conditioned` tells of them after
//! `lease-requested`. Append only: a condition is one box, so that a new one changes the bytes of no other. The rule: a
//! cluster takes them only at [`LEVEL`], when every replica knows them.

use crate::device::{DeviceKind, Traits};
use crate::id::{DeviceId, Name, ReservationId};
use crate::label::{self, Label};
use crate::limits::DEVICE_MILLI;
use crate::time::Timestamp;
use crate::version;

/// Level of the machine's rules from which on leases may have conditions.
pub const LEVEL: u32 = crate::version::CONDITIONS;

/// Level of the machine's rules from which on a lease may say by when it has to start.
pub const START_BY_LEVEL: u32 = crate::version::LABELS;

/// Most models, and most zones, that one lease prefers.
pub const PREFERRED_MAX: usize = 32;

/// Greatest weight of a preference.
pub const WEIGHT_MAX: u16 = 1_000;

/// Most conditions of one lease.
pub const CONDITIONS_MAX: usize = 16;

/// One condition.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
#[serde(tag = "condition", rename_all = "kebab-case")]
pub enum Condition {
    /// A part of one device is enough; others may have the rest.
    Share(Box<Share>),
    /// Some models or zones are better than others; none is ruled out by it.
    Prefer(Box<Prefer>),
    /// It runs on the devices of a reservation, within its window; from level [`version::RESERVATIONS`] on.
    Claim(Box<Claim>),
    /// Only devices that can do certain things; from level [`version::RESERVATIONS`] on.
    Only(Box<Only>),
    /// Only on nodes with certain labels; from level [`label::LEVEL`] on.
    Labelled(Box<Labelled>),
    /// It is of no use later: it ends by itself when it has not started by then; from level [`START_BY_LEVEL`] on.
    StartBy(Box<StartBy>),
}

impl Condition {
    /// Returns the level of the machine's rules from which on it may be asked for.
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

/// What devices have to be, beyond their model.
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
    /// Of this kind; any when absent.
    pub kind: Option<DeviceKind>,
    /// Least memory, in MiB.
    pub memory_mib_min: u32,
    /// Least CUDA compute capability, times ten.
    pub compute_capability_min: u16,
    /// Those of one node have full mutual bandwidth.
    pub same_island: bool,
    /// These, by their UUIDs; any when empty.
    pub devices: Vec<DeviceId>,
}

impl Only {
    /// Reports whether a device is one of those, by itself.
    #[must_use]
    pub fn takes(&self, device: DeviceId, traits: Traits) -> bool {
        self.kind.is_none_or(|kind| kind == traits.kind)
            && traits.memory_mib >= self.memory_mib_min
            && traits.compute_capability >= self.compute_capability_min
            && (self.devices.is_empty() || self.devices.contains(&device))
    }
}

/// What a node has to have.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Labelled {
    /// All of these labels.
    pub labels: Vec<Label>,
}

/// By when a lease has to start.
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
    /// The time at which all its members run at the latest.
    pub at: Timestamp,
}

/// Which reservation a lease runs in.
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

/// What is better than what.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Prefer {
    /// Models; those that are not named have no weight.
    pub models: Vec<Weight>,
    /// Zones; those that are not named have no weight.
    pub zones: Vec<Weight>,
}

/// How much something is preferred.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Weight {
    /// What.
    pub name: Name,
    /// How much; weights of model and zone add up.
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

/// A part of a device.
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

/// Returns what a lease with these conditions prefers.
#[must_use]
pub fn preferred(conditions: &[Condition]) -> Option<&Prefer> {
    conditions.iter().find_map(|condition| match condition {
        Condition::Prefer(prefer) => Some(&**prefer),
        _ => None,
    })
}

/// Returns what the devices of a lease with these conditions have to be.
#[must_use]
pub fn only(conditions: &[Condition]) -> Option<&Only> {
    conditions.iter().find_map(|condition| match condition {
        Condition::Only(only) => Some(&**only),
        _ => None,
    })
}

/// Returns the labels that the nodes of a lease with these conditions have.
#[must_use]
pub fn labels(conditions: &[Condition]) -> &[Label] {
    let found = conditions.iter().find_map(|condition| match condition {
        Condition::Labelled(labelled) => Some(labelled.labels.as_slice()),
        _ => None,
    });
    found.unwrap_or_default()
}

/// Returns by when a lease with these conditions has to start.
#[must_use]
pub fn start_by(conditions: &[Condition]) -> Option<Timestamp> {
    conditions.iter().find_map(|condition| match condition {
        Condition::StartBy(start) => Some(start.at),
        _ => None,
    })
}

/// Returns the reservation that a lease with these conditions claims.
#[must_use]
pub fn claimed(conditions: &[Condition]) -> Option<ReservationId> {
    conditions.iter().find_map(|condition| match condition {
        Condition::Claim(claim) => Some(claim.reservation),
        _ => None,
    })
}

/// Returns the price of a share of what costs `micros` as a whole, rounded half up once.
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
    fn a_share_costs_its_part_rounded_half_up() {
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
