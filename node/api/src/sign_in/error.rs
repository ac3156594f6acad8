//! User-facing sign-in errors.

use axum::http::StatusCode;
use holdfast_base::error::chain;
use holdfast_proto::id::TenantId;
use openidconnect::ClaimsVerificationError;

use crate::problem::Failure;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum SignInError {
    #[error("single sign-on is not configured on this cluster; ask an operator for an access token")]
    NotConfigured,
    #[error("single sign-on is misconfigured: {0}")]
    Misconfigured(String),
    #[error("cannot reach the identity provider: {0}")]
    Unreachable(String),
    #[error("invalid response from the identity provider: {0}")]
    Response(String),
    #[error("the identity provider rejected the sign-in: {code} {description:.300}")]
    Rejected { code: String, description: String },
    #[error("this sign-in has timed out or was started in another browser or tab; sign in again")]
    State,
    #[error(
        "the ID token has expired; sign in again, and if this repeats, check the clocks of the node and the provider"
    )]
    Expired,
    #[error("the ID token has the wrong audience: {0}")]
    Audience(String),
    #[error("the ID token has the wrong issuer: {0}")]
    Issuer(String),
    #[error("the ID token has an invalid signature")]
    Signature,
    #[error("the ID token is invalid: {0}")]
    Invalid(String),
    #[error(
        "the identity provider has not verified your email address; verify it, or ask an operator to set `unverified_email`"
    )]
    EmailUnverified,
    #[error("the identity provider sent no `{0}` claim; ask an operator to check `scopes` and the claim's name")]
    ClaimMissing(String),
    #[error("{0} is in no group that has access to this cluster; ask an operator")]
    NoGroup(String),
    #[error("too many sign-ins at once; try again in a moment")]
    Busy,
    #[error(
        "you are in too many groups for the identity provider to list; ask an operator to send only the application's groups, or to use app roles"
    )]
    GroupOverage,
    #[error("{0} has no account yet; sign up, or open the link in your invitation")]
    SignUpRequired(String),
    #[error("your sign-up is waiting for the operator's approval")]
    SignUpPending,
    #[error("the operator has rejected your sign-up")]
    SignUpRejected,
    #[error("you have not accepted your invitation yet; open its link, or run `holdfast login --sso --tenant NAME`")]
    InvitationPending,
    #[error("{0} is not a member of tenant {1}; ask its administrator to invite this name")]
    NotMember(String, TenantId),
    #[error("you were removed from the tenant that you signed up for; ask its administrator for an invitation")]
    Removed,
    #[error("the cluster has no quorum and cannot record a sign-in; sign in again later, or use an access token")]
    NoQuorum,
}

impl SignInError {
    /// Logs errors that an operator may have to fix. Unauthenticated clients can trigger the rest at will.
    pub(super) fn log(&self) {
        match self {
            Self::Rejected { .. } | Self::State | Self::Busy => {}
            Self::SignUpRequired(_) | Self::SignUpPending | Self::SignUpRejected => {}
            Self::InvitationPending | Self::NotMember(..) | Self::Removed => {}
            _ => tracing::warn!(cause = ?self.to_string(), "sign-in failed"),
        }
    }
}

impl From<ClaimsVerificationError> for SignInError {
    fn from(error: ClaimsVerificationError) -> Self {
        match error {
            ClaimsVerificationError::Expired(_) => Self::Expired,
            ClaimsVerificationError::InvalidAudience(cause) => Self::Audience(cause),
            ClaimsVerificationError::InvalidIssuer(cause) => Self::Issuer(cause),
            ClaimsVerificationError::SignatureVerification(_) => Self::Signature,
            other => Self::Invalid(chain(&other)),
        }
    }
}

impl From<SignInError> for Failure {
    fn from(error: SignInError) -> Self {
        let (status, code) = match error {
            SignInError::NotConfigured => (StatusCode::NOT_FOUND, "sso-not-configured"),
            SignInError::Misconfigured(_) => (StatusCode::SERVICE_UNAVAILABLE, "sso-misconfigured"),
            SignInError::Unreachable(_) => (StatusCode::SERVICE_UNAVAILABLE, "provider-unreachable"),
            SignInError::Response(_) => (StatusCode::BAD_GATEWAY, "provider-response-invalid"),
            SignInError::Rejected { .. } => (StatusCode::FORBIDDEN, "sign-in-rejected"),
            SignInError::State => (StatusCode::FORBIDDEN, "sign-in-expired"),
            SignInError::Expired => (StatusCode::FORBIDDEN, "id-token-expired"),
            SignInError::Audience(_) => (StatusCode::FORBIDDEN, "id-token-audience"),
            SignInError::Issuer(_) => (StatusCode::FORBIDDEN, "id-token-issuer"),
            SignInError::Signature => (StatusCode::FORBIDDEN, "id-token-signature"),
            SignInError::Invalid(_) => (StatusCode::FORBIDDEN, "id-token-invalid"),
            SignInError::EmailUnverified => (StatusCode::FORBIDDEN, "email-unverified"),
            SignInError::ClaimMissing(_) => (StatusCode::FORBIDDEN, "claim-missing"),
            SignInError::Busy => (StatusCode::SERVICE_UNAVAILABLE, "busy"),
            SignInError::NoGroup(_) => (StatusCode::FORBIDDEN, "no-mapped-group"),
            SignInError::GroupOverage => (StatusCode::FORBIDDEN, "group-overage"),
            SignInError::SignUpRequired(_) => (StatusCode::FORBIDDEN, "sign-up-required"),
            SignInError::SignUpPending => (StatusCode::FORBIDDEN, "sign-up-pending"),
            SignInError::SignUpRejected => (StatusCode::FORBIDDEN, "sign-up-rejected"),
            SignInError::InvitationPending => (StatusCode::FORBIDDEN, "invitation-pending"),
            SignInError::NotMember(..) | SignInError::Removed => (StatusCode::FORBIDDEN, "member-unknown"),
            SignInError::NoQuorum => (StatusCode::SERVICE_UNAVAILABLE, "sign-in-unavailable"),
        };
        Self::new(status, code, error.to_string().trim_end())
    }
}
