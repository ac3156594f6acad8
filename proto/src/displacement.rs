//! Reasons to move a healthy running lease off healthy devices.
//!
//! A displaced lease is stopped with its grace period, is requeued, and resumes from its checkpoint. [`Cause`] is
//! append-only. Each variant is boxed, so that adding one does not change the layout of the others.

use crate::id::{LeaseId, ReservationId};
use crate::{preemption, reservation};

/// Why a lease is displaced.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
#[serde(tag = "cause", rename_all = "kebab-case")]
pub enum Cause {
    /// It would overlap a reservation of its devices.
    Reserved(Box<ReservedCause>),
    /// Moving or shrinking it makes room for a queued lease.
    Room(Box<RoomCause>),
    /// It resumes with a different number of devices.
    Resized(Box<ResizedCause>),
    /// A higher-priority lease preempts it. Requires cluster version [`preemption::LEVEL`].
    Outranked(Box<OutrankedCause>),
    /// A lease within its guarantee takes the GPUs that it has borrowed. Requires cluster version
    /// [`crate::version::RELEASE_0_4`].
    Reclaimed(Box<OutrankedCause>),
}

impl Cause {
    /// Returns the queued lease that benefits, if any.
    #[must_use]
    pub fn by(&self) -> Option<LeaseId> {
        match self {
            Self::Room(room) => Some(room.by),
            Self::Outranked(cause) | Self::Reclaimed(cause) => Some(cause.by),
            Self::Reserved(_) | Self::Resized(_) => None,
        }
    }

    /// Returns the cluster version that this cause requires.
    #[must_use]
    pub fn level(&self) -> u32 {
        match self {
            Self::Reserved(_) | Self::Room(_) | Self::Resized(_) => reservation::LEVEL,
            Self::Outranked(_) => preemption::LEVEL,
            Self::Reclaimed(_) => crate::version::RELEASE_0_4,
        }
    }
}

/// A displacement that makes room for another lease, with its estimated cost and gain.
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
pub struct RoomCause {
    /// The queued lease.
    pub by: LeaseId,
    /// Progress that the displaced lease is expected to lose, in device-milliseconds.
    pub cost_device_ms: u64,
    /// Waiting time that the queued lease is expected to save, in device-milliseconds.
    pub gain_device_ms: u64,
}

/// A preemption for a higher priority or a guarantee, with its estimated cost.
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
pub struct OutrankedCause {
    /// The lease that takes the devices.
    pub by: LeaseId,
    /// Progress that the displaced lease is expected to lose, in device-milliseconds.
    pub cost_device_ms: u64,
}

/// A displacement that resizes an elastic lease.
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
pub struct ResizedCause {
    /// The target device count, if the devices are still free once the workload has stopped.
    pub devices: u32,
}

/// A displacement by a reservation.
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
pub struct ReservedCause {
    /// The reservation.
    pub reservation: ReservationId,
}
