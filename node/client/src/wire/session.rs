//! Sessions and single sign-on.

use holdfast_proto::id::{Name, TokenId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The identity behind a request's token or session cookie.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Session {
    /// Token ID (its public part).
    #[schema(value_type = String)]
    pub token: TokenId,
    /// `operator`, `tenant`, `member`, `subscriber` or `read-only`.
    pub role: String,
    /// The tenant that the token is bound to.
    #[schema(value_type = Option<String>)]
    pub tenant: Option<Name>,
    /// The project that its leases belong to.
    #[schema(value_type = Option<String>)]
    pub project: Option<Name>,
    /// The person who signed in for the token, or created it while signed in.
    pub person: Option<String>,
    /// When it expires.
    pub expires_ms: Option<u64>,
    /// The token came from single sign-on, so signing out revokes it.
    #[serde(default)]
    #[schema(required = false)]
    pub sso: bool,
    /// The tenant's token that created this one, which then cannot create any itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub parent: Option<TokenId>,
    /// The user that it acts for: the person, or the member for whom it was issued.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The token's note.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// The result of signing out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SignedOut {
    /// The token was revoked. Only one from single sign-on is.
    pub revoked: bool,
}

/// The ways to sign in besides an access token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SignInMethods {
    /// OpenID Connect, if it is configured.
    pub oidc: Option<OidcMethod>,
}

/// An OpenID Connect provider.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OidcMethod {
    /// Its display name.
    pub name: String,
    /// An invitation without a token, for `holdfast login`. It is not secret.
    pub invitation: String,
}

/// A device sign-in (RFC 8628) that waits for a person to confirm it in a browser.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeviceSignIn {
    /// The secret to poll with.
    pub device_code: String,
    /// The code that the person enters or compares.
    pub user_code: String,
    /// The page to open.
    pub url: String,
    /// Time between polls.
    pub interval_ms: u64,
    /// Time until the codes expire.
    pub expires_in_ms: u64,
}

/// Polls for the confirmation of a device sign-in.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DevicePoll {
    /// From the response that started it.
    pub device_code: String,
}

/// The state of a device sign-in.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeviceStatus {
    /// The access token with its secret, once the person has confirmed.
    pub token: Option<String>,
    /// Add five seconds to the time between polls.
    pub slow_down: bool,
}
