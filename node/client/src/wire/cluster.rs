//! Cluster status, cluster-wide settings and generic command responses.

use holdfast_proto::id::{ClusterId, Cursor, Name, NodeId};
use holdfast_proto::tariff::{Price, Tariff};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// How long after its last leader contact a replica still trusts that leader and its own estimate of cluster time.
/// Slightly longer than an election.
pub const LEADER_SILENT_MS: u64 = 2_000;

/// A summary of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterView {
    /// Its identity.
    #[schema(value_type = Option<String>)]
    pub id: Option<ClusterId>,
    /// Incremented by every restore.
    pub era: u32,
    /// The cluster version.
    pub machine_level: u32,
    /// The last leader known to this node. It may be outdated if `leader_heard_ms_ago` is large.
    #[schema(value_type = Option<String>)]
    pub leader: Option<NodeId>,
    /// That leader's Raft term.
    pub term: u64,
    /// Time since the responding node's last contact with the leader, or with a quorum if it is the leader; absent
    /// before the first.
    #[serde(default)]
    pub leader_heard_ms_ago: Option<u64>,
    /// The Raft voters.
    #[schema(value_type = Vec<String>)]
    pub voters: Vec<NodeId>,
    /// Number of nodes, excluding removed ones.
    pub nodes: u32,
    /// Number of nodes that are renewing their node lease.
    pub nodes_ready: u32,
    /// Number of devices.
    pub devices: u32,
    /// Number of healthy, free devices on reachable nodes.
    pub devices_free: u32,
    /// Number of leases that have not ended.
    pub leases: u32,
    /// Number of queued leases.
    pub leases_pending: u32,
    /// Log index that this response reflects.
    pub applied: u64,
    /// The cluster's time at that entry.
    pub time_ms: u64,
    /// Position of the last event.
    #[schema(value_type = String)]
    pub cursor: Cursor,
    /// Minimum run time in milliseconds before a lease can be preempted by a higher priority; absent if priority
    /// preemption is disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preemption_run_ms: Option<u64>,
    /// ISO 4217 code of the currency.
    pub currency: String,
    /// The responding node.
    #[schema(value_type = String)]
    pub served_by: NodeId,
    /// That node allows failover drills, in which an operator kills its daemon.
    #[serde(default)]
    pub drills: bool,
    /// Disk usage of the cluster state on that node.
    #[serde(default)]
    pub disk: Disk,
}

/// The response of `/v1/cluster`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterStatus {
    /// The cluster.
    #[serde(flatten)]
    pub cluster: ClusterView,
    /// Risks that an operator should act on.
    #[serde(default)]
    pub warnings: Vec<ClusterWarning>,
    /// Scheduled backups of the node that responds; only for operators, and only if it has a destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupView>,
    /// Cluster time and wall time; absent without a quorum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock: Option<ClockView>,
}

/// Cluster time beside the wall clock, in Unix milliseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ClockView {
    /// The time by which leases expire and are billed.
    pub cluster_ms: u64,
    /// The median of the voters' clocks.
    pub wall_ms: u64,
    /// How long a node's workloads run without a renewal, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_lease_ms: Option<u64>,
}

/// Sets cluster time to the voters' clocks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TimeOrder {
    /// The caller's clock in Unix milliseconds. The voters' must be within five minutes of it.
    pub time_ms: u64,
    /// Whether cluster time may go back.
    #[serde(default)]
    pub rewind: bool,
}

/// The response of `/v1/join`.
#[doc(hidden)]
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct JoinResponse {
    /// The certificate and the peers.
    #[serde(flatten)]
    pub answer: holdfast_base::join::JoinResponse,
    /// Cluster warnings after the join. The new node has no token to request them with.
    #[serde(default)]
    pub warnings: Vec<ClusterWarning>,
    /// The ports that the new node should be able to reach.
    #[serde(default)]
    pub peers: Vec<holdfast_proto::port::PeerPorts>,
}

/// A risk to the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterWarning {
    /// Stable identifier, such as `single-point-of-failure`.
    pub code: String,
    /// The cause and the fix.
    pub message: String,
}

/// Scheduled backups, as one node sees them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupView {
    /// A directory on that node, or an `s3://` URL.
    pub destination: String,
    /// Time between backups, in milliseconds.
    pub interval_ms: u64,
    /// When the newest verified backup was taken, in Unix milliseconds.
    pub last_success_ms: Option<u64>,
    /// Its name at the destination.
    pub last_file: Option<String>,
    /// Failed attempts since the daemon started.
    pub failures: u64,
    /// Why the last attempt failed, if it did.
    pub error: Option<String>,
}

/// Disk usage of one node, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Disk {
    /// The Raft log. Entries are kept until two snapshots cover them.
    pub raft_log_bytes: u64,
    /// The event log, bounded by retention.
    pub event_log_bytes: u64,
    /// Snapshots of the state.
    pub snapshot_bytes: u64,
    /// The event index, which can be rebuilt.
    pub index_bytes: u64,
    /// Space reserved so that the daemon can start on a full disk; 0 once used.
    pub reserve_bytes: u64,
    /// Free space.
    pub free_bytes: u64,
    /// Free space on the Raft log's disk, if that is separate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raft_free_bytes: Option<u64>,
}

/// A command that has taken effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Applied {
    /// Log index of its entry.
    pub index: u64,
}

/// A request to add a note to the event log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NoteOrder {
    /// The note's subject.
    #[schema(value_type = String)]
    pub subject: Name,
    /// The note.
    pub text: String,
}

/// A request to configure priority preemption.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PreemptionOrder {
    /// Minimum run time before preemption, in milliseconds; `null` disables preemption.
    pub run_ms: Option<u64>,
}

/// A request to kill the leader's daemon as a failover drill.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DrillOrder {
    /// The expected Raft term. The leader of any other term is not killed.
    pub term: u64,
}

/// An accepted failover drill.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Drill {
    /// Delay before the daemon is killed, which lets it send this response.
    pub in_ms: u64,
}

/// The current prices.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TariffView {
    /// Version, currency and prices.
    #[schema(value_type = Object)]
    #[serde(deserialize_with = "typed_tariff")]
    pub tariff: Tariff,
}

/// Deserializes a tariff as a user typed it, normalizing the spelling of GPU models.
pub(super) fn typed_tariff<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Tariff, D::Error> {
    #[derive(Deserialize)]
    struct TypedPrice {
        #[serde(deserialize_with = "holdfast_base::gpus::deserialize_model")]
        model: holdfast_proto::id::Name,
        plan: holdfast_proto::lease::Plan,
        micros_per_device_hour: u64,
    }
    #[derive(Deserialize)]
    struct TypedTariff {
        version: u32,
        currency: String,
        prices: Vec<TypedPrice>,
    }
    let TypedTariff {
        version,
        currency,
        prices,
    } = TypedTariff::deserialize(from)?;
    let price = |TypedPrice {
                     model,
                     plan,
                     micros_per_device_hour,
                 }| Price {
        model,
        plan,
        micros_per_device_hour,
    };
    Ok(Tariff {
        version,
        currency,
        prices: prices.into_iter().map(price).collect(),
    })
}

/// The result of a readiness probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Readiness {
    /// The node serves reads and writes.
    pub ready: bool,
    /// Why it is not ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}
