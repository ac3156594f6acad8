//! The access token and the secret variables that a lease's workload gets.

use serde::{Deserialize, Serialize};

use crate::id::{Digest, TokenId};
use crate::setting::Sealed;

/// The name under which a lease's secret environment is encrypted. No secret can have it.
pub const ENVIRONMENT_NAME: &str = "(environment)";
/// The same for its token.
pub const TOKEN_NAME: &str = "(token)";
/// Largest secret environment, as JSON. Linux limits one variable to 128 KiB.
pub const ENVIRONMENT_BYTES_MAX: usize = 120 << 10;

/// A token that acts for a lease's owner, and is revoked when the lease ends. An array's tasks share that of their run.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LeaseToken {
    /// Its public ID.
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub id: TokenId,
    /// The digest of its secret.
    #[cfg_attr(feature = "schema", schema(value_type = String))]
    pub digest: Digest,
    /// The whole token, for the lease's nodes.
    pub sealed: Sealed,
}

impl LeaseToken {
    /// Describes a token.
    #[must_use]
    pub fn new(id: TokenId, digest: Digest, sealed: Sealed) -> Self {
        Self { id, digest, sealed }
    }
}
