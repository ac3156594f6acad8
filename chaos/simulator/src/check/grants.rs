//! Checks gang scheduling and quotas: a lease is placed all-or-nothing in one log entry, and no tenant exceeds its
//! quota.
//!
//! Quota usage is recomputed from events. A queued lease counts its minimum request, and a placed lease its allocated
//! devices. Lowering a quota revokes nothing.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::gate::GateChange;
use holdfast_proto::id::{LeaseId, NodeId, TenantId};
use holdfast_proto::lease::ResourceRequest;
use holdfast_proto::placement::Allocation;

use super::{Checker, Observation};

#[derive(Debug)]
struct LeaseDemand {
    tenant: TenantId,
    request: ResourceRequest,
    /// Devices that count against the quota.
    devices: u64,
    /// The exact number of nodes, if one was requested.
    nodes: Option<u32>,
    /// The CPU that a placed CPU-only lease holds on each node.
    cpu_only: BTreeMap<NodeId, u32>,
}

/// The `grants` checker.
#[derive(Debug, Default)]
pub struct Grants {
    quotas: BTreeMap<TenantId, u64>,
    leases: BTreeMap<LeaseId, LeaseDemand>,
    /// Each node's CPU capacity.
    cpu_milli: BTreeMap<NodeId, u32>,
    /// Leases that count against the quota only once admitted.
    gated: BTreeSet<LeaseId>,
}

impl Grants {
    /// Returns the quota that the tenant's other leases leave for `except`.
    fn remaining_quota(&self, tenant: &TenantId, except: LeaseId) -> u64 {
        let others = self
            .leases
            .iter()
            .filter(|(lease, demand)| **lease != except && demand.tenant == *tenant);
        let held: u64 = others.map(|(_, demand)| demand.devices).sum();
        self.quotas.get(tenant).copied().unwrap_or(0).saturating_sub(held)
    }

    fn requested(&mut self, lease: LeaseId, tenant: &TenantId, request: &ResourceRequest) -> Result<(), String> {
        let demand = LeaseDemand {
            tenant: tenant.clone(),
            request: request.clone(),
            devices: 0,
            nodes: None,
            cpu_only: BTreeMap::new(),
        };
        self.leases.insert(lease, demand);
        match self.gated.remove(&lease) {
            true => Ok(()),
            false => self.admitted(lease),
        }
    }

    fn admitted(&mut self, lease: LeaseId) -> Result<(), String> {
        let demand = self.leases.get_mut(&lease).ok_or("an ended lease is admitted")?;
        demand.devices = demand.request.devices_min.into();
        let (tenant, devices) = (demand.tenant.clone(), demand.devices);
        let remaining = self.remaining_quota(&tenant, lease);
        match devices > remaining {
            true => Err(format!(
                "{lease} of {tenant} requests {devices} devices, but the remaining quota is {remaining}"
            )),
            false => Ok(()),
        }
    }

    fn placed(&mut self, lease: LeaseId, allocations: &[Allocation]) -> Result<(), String> {
        let Some(demand) = self.leases.get(&lease) else {
            return Ok(());
        };
        if demand.request.devices_max == 0 {
            return self.placed_without_gpus(lease, allocations);
        }
        let remaining = self.remaining_quota(&demand.tenant, lease);
        let request = &demand.request;
        let devices: u64 = allocations
            .iter()
            .map(|allocation| allocation.devices.len() as u64)
            .sum();
        let is_in_range = (u64::from(request.devices_min)..=u64::from(request.devices_max)).contains(&devices);
        let meets_single_node = !request.single_node || allocations.len() == 1;
        let is_even_split = |nodes: u32| {
            allocations
                .iter()
                .all(|member| member.devices.len() as u64 * u64::from(nodes) == devices)
        };
        if !is_in_range || !meets_single_node || !demand.nodes.is_none_or(is_even_split) {
            return Err(format!(
                "{lease} requested {} to {} devices, but got {devices} on {} nodes",
                request.devices_min,
                request.devices_max,
                allocations.len()
            ));
        }
        let exceeds_quota = devices > demand.devices && devices > remaining;
        if let Some(demand) = self.leases.get_mut(&lease) {
            demand.devices = devices;
        }
        match exceeds_quota {
            true => Err(format!(
                "{lease} got {devices} devices, but its tenant's remaining quota is {remaining}"
            )),
            false => Ok(()),
        }
    }

