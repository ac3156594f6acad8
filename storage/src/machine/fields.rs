//! Queries over the optional fields of leases and nodes.

use std::collections::BTreeMap;

use holdfast_proto::condition::{Condition, share_of};
use holdfast_proto::device::Device;
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::host::{Fabric, GpuDetails, HostReport};
use holdfast_proto::id::{DeviceId, LeaseId, NodeId, TenantId, TokenId};
use holdfast_proto::lease::ResourceRequest;
use holdfast_proto::placement::{Allocation, master_port};
use holdfast_proto::rejection::Rejection;

use super::State;

impl State {
    /// Returns an entity's optional fields.
    #[must_use]
    pub fn fields_of(&self, entity: &Entity) -> &Fields {
        self.fields.get(entity).map_or(Fields::NONE, |fields| fields)
    }

    /// Returns a lease's optional fields.
    #[must_use]
    pub fn lease_fields(&self, lease: LeaseId) -> &Fields {
        self.fields_of(&Entity::Lease(lease))
    }

    /// Returns a tenant's optional fields.
    #[must_use]
    pub fn tenant_fields(&self, tenant: &TenantId) -> &Fields {
        self.fields_of(&Entity::Tenant(tenant.clone()))
    }

    pub(super) fn has_entity(&self, entity: &Entity) -> bool {
        match entity {
            Entity::Lease(lease) => self.leases.contains_key(lease),
            Entity::Node(node) => self.nodes.contains_key(node),
            Entity::Checkpoints(lease) => {
                self.leases.contains_key(lease) || self.fields.contains_key(entity) || self.is_revision(*lease)
            }
            Entity::Tenant(tenant) | Entity::Secret(tenant, _) => self.tenants.contains_key(tenant),
            Entity::Person(_) | Entity::Payment(_) | Entity::Mail(_) => true,
            Entity::Service(tenant, name) => self.services_of(tenant).any(|(service, _)| service.name == *name),
            Entity::SshKey(tenant, _) | Entity::Member(tenant, _) => self.tenants.contains_key(tenant),
            Entity::Volume(volume) => self.tenants.contains_key(&volume.tenant),
            Entity::Image(_) | Entity::Template(_) | Entity::Cluster => true,
            Entity::Token(token) => self.join_tokens.contains_key(token) || self.access_tokens.contains_key(token),
            Entity::Webhook(key) => self.webhooks.contains_key(key),
            Entity::Reservation(reservation) => self.reservations.contains_key(reservation),
            _ => false,
        }
    }

    /// Returns how many nodes a join token has admitted and may admit, if it was created with a number of uses.
    #[must_use]
    pub fn fleet_token(&self, token: TokenId) -> Option<(u32, u32)> {
        let fields = self.fields_of(&Entity::Token(token));
        fields.uses.map(|uses| (fields.used.unwrap_or(0), uses))
    }

    /// Returns what a node last reported about its host.
    #[must_use]
    pub fn host_of(&self, node: NodeId) -> Option<&HostReport> {
        self.fields_of(&Entity::Node(node)).host.as_deref()
    }

    /// Returns a node's RDMA fabric.
    #[must_use]
    pub fn fabric_of(&self, node: NodeId) -> Option<&Fabric> {
        self.host_of(node)?.fabric.as_ref()
    }

    /// Returns the nodes of each RDMA fabric, in ID order.
    #[must_use]
    pub fn fabrics(&self) -> Vec<Vec<NodeId>> {
        let mut fabrics: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
        for node in self.nodes.keys() {
            if let Some(fabric) = self.fabric_of(*node) {
                fabrics.entry(&fabric.name).or_default().push(*node);
            }
        }
        fabrics.into_values().collect()
    }

