//! Tenants' SSH keys and nodes' SSH servers.
//!
//! Stored as optional fields (see [`crate::fields`]): append members only, and skip them while unset.

use serde::{Deserialize, Serialize};

use crate::id::TokenId;
use crate::time::Timestamp;

/// Maximum keys per tenant; every node keeps them in memory.
pub const KEYS_MAX: usize = 256;
/// Longest public key, with its comment. An RSA key of 8,192 bits takes 1,404 bytes.
pub const KEY_BYTES_MAX: usize = 2_048;

/// A public key that may log in to a tenant's leases.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SshKey {
    /// The type, the Base64 data and an optional comment, with single spaces. Empty in the event that removes the key.
    pub line: String,
    /// When it was added.
    pub created: Timestamp,
    /// The token that added it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<TokenId>,
    /// The person of that token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub person: Option<String>,
}

impl SshKey {
    /// Returns the key without its comment.
    #[must_use]
    pub fn public_key(&self) -> &str {
        let comment = self.line.match_indices(' ').nth(1);
        comment.map_or(&self.line, |(at, _)| &self.line[..at])
    }
}

/// Where a node accepts SSH.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SshServer {
    /// Its TCP port.
    pub port: u16,
    /// The `host:port` that clients use instead of the node's own, such as a load balancer's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The public host key. A node that lacks the private key passes its connections to one that has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_key: Option<String>,
}
