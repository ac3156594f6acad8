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
    /// As `shell`, with more options. From cluster version 25, like the following.
    #[doc(hidden)]
    Session(Box<Session>),
    /// Listen on a Unix socket, by default in a new private directory. The output is [`SocketPaths`].
    #[doc(hidden)]
    ListenUnix(Option<String>),
    /// A later message of a session, with a name such as `TERM`. From the client, it signals the command's process
    /// group. From the server, it reports what killed the command.
    #[doc(hidden)]
    Signal(String),
}

impl SshRequest {
    /// Returns the session that this starts, in either form.
    #[doc(hidden)]
    pub fn session(&self) -> Option<Box<Session>> {
        match self.clone() {
            Self::Shell { command, terminal } => Some(Box::new(Session {
                command,
                terminal,
                ..Session::default()
            })),
            Self::Session(session) => Some(session),
            _ => None,
        }
    }
}

/// A run of the user's shell.
#[doc(hidden)]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Session {
    /// A command line; without one, it is a login shell.
    pub command: Option<String>,
    /// The value of `TERM` and the size, for a shell that gets a terminal.
    pub terminal: Option<(String, Size)>,
    /// The terminal's modes, as the opcodes and values of RFC 4254.
    pub modes: Vec<(u8, u32)>,
    /// Added to the workload's variables.
    pub variables: Vec<(String, String)>,
    /// The arguments of `xauth add`.
    pub x11_authority: Option<String>,
    /// The signal that kills the command is reported before its exit code.
    pub reports_signal: bool,
    /// Lines to print first, unless the user has a `.hushlogin`.
    pub greeting: Vec<String>,
    /// More lines, for the first greeting since the workload started.
    pub first_greeting: Vec<String>,
}

/// Splits the output of a Unix listener into paths. The first is its own. Each further one stands for a connection,
/// which `connect-unix` to that path takes.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct SocketPaths(Vec<u8>);

impl SocketPaths {
    /// Above the length of any socket's path.
    const LINE_BYTES_MAX: usize = 256;

    /// Adds output, once [`Self::pop`] has found no more.
    pub fn push(&mut self, output: &[u8]) {
        self.0.truncate(Self::LINE_BYTES_MAX);
        self.0.extend(output);
    }

    /// Takes the next path.
    pub fn pop(&mut self) -> Option<String> {
        let end = self.0.iter().position(|byte| *byte == b'\n')?;
        let line = Vec::from_iter(self.0.drain(..=end));
        Some(String::from_utf8_lossy(&line[..end]).into_owned())
    }
}
