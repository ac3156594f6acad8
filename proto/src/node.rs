//! Node identity, addresses, roles, inventory and liveness.

use std::fmt;

use crate::device::Device;
use crate::id::{BootId, Digest, Name, NodeId, ZoneId};

/// A node's role in the cluster.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum NodeRole {
    /// Has devices; may become a voter.
    Replica,
    /// Has devices; never votes.
    Worker,
    /// Votes, has no devices.
    Witness,
}

/// A node's host and ports. Bulk transfers and node lease renewals never share a socket with Raft.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct NodeAddress {
    /// Host name or IP address, never an unspecified one such as `0.0.0.0`.
    pub host: String,
    /// TCP port of HTTPS, and UDP port of Raft, control, snapshots and events.
    pub main_port: u16,
    /// UDP port of node-lease renewals.
    pub lease_port: u16,
    /// UDP port of bulk transfers.
    pub bulk_port: u16,
}

impl fmt::Display for NodeAddress {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.contains(':') {
            true => write!(out, "[{}]:{}", self.host, self.main_port),
            false => write!(out, "{}:{}", self.host, self.main_port),
        }
    }
}

/// A node's identity and configuration when it joins.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct NodeSpec {
    /// The id, generated with the data directory.
    pub node: NodeId,
    /// The node's name, unique among current nodes.
    pub label: Name,
    /// Failure domain.
    pub zone: ZoneId,
    /// Its role.
    pub role: NodeRole,
    /// Its address.
    pub address: NodeAddress,
    /// BLAKE3 digest of the public key, whose first 8 bytes are the id.
    pub key: Digest,
}

/// The mechanism with which a node isolates and freezes workloads.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum IsolationLevel {
    /// PID namespace and a writable cgroup with a freezer.
    Cgroup,
    /// PID namespace; freezing by SIGSTOP to every process in it.
    PidNamespace,
    /// Neither: a subreaper and a scan of descendants.
    Descendants,
}

/// A node's devices and capacity, as measured by one incarnation.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Inventory {
    /// Devices, ordered by id.
    pub devices: Vec<Device>,
    /// CPU for tenants, in thousandths of a core.
    pub cpu_milli: u32,
    /// Memory for tenants, in MiB.
    pub memory_mib: u32,
    /// The workload isolation mechanism.
    pub isolation: IsolationLevel,
    /// Version and build features of the daemon, for example `0.1.0+rules.2.simulate`.
    pub version: String,
    /// Devices are simulated: they run real processes but no kernels.
    pub simulated: bool,
}

impl Inventory {
    /// Returns the highest cluster version that the node's build supports, from the `+rules.N` suffix of its version.
    /// Defaults to 1.
    #[must_use]
    pub fn max_cluster_version(&self) -> u32 {
        let suffix = self
            .version
            .split(['+', '.'])
            .skip_while(|word| *word != "rules")
            .nth(1);
        suffix.and_then(|level| level.parse().ok()).unwrap_or(1)
    }
}

/// Identifies the boot in which a daemon started.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct BootProof {
    /// The kernel's boot id.
    pub boot: BootId,
    /// Boot clock at registration, in milliseconds.
    pub boot_ms: u64,
}

/// A node's liveness, according to its node lease.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum NodeStatus {
    /// Admitted; no incarnation has registered yet.
    Joined,
    /// Its node lease is being renewed.
    Ready,
    /// It has missed renewals. Its workloads may run until the node lease expires.
    Unreachable,
    /// Its node lease is guaranteed to have expired. Its workloads are stopped or frozen, and may be placed elsewhere.
    Lost,
    /// Removed by an operator. Its certificate is rejected.
    Removed,
}

released_names!(node);
