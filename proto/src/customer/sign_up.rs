//! The storefront's settings, and the applications of people who sign up.

use crate::id::TenantId;
use crate::time::Timestamp;

/// Maximum email domains that sign-up can be restricted to.
pub const DOMAINS_MAX: usize = 256;
/// Maximum applications that wait for an operator; every node keeps them in memory.
pub const PENDING_MAX: usize = 1_000;
/// The default limit on sign-ups, which bounds the trial credit given away in an hour.
pub const SIGN_UPS_PER_HOUR: u32 = 20;

named! {
    /// The sign-up policy.
    #[derive(Copy, Default)]
    #[serde(rename_all = "kebab-case")]
    pub enum SignUpMode {
        /// Nobody may sign up.
        #[default]
        Off,
        /// Anyone whom the identity provider knows.
        Open,
        /// Anyone whom the identity provider knows, subject to an operator's approval.
        Approval,
    }

    /// The self-service settings. Everything is off by default.
    #[derive(Default)]
    #[serde(default)]
    #[non_exhaustive]
    pub struct Storefront {
        /// The operator's name, on pages and in email.
        pub name: String,
        /// The console's public origin, such as `https://gpu.example.com`, for links.
        pub url: Option<String>,
        /// The address of the terms of service.
        pub terms_url: Option<String>,
        /// The email address at which customers get help.
        pub support: Option<String>,
        /// Anyone may see prices and availability.
        pub public_prices: bool,
        /// The sign-up policy.
        pub sign_up: SignUpMode,
        /// Lowercase email domains that may sign up; any if empty.
        pub domains: Vec<String>,
        /// Maximum sign-ups in an hour; unset for 20.
        pub sign_ups_per_hour: Option<u32>,
        /// Tenants that did not sign up may also invite people through the identity provider.
        pub invitations: bool,
        /// Email is sent.
        pub email: bool,
    }

    /// The review status of an application.
    #[derive(Copy)]
    #[serde(rename_all = "kebab-case")]
    pub enum ApplicationStatus {
        /// It waits for an operator.
        Pending,
        /// Its tenant exists.
        Approved,
        /// An operator has rejected it.
        Rejected,
    }

    /// A person's sign-up. It is kept for ever, so that nobody gets a second trial.
    #[non_exhaustive]
    pub struct Application {
        /// The tenant; before approval, the name that it should get.
        pub tenant: TenantId,
        /// Hashes of what identifies the person. Applications that have one in common get one trial.
        pub identities: Vec<String>,
        /// Its status.
        pub status: ApplicationStatus,
        /// When it was made.
        pub created: Timestamp,
    }
}

impl Application {
    /// Returns an application to propose.
    #[must_use]
    pub fn new(tenant: TenantId, identities: Vec<String>) -> Self {
        Self {
            tenant,
            identities,
            status: ApplicationStatus::Pending,
            created: Timestamp(0),
        }
    }
}
