//! Limits on a tenant's use of shared nodes: fractional GPUs, host networking and storage.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::condition::{self, Condition};
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{NodeId, TenantId};
use holdfast_proto::lease::ResourceRequest;
use holdfast_proto::limits::{DEVICE_MILLI, STORAGE_BYTES_DEFAULT, STORAGE_BYTES_MAX};
use holdfast_proto::node::{NodeRole, NodeStatus};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::version;

use super::State;

/// The replicated files of a tenant, in bytes. Replicas, and content that several leases share, count once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredBytes {
    /// Code and image archives.
    pub uploads: u64,
    /// Outputs.
    pub outputs: u64,
    /// Checkpoints.
    pub checkpoints: u64,
    /// Volumes, workspaces and saved images, with their snapshots. A fork counts in full.
    pub volumes: u64,
}

impl StoredBytes {
    /// Returns the sum.
    #[must_use]
    pub fn total(self) -> u64 {
        self.uploads
            .saturating_add(self.outputs)
            .saturating_add(self.checkpoints)
            .saturating_add(self.volumes)
    }
}

fn out_of_range(field: &str, given: String, allowed: String) -> Rejection {
    let field = field.to_owned();
    Rejection::OutOfRange { field, given, allowed }
}

impl State {
    /// Whether a tenant may lease fractional GPUs.
    #[must_use]
    pub fn allows_fractions(&self, tenant: &TenantId) -> bool {
        self.tenant_fields(tenant).fractions != Some(false)
    }

    /// Returns a tenant's storage quota in bytes; `None` if it has none.
    #[must_use]
    pub fn storage_quota(&self, tenant: &TenantId) -> Option<u64> {
        // The default does not apply until the cluster version lets an operator change it.
        let applies = self.cluster.level >= version::TENANCY && self.sandbox_uid(tenant).is_some();
        let default = applies.then_some(STORAGE_BYTES_DEFAULT);
        let quota = self.tenant_fields(tenant).storage_bytes_max.or(default);
        quota.filter(|bytes| *bytes < STORAGE_BYTES_MAX)
    }

    /// Returns the storage usage of the selected tenants. Scans every lease that has files.
    #[must_use]
    pub fn stored(&self, of: &dyn Fn(&TenantId) -> bool) -> BTreeMap<&TenantId, StoredBytes> {
        let (mut stored, mut seen) = (BTreeMap::<_, StoredBytes>::new(), BTreeSet::new());
        for (id, set) in self.checkpoint_sets().filter(|(_, set)| of(&set.tenant)) {
            let own = stored.entry(&set.tenant).or_default();
            for (bytes, shards) in [(&mut own.uploads, &set.uploads), (&mut own.outputs, &set.outputs)] {
                let new = shards.iter().filter(|shard| seen.insert((&set.tenant, shard.root)));
                *bytes = new.fold(*bytes, |sum, shard| sum.saturating_add(shard.bytes));
            }
            if let Some(volume) = self.volume_by_id(id) {
                own.volumes = own.volumes.saturating_add(self.volume_bytes(volume));
                continue;
            }
            let checkpoints = set.checkpoint_bytes(|shard| seen.insert((&set.tenant, shard.root)));
            own.checkpoints = own.checkpoints.saturating_add(checkpoints);
        }
        stored
    }

    /// Returns one tenant's storage usage.
    #[must_use]
    pub fn stored_by(&self, tenant: &TenantId) -> StoredBytes {
        self.stored(&|owner| owner == tenant).remove(tenant).unwrap_or_default()
    }

    /// Whether a node may become a voter. Such nodes are trusted to assert a caller's permissions; workers are not.
    #[must_use]
    pub fn may_vote(&self, node: NodeId) -> bool {
        let present = self.nodes.get(&node).filter(|node| node.status != NodeStatus::Removed);
        present.is_some_and(|node| node.spec.role != NodeRole::Worker)
    }

