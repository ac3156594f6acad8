//! Billing types: the ledger, the tariff's policy, accounts, and the commands that change them.
//!
//! Money is in micro-units of a currency and ratios are in parts per million; nothing here is a float.

/// Declares types that are archived by position and public as JSON.
macro_rules! positional {
    ($($item:item)*) => {$(
        #[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
        #[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
        #[derive(serde::Serialize, serde::Deserialize)]
        $item
    )*};
}

pub mod account;
pub mod cpu;
pub mod display;
pub mod ledger;
pub mod money;
pub mod month;
pub mod policy;
pub mod runtime;
pub mod tax;
pub mod terms;
pub mod zone;

use serde::{Deserialize, Serialize};

use self::account::{AccountChange, Transaction};
use self::ledger::{Import, Item};
use self::policy::TariffChange;
use crate::device::ModelName;
use crate::id::{LeaseId, ReservationId, TenantId};
use crate::json_archive::{self, archive_as_json};
use crate::placement::Allocation;
use crate::time::Timestamp;

/// A billing command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// Replaces prices and policy, now or at a later date. A tariff that was scheduled before is dropped.
    SetTariff(Box<TariffChange>),
    /// Drops the scheduled tariff.
    CancelTariff,
    /// Changes a tenant's account.
    SetAccount {
        /// The tenant.
        tenant: TenantId,
        /// The change.
        change: AccountChange,
    },
    /// Records a payment or a correction.
    Post(Transaction),
    /// The leader gives notice of a model's next floating spot price.
    AnnounceSpot {
        /// The model.
        model: ModelName,
        /// For one GPU and one hour.
        micros: u64,
    },
    /// The leader triggers billing work that is due: closing a month, changing a price, or enforcing an account's
    /// limit.
    Tick,
    /// The leader adds charges from before the ledger was opened.
    Import(Import),
    /// Moves cluster time back, and reopens the months that closed early.
    Rewind {
        /// The corrected time.
        to: Timestamp,
        /// Charges for storage and ended reservations after that time. The state machine cannot read those records.
        overbilled: Vec<(Item, u64)>,
    },
    /// The leader moves a lease that names no plan onto a commitment, or off it. One that is running is preempted.
    Assign {
        /// The lease.
        lease: LeaseId,
        /// The commitment; `None` for on demand.
        reservation: Option<ReservationId>,
    },
    /// The leader gives a commitment other GPUs while leases run. Those that name no plan keep their GPUs, and the
    /// commitment pays for the ones that are then within it.
    Exchange {
        /// The commitment.
        reservation: ReservationId,
        /// All its GPUs.
        allocations: Vec<Allocation>,
    },
}

impl Action {
    /// Whether the leader issues it, rather than an operator.
    #[must_use]
    pub fn is_of_leader(&self) -> bool {
        matches!(
            self,
            Self::AnnounceSpot { .. } | Self::Tick | Self::Import(_) | Self::Assign { .. } | Self::Exchange { .. }
        )
    }
}

archive_as_json!(Action, json_archive::exact);