    /// A CPU-only lease gets exactly its request, in equal parts on its nodes. Together, such leases may use 1/8 of a node's CPU.
    fn placed_without_gpus(&mut self, lease: LeaseId, allocations: &[Allocation]) -> Result<(), String> {
        let count = allocations.len() as u32;
        let Some(demand) = self
            .leases
            .get_mut(&lease)
            .filter(|demand| demand.nodes.unwrap_or(1) == count)
        else {
            return Err(format!("CPU-only {lease} was placed on {count} nodes"));
        };
        let size = (
            demand.request.cpu_milli_per_device,
            demand.request.memory_mib_per_device,
        );
        demand
            .cpu_only
            .extend(allocations.iter().map(|part| (part.node, part.cpu_milli)));
        for allocation in allocations {
            if !allocation.devices.is_empty() || (allocation.cpu_milli * count, allocation.memory_mib * count) != size {
                return Err(format!("CPU-only {lease} requested {size:?}, but got {allocation:?}"));
            }
            let held: u32 = self
                .leases
                .values()
                .filter_map(|demand| demand.cpu_only.get(&allocation.node))
                .sum();
            if let Some(capacity) = self
                .cpu_milli
                .get(&allocation.node)
                .filter(|capacity| held > **capacity / 8)
            {
                return Err(format!(
                    "with {lease}, leases without GPUs hold {held} of {capacity} millicores"
                ));
            }
        }
        Ok(())
    }

    fn replay(&mut self, record: &EventRecord) -> Result<(), String> {
        match &record.event {
            Event::TenantSet { tenant, quota } => {
                self.quotas.insert(tenant.clone(), quota.devices_max.into());
            }
            Event::LeaseRequested(requested) => {
                return self.requested(requested.lease, &requested.tenant, &requested.request);
            }
            Event::PlacementCommitted { lease, allocations, .. } => return self.placed(*lease, allocations),
            Event::InventoryReported { node, inventory } => drop(self.cpu_milli.insert(*node, inventory.cpu_milli)),
            Event::AllocationEnded { lease, node, .. } => {
                if let Some(demand) = self.leases.get_mut(lease) {
                    demand.cpu_only.remove(node);
                }
            }
            Event::FieldsSet(set) if let Some((lease, GateChange::Admitted)) = set.lease().zip(set.fields.gate) => {
                return self.admitted(lease);
            }
            Event::FieldsSet(set) => {
                if let Some(demand) = set.lease().and_then(|lease| self.leases.get_mut(&lease)) {
                    demand.nodes = set.fields.nodes.or(demand.nodes);
                }
            }
            Event::LeaseEnded { lease, .. } => drop(self.leases.remove(lease)),
            _ => {}
        }
        Ok(())
    }
}

impl Checker for Grants {
    fn name(&self) -> &'static str {
        "grants"
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        match observation {
            Observation::Decided { events, .. } => {
                // Look ahead: `FieldsSet` follows `LeaseRequested` within the entry.
                self.gated
                    .extend(events.iter().filter_map(|record| match &record.event {
                        Event::FieldsSet(set) if set.fields.is_gated() => set.lease(),
                        _ => None,
                    }));
                events.iter().try_for_each(|record| self.replay(record))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::id::NodeId;

    use super::*;
    use crate::workload::{client, setup};

    const LEASE: LeaseId = LeaseId { cell: 0, index: 4 };

    fn allocation(node: u64, devices: u8) -> Allocation {
        Allocation {
            node: NodeId(node),
            rank: 0,
            devices: (0..devices).map(|number| setup::device(NodeId(node), number)).collect(),
            cpu_milli: 0,
            memory_mib: 0,
        }
    }

    /// Returns a checker with a quota of ten devices and a request for three.
    fn grants() -> Grants {
        let mut grants = Grants::default();
        let tenant = setup::name(setup::TENANT);
        grants.quotas.insert(tenant.clone(), 10);
        let request = client::lease(3, 1, 0, false).request;
        assert_eq!(grants.requested(LEASE, &tenant, &request), Ok(()));
        grants
    }

    #[test]
    fn partial_or_oversized_placement_is_caught() {
        assert_eq!(grants().placed(LEASE, &[allocation(1, 2), allocation(2, 1)]), Ok(()));
        for wrong in [
            vec![allocation(1, 2)],
            vec![allocation(1, 2), allocation(2, 2)],
            Vec::new(),
        ] {
            assert!(grants().placed(LEASE, &wrong).is_err());
        }
        let mut single = grants();
        single.leases.get_mut(&LEASE).unwrap().request.single_node = true;
        assert!(single.placed(LEASE, &[allocation(1, 2), allocation(2, 1)]).is_err());
    }

    #[test]
    fn quota_limits_new_requests_but_not_admitted_ones() {
        let mut grants = grants();
        let tenant = setup::name(setup::TENANT);
        let request = |devices| client::lease(devices, 1, 0, false).request;
        let other = |index| LeaseId::from_index(index);
        assert_eq!(grants.requested(other(5), &tenant, &request(7)), Ok(()));
        assert!(grants.requested(other(6), &tenant, &request(1)).is_err());
        grants.quotas.insert(tenant, 1);
        assert_eq!(grants.placed(LEASE, &[allocation(1, 3)]), Ok(()));
    }
}