    /// Returns how many devices a node has, whatever their health.
    pub(super) fn device_count(&self, node: NodeId) -> u32 {
        let count = self.nodes.get(&node).map_or(0, |node| node.devices.len());
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    pub(super) fn check_fraction(&self, tenant: &TenantId, milli: u16) -> Result<(), Rejection> {
        if milli == DEVICE_MILLI || self.allows_fractions(tenant) {
            return Ok(());
        }
        let allowed = format!("100%, because tenant {tenant} may lease only whole GPUs");
        Err(out_of_range(
            "the share of each GPU",
            format!("{}.{}%", milli / 10, milli % 10),
            allowed,
        ))
    }

    /// Whether a node's RDMA verbs work from any network namespace. RoCE needs the host's interfaces.
    pub(super) fn has_infiniband(&self, node: NodeId) -> bool {
        self.fabric_of(node)
            .is_some_and(|fabric| fabric.ports.iter().all(|port| port.link_layer == "InfiniBand"))
    }

    fn fits_infiniband(&self, request: &ResourceRequest, conditions: &[Condition]) -> bool {
        self.cluster.level >= version::ACCOUNTING
            && self.fabrics().into_iter().any(|mut nodes| {
                nodes.retain(|node| self.has_infiniband(*node));
                self.most_on(&nodes, request, conditions) >= request.devices_min
            })
    }

    /// Whether a new request is for RDMA in a sandbox, and so must take whole nodes to get their network.
    #[doc(hidden)]
    #[must_use]
    pub fn is_sandboxed_rdma(&self, tenant: &TenantId, fields: &Fields) -> bool {
        self.cluster.level >= version::TENANCY && fields.rdma == Some(true) && self.sandbox_uid(tenant).is_some()
    }

    /// Checks a new request against its tenant's sharing policy. Returns the node count if it must take whole nodes.
    ///
    /// # Errors
    /// If it requests a forbidden fraction, or RoCE in a sandbox on part of a node.
    pub fn check_tenancy(
        &self,
        tenant: &TenantId,
        request: &ResourceRequest,
        conditions: &[Condition],
        fields: &Fields,
    ) -> Result<Option<u32>, Rejection> {
        let (milli, devices) = (condition::milli(conditions), request.devices_min);
        self.check_fraction(tenant, milli)?;
        if !self.is_sandboxed_rdma(tenant, fields) {
            return Ok(None);
        }
        // For each fabric and node size, count the nodes on which every device matches the request.
        let mut sizes: BTreeMap<(u32, usize), u32> = BTreeMap::new();
        for (fabric, nodes) in self.fabrics().into_iter().enumerate() {
            for node in nodes {
                let size = self.device_count(node);
                if size > 0 && self.most_on(&[node], request, conditions) == size {
                    *sizes.entry((size, fabric)).or_default() += 1;
                }
            }
        }
        let is_fixed = milli == DEVICE_MILLI && devices == request.devices_max;
        let counts = sizes.iter().rev().filter_map(|(&(size, _), available)| {
            Some(devices / size).filter(|nodes| is_fixed && nodes * size == devices && nodes <= available)
        });
        let mut counts = counts.filter(|nodes| fields.nodes.is_none_or(|requested| requested == *nodes));
        counts
            .find(|nodes| *nodes == 1 || !request.single_node)
            .map(Some)
            .or_else(|| (milli == DEVICE_MILLI && self.fits_infiniband(request, conditions)).then_some(None))
            .ok_or_else(|| {
                let sizes: BTreeSet<_> = sizes.keys().map(|(size, _)| size.to_string()).collect();
                let sizes = match sizes.is_empty() {
                    true => "none fits this request".to_owned(),
                    false => format!("they have {} GPUs each", Vec::from_iter(sizes).join(" or ")),
                };
                let allowed = format!("a fixed number of whole nodes, which RDMA needs in a sandbox; {sizes}");
                out_of_range("devices", devices.to_string(), allowed)
            })
    }
}
