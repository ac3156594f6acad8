//! Tenants' accounts: limits, budgets, payments, and the warnings that tenants and workloads get.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::month::Month;
use crate::id::{Epoch, LeaseId, ProjectId, TenantId};
use crate::json_archive::{self, archive_as_json};
use crate::time::Timestamp;

/// Maximum project budgets per tenant.
pub const BUDGETS_MAX: usize = 256;
/// Longest reference of a payment or correction.
pub const REFERENCE_BYTES_MAX: usize = 128;

positional! {
    /// Whether a tenant may run workloads.
    #[derive(Copy, Default)]
    #[serde(rename_all = "kebab-case")]
    #[cfg_attr(feature = "schema", schema(as = AccountStatus))]
    pub enum Status {
        /// The tenant may run workloads.
        #[default]
        Active,
        /// Its workloads are stopped and its queued leases wait. It can still read and download.
        Suspended,
        /// Its tokens are revoked and its checkpoints deleted. Its invoices remain.
        Closed,
    }

    /// A limit on a month's charges before tax.
    #[derive(Copy)]
    pub struct Budget {
        /// The amount.
        pub micros: u64,
        /// Whether workloads stop when it is spent, rather than only being warned about.
        pub stop: bool,
    }

    /// A limit that can run out.
    #[derive(PartialOrd, Ord)]
    #[serde(rename_all = "kebab-case")]
    #[cfg_attr(feature = "schema", schema(as = SpendScope))]
    pub enum Scope {
        /// The balance and credit limit.
        Funds,
        /// The budget that an operator has set for the tenant.
        Budget,
        /// A project's budget.
        Project(ProjectId),
        /// A user's budget.
        Member(String),
        /// The budget that the tenant has set for itself.
        OwnBudget,
    }

    /// How close a limit is to being exhausted.
    #[derive(Copy, Default, PartialOrd, Ord)]
    #[serde(rename_all = "kebab-case")]
    #[cfg_attr(feature = "schema", schema(as = SpendLevel))]
    pub enum Level {
        /// Not close.
        #[default]
        Ok,
        /// Half of a budget is spent, or funds last less than a day.
        Low,
        /// 80 % of a budget is spent, or funds last less than the stop notice.
        Critical,
        /// Nothing is left.
        Exhausted,
    }

    /// A limit has reached another level.
    #[cfg_attr(feature = "schema", schema(as = SpendAlert))]
    pub struct Alert {
        /// The tenant.
        pub tenant: TenantId,
        /// The limit.
        pub scope: Scope,
        /// How close the limit is to being exhausted.
        pub level: Level,
        /// The remaining amount; negative when overdrawn.
        pub left_micros: i64,
        /// The currency.
        pub currency: String,
    }

    /// Why billing stops or holds a workload.
    #[derive(Copy)]
    #[serde(rename_all = "kebab-case")]
    #[cfg_attr(feature = "schema", schema(as = StopCause))]
    pub enum Cause {
        /// The tenant's balance and credit limit are used up.
        Funds,
        /// A budget that stops workloads is spent.
        Budget,
        /// The tenant is suspended.
        Suspended,
        /// The tenant is closed.
        Closed,
        /// The spot price exceeds the lease's ceiling.
        PriceCeiling,
        /// Its spot or borrowed GPUs are needed by another lease or a reservation.
        Reclaimed,
        /// The tenant stores more than its quota.
        Storage,
        /// The tenant's leases have held GPUs for too long without running.
        Preparation,
    }
}

impl std::fmt::Display for Cause {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(match self {
            Self::Funds => "the tenant's funds are insufficient; see `holdfast balance`",
            Self::Budget => "this month's budget is spent; see `holdfast balance`",
            Self::Suspended => "the tenant is suspended",
            Self::Closed => "the tenant is closed",
            Self::PriceCeiling => "the spot price is above the lease's ceiling",
            Self::Reclaimed => "its spot or borrowed GPUs are being reclaimed",
            Self::Storage => "the tenant is over its storage quota; see `holdfast storage show`",
            Self::Preparation => "the tenant has used up its unbilled time for pulling images and inputs",
        })
    }
}

/// Warns a running workload that it will be stopped.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = StopNotice))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// The placement that it applies to.
    pub epoch: Epoch,
    /// The reason for the stop; unset when the notice is withdrawn.
    pub cause: Option<Cause>,
    /// When the workload is expected to get SIGTERM.
    pub stop: Timestamp,
}

/// A tenant's account settings. Stored by name: append members only, and skip them while they have their default.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Account {
    /// Whether it may run workloads.
    pub status: Status,
    /// How far its balance may go below zero: 0 for prepaid, unset for no limit.
    pub credit_limit_micros: Option<u64>,
    /// Its monthly budget.
    pub budget: Option<Budget>,
    /// Its projects' monthly budgets.
    #[cfg_attr(feature = "schema", schema(value_type = BTreeMap<String, Budget>))]
    pub projects: BTreeMap<ProjectId, Budget>,
    /// Its name and address on invoices.
    pub address: String,
    /// Its users' monthly budgets, which stop their workloads.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub members: BTreeMap<String, u64>,
    /// The monthly budget that its administrators have set. It applies beside `budget`, so it cannot loosen that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub own_budget: Option<Budget>,
}

impl Account {
    /// Returns the budgets of the whole tenant: the operator's, and then its own.
    #[doc(hidden)]
    pub fn budgets(&self) -> impl Iterator<Item = (Scope, Budget)> + use<> {
        let both = [(Scope::Budget, self.budget), (Scope::OwnBudget, self.own_budget)];
        both.into_iter().filter_map(|(scope, budget)| Some((scope, budget?)))
    }

    /// Whether it has a credit limit or any budget.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        self.credit_limit_micros.is_some()
            || self.budget.is_some()
            || self.own_budget.is_some()
            || !self.projects.is_empty()
            || !self.members.is_empty()
    }
}

archive_as_json!(Account, json_archive::exact);

/// A change to one account setting, so that two operators do not undo each other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AccountChange {
    /// Suspends, closes or reactivates the tenant.
    Status(Status),
    /// Sets or removes the credit limit.
    CreditLimit(Option<u64>),
    /// Sets or removes a budget.
    Budget {
        /// The project; unset for the whole tenant.
        project: Option<ProjectId>,
        /// The budget.
        budget: Option<Budget>,
    },
    /// Sets the name and address on invoices.
    Address(String),
}

/// The kind of posting that an operator records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Movement {
    /// Money received.
    Payment,
    /// Money paid back, up to the balance.
    Payout,
    /// An additional charge.
    Adjustment,
    /// A credit against a month's charges, up to their total.
    RefundMonth(Month),
    /// A credit against a lease's charges, up to their total.
    RefundLease {
        /// The lease.
        lease: LeaseId,
        /// Its charges net of automatic credits, as the proposer read them: the state machine does not read sealed records.
        charged_micros: u64,
        /// The first and the last month of those charges. The refund also counts against them.
        months: (Month, Month),
    },
}

/// A payment or correction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    /// The tenant.
    pub tenant: TenantId,
    /// Its kind.
    pub movement: Movement,
    /// The amount, above zero.
    pub micros: u64,
    /// Its currency.
    pub currency: String,
    /// An identifier that is never reused in the cluster, such as a bank transfer's ID.
    pub reference: String,
    /// Shown on the invoice.
    pub note: String,
}
