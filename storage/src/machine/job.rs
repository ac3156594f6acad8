//! Queries over sandboxes, secrets and the image catalog, and which nodes can run a lease.

use std::fmt;

use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{LeaseId, Name, NodeId, TenantId};
use holdfast_proto::image::{Variant, Version, parse_version};
use holdfast_proto::job::Job;
use holdfast_proto::lease::ResourceRequest;
use holdfast_proto::link::Template;
use holdfast_proto::setting::Sealed;
use holdfast_proto::volume::VolumeName;

use super::State;
use super::state::Lease;

/// A lease's requirements for each of its nodes, other than devices.
#[derive(Debug, Clone, Copy)]
pub struct HostNeeds<'a> {
    /// The lease's tenant.
    pub tenant: &'a TenantId,
    /// Its devices.
    pub request: &'a ResourceRequest,
    /// Its image and volumes.
    pub job: Option<&'a Job>,
    /// Its other options.
    pub fields: &'a Fields,
}

/// Why a node cannot run a lease. The text continues "the node …".
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unfit {
    /// It has not reported whether it can run containers.
    Unknown,
    /// It cannot sandbox, and why.
    Sandbox(String),
    /// It cannot run images, and why.
    Images(String),
    /// The image does not exist for this CPU architecture.
    Architecture(String),
    /// The image does not support its GPUs or driver.
    Variant,
    /// This path is not on its allow-list for the tenant, or its file system is unavailable.
    Volume(String),
    /// Its driver does not support this CUDA version, which the image requires.
    Driver(u16),
    /// It cannot isolate the network of a sandboxed gang, and why.
    Network(String),
    /// It has this many devices, and the lease needs whole nodes of another size.
    Size(u32),
    /// It lacks the image, whose registry was unreachable when the lease was requested.
    Uncached,
    /// Its RDMA adapters cannot enter a container, and why.
    Rdma(String),
    /// It has no InfiniBand, which a sandbox needs for RDMA on part of a node.
    NoInfiniband,
    /// Another node has changes to this volume that no snapshot has.
    Unsaved(VolumeName),
}

impl fmt::Display for Unfit {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown => write!(out, "has not reported that it can sandbox workloads"),
            Self::Sandbox(why) => write!(out, "cannot sandbox workloads: {why}"),
            Self::Images(why) => write!(out, "cannot run images: {why}"),
            Self::Architecture(own) => write!(out, "is {own}, which the image does not support"),
            Self::Variant => write!(out, "has a GPU or driver that the image does not support"),
            Self::Volume(path) => write!(out, "does not share {path} with this tenant in this mode"),
            Self::Driver(cuda) => write!(
                out,
                "has a driver without CUDA {}, which the image requires",
                Version(*cuda)
            ),
            Self::Network(why) => write!(out, "cannot isolate a multi-node sandbox: {why}"),
            Self::Size(devices) => write!(out, "has {devices} GPUs, and RDMA in a sandbox takes whole nodes"),
            Self::Rdma(why) => write!(out, "cannot use RDMA in a container: {why}"),
            Self::NoInfiniband => write!(
                out,
                "has no InfiniBand, which a sandbox needs for RDMA on part of a node"
            ),
            Self::Unsaved(volume) => write!(out, "lacks the unsaved changes of {volume}"),
            Self::Uncached => write!(out, "lacks the image, whose registry is unreachable"),
        }
    }
}

impl State {
    /// Returns the uid of a tenant's sandboxes, or `None` if the tenant is trusted.
    #[must_use]
    pub fn sandbox_uid(&self, tenant: &TenantId) -> Option<u32> {
        let fields = self.tenant_fields(tenant);
        fields.uid.filter(|_| fields.sandboxed == Some(true))
    }

    /// Returns a lease's code, image, secrets and data.
    #[must_use]
    pub fn job_of(&self, lease: LeaseId) -> Option<&Job> {
        self.lease_fields(lease).job.as_deref()
    }

    /// Returns one of a tenant's secrets.
    #[must_use]
    pub fn secret(&self, tenant: &TenantId, name: &str) -> Option<&Sealed> {
        self.fields_of(&Entity::Secret(tenant.clone(), name.to_owned()))
            .secret
            .as_deref()
    }

    /// Returns a tenant's secrets in name order.
    #[must_use]
    pub fn secrets_of(&self, tenant: &TenantId) -> Vec<(&str, &Sealed)> {
        let first = Entity::Secret(tenant.clone(), String::new());
        let own = self
            .fields
            .iter_from(&first)
            .map_while(|(entity, fields)| match entity {
                Entity::Secret(owner, name) if owner == tenant => Some((name.as_str(), fields.secret.as_deref()?)),
                _ => None,
            });
        own.collect()
    }

    /// Returns the catalog entries that operators have set.
    pub fn images(&self) -> impl Iterator<Item = (&Name, &[Variant])> {
        self.fields.iter().filter_map(|(entity, fields)| match entity {
            Entity::Image(name) => Some((name, fields.variants.as_deref()?)),
            _ => None,
        })
    }

    /// Returns the templates that operators have added.
    pub fn templates(&self) -> impl Iterator<Item = (&Name, &Template)> {
        self.fields.iter().filter_map(|(entity, fields)| match entity {
            Entity::Template(name) => Some((name, fields.template.as_deref()?)),
            _ => None,
        })
    }

    /// Returns what a lease needs of its nodes.
    #[must_use]
    pub fn needs_of<'a>(&'a self, lease: &'a Lease) -> HostNeeds<'a> {
        HostNeeds {
            tenant: &lease.requested.tenant,
            request: &lease.requested.request,
            job: self.job_of(lease.id()),
            fields: self.lease_fields(lease.id()),
        }
    }

