//! Uploads, secrets, the image catalog, and the messages of a connection to a running lease.

mod copy_report;

use bytes::Bytes;
use holdfast_proto::checkpoint::{Chunk, Shard};
use holdfast_proto::id::Name;
use holdfast_proto::image::Variant;
use holdfast_proto::job::FileEntry;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use self::copy_report::CopyReport;

/// Largest body of `PUT /v1/uploads/chunks`.
pub const CHUNKS_BYTES_MAX: usize = 16 << 20;
/// Problem code: the lease has not started yet.
pub const NOT_STARTED: &str = "lease-not-started";

/// The files of an upload.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UploadOrder {
    /// Parents before their contents.
    pub entries: Vec<FileEntry>,
}

/// The progress of an upload. With neither field set it is being replicated: repeat the request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UploadStatus {
    /// Chunks to send to the same node before the request is repeated.
    pub missing: Vec<Chunk>,
    /// The finished upload, for a lease request within ten minutes.
    pub upload: Option<Shard>,
}

/// A secret's new value.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SecretOrder {
    /// Text of up to 32 KiB.
    pub value: String,
}

/// A tenant's secrets. Their values cannot be read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SecretList {
    /// Their names.
    pub secrets: Vec<String>,
    /// Those that have an owner or are shared.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub owned: Vec<SecretView>,
}

/// A secret's ownership.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SecretView {
    /// Its name.
    pub name: String,
    /// It belongs to one member, and may share its name with other secrets.
    pub personal: bool,
    /// The user who owns it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// All members of its tenant may use it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub shared: bool,
}

/// The variants of a catalog image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImageOrder {
    /// Best first.
    pub variants: Vec<Variant>,
}

/// A catalog image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImageView {
    /// The value for `--image`.
    pub name: Name,
    /// Best first.
    pub variants: Vec<Variant>,
}

/// The image catalog.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImageList {
    /// In name order.
    pub images: Vec<ImageView>,
}

/// A terminal's size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    /// Lines.
    pub rows: u16,
    /// Characters in a line.
    pub columns: u16,
}

/// A text message of a connection. The client's first message is `ssh` or one of the first four; the server's last is `exit` or `error`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Control {
    /// Run a command beside the workload.
    Exec {
        /// Program and arguments.
        command: Vec<String>,
        /// The value of `TERM` and the size, for a command that gets a terminal.
        #[serde(default)]
        terminal: Option<(String, Size)>,
    },
    /// Write the workload's standard input.
    Stdin,
    /// Connect to this port on the workload's loopback interface.
    Port(u16),
    /// Unpack a tar archive at this path.
    Put(String),
    /// The terminal has a new size.
    Resize(Size),
    /// The command or transfer ended with this exit code.
    Exit(u8),
    /// It has failed.
    Error(String),
    /// Serve an SSH channel.
    Ssh(super::ssh::SshRequest),
}

/// A message of a connection. A binary message is the stream's number, 0 to 2, followed by the data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// From the client; empty at the end of its input.
    Stdin(Bytes),
    /// From the server; empty when a port has closed its sending side.
    Stdout(Bytes),
    /// From the server.
    Stderr(Bytes),
    /// Anything else.
    Control(Control),
}

/// The stream number of a message that stands for input which is all zeros. Their count follows.
const ZEROS_STREAM: u8 = 3;
/// The most zeros in such a message, which is the most data in any other.
const ZEROS_MAX: usize = 1 << 20;

impl Frame {
    /// Returns the short message for input that is all zeros, as the holes of a sparse file are.
    pub(crate) fn encode_zeros(&self) -> Option<Vec<u8>> {
        match self {
            Self::Stdin(data) if data.len() <= ZEROS_MAX && holdfast_base::tree::is_hole(data) => {
                Some([&[ZEROS_STREAM], &(data.len() as u32).to_le_bytes()[..]].concat())
            }
            _ => None,
        }
    }

    /// Parses a WebSocket message.
    pub fn decode(message: Bytes, is_text: bool) -> Option<Self> {
        match message.first()? {
            _ if is_text => serde_json::from_slice(&message).ok().map(Self::Control),
            0 => Some(Self::Stdin(message.slice(1..))),
            1 => Some(Self::Stdout(message.slice(1..))),
            2 => Some(Self::Stderr(message.slice(1..))),
            &ZEROS_STREAM => {
                let count = u32::from_le_bytes(message[1..].try_into().ok()?) as usize;
                (count <= ZEROS_MAX).then(|| Self::Stdin(vec![0; count].into()))
            }
            _ => None,
        }
    }

    /// Makes a WebSocket message of either library's type.
    pub fn encode<M: From<String> + From<Vec<u8>>>(self) -> M {
        let (stream, data) = match self {
            Self::Stdin(data) => (0, data),
            Self::Stdout(data) => (1, data),
            Self::Stderr(data) => (2, data),
            Self::Control(control) => return serde_json::to_string(&control).unwrap_or_default().into(),
        };
        [&[stream], &data[..]].concat().into()
    }
}
