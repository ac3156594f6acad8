//! Why a self-service command, or a member's, was rejected.

use crate::json_archive::{self, archive_as_json};

named! {
    /// The cause of a rejection. A service's status quotes these texts, so they are hashed.
    #[derive(Copy, thiserror::Error)]
    #[serde(rename_all = "kebab-case")]
    #[non_exhaustive]
    pub enum CustomerProblem {
        /// Sign-up is off.
        #[error("sign-up is closed")]
        SignUpClosed,
        /// The limit on sign-ups is reached.
        #[error("too many people have signed up recently; try again in an hour")]
        SignUpBusy,
        /// The person has no verified address in an allowed domain.
        #[error("sign-up requires a verified email address in a domain that the operator allows")]
        SignUpDomain,
        /// The person has no application to approve or reject.
        #[error("this person has no open application")]
        ApplicationUnknown,
        /// The user was never added, or was removed.
        #[error("this user is not a member of the tenant")]
        MemberUnknown,
        /// See [`super::sign_up::Storefront::invitations`].
        #[error("the operator does not let this tenant invite people through single sign-on")]
        InvitationsOff,
        /// See [`super::member::Membership::is_mapped`].
        #[error("this user's role comes from their group at the identity provider")]
        RoleMapped,
        /// Nobody could manage the tenant afterwards.
        #[error("the tenant needs another administrator first")]
        LastAdministrator,
        /// Members may not do this.
        #[error("only the tenant's administrators may do this")]
        AdministratorOnly,
        /// The operation is reserved for the owner, even on a shared resource.
        #[error("only its owner or an administrator may do this")]
        OwnerOnly,
        /// A requested message could not be sent.
        #[error("no email can be sent: the operator has not turned email on, or you have no verified address")]
        NoEmail,
        /// The member's GPU quota would be exceeded: the GPUs requested, and the quota remaining.
        #[error("the request is for {0} GPUs, and its owner's limit leaves {1}; release a lease, or ask an administrator")]
        MemberQuota(u32, u32),
        /// A promotion would revoke the only tokens with which the user can work.
        #[error("an administrator needs single sign-on, which this user has not used or may not use; have them sign in first, or give them a token from `holdfast token create --role tenant`")]
        SignInRequired,
    }
}

archive_as_json!(CustomerProblem, json_archive::exact);

impl CustomerProblem {
    /// Returns the API's error code.
    #[must_use]
    pub fn code(self) -> &'static str {
        match self {
            Self::SignUpClosed => "sign-up-closed",
            Self::SignUpBusy => "sign-up-busy",
            Self::SignUpDomain => "sign-up-domain",
            Self::ApplicationUnknown => "application-unknown",
            Self::MemberUnknown => "member-unknown",
            Self::InvitationsOff => "invitations-off",
            Self::RoleMapped => "role-mapped",
            Self::LastAdministrator => "last-administrator",
            Self::AdministratorOnly => "administrator-only",
            Self::OwnerOnly => "owner-only",
            Self::NoEmail => "no-email",
            Self::MemberQuota(..) => "member-quota",
            Self::SignInRequired => "member-needs-sign-in",
        }
    }
}
