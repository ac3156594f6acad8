//! Host details that a node reports in addition to its inventory.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::{DeviceId, TenantId};
use crate::job::Volume;
use crate::ssh::SshServer;

/// A node's driver, GPUs and unenforced limits.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostReport {
    /// Workload limits that this node cannot enforce, such as `memory`, `swap`, `cpu` or `pids`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unenforced_limits: Vec<String>,
    /// NVIDIA driver version, such as `550.54.15`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub driver_version: Option<String>,
    /// Newest CUDA version that the driver supports, such as `12.4`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cuda_version: Option<String>,
    /// Why the driver cannot be used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub driver_problem: Option<String>,
    /// GPUs and MIG instances discovered through NVML.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gpus: Vec<GpuDetails>,
    /// The RDMA fabric, while a port is active; from cluster version [`crate::version::SHARDS`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fabric: Option<Fabric>,
    /// Its container support; from cluster version [`crate::version::JOBS`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub containers: Option<Containers>,
    /// The URL of its gateway; from cluster version [`crate::version::SERVICES`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<String>,
    /// Why it cannot join or filter the network of a sandboxed gang; from cluster version [`crate::version::TENANCY`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_problem: Option<String>,
    /// Why its RDMA adapters cannot enter a container; from cluster version [`crate::version::ACCOUNTING`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rdma_problem: Option<String>,
    /// Its SSH server; from cluster version [`crate::version::WORKSPACES`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ssh: Option<SshServer>,
    /// Its disk is too full to start workloads; from cluster version [`crate::version::RESILIENCE`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disk_full: bool,
    /// It takes scheduled backups; from cluster version [`crate::version::RESILIENCE`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takes_backups: bool,
    /// The leases whose files its daemon was preparing or saving when it died in the last day; from cluster version
    /// [`crate::version::RELEASE_0_4`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub died_handling: Vec<crate::id::LeaseId>,
    /// Set if its GPUs are in a multi-node NVLink domain: the number of IMEX channels, from 0 up, that containers can
    /// use. From cluster version [`crate::version::RELEASE_0_4`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub imex_channels: Option<u32>,
    /// The nodes with which it cannot exchange a gang's traffic; from cluster version [`crate::version::RELEASE_0_4`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub blocked_paths: Vec<crate::port::BlockedPath>,
    /// The multi-node NVLink domain of its GPUs, as cluster UUID and clique ID; from cluster version
    /// [`crate::version::RELEASE_0_4`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nvlink_domain: Option<String>,
    /// The host paths and the directories of shared roots that it has or has had, each with the reason, if any, why it
    /// cannot be used now. From cluster version [`crate::version::RELEASE_0_4`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub mounts: BTreeMap<String, Option<String>>,
}

/// The reason in [`HostReport::mounts`] for a path whose file system is absent.
#[doc(hidden)]
pub const NOT_MOUNTED: &str = "is not mounted";

/// The most leases in [`HostReport::died_handling`].
pub const DIED_HANDLING_MAX: usize = 256;

/// Something that a node may offer to containers.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum HostFeature {
    /// Containers without an image.
    Sandboxes,
    /// Containers with an image.
    Images,
    /// Private networks for sandboxed gangs.
    Networks,
    /// RDMA adapters.
    Rdma,
}

impl HostReport {
    /// Returns the usable features.
    #[must_use]
    pub fn features(&self) -> Vec<HostFeature> {
        let all = self.containers.iter().flat_map(|containers| {
            [
                (HostFeature::Sandboxes, containers.sandbox_problem.is_none()),
                (HostFeature::Images, containers.image_problem.is_none()),
                (HostFeature::Networks, self.network_problem.is_none()),
                (HostFeature::Rdma, self.fabric.is_some() && self.rdma_problem.is_none()),
            ]
        });
        all.filter_map(|(feature, works)| works.then_some(feature)).collect()
    }
}

/// A node's support for sandboxes and images.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Containers {
    /// Its CPU architecture, as images name it: `amd64` or `arm64`.
    pub architecture: String,
    /// Why it cannot sandbox a workload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sandbox_problem: Option<String>,
    /// Why it cannot run images.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_problem: Option<String>,
    /// The host directories that workloads may mount.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<SharedDirectory>,
}

/// An entry of a node's allow-list for volumes.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SharedDirectory {
    /// The path on the host.
    pub path: String,
    /// Workloads may write to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub writable: bool,
    /// The tenants that may mount it; all if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tenants: Vec<TenantId>,
}

impl Containers {
    /// Returns the entry that lets a tenant mount a volume.
    #[must_use]
    pub fn shares(&self, tenant: &TenantId, volume: &Volume) -> Option<&SharedDirectory> {
        let allowed = self.volumes.iter().filter(|shared| {
            shared.path.trim_end_matches('/') == volume.source.trim_end_matches('/')
                && (shared.tenants.is_empty() || shared.tenants.contains(tenant))
                && (shared.writable || volume.writable != Some(true))
        });
        allowed.max_by_key(|shared| shared.writable)
    }
}

/// A node's connection to an InfiniBand or RoCE fabric.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fabric {
    /// Nodes that report the same name can reach each other over RDMA.
    pub name: String,
    /// Checkpoints may cross it unencrypted.
    pub trusted: bool,
    /// Active ports, fastest first.
    pub ports: Vec<RdmaPort>,
}

/// An active port of an RDMA adapter.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RdmaPort {
    /// Such as `mlx5_0`.
    pub device: String,
    /// From 1.
    pub port: u8,
    /// `InfiniBand` or `Ethernet`.
    pub link_layer: String,
    /// Link rate, in Mbit/s.
    pub rate_mbps: u32,
    /// GPUs to which no other adapter is closer in the PCI tree.
    pub gpus: Vec<DeviceId>,
}

/// Driver-reported details of one GPU or MIG instance.
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GpuDetails {
    /// The device in the inventory.
    pub id: DeviceId,
    /// Product name, such as `NVIDIA H100 80GB HBM3`.
    pub product_name: String,
    /// PCI address, such as `00000000:3B:00.0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pci_bus_id: Option<String>,
    /// Index in `nvidia-smi`; for a MIG instance, its parent's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<u32>,
    /// The GPU that this MIG instance is part of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mig_parent: Option<DeviceId>,
    /// Enforced power limit, in milliwatts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub power_limit_mw: Option<u32>,
    /// Temperature at which the GPU throttles, in °C.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slowdown_c: Option<i32>,
    /// Temperature at which the GPU shuts down, in °C.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shutdown_c: Option<i32>,
    /// The N of `/dev/nvidiaN`, while the driver lists the GPU. Known only on its node, and never replicated.
    #[serde(skip)]
    pub minor: Option<u32>,
    /// A MIG instance's GPU instance and compute instance IDs. Known only on its node, and never replicated.
    #[serde(skip)]
    pub mig_instance: Option<(u32, u32)>,
}

impl GpuDetails {
    /// Returns the UUID as the driver spells it: `GPU-…`, or `MIG-…` for a MIG instance.
    #[must_use]
    pub fn uuid(&self) -> String {
        let uuid = self.id.to_string();
        match self.mig_parent {
            Some(_) => uuid.replacen("GPU-", "MIG-", 1),
            None => uuid,
        }
    }
}