    /// Whether a lease runs in a container.
    #[must_use]
    pub fn is_contained(&self, needs: HostNeeds<'_>) -> bool {
        self.sandbox_uid(needs.tenant).is_some()
            || needs.fields.mounts.iter().flatten().any(|mount| !mount.is_root())
            || needs
                .job
                .is_some_and(|job| job.image.is_some() || !job.volumes.is_empty())
    }

    /// Whether a sandboxed lease that need not span nodes stays on one, because no node can give it a private network.
    #[must_use]
    pub fn keeps_to_one_node(&self, needs: HostNeeds<'_>) -> bool {
        let lacks_network = |node: NodeId| self.host_of(node).is_some_and(|host| host.network_problem.is_some());
        let mut with_devices = self.present_nodes().filter(|node| !node.devices.is_empty()).peekable();
        self.sandbox_uid(needs.tenant).is_some()
            && needs.fields.rdma != Some(true)
            && needs.fields.nodes.is_none()
            && with_devices.peek().is_some()
            && with_devices.all(|node| lacks_network(node.spec.node))
    }

    fn unfit_for_rdma_sandbox(&self, node: NodeId, needs: HostNeeds<'_>) -> Option<Unfit> {
        let size = self.device_count(node);
        match (needs.fields.whole_nodes?, needs.fields.nodes) {
            (true, nodes) => (size.saturating_mul(nodes?) != needs.request.devices_min).then_some(Unfit::Size(size)),
            (false, _) => (!self.has_infiniband(node)).then_some(Unfit::NoInfiniband),
        }
    }

    /// Whether a lease's request names other nodes, or excludes this one.
    #[doc(hidden)]
    #[must_use]
    pub fn is_ruled_out(&self, node: NodeId, fields: &Fields) -> bool {
        let found = fields.slurm.as_ref().zip(self.nodes.get(&node));
        found.is_some_and(|(job, node)| !job.accepts(&node.spec.label))
    }

    /// Returns why a node cannot run a lease, if it cannot.
    #[must_use]
    pub fn unfit(&self, node: NodeId, needs: HostNeeds<'_>) -> Option<Unfit> {
        if let Some(volume) = self.unsaved_elsewhere(node, needs.tenant, needs.fields) {
            return Some(Unfit::Unsaved(volume.clone()));
        }
        self.unfit_for_container(node, needs)
            .or_else(|| self.failing_mount(node, needs.tenant, needs.fields).map(Unfit::Volume))
    }

    fn unfit_for_container(&self, node: NodeId, needs: HostNeeds<'_>) -> Option<Unfit> {
        if !self.is_contained(needs) {
            return None;
        }
        let Some((host, containers)) = self
            .host_of(node)
            .and_then(|host| Some((host, host.containers.as_ref()?)))
        else {
            return Some(Unfit::Unknown);
        };
        let image = needs.job.and_then(|job| job.image.as_ref());
        if let Some(why) = &containers.sandbox_problem
            && (image.is_none() || self.sandbox_uid(needs.tenant).is_some())
        {
            return Some(Unfit::Sandbox(why.clone()));
        }
        let (request, fields) = (needs.request, needs.fields);
        let may_span = fields.may_span(request);
        if let Some(why) = &host.network_problem
            && (may_span || fields.rdma == Some(true))
            && self.sandbox_uid(needs.tenant).is_some()
            && !(request.devices_min <= self.device_count(node) && self.keeps_to_one_node(needs))
        {
            return Some(Unfit::Network(why.clone()));
        }
        if let (Some(why), Some(true)) = (&host.rdma_problem, fields.rdma) {
            return Some(Unfit::Rdma(why.clone()));
        }
        if let Some(unfit) = self.unfit_for_rdma_sandbox(node, needs) {
            return Some(unfit);
        }
        let mut volumes = needs.job.into_iter().flat_map(|job| &job.volumes);
        if let Some(volume) = volumes.find(|volume| containers.shares(needs.tenant, volume).is_none()) {
            return Some(Unfit::Volume(volume.source.clone()));
        }
        let image = image?;
        if let Some(why) = &containers.image_problem {
            return Some(Unfit::Images(why.clone()));
        }
        if !image.architectures.is_empty() && !image.architectures.contains(&containers.architecture) {
            return Some(Unfit::Architecture(containers.architecture.clone()));
        }
        if fields
            .image_nodes
            .as_ref()
            .is_some_and(|nodes| !nodes.is_empty() && !nodes.contains(&node))
        {
            return Some(Unfit::Uncached);
        }
        if request.is_cpu_only() {
            return None;
        }
        let supported = host.cuda_version.as_deref().and_then(parse_version);
        if let Some(required) = fields
            .cuda_min
            .filter(|required| supported.is_some_and(|own| own < *required))
        {
            return Some(Unfit::Driver(required));
        }
        let (variant, models) = (image.variant.as_ref()?, &request.models);
        let devices = self
            .nodes
            .get(&node)?
            .inventory
            .iter()
            .flat_map(|inventory| &inventory.devices);
        let mut accepted = devices.filter(|device| models.is_empty() || models.contains(&device.model));
        let fits = variant.fits_driver(host.cuda_version.as_deref())
            && accepted.all(|device| variant.fits_gpu(device.compute_capability));
        (!fits).then_some(Unfit::Variant)
    }

    /// Returns the nodes that cannot run a lease, in ID order.
    #[must_use]
    pub fn unfit_nodes(&self, needs: HostNeeds<'_>) -> Vec<(NodeId, Unfit)> {
        if !self.is_contained(needs) && needs.fields.mounts.is_none() {
            return Vec::new();
        }
        let nodes = self.present_nodes().map(|node| node.spec.node);
        nodes
            .filter_map(|node| Some((node, self.unfit(node, needs)?)))
            .collect()
    }
}