    /// Checks that a request would fit on one idle RDMA fabric.
    ///
    /// # Errors
    /// When every fabric is too small, or there is none.
    pub fn check_fabric(&self, request: &ResourceRequest, conditions: &[Condition]) -> Result<(), Rejection> {
        let sizes = self
            .fabrics()
            .into_iter()
            .map(|nodes| self.most_on(&nodes, request, conditions));
        match (request.devices_min, sizes.max().unwrap_or(0)) {
            (asked, most) if most < asked => Err(Rejection::FabricTooSmall { asked, most }),
            _ => Ok(()),
        }
    }

    /// Returns what the driver reports about a GPU; `None` for simulated and declared devices.
    #[must_use]
    pub fn gpu_details(&self, device: DeviceId) -> Option<&GpuDetails> {
        let host = self.host_of(self.devices.get(&device)?.node)?;
        host.gpus.iter().find(|gpu| gpu.id == device)
    }

    /// Returns the IMEX channel of a lease's current placement.
    #[doc(hidden)]
    #[must_use]
    pub fn imex_channel(&self, lease: LeaseId) -> Option<u32> {
        let fields = self.lease_fields(lease);
        fields.imex_channel.filter(|_| fields.uses_imex == Some(true))
    }

    /// Returns a lease's rendezvous port while its rank 0 is on `leader`.
    #[must_use]
    pub fn master_port(&self, lease: LeaseId, leader: NodeId) -> u16 {
        let assigned = self.lease_fields(lease).master_port;
        assigned.unwrap_or_else(|| master_port(lease, leader, 0))
    }

    /// Returns an allocation with the CPU and memory limits to enforce, which may exceed what the scheduler reserved.
    ///
    /// A lease that reserved none is limited to its GPUs' share of the node.
    #[must_use]
    pub fn with_limits(&self, lease: LeaseId, allocation: &Allocation) -> Allocation {
        let mut limits = allocation.clone();
        let Some(inventory) = self
            .nodes
            .get(&allocation.node)
            .and_then(|node| node.inventory.as_ref())
        else {
            return limits;
        };
        // Weighted by device memory, so that a MIG instance counts for less than a whole GPU beside it.
        let weight = |device: &Device| u64::from(device.memory_mib.max(1));
        let total_weight: u64 = inventory.devices.iter().map(weight).sum();
        let own = inventory
            .devices
            .iter()
            .filter(|device| allocation.devices.contains(&device.id));
        let own: u64 = own.map(weight).sum();
        let share = |total: u32| {
            let whole = u64::from(total).saturating_mul(own) / total_weight.max(1);
            // A limit of zero would be no limit, unless the node itself states no amount.
            u32::try_from(share_of(whole, self.milli_of(lease)))
                .unwrap_or(total)
                .max(total.min(1))
        };
        let fields = self.lease_fields(lease);
        if fields.cpu_share == Some(true) || limits.cpu_milli == 0 {
            limits.cpu_milli = limits.cpu_milli.max(share(inventory.cpu_milli));
        }
        if fields.memory_share == Some(true) || limits.memory_mib == 0 {
            limits.memory_mib = limits.memory_mib.max(share(inventory.memory_mib));
        }
        limits
    }

    /// Checks that an idle cluster could split a request evenly over exactly `nodes` nodes.
    ///
    /// # Errors
    /// When the device count does not divide, or too few nodes are large enough.
    pub fn check_node_count(
        &self,
        request: &ResourceRequest,
        conditions: &[Condition],
        nodes: u32,
    ) -> Result<(), Rejection> {
        let (devices_min, devices_max) = (request.devices_min, request.devices_max);
        let even = nodes > 0 && devices_min == devices_max && devices_min.is_multiple_of(nodes);
        if !even || (request.single_node && nodes > 1) {
            return Err(Rejection::NodesUneven {
                devices_min,
                devices_max,
                nodes,
            });
        }
        let per_node = devices_min / nodes;
        match self.nodes_that_fit(request, conditions, per_node) {
            most if most < nodes => Err(Rejection::NodesTooFew { nodes, per_node, most }),
            _ => Ok(()),
        }
    }
}
