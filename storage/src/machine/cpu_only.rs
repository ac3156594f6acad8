//! Limits, pricing and node capacity for CPU-only leases.
//!
//! CPU-only leases share a small pool on each GPU node. GPU leases and reservations are placed as if that pool were
//! unused, so CPU-only leases never delay them. The pool shrinks when they reserve more than their GPUs' share of the
//! rest of the node.

use holdfast_proto::billing::cpu::LEASES_DEFAULT;
use holdfast_proto::condition::{self, Condition};
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::label::has_all;
use holdfast_proto::lease::{Plan, ResourceRequest};
use holdfast_proto::limits::DEVICE_MILLI;
use holdfast_proto::node::NodeRole;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::reservation::Window;
use holdfast_proto::version::RELEASE_0_4;

use super::state::{Node, State};
use super::view::FreeResources;

/// The pool is `1 / POOL_PARTS` of a node. That much memory fits into the node's default system reserve.
const POOL_PARTS: u32 = 8;
/// Minimum pool in millicores and MiB: two leases of the default size. It is capped at half of a small node.
const POOL_MIN: (u32, u32) = (2_000, 4_096);
/// Minimum CPU (millicores) and memory (MiB) for a container to start. A limit of zero would mean unlimited.
const REQUEST_MIN: (u32, u32) = (100, 64);

fn out_of_range(field: &str, given: &str, allowed: &str) -> Rejection {
    Rejection::OutOfRange {
        field: field.to_owned(),
        given: given.to_owned(),
        allowed: allowed.to_owned(),
    }
}

fn size(cpu_milli: u32, memory_mib: u32) -> String {
    format!("{cpu_milli}m CPU and {memory_mib} MiB")
}

/// Returns the name of the first GPU-only option that a request sets.
fn gpu_option(
    level: u32,
    request: &ResourceRequest,
    conditions: &[Condition],
    fields: &Fields,
) -> Option<&'static str> {
    let prefers_models = condition::preferred(conditions).is_some_and(|prefer| !prefer.models.is_empty());
    let options = [
        (request.devices_max > 0, "a maximum GPU count"),
        (!request.models.is_empty() || prefers_models, "a GPU model"),
        (condition::milli(conditions) != DEVICE_MILLI, "a GPU fraction"),
        (condition::only(conditions).is_some(), "a constraint on GPUs"),
        (condition::claimed(conditions).is_some(), "a reservation"),
        (fields.nodes.is_some() && level < RELEASE_0_4, "a node count"),
        (fields.nodes.is_some() && fields.within.is_some(), "a network level"),
        (fields.rdma == Some(true), "RDMA"),
        (fields.stall_ms.is_some(), "a stall timeout"),
    ];
    options.into_iter().find_map(|(is_set, name)| is_set.then_some(name))
}

impl FreeResources {
    /// Whether these resources are enough for one rank of a CPU-only request.
    #[doc(hidden)]
    #[must_use]
    pub fn holds(self, (cpu_milli, memory_mib): (u32, u32)) -> bool {
        self.cpu_milli >= cpu_milli && self.memory_mib >= memory_mib
    }
}

impl State {
    /// Returns the hourly price of a request without GPUs, before the tenant's discount; `None` if the tariff has none.
    #[doc(hidden)]
    #[must_use]
    pub fn cpu_price(&self, tariff: u32, request: &ResourceRequest) -> Option<u64> {
        let (cpu_milli, memory_mib) = (request.cpu_milli_per_device, request.memory_mib_per_device);
        let terms = self.policy(tariff).cpu;
        terms.rate(self.currency(tariff), cpu_milli, memory_mib)
    }

    /// Returns an idle node's total capacity for CPU-only leases; `None` if it runs none for this tenant.
    fn cpu_pool(&self, node: &Node, tenant: &TenantId) -> Option<FreeResources> {
        let (id, capacity) = (node.spec.node, FreeResources::capacity_of(node));
        let mut unenforced = self.host_of(id).into_iter().flat_map(|host| &host.unenforced_limits);
        // Operators run control-plane nodes without GPUs to keep untrusted tenants away from the cluster's keys.
        let needs_trust =
            (node.devices.is_empty() && self.may_vote(id)) || unenforced.any(|name| name == "cpu" || name == "memory");
        if node.spec.role == NodeRole::Witness || (needs_trust && self.sandbox_uid(tenant).is_some()) {
            return None;
        }
        if node.devices.is_empty() && !self.cluster.voters.contains(&id) {
            return Some(capacity);
        }
        let part = |all: u32, least: u32| (all / POOL_PARTS).max(least.min(all / 2));
        Some(FreeResources {
            cpu_milli: part(capacity.cpu_milli, POOL_MIN.0),
            memory_mib: part(capacity.memory_mib, POOL_MIN.1),
        })
    }

