//! The outbox. It is replicated, so that a change of leader loses no message.

use crate::billing::month::Month;
use crate::billing::policy::Language;
use crate::failover::Interruption;
use crate::id::{Cursor, LeaseId, Name, ReservationId, TenantId};
use crate::lease::EndReason;
use crate::time::Timestamp;
use crate::version;
use crate::volume::UnpaidNotice;

/// Outbox size per tenant at which notifications about individual jobs are dropped.
pub const OUTBOX_MAX: usize = 1_000;
/// Maximum leases or volumes that one message names.
pub const LISTED_MAX: usize = 20;

named! {
    /// Where and in which language someone gets email.
    #[derive(Default)]
    pub struct Contact {
        /// An address that the identity provider has verified, or an operator has set.
        pub email: Option<String>,
        /// The language.
        pub language: Language,
    }

    /// Identifies a message.
    #[derive(PartialOrd, Ord)]
    pub struct MailId {
        /// The tenant that it is about.
        pub tenant: TenantId,
        /// The event that queued it.
        pub cursor: Cursor,
    }

    /// The subject matter of a message.
    #[serde(rename_all = "kebab-case")]
    pub enum MailTopic {
        /// The tenant's funds last less than a day.
        LowBalance {
            /// The remaining amount.
            left_micros: i64,
            /// The rate at which it falls.
            micros_per_hour: u64,
            /// The currency.
            currency: String,
        },
        /// Leases were stopped for lack of funds.
        Stopped {
            /// The names or IDs of the first leases.
            names: Vec<String>,
            /// The number of leases not listed.
            more: u32,
        },
        /// Leases were stopped because a budget is spent.
        OverBudget {
            /// The names or IDs of the first leases.
            names: Vec<String>,
            /// The number of leases not listed.
            more: u32,
        },
        /// Unpaid volumes will be deleted, or have been.
        Unpaid {
            /// The first affected volumes.
            volumes: Vec<UnpaidNotice>,
            /// The number of volumes not listed.
            more: u32,
        },
        /// An invoice is final.
        Invoice {
            /// Its month.
            month: Month,
            /// Its currency.
            currency: String,
        },
        /// A lease that requested this notification has ended.
        Ended {
            /// The lease.
            lease: LeaseId,
            /// Its name.
            label: Option<Name>,
            /// Why it ended.
            reason: EndReason,
            /// Its exit code.
            exit_code: Option<i32>,
        },
        /// An operator has approved the sign-up.
        Approved,
        /// A workspace lost its processes, and has restarted or stopped.
        Interrupted {
            /// The workspace.
            workspace: Name,
            /// What happened.
            interruption: Interruption,
        },
        /// The recipient was invited to the tenant.
        Invited,
        /// The recipient's sign-up has created the tenant.
        Welcome,
        /// A payment was credited.
        Receipt {
            /// Its amount.
            micros: u64,
            /// Its currency.
            currency: String,
            /// Its reference.
            reference: String,
        },
        /// A reservation was suspended for lack of funds.
        Suspended {
            /// The reservation.
            reservation: ReservationId,
        },
        /// A service's instances move to a new price.
        Repriced {
            /// The service.
            service: Name,
            /// When the price applies.
            from: Timestamp,
            /// The new rate of one instance.
            micros_per_hour: u64,
            /// The currency.
            currency: String,
        },
        /// To the operator: a payment is disputed.
        Disputed {
            /// The disputed amount.
            micros: u64,
            /// Its currency.
            currency: String,
            /// The payment's reference.
            reference: String,
        },
        /// To the operator: a sign-up awaits approval.
        Applied {
            /// The applicant.
            person: String,
        },
        /// To the operator: a tenant's reservation was suspended.
        Unfunded {
            /// The reservation.
            reservation: ReservationId,
        },
    }

    /// A message to one recipient.
    pub struct Mail {
        /// The address.
        pub to: String,
        /// The language.
        pub language: Language,
        /// When it was queued.
        pub created: Timestamp,
        /// Its content.
        pub topic: MailTopic,
    }
}

impl MailTopic {
    /// Has no wildcard, so that a new topic must state its cluster version.
    #[doc(hidden)]
    #[must_use]
    pub fn version(&self) -> u32 {
        match self {
            Self::LowBalance { .. }
            | Self::Stopped { .. }
            | Self::OverBudget { .. }
            | Self::Unpaid { .. }
            | Self::Invoice { .. }
            | Self::Ended { .. }
            | Self::Approved => version::SELF_SERVICE,
            Self::Interrupted { .. }
            | Self::Invited
            | Self::Welcome
            | Self::Receipt { .. }
            | Self::Suspended { .. }
            | Self::Repriced { .. }
            | Self::Disputed { .. }
            | Self::Applied { .. }
            | Self::Unfunded { .. } => version::RELEASE_0_4,
        }
    }
}
