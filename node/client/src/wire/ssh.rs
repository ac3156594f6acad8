//! SSH keys and servers, and the requests that an SSH channel sends to a lease's node.

use holdfast_proto::id::{Name, TenantId, TokenId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::job::Size;

/// The hidden command that serves file transfers and connections inside a workload.
#[doc(hidden)]
pub const TOOL_COMMAND: &str = "ssh-tool";

/// A public key to store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SshKeyOrder {
    /// One line of an OpenSSH `.pub` file: Ed25519, ECDSA, or RSA with 2,048 to 8,192 bits.
    pub public_key: String,
    /// Its name; by default, one is derived from the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
}

/// A stored public key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SshKeyView {
    /// Its name.
    pub name: String,
    /// Its type and data.
    pub public_key: String,
    /// As `ssh-keygen -l` prints it.
    pub fingerprint: String,
    /// The comment of its file.
    pub comment: String,
    /// The token that added it.
    pub token: Option<TokenId>,
    /// The person who added it.
    pub person: Option<String>,
    /// When it was added.
    pub created_ms: u64,
    /// It can log in, because that token, or another of that person, is valid.
    pub active: bool,
    /// The user who owns it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
}

/// A tenant's public keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SshKeyList {
    /// The tenant.
    pub tenant: TenantId,
    /// In name order.
    pub keys: Vec<SshKeyView>,
}

impl SshKeyList {
    /// Builds one.
    pub fn new(tenant: TenantId, keys: Vec<SshKeyView>) -> Self {
        Self { tenant, keys }
    }
}

/// How to reach the cluster over SSH.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SshView {
    /// The public host key of every node; absent if none serves SSH.
    pub host_key: Option<String>,
    /// Its fingerprint.
    pub fingerprint: Option<String>,
    /// Each a `host:port` that reaches every lease, those of ready nodes first.
    pub addresses: Vec<String>,
}

/// The first message of a connection that serves an SSH channel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
#[non_exhaustive]
pub enum SshRequest {
    /// Run the user's shell in the home directory.
    Shell {
        /// A command line; without one, it is a login shell.
        command: Option<String>,
        /// The value of `TERM` and the size, for a shell that gets a terminal.
        terminal: Option<(String, Size)>,
    },
    /// Serve SFTP.
    Sftp,
    /// Connect to a host and port as the workload would. The output starts with a zero byte once it has connected.
    Connect(String, u16),
    /// The same for a Unix socket.
    ConnectUnix(String),
    /// Listen on the workload's loopback interface. The server sends `port` once it listens, and again for each connection.
    Listen(u16),
    /// Take a connection to that port.
    Accept(u16),
}
