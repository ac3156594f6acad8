//! A tenant's users, and what they can own.

use crate::id::{LeaseId, Name};
use crate::time::Timestamp;
use crate::volume::VolumeKind;

/// Maximum users that a tenant can add, including removed ones.
pub const MEMBERS_MAX: usize = 1_000;
/// Maximum secrets per member.
pub const MEMBER_SECRETS_MAX: usize = 20;
/// Maximum secrets of all members of a tenant; every node keeps them in memory.
pub const ALL_MEMBER_SECRETS_MAX: usize = 500;

named! {
    /// Whether a user belongs to a tenant.
    #[derive(Copy, Default)]
    #[serde(rename_all = "kebab-case")]
    pub enum MembershipStatus {
        /// The user is invited, and has not signed in to the tenant yet.
        #[default]
        Invited,
        /// The user has signed in to the tenant.
        Active,
        /// An administrator has removed them.
        Removed,
    }

    /// A user of a tenant. Their budget is in the tenant's account.
    #[derive(Default)]
    #[non_exhaustive]
    pub struct Membership {
        /// Their status.
        pub status: MembershipStatus,
        /// They sign in with the `tenant` role, rather than `member`.
        pub is_admin: bool,
        /// They can sign in only while an operator's rule maps their group to the tenant.
        pub is_mapped: bool,
        /// Maximum GPUs in their leases, including pending leases.
        pub devices_max: Option<u32>,
        /// Their latest sign-in.
        pub signed_in: Option<Timestamp>,
        /// Hashes of the OIDC issuer and of the user's account at that identity provider, so that an email address
        /// that is reassigned to another person gives no access.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub subject: Option<(String, String)>,
        /// While a rule gives them their role: whether the invitation that they had accepted before, and return to
        /// when they leave the group, was an administrator's.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub invited_as_admin: Option<bool>,
    }

    /// Changes to a user. Unset fields keep their values, and the type's maximum value removes a limit.
    #[derive(Default)]
    #[non_exhaustive]
    pub struct MemberChange {
        /// See [`Membership::is_admin`].
        pub is_admin: Option<bool>,
        /// See [`Membership::devices_max`].
        pub devices_max: Option<u32>,
        /// The user's monthly budget, before tax.
        pub budget_micros: Option<u64>,
    }

    /// A resource that can be shared within a tenant.
    #[serde(rename_all = "kebab-case")]
    #[cfg_attr(feature = "schema", schema(as = SharedResource))]
    pub enum Resource {
        /// A lease with its checkpoints and outputs.
        Lease(LeaseId),
        /// A volume, workspace or saved image.
        Volume(VolumeKind, Name),
        /// A service.
        Service(Name),
        /// A secret, by its stored name.
        Secret(String),
    }
}

impl Membership {
    /// Whether it belongs to the account with this [`Self::subject`]. `None` before its first sign-in and after a change
    /// of identity provider, when only the name can be matched.
    #[doc(hidden)]
    #[must_use]
    pub fn belongs_to(&self, (issuer, account): &(String, String)) -> Option<bool> {
        let (own_issuer, own) = self.subject.as_ref()?;
        (own_issuer == issuer).then_some(own == account)
    }

    /// Whether they are an administrator by invitation. `None` if only a rule admits them.
    #[doc(hidden)]
    #[must_use]
    pub fn is_admin_by_invitation(&self) -> Option<bool> {
        match self.is_mapped {
            true => self.invited_as_admin,
            false => Some(self.is_admin),
        }
    }
}

/// Returns the name under which a member's secret is stored, so that each member can have an `HF_TOKEN`.
#[must_use]
pub fn personal_secret(name: &str, user: &str) -> String {
    format!("{name}/{user}")
}

/// Splits a secret's stored name into its environment variable's name and the member who owns it, if any.
#[must_use]
pub fn split_secret(stored: &str) -> (&str, Option<&str>) {
    stored
        .split_once('/')
        .map_or((stored, None), |(name, user)| (name, Some(user)))
}