    /// Returns how much of a pool one tenant may hold: if sandboxed, half of it, or one lease of the default size.
    fn cpu_allowance(&self, pool: FreeResources, tenant: &TenantId) -> FreeResources {
        let half = FreeResources {
            cpu_milli: pool.cpu_milli.max(POOL_MIN.0) / 2,
            memory_mib: pool.memory_mib.max(POOL_MIN.1) / 2,
        };
        self.sandbox_uid(tenant).map_or(pool, |_| pool.min(half))
    }

    /// Returns the most that a tenant's CPU-only leases may hold of an idle node.
    #[doc(hidden)]
    #[must_use]
    pub fn cpu_capacity(&self, node: &Node, tenant: &TenantId) -> Option<FreeResources> {
        Some(self.cpu_allowance(self.cpu_pool(node, tenant)?, tenant))
    }

    /// Whether a request may write a volume while over the storage quota, in order to delete files. CPU-only requests
    /// may; so may any request if the tenant cannot get a CPU-only lease.
    pub(super) fn may_clean_up(&self, tenant: &TenantId, request: &ResourceRequest) -> bool {
        let has_room = |pool: FreeResources| pool.cpu_milli >= REQUEST_MIN.0 && pool.memory_mib >= REQUEST_MIN.1;
        let mut pools = self.present_nodes().filter_map(|node| self.cpu_pool(node, tenant));
        request.is_cpu_only()
            || self.current_policy().cpu.leases_max == Some(0)
            || self.cpu_price(self.cluster.tariff, request).is_none()
            || !pools.any(has_room)
    }

    /// Returns a node's capacity for a tenant's CPU-only lease during a window. Its own allocation counts as free.
    #[doc(hidden)]
    #[must_use]
    pub fn cpu_left(&self, node: &Node, tenant: &TenantId, lease: LeaseId, window: Window) -> FreeResources {
        let Some(pool) = self.cpu_pool(node, tenant) else {
            let (cpu_milli, memory_mib) = (0, 0);
            return FreeResources { cpu_milli, memory_mib };
        };
        let (id, capacity, mut left) = (node.spec.node, FreeResources::capacity_of(node), pool);
        // A lease inside a reservation is counted as part of that reservation.
        let others = self.leases_on(id).into_iter();
        let others = others.filter(|other| *other != lease && self.claim_of(*other).is_none());
        let leased = others.filter_map(|other| {
            let members = self.leases.get(&other)?.placements().filter_map(|one| one.member(id));
            let held = members.filter(|one| !one.released).map(|one| &one.allocation);
            Some((held.max_by_key(|part| part.devices.len())?, self.milli_of(other)))
        });
        let reserved = self.reserved_on(id, window);
        let reserved = reserved.filter_map(|one| Some((one.on(id)?, DEVICE_MILLI)));
        let all_milli = node.devices.len().max(1) as u64 * u64::from(DEVICE_MILLI);
        for (part, milli) in leased.chain(reserved) {
            let excess = |held: u32, for_gpus: u32| {
                let share = u64::from(for_gpus) * part.devices.len() as u64 * u64::from(milli) / all_milli;
                held.saturating_sub(u32::try_from(share).unwrap_or(u32::MAX))
            };
            left.subtract((
                excess(part.cpu_milli, capacity.cpu_milli - pool.cpu_milli),
                excess(part.memory_mib, capacity.memory_mib - pool.memory_mib),
            ));
        }
        let mut allowed = self.cpu_allowance(pool, tenant);
        for other in self.leases_on(id).iter().filter_map(|other| self.leases.get(other)) {
            let request = &other.requested.request;
            if request.is_cpu_only() && other.requested.tenant == *tenant && other.id() != lease {
                allowed.subtract(request.on_each(self.lease_fields(other.id()).nodes));
            }
        }
        left.min(allowed)
    }

