//! The countdown to the deletion of an unpaid tenant's volumes.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::VolumeName;
use crate::json_archive::{self, archive_as_json};
use crate::time::{Span, Timestamp};

/// The allowed range of a tariff's retention period for unpaid volumes, if it sets one.
pub const KEEP_UNPAID: RangeInclusive<Span> = Span::seconds(10)..=Span::seconds(3_650 * 86_400);

/// A volume will be deleted unless its tenant pays.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = UnpaidVolume))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unpaid {
    /// The time of the first warning.
    pub since: Timestamp,
    /// The earliest time of its deletion. It can be postponed, but never brought forward.
    pub deadline: Timestamp,
    /// The last warning has been given.
    pub is_final: bool,
}

/// A step of the countdown.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UnpaidStage {
    /// It has begun, or the tariff has extended it.
    Warning,
    /// No further warning follows.
    LastWarning,
    /// The volume is kept.
    Cancelled,
    /// The volume was deleted.
    Deleted,
}

/// Notifies a tenant of a step of the countdown.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnpaidNotice {
    /// The volume, workspace or saved image.
    pub volume: VolumeName,
    /// The step.
    pub stage: UnpaidStage,
    /// See [`Unpaid::deadline`].
    pub deadline: Timestamp,
}

archive_as_json!(UnpaidNotice, json_archive::exact);
