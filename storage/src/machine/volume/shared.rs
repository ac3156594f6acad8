//! Queries over shared roots, their volumes, and the nodes' mounts.

use std::collections::BTreeMap;

use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::host::NOT_MOUNTED;
use holdfast_proto::id::{Name, NodeId, TenantId};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::volume::shared::{SharedRoot, SharedVolume};

use super::VolumeRef;
use crate::machine::State;
use crate::machine::job::Unfit;
use crate::machine::state::Lease;

static NO_ROOTS: BTreeMap<Name, SharedRoot> = BTreeMap::new();

#[doc(hidden)]
impl State {
    /// Returns the shared roots by name.
    #[must_use]
    pub fn shared_roots(&self) -> &BTreeMap<Name, SharedRoot> {
        let roots = &self.fields_of(&Entity::Cluster).shared_roots;
        roots.as_ref().unwrap_or(&NO_ROOTS)
    }

    /// Returns where a volume is, if it is a shared one.
    #[must_use]
    pub fn root_of<'a>(&'a self, volume: VolumeRef<'a>) -> Option<(&'a SharedRoot, &'a SharedVolume)> {
        let shared = volume.record.on_root.as_ref()?;
        Some((self.shared_roots().get(&shared.root)?, shared))
    }

    /// Returns the volumes of a root.
    pub fn volumes_on<'a>(&'a self, root: &'a Name) -> impl Iterator<Item = VolumeRef<'a>> {
        self.volumes().filter(move |volume| {
            volume
                .record
                .on_root
                .as_ref()
                .is_some_and(|shared| shared.root == *root)
        })
    }

    /// Returns the volume that is a user's home directory. Without a user, it is for the tenant's own tokens.
    #[must_use]
    pub fn home_of(&self, tenant: &TenantId, user: Option<&str>) -> Option<VolumeRef<'_>> {
        self.shared_roots().first_key_value()?;
        self.volumes().find(|volume| {
            volume.name.tenant == *tenant
                && volume.record.on_root.as_ref().is_some_and(|shared| shared.home)
                && self.ownership(&Entity::Volume(volume.name.clone())).owner == user
        })
    }

    /// Returns the size of a volume's snapshots, or of its files on a shared root.
    #[must_use]
    pub fn volume_bytes(&self, volume: VolumeRef<'_>) -> u64 {
        let measured = volume.status.measured_bytes;
        measured.unwrap_or_else(|| self.snapshot_bytes(volume.files))
    }

    /// Returns the size that a shared volume may reach while the tenant's other storage stays as it is.
    #[must_use]
    pub fn shared_limit(&self, volume: VolumeRef<'_>) -> Option<u64> {
        let (tenant, own) = (&volume.name.tenant, self.volume_bytes(volume));
        let quota = self.storage_quota(tenant)?;
        Some(quota.saturating_sub(self.stored_by(tenant).total().saturating_sub(own)))
    }

    fn root_at(&self, path: &str) -> Option<(&Name, &SharedRoot)> {
        self.shared_roots().iter().find(|(_, root)| root.directory() == path)
    }

    /// Returns why a node cannot use a host path or a root's directory now. A root counts as absent until the node has
    /// found it.
    #[must_use]
    pub fn mount_problem(&self, node: NodeId, path: &str) -> Option<&str> {
        match self.host_of(node).and_then(|host| host.mounts.get(path)) {
            Some(problem) => problem.as_deref(),
            None => self.root_at(path).map(|_| NOT_MOUNTED),
        }
    }

    /// Names a host path or a root's directory.
    #[must_use]
    pub fn describe_mount(&self, path: &str) -> String {
        match self.root_at(path) {
            Some((name, root)) => format!("shared root {name} at {}", root.path),
            None => format!("host path {path}"),
        }
    }

    /// Returns the text of `why`, or else the problem of the mount behind it. Both continue "the node …".
    #[must_use]
    pub fn describe_unfit(&self, node: NodeId, why: &Unfit) -> String {
        match why {
            Unfit::Volume(path) if let Some(problem) = self.mount_problem(node, path) => {
                format!("cannot use {}, which {problem}", self.describe_mount(path))
            }
            other => other.to_string(),
        }
    }

    /// Returns the ready nodes that offer a root, in ID order.
    pub fn nodes_offering(&self, root: &SharedRoot) -> impl Iterator<Item = NodeId> + use<'_> {
        let (directory, nodes) = (root.directory(), self.present_nodes());
        nodes
            .filter(|node| node.status == NodeStatus::Ready)
            .map(|node| node.spec.node)
            .filter(move |node| self.mount_problem(*node, &directory).is_none())
    }

    /// Returns a host path or a root's directory that a lease with these fields mounts, and that a node cannot use now.
    #[must_use]
    pub fn failing_mount(&self, node: NodeId, tenant: &TenantId, fields: &Fields) -> Option<String> {
        let shared = fields.mounts.iter().flatten().filter(|mount| mount.access.is_some());
        let roots = shared.filter_map(|mount| Some(self.root_of(self.volume(&mount.of(tenant)).ok()?)?.0.directory()));
        let host_paths = fields.job.iter().flat_map(|job| &job.volumes).filter_map(|volume| {
            let containers = self.host_of(node)?.containers.as_ref()?;
            Some(containers.shares(tenant, volume)?.path.clone())
        });
        roots
            .chain(host_paths)
            .find(|path| self.mount_problem(node, path).is_some())
    }

    /// Describes a mount that a placed lease has, and that one of its nodes cannot use now.
    #[must_use]
    pub fn mount_problem_of(&self, lease: &Lease) -> Option<String> {
        let (tenant, fields) = (&lease.requested.tenant, self.lease_fields(lease.id()));
        lease.nodes().filter(|_| lease.holds_gpus()).find_map(|node| {
            let why = self.describe_unfit(node, &Unfit::Volume(self.failing_mount(node, tenant, fields)?));
            Some(format!("node {} {why}", self.nodes.get(&node)?.spec.label))
        })
    }
}
