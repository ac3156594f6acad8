//! The cluster as clients see it, and the small answers that most commands get.

use holdfast_proto::id::{ClusterId, Cursor, Name, NodeId};
use holdfast_proto::tariff::{Price, Tariff};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Silence, in milliseconds, up to which the leader that was heard last counts as the leader, and a replica's own idea of the time is
/// good enough to count by: an election, and some.
pub const LEADER_SILENT_MS: u64 = 2_000;

/// The cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterView {
    /// Its identity.
    #[schema(value_type = Option<String>)]
    pub id: Option<ClusterId>,
    /// Rises at every restore.
    pub era: u32,
    /// The rules in force.
    pub machine_level: u32,
    /// Who leads, as far as this node knows: who led last, when `leader_heard_ms_ago` is more than a moment.
    #[schema(value_type = Option<String>)]
    pub leader: Option<NodeId>,
    /// Term of that leadership.
    pub term: u64,
    /// How long ago the node that answers heard the leader, or as the leader a quorum; absent when it has not yet.
    #[serde(default)]
    pub leader_heard_ms_ago: Option<u64>,
    /// Who votes.
    #[schema(value_type = Vec<String>)]
    pub voters: Vec<NodeId>,
    /// Nodes that are not removed.
    pub nodes: u32,
    /// Nodes whose renewals are answered.
    pub nodes_ready: u32,
    /// Devices.
    pub devices: u32,
    /// Devices that are healthy and free, on nodes that can be heard.
    pub devices_free: u32,
    /// Leases that are not ended.
    pub leases: u32,
    /// Leases that wait for devices.
    pub leases_pending: u32,
    /// Log index that this answer reflects.
    pub applied: u64,
    /// The cluster's time at that entry.
    pub time_ms: u64,
    /// Position of the last event.
    #[schema(value_type = String)]
    pub cursor: Cursor,
    /// How long a lease keeps its devices, in milliseconds, before one of a higher priority may take them; absent while none
    /// may.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preemption_run_ms: Option<u64>,
    /// ISO 4217 code of the currency.
    pub currency: String,
    /// The node that answers.
    #[schema(value_type = String)]
    pub served_by: NodeId,
    /// An operator may have that node's daemon killed, to see what the cluster survives.
    #[serde(default)]
    pub drills: bool,
    /// What its memory of the cluster takes on that node's disk.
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
pub struct Joined {
    /// The certificate and the peers.
    #[serde(flatten)]
    pub answer: holdfast_base::join::JoinAnswer,
    /// Risks that remain with the new node, which has no token to ask for them.
    #[serde(default)]
    pub warnings: Vec<ClusterWarning>,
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

/// Bytes on the disk of one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Disk {
    /// The Raft log: what is kept until two snapshots cover it.
    pub raft_log_bytes: u64,
    /// The event log: what retention keeps.
    pub event_log_bytes: u64,
    /// Snapshots of the state.
    pub snapshot_bytes: u64,
    /// The index over the event log, which can be made again.
    pub index_bytes: u64,
    /// Room that is held back for a start on a full disk; 0 when it was needed.
    pub reserve_bytes: u64,
    /// What is left on the disk.
    pub free_bytes: u64,
    /// What is left on the Raft log's disk, if it has its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raft_free_bytes: Option<u64>,
}

/// A command that has taken effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Applied {
    /// Log index of its entry.
    pub index: u64,
}

/// A note for the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NoteOrder {
    /// What it is about.
    #[schema(value_type = String)]
    pub subject: Name,
    /// The note.
    pub text: String,
}

/// Whether leases of a higher priority may take the devices of those of a lower one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PreemptionOrder {
    /// How long a lease keeps its devices at least, in milliseconds; `null` for as long as it runs.
    pub run_ms: Option<u64>,
}

/// An order to kill the leader's daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DrillOrder {
    /// The term that it leads in. Whoever leads in another one is spared.
    pub term: u64,
}

/// A daemon that is about to be killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Drill {
    /// How long it still runs, so that this answer leaves.
    pub in_ms: u64,
}

/// The prices in force.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TariffView {
    /// Version, currency and prices.
    #[schema(value_type = Object)]
    #[serde(deserialize_with = "typed_tariff")]
    pub tariff: Tariff,
}

/// Accepts models as people type them.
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

/// A node that is ready to serve, or why it is not.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Readiness {
    /// It serves reads and writes.
    pub ready: bool,
    /// Why not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}