    /// Checks a new request without GPUs, and returns its hourly price before the tenant's discount.
    ///
    /// # Errors
    /// When it sets an option of GPU leases, the tariff does not offer it, or no idle node could hold it.
    #[doc(hidden)]
    pub fn check_cpu_only(
        &self,
        tenant: &TenantId,
        (request, conditions): (&ResourceRequest, &[Condition]),
        plan: Plan,
        fields: &Fields,
    ) -> Result<u64, Rejection> {
        if let Some(option) = gpu_option(self.cluster.level, request, conditions, fields) {
            return Err(out_of_range(option, "set", "absent for a lease without GPUs"));
        }
        if plan != Plan::OnDemand {
            let given = if plan == Plan::Spot { "spot" } else { "reserved" };
            return Err(out_of_range("plan", given, "on-demand for a lease without GPUs"));
        }
        let needs_gpus = |why: &str| out_of_range("the GPU count", "0", &format!("at least 1, because {why}"));
        if self.current_policy().cpu.leases_max == Some(0) {
            return Err(needs_gpus("the tariff allows no leases without GPUs"));
        }
        let price = self.cpu_price(self.cluster.tariff, request);
        let price = price.ok_or_else(|| needs_gpus("the tariff has no [cpu] prices"))?;
        let (nodes, each @ (cpu_milli, memory_mib)) = (fields.nodes.unwrap_or(1), request.on_each(fields.nodes));
        let totals = (request.cpu_milli_per_device, request.memory_mib_per_device);
        if (cpu_milli * nodes, memory_mib * nodes) != totals || (request.single_node && nodes > 1) {
            let allowed = "one that divides the CPU and the memory evenly, without single_node";
            return Err(out_of_range("the node count", &nodes.to_string(), allowed));
        }
        let wrong_size =
            |allowed: String| out_of_range("the size without GPUs", &size(cpu_milli, memory_mib), &allowed);
        if cpu_milli < REQUEST_MIN.0 || memory_mib < REQUEST_MIN.1 {
            return Err(wrong_size(format!("at least {}", size(REQUEST_MIN.0, REQUEST_MIN.1))));
        }
        let pools = self
            .present_nodes()
            .filter(|node| request.zones.is_empty() || request.zones.contains(&node.spec.zone))
            .filter(|node| has_all(self.labels_of(node.spec.node), condition::labels(conditions)))
            .filter_map(|node| self.cpu_capacity(node, tenant));
        let pools = Vec::from_iter(pools);
        let fitting = pools.iter().filter(|pool| pool.holds(each)).count();
        match pools.into_iter().max_by_key(|pool| (pool.memory_mib, pool.cpu_milli)) {
            _ if fitting >= nodes as usize => Ok(price),
            _ if fitting > 0 => Err(out_of_range(
                "the node count",
                &nodes.to_string(),
                &format!(
                    "at most {fitting}, the matching nodes that can spare {}",
                    size(cpu_milli, memory_mib)
                ),
            )),
            Some(pool) => Err(wrong_size(format!(
                "at most {}, which the largest matching node can spare",
                size(pool.cpu_milli, pool.memory_mib)
            ))),
            None => Err(out_of_range(
                "the number of matching nodes that run leases without GPUs",
                "0",
                "at least 1; check the zones and labels with `holdfast nodes`",
            )),
        }
    }

    /// Checks that a tenant may hold one more lease without GPUs.
    pub(super) fn check_cpu_quota(&self, tenant: &TenantId, is_gated: bool) -> Result<(), Rejection> {
        // A quota of zero is how an operator keeps a tenant off the nodes.
        if self
            .tenants
            .get(tenant)
            .is_some_and(|tenant_state| tenant_state.quota.devices_max == 0)
        {
            let allowed = "at least 1, also for a lease without GPUs; ask an operator";
            return Err(out_of_range("the tenant's GPU quota", "0", allowed));
        }
        let leases_max = self.current_policy().cpu.leases_max.unwrap_or(LEASES_DEFAULT);
        let held = self
            .live_leases()
            .filter(|lease| lease.requested.request.is_cpu_only() && lease.requested.tenant == *tenant)
            .filter(|lease| !is_gated && self.gate(lease).is_none())
            .count();
        if held < leases_max as usize {
            return Ok(());
        }
        Err(out_of_range(
            "the number of leases without GPUs",
            &(held + 1).to_string(),
            &format!("at most {leases_max} per tenant; release one, or stop a workspace"),
        ))
    }
}
