//! A workload's code, image, secrets, data and volumes.
//!
//! Stored as optional fields (see [`crate::fields`]). Callers construct these types, so they gain no members: a new option is a
//! field of its own.

use serde::{Deserialize, Serialize};

use crate::checkpoint::{Chunk, Shard};
use crate::image::Image;
use crate::time::Span;

/// Largest upload. Datasets belong in a bucket or a volume.
pub const UPLOAD_BYTES_MAX: u64 = 10 << 30;
/// Maximum files and directories in an upload or in one node's outputs, whose list is one request.
pub const FILES_MAX: usize = 100_000;
/// Files are cut into chunks of this size, and only unknown chunks are sent.
pub const CHUNK_BYTES: usize = 1 << 20;
/// Maximum inputs, outputs or volumes per lease.
pub const PATHS_MAX: usize = 32;
/// The main process of a workspace without a command. Supervisors recognise it by these words, which must not change.
#[doc(hidden)]
pub const IDLE_COMMAND: [&str; 3] = ["sh", "-c", "trap 'exit 0' TERM; read -r _"];
/// Credentials for private registries, used but never shown to the workload.
#[doc(hidden)]
pub const REGISTRY_AUTH: &str = "REGISTRY_AUTH";
/// Credentials and settings for buckets, likewise hidden from the workload.
#[doc(hidden)]
pub const BUCKET_VARIABLES: [&str; 7] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_ENDPOINT_URL_S3",
    "AWS_ENDPOINT_URL",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
];

/// Variables that select a library's network interface. The default is the outbound one, whose address is the same on
/// every rank.
#[doc(hidden)]
pub const INTERFACE_VARIABLES: [&str; 6] = [
    "GLOO_SOCKET_IFNAME",
    "NCCL_SOCKET_IFNAME",
    "TP_SOCKET_IFNAME",
    "OMPI_MCA_btl_tcp_if_include",
    "OMPI_MCA_oob_tcp_if_include",
    "PRTE_MCA_prte_if_include",
];

/// A workload's code, image, secrets and data.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Job {
    /// The result of `POST /v1/uploads`, unpacked into the working directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upload: Option<Shard>,
    /// The container image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<Image>,
    /// Secrets to set as environment variables.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
    /// Objects to download before the start.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inputs: Vec<Input>,
    /// Paths to keep.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outputs: Vec<Output>,
    /// An `s3://` prefix that gets a copy of each checkpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint_mirror: Option<String>,
    /// Time between two uploads of the outputs to their buckets; a minute when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sync_interval: Option<Span>,
    /// Host directories to mount.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<Volume>,
    /// Rank 0 reads its standard input from a client.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stdin: bool,
    /// Standard output and standard error are also recorded separately.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub split_output: bool,
    /// The command runs on rank 0 only, where `mpirun` starts processes on all ranks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub mpi: bool,
    /// A file in the working directory, with which the leased FPGAs are programmed before the start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(min_length = 1))]
    pub bitstream: Option<String>,
}

impl Job {
    /// Returns the minimum cluster version that supports all fields that are set.
    pub(crate) fn level(&self) -> u32 {
        match self.mpi || self.bitstream.is_some() {
            true => crate::version::RECIPES,
            false => crate::version::JOBS,
        }
    }

    /// The uploads that it needs at every start.
    pub fn uploads(&self) -> impl Iterator<Item = &Shard> {
        self.upload
            .iter()
            .chain(self.image.iter().flat_map(|image| &image.archive))
    }

    /// Every `s3://` URL that it names.
    pub fn urls(&self) -> impl Iterator<Item = &String> {
        let inputs = self.inputs.iter().map(|input| &input.url);
        let outputs = self.outputs.iter().flat_map(|output| &output.url);
        inputs.chain(outputs).chain(&self.checkpoint_mirror)
    }

    /// The secrets that nodes use for its image and buckets, if they are set.
    #[doc(hidden)]
    #[must_use]
    pub fn credentials(&self) -> Vec<&'static str> {
        let registry = self.image.iter().filter(|image| image.pinned.is_some());
        let buckets = BUCKET_VARIABLES.into_iter().filter(|_| self.urls().next().is_some());
        registry.map(|_| REGISTRY_AUTH).chain(buckets).collect()
    }
}

/// An object, or all objects below a prefix.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Input {
    /// `s3://bucket/key`.
    pub url: String,
    /// The destination, relative to the working directory.
    pub path: String,
}

/// A file or directory that outlives the lease.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Output {
    /// Relative to the working directory.
    pub path: String,
    /// `s3://bucket/key`; without it, the output is replicated within the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
}

/// A host directory from the operator's allow-list.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Volume {
    /// The path on the host.
    pub source: String,
    /// The path in the container.
    pub target: String,
    /// When absent, it is writable if the operator allows that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writable: Option<bool>,
}

/// A file, directory or symlink in an upload or in replicated outputs.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileEntry {
    /// A relative path; that of a directory ends in `/`.
    pub path: String,
    /// Permission bits.
    pub mode: u32,
    /// Modification time, in seconds since 1970.
    #[serde(default)]
    pub modified_s: u64,
    /// The target, if it is a symlink.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<String>,
    /// A file's content.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub chunks: Vec<Chunk>,
}

impl FileEntry {
    /// The size of its content.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.chunks.iter().map(|chunk| u64::from(chunk.bytes)).sum()
    }
}

/// Returns the components of a relative path, or `None` if it is absolute or contains `..` or NUL.
#[must_use]
pub fn relative_parts(path: &str) -> Option<Vec<&str>> {
    let parts: Vec<_> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    (!path.starts_with('/') && !path.contains('\0') && !parts.contains(&"..")).then_some(parts)
}

/// Whether a tenant may mount something at this path in a container.
#[must_use]
pub fn is_mount_point(path: &str) -> bool {
    let parts = path.strip_prefix('/').and_then(relative_parts).unwrap_or_default();
    parts
        .first()
        .is_some_and(|top| !["proc", "sys", "dev", "holdfast"].contains(top))
}

/// Splits `s3://bucket/key` into the bucket and the key, which may be empty.
#[must_use]
pub fn split_url(url: &str) -> Option<(&str, &str)> {
    let rest = url.strip_prefix("s3://")?;
    let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
    // The bucket becomes part of a URL.
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    let valid = bucket.starts_with(|c: char| c.is_ascii_alphanumeric()) && bucket.bytes().all(plain);
    (valid && relative_parts(key).is_some()).then_some((bucket, key))
}
