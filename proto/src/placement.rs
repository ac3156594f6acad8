//! The per-node allocations of a placement, their exit statuses, and rendezvous ports.

use crate::id::{DeviceId, LeaseId, NodeId};

/// The devices of one node granted to one lease.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Allocation {
    /// The node.
    pub node: NodeId,
    /// The node's rank in the gang, from 0.
    pub rank: u32,
    /// Devices, ordered.
    pub devices: Vec<DeviceId>,
    /// CPU granted, in thousandths of a core.
    pub cpu_milli: u32,
    /// Memory granted, in MiB.
    pub memory_mib: u32,
}

/// How a rank exited. Every variant guarantees that none of its processes remain.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(
    Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Exit {
    /// The main process exited with this code.
    Code(i32),
    /// Killed by this signal.
    Signal(i32),
    /// OOM-killed, according to the cgroup's counter rather than the exit code.
    OutOfMemory,
    /// It could not be started. The text names the failed step.
    LaunchFailed(String),
    /// It was prepared and accepted, but never started here and never will be.
    NotStarted,
    /// The node stopped it after a release, an expiry, a newer epoch or another rank's exit.
    Stopped,
    /// The machine rebooted or the processes disappeared.
    Vanished,
}

impl Exit {
    /// Whether the rank exited with code 0.
    #[must_use]
    pub fn is_success(&self) -> bool {
        matches!(self, Self::Code(0))
    }

    /// Whether this exit implies that a process ran.
    #[must_use]
    pub fn implies_started(&self) -> bool {
        matches!(self, Self::Code(_) | Self::Signal(_) | Self::OutOfMemory)
    }
}

/// Rendezvous ports: below Linux's ephemeral range, and clear of PyTorch's defaults 29400 and 29500.
pub(crate) const MASTER_PORTS: std::ops::Range<u16> = 21_000..26_000;

/// Returns the rendezvous port of a lease whose rank 0 is on `leader`, after `collisions` ports that were taken.
#[must_use]
pub fn master_port(lease: LeaseId, leader: NodeId, collisions: u16) -> u16 {
    let count = MASTER_PORTS.len() as u64;
    // The node id separates clusters and nodes that share a machine.
    let offset = (lease.index % count + leader.0 % count + u64::from(collisions)) % count;
    MASTER_PORTS.start + offset as u16
}

released_names!(placement);
