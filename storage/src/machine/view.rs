//! Read-only queries over the state: free capacity, the queue, node assignments and lease costs.
//!
//! They are pure functions, kept in one place so that all components share the same definitions.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_proto::condition::{self, Condition, Only};
use holdfast_proto::device::ModelName;
use holdfast_proto::fields::Entity;
use holdfast_proto::frame;
use holdfast_proto::id::{Attempt, FencingToken, Incarnation, LeaseId, NodeId, ProjectId, TenantId};
use holdfast_proto::label::{Label, has_all};
use holdfast_proto::lease::{EndReason, LeaseStatus, Plan, ResourceRequest};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::silence::{self, SILENCE_MS_MIN};
use holdfast_proto::tariff::ChargeLine;
use holdfast_proto::time::{Span, Timestamp};

use super::meter;
use super::state::{Lease, Member, Node, Placement, Run, Shape, Slot, State};

/// A node's unallocated CPU and memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FreeResources {
    /// CPU, in thousandths of a core.
    pub cpu_milli: u32,
    /// Memory, in MiB.
    pub memory_mib: u32,
}

impl FreeResources {
    /// Returns the node's full capacity, which is zero until it has reported its inventory.
    #[doc(hidden)]
    #[must_use]
    pub fn capacity_of(node: &Node) -> Self {
        let inventory = node.inventory.as_ref();
        Self {
            cpu_milli: inventory.map_or(0, |inventory| inventory.cpu_milli),
            memory_mib: inventory.map_or(0, |inventory| inventory.memory_mib),
        }
    }

    pub(super) fn subtract(&mut self, (cpu_milli, memory_mib): (u32, u32)) {
        self.cpu_milli = self.cpu_milli.saturating_sub(cpu_milli);
        self.memory_mib = self.memory_mib.saturating_sub(memory_mib);
    }

    /// Component-wise minimum.
    pub(super) fn min(self, other: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.min(other.cpu_milli),
            memory_mib: self.memory_mib.min(other.memory_mib),
        }
    }
}

/// The action that a node must take for one of its allocations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DesiredAction {
    /// Prepare the next attempt and report when it is ready.
    Prepare {
        /// The placement's latest attempt, which the one to prepare will follow.
        follows: Attempt,
    },
    /// Neither prepare nor run anything: the rank is ready, or is waiting for other ranks.
    Wait,
    /// Start the attempt if this daemon incarnation prepared it. Any other incarnation reports it as not started.
    Start {
        /// The only daemon incarnation that may spawn the attempt.
        incarnation: Incarnation,
    },
    /// Keep the attempt running.
    Run,
    /// Stop the attempt and confirm that it has exited.
    Stop {
        /// Why the lease is ending; `None` if it is migrating or restarting.
        reason: Option<EndReason>,
    },
}

/// An unreleased allocation on a node, with the action to take.
#[derive(Debug, Clone)]
pub struct Assignment<'a> {
    /// The lease.
    pub lease: &'a Lease,
    /// The placement that the allocation belongs to.
    pub placement: &'a Placement,
    /// The node's rank in the placement.
    pub member: &'a Member,
    /// The desired action, which the node reconciles towards.
    pub want: DesiredAction,
}

impl Assignment<'_> {
    /// Returns the placement's fencing token.
    #[must_use]
    pub fn token(&self) -> FencingToken {
        self.placement.token
    }
}

/// A lease's charges so far.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bill {
    /// Charges for closed billing intervals, in order.
    pub lines: Vec<ChargeLine>,
    /// The charge for the open billing interval, if it were closed at the queried time.
    pub running: Option<ChargeLine>,
    /// Total of `lines` and `running`, in micro-units.
    pub total_micros: u64,
    /// Currency code.
    pub currency: String,
}

/// A lease that has expired, run out of money or missed its start deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DueLease {
    /// The lease.
    pub lease: LeaseId,
    /// Why it must end.
    pub reason: EndReason,
    /// The latest renewal. The command carries it so that a concurrent renewal is detected.
    pub renewal: u64,
}

impl State {
    /// Returns the leases with an unreleased allocation on a node, in id order.
    #[must_use]
    pub fn leases_on(&self, node: NodeId) -> Vec<LeaseId> {
        let first = LeaseId { cell: 0, index: 0 };
        let from = self.index.on_node.iter_from(&(node, first));
        from.map(|(key, ())| *key)
            .take_while(|key| key.0 == node)
            .map(|key| key.1)
            .collect()
    }

    /// Whether a gap in the log from `since` to `until` implies a quorum outage (a "silence"). A leader with a quorum
    /// writes entries regularly while anything is metered or a deletion notice is running.
    #[must_use]
    pub fn is_silence(&self, since: Timestamp, until: Timestamp) -> bool {
        // An idle cluster may write nothing. Compare the counts first to avoid scanning ended leases.
        let meters_leases = || {
            // `books.tabs` is per-lease billing state; `stopping` marks a grace period that may still be billed.
            self.leases.len() > self.ended.len()
                && (self.live_leases().any(|lease| lease.meter.runs())
                    || self.books.tabs.values().any(|tab| tab.stopping.is_some()))
        };
        // `level` is the cluster version, and `silence::LEVEL` the first one that detects outages.
        until.since(since) >= Span(SILENCE_MS_MIN)
            && self.cluster.level >= silence::LEVEL
            && (self.meters_reservations(since, until) || meters_leases() || self.awaits_deletion())
    }

    /// Whether a node has announced a daemon restart and is not back yet. `quiet_until` ends its restart grace
    /// period ("quiet time"), in which workloads run without node lease renewals. It is unrelated to a silence.
    pub(super) fn is_restarting(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.quiet_until.is_some())
    }

    /// Returns a restarting node whose workloads run until a deadline after `time`. If cluster time jumped past it, a new leader
    /// could start them twice.
    #[doc(hidden)]
    #[must_use]
    pub fn restarting_with_workloads(&self, time: Timestamp) -> Option<&Arc<Node>> {
        // `restart_grace_end` is the end of the restart grace period, including any extension (`extended_until`).
        // Every replica calls this after each state change, so avoid `restart_grace_end`'s two lookups per node.
        let is_any_extended = self
            .fields
            .iter_from(&Entity::Node(NodeId(0)))
            .take_while(|(entity, _)| matches!(entity, Entity::Node(_)))
            .any(|(_, fields)| fields.extended_until > Some(time));
        self.present_nodes()
            .filter(|node| is_any_extended || node.quiet_until > Some(time))
            .find(|node| {
                self.restart_grace_end(node.spec.node) > Some(time) && !self.leases_on(node.spec.node).is_empty()
            })
    }

    /// Returns a node's devices in order, including unhealthy and missing ones.
    pub fn devices_of(&self, node: NodeId) -> impl Iterator<Item = &Arc<Slot>> {
        let ids = self.nodes.get(&node).map_or(&[][..], |node| &node.devices);
        ids.iter().filter_map(|device| self.devices.get(device))
    }

    /// Returns a node's allocatable devices; none if the node is unschedulable.
    pub fn free_devices(&self, node: NodeId) -> impl Iterator<Item = &Arc<Slot>> {
        let schedulable = self.nodes.get(&node).is_some_and(|node| node.is_schedulable());
        self.devices_of(node)
            .filter(move |slot| schedulable && self.is_free(slot))
    }

    /// Returns a node's healthy, unallocated devices; none unless the node is ready. Unlike [`Self::free_devices`], it
    /// includes those of a cordoned node, which shows the progress of a drain.
    pub fn idle_devices(&self, node: NodeId) -> impl Iterator<Item = &Arc<Slot>> {
        let is_ready = self
            .nodes
            .get(&node)
            .is_some_and(|node| node.status == NodeStatus::Ready);
        self.devices_of(node).filter(move |slot| is_ready && self.is_free(slot))
    }

    /// Returns the nodes that have not been removed, in id order.
    pub fn present_nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes.values().filter(|node| node.status != NodeStatus::Removed)
    }

    /// Returns the highest cluster version that every node supports. It is 1 until all have reported their inventory,
    /// and at most `LEVEL_MAX`, the highest that this build supports.
    #[must_use]
    pub fn supported_version(&self) -> u32 {
        let supported = |node: &Arc<Node>| {
            node.inventory
                .as_ref()
                .map_or(1, |inventory| inventory.max_cluster_version())
        };
        self.present_nodes()
            .map(supported)
            .min()
            .unwrap_or(1)
            .min(super::LEVEL_MAX)
    }

    /// Whether every replica can read frames with their trailing zeros trimmed, so that they are stored and sent that
    /// way.
    #[must_use]
    pub fn trims_frames(&self) -> bool {
        self.cluster.level >= frame::TRIMMED_LEVEL
    }

    /// Looks up a node by id or label.
    #[must_use]
    pub fn node_named(&self, name: &str) -> Option<&Arc<Node>> {
        let by_id = name.parse().ok().and_then(|id: NodeId| self.nodes.get(&id));
        by_id.or_else(|| self.present_nodes().find(|node| node.spec.label.as_str() == name))
    }

    /// Returns a node's unallocated CPU and memory, counting the allocation of `except` as free.
    #[must_use]
    pub fn free_resources(&self, node: &Node, except: Option<LeaseId>) -> FreeResources {
        let mut left = FreeResources::capacity_of(node);
        for lease in self.leases_on(node.spec.node) {
            if let Some(lease) = self.leases.get(&lease).filter(|lease| except != Some(lease.id())) {
                left.subtract(lease.resources_on(node.spec.node));
            }
        }
        left
    }

    /// Returns the queued leases in queue order. Check [`Lease::is_placeable`] before placing one.
    pub fn waiting(&self) -> impl Iterator<Item = &Arc<Lease>> {
        self.index
            .waiting
            .keys()
            .filter_map(|(_, lease)| self.leases.get(lease))
    }

    /// Returns the leases that have not ended, in id order.
    pub fn live_leases(&self) -> impl Iterator<Item = &Arc<Lease>> {
        self.leases.values().filter(|lease| !lease.status.is_ended())
    }

    /// Returns all leases, optionally filtered by tenant and project.
    pub fn leases_of<'a>(
        &'a self,
        tenant: Option<&'a TenantId>,
        project: Option<&'a ProjectId>,
    ) -> impl Iterator<Item = &'a Arc<Lease>> {
        self.leases.values().filter(move |lease| {
            let requested = &lease.requested;
            tenant.is_none_or(|tenant| *tenant == requested.tenant)
                && project.is_none_or(|project| Some(project) == requested.project.as_ref())
        })
    }

    /// Returns one assignment for each unreleased allocation on a node.
    #[must_use]
    pub fn assignments(&self, node: NodeId) -> Vec<Assignment<'_>> {
        let leases = self
            .leases_on(node)
            .into_iter()
            .filter_map(|lease| self.leases.get(&lease));
        let mut all = Vec::new();
        for lease in leases {
            for placement in lease.placements() {
                if let Some(member) = placement.member(node).filter(|member| !member.released) {
                    let action = desired_action(lease, placement, member);
                    all.push(Assignment {
                        lease,
                        placement,
                        member,
                        want: action,
                    });
                }
            }
        }
        all
    }

    /// Returns the leases that have expired, run out of money or missed their start deadline at `now`.
    #[must_use]
    pub fn due(&self, now: Timestamp) -> Vec<DueLease> {
        let due = |lease: &Arc<Lease>, (at, reason): (Timestamp, EndReason)| {
            let is_paused = || reason == EndReason::Expired && self.outlasts_expiry(lease);
            (at <= now && !is_paused()).then_some(DueLease {
                lease: lease.id(),
                reason,
                renewal: lease.renewal,
            })
        };
        let expired = self
            .live_leases()
            .filter_map(|lease| due(lease, self.lease_due(lease)?));
        // Few leases have conditions, so scan those instead of all leases again.
        let waiting = self.conditions.keys().filter_map(|lease| self.leases.get(lease));
        let late = waiting.filter_map(|lease| due(lease, (self.start_by(lease)?, EndReason::NotStarted)));
        expired.chain(late).collect()
    }

    /// Returns a lease's start deadline, unless it has started or is ending.
    #[must_use]
    pub fn start_by(&self, lease: &Lease) -> Option<Timestamp> {
        let waits = lease.expires.is_none()
            && lease.end_reason().is_none()
            && self.array(lease.id()).is_none_or(|array| !array.has_started);
        waits
            .then(|| condition::start_by(self.conditions_of(lease.id())))
            .flatten()
    }

    /// Returns a lease's charges up to `now`.
    #[must_use]
    pub fn bill(&self, lease: &Lease, now: Timestamp) -> Bill {
        let running = meter::line(lease, now);
        let more = running.as_ref().map_or(0, |line| line.amount_micros);
        let tariff = self.tariffs.get(&lease.requested.tariff);
        Bill {
            lines: lease.meter.lines.clone(),
            running,
            total_micros: lease.meter.charged_micros.saturating_add(more),
            currency: tariff.map(|tariff| tariff.currency.clone()).unwrap_or_default(),
        }
    }

    /// Returns the price per device-hour, before the tenant's discount.
    #[must_use]
    pub fn price(&self, tariff: u32, model: &ModelName, plan: Plan) -> Option<u64> {
        match plan == Plan::Spot && self.books.month().is_some() {
            true => self.spot_price(tariff, model),
            false => self.list_price(tariff, model, plan),
        }
    }

    pub(super) fn list_price(&self, tariff: u32, model: &ModelName, plan: Plan) -> Option<u64> {
        let prices = &self.tariffs.get(&tariff)?.prices;
        let at = prices
            .binary_search_by(|price| (&price.model, price.plan).cmp(&(model, plan)))
            .ok()?;
        Some(prices[at].micros_per_device_hour)
    }

    /// Returns the cluster's device models, sorted.
    #[must_use]
    pub fn models(&self) -> Vec<ModelName> {
        let shapes = self.index.shapes.keys();
        let mut models: Vec<_> = shapes
            .flat_map(|shape| shape.devices.iter().map(|(model, _)| model))
            .collect();
        models.sort_unstable();
        models.dedup();
        models.into_iter().cloned().collect()
    }

    /// Whether a model is a device other than a GPU.
    #[must_use]
    pub fn is_other(&self, model: &ModelName) -> bool {
        let mut shapes = self.index.shapes.keys();
        shapes.any(|shape| shape.others.contains(model))
    }

    /// Returns the labels of a node.
    #[must_use]
    pub fn labels_of(&self, node: NodeId) -> &[Label] {
        self.labels.get(&node).map_or(&[], |labels| labels)
    }

    /// Returns the most devices that a request with these conditions could get if the cluster were idle and every node
    /// reachable.
    #[must_use]
    pub fn most_that_fits(&self, request: &ResourceRequest, conditions: &[Condition]) -> u32 {
        let required_labels = condition::labels(conditions);
        let Some(only) = condition::only(conditions) else {
            let shapes = self.index.shapes.iter();
            let labelled = shapes.filter(|(shape, _)| has_all(&shape.labels, required_labels));
            return max_devices(labelled.map(|(shape, nodes)| (shape, *nodes)), request);
        };
        let nodes = self
            .present_nodes()
            .filter(|node| has_all(self.labels_of(node.spec.node), required_labels));
        let shapes: Vec<Shape> = nodes.map(|node| self.shape_of(node, request, only)).collect();
        max_devices(shapes.iter().map(|shape| (shape, 1)), request)
    }

    /// Returns the most devices that a request could get on `nodes` if they were idle. See [`Self::most_that_fits`].
    #[doc(hidden)]
    #[must_use]
    pub fn most_on(&self, nodes: &[NodeId], request: &ResourceRequest, conditions: &[Condition]) -> u32 {
        let only = condition::only(conditions).cloned().unwrap_or_default();
        let labelled = nodes
            .iter()
            .filter(|node| has_all(self.labels_of(**node), condition::labels(conditions)));
        let shapes: Vec<Shape> = labelled
            .filter_map(|node| Some(self.shape_of(self.nodes.get(node)?, request, &only)))
            .collect();
        max_devices(shapes.iter().map(|shape| (shape, 1)), request)
    }

    /// Returns how many nodes of an idle cluster could each give `per_node` devices to a request.
    pub(super) fn nodes_that_fit(&self, request: &ResourceRequest, conditions: &[Condition], per_node: u32) -> u32 {
        let only = condition::only(conditions).cloned().unwrap_or_default();
        let labelled = |node: &&Arc<Node>| has_all(self.labels_of(node.spec.node), condition::labels(conditions));
        let count = |request: &ResourceRequest| {
            let shapes = self
                .present_nodes()
                .filter(labelled)
                .map(|node| self.shape_of(node, request, &only));
            shapes
                .filter(|shape| max_devices([(shape, 1)].into_iter(), request) >= per_node)
                .count()
        };
        let of_model = |model| {
            count(&ResourceRequest {
                models: vec![model],
                ..request.clone()
            })
        };
        let most = match request.same_model {
            true => self
                .models()
                .into_iter()
                .filter(|model| accepts(request, model))
                .map(of_model)
                .max()
                .unwrap_or(0),
            false => count(request),
        };
        u32::try_from(most).unwrap_or(u32::MAX)
    }

    /// Returns a node's shape, counting only matching devices. With `same_island`, only the largest island counts.
    fn shape_of(&self, node: &Node, request: &ResourceRequest, only: &Only) -> Shape {
        let mut islands: BTreeMap<u16, BTreeMap<ModelName, u32>> = BTreeMap::new();
        // Skip devices whose health (`grade`) is quarantined or missing.
        let usable = self.devices_of(node.spec.node).filter(|slot| !slot.grade.ends_work());
        for device in usable.map(|slot| &slot.device) {
            // Count the device if its model is accepted and it matches (`takes`) the conditions.
            if accepts(request, &device.model) && only.takes(device.id, device.traits()) {
                let island = if only.same_island { device.island } else { 0 };
                *islands
                    .entry(island)
                    .or_default()
                    .entry(device.model.clone())
                    .or_default() += 1;
            }
        }
        let best = islands.into_values().max_by_key(|models| models.values().sum::<u32>());
        let all = FreeResources::capacity_of(node);
        Shape {
            zone: node.spec.zone.clone(),
            cpu_milli: all.cpu_milli,
            memory_mib: all.memory_mib,
            devices: best.unwrap_or_default().into_iter().collect(),
            others: Vec::new(),
            labels: Arc::default(),
        }
    }
}

/// Returns the most devices that a request could get from idle nodes, given as (shape, node count) pairs.
fn max_devices<'a>(shapes: impl Iterator<Item = (&'a Shape, u32)>, request: &ResourceRequest) -> u32 {
    let mut by_model: BTreeMap<&ModelName, u64> = BTreeMap::new();
    let (mut total, mut one_node) = (0_u64, 0_u64);
    for (shape, nodes) in shapes {
        let Some(host_limit) = host_device_limit(shape, request) else {
            continue;
        };
        let accepted = shape.devices.iter().filter(|(model, _)| accepts(request, model));
        let mut all = 0_u64;
        let mut largest = 0_u64;
        for (model, count) in accepted {
            let usable = u64::from(*count).min(host_limit);
            *by_model.entry(model).or_default() += usable * u64::from(nodes);
            all += u64::from(*count);
            largest = largest.max(usable);
        }
        total += all.min(host_limit) * u64::from(nodes);
        one_node = one_node.max(if request.same_model {
            largest
        } else {
            all.min(host_limit)
        });
    }
    let most = match (request.single_node, request.same_model) {
        (true, _) => one_node,
        (false, true) => by_model.values().copied().max().unwrap_or(0),
        (false, false) => total,
    };
    u32::try_from(most).unwrap_or(u32::MAX)
}

fn accepts(request: &ResourceRequest, model: &ModelName) -> bool {
    request.models.is_empty() || request.models.contains(model)
}

/// Returns how many devices a node's CPU and memory can support, or `None` if the request excludes its zone.
pub(super) fn host_device_limit(shape: &Shape, request: &ResourceRequest) -> Option<u64> {
    if !request.zones.is_empty() && !request.zones.contains(&shape.zone) {
        return None;
    }
    let bound = |has: u32, each: u32| has.checked_div(each).map_or(u64::MAX, u64::from);
    let cpu = bound(shape.cpu_milli, request.cpu_milli_per_device);
    Some(cpu.min(bound(shape.memory_mib, request.memory_mib_per_device)))
}

fn desired_action(lease: &Lease, placement: &Placement, member: &Member) -> DesiredAction {
    let current = placement.epoch == lease.epoch;
    let reason = lease.end_reason();
    // `over` means that the attempt has ended, and `given_up` that the placement was abandoned.
    let must_stop = reason.is_some() || !current || placement.over || placement.given_up;
    match &member.run {
        Run::Accepted(_) | Run::Started(_) if must_stop => DesiredAction::Stop { reason },
        Run::Accepted(incarnation) => DesiredAction::Start {
            incarnation: *incarnation,
        },
        Run::Started(_) => DesiredAction::Run,
        Run::Idle | Run::Exited(_) => match lease.status == LeaseStatus::Placed && current && !placement.given_up {
            true => DesiredAction::Prepare {
                follows: placement.attempt,
            },
            false => DesiredAction::Wait,
        },
    }
}

impl Lease {
    /// Returns the lease's CPU and memory on a node. Two epochs of a lease never run concurrently, so only the larger
    /// counts. CPU-only leases count as zero, so that they never block GPU leases.
    pub(super) fn resources_on(&self, node: NodeId) -> (u32, u32) {
        let members = self.placements().filter_map(|placement| placement.member(node));
        let granted = members
            .filter(|member| !member.released && !self.requested.request.is_cpu_only())
            .map(|member| &member.allocation);
        granted.fold((0, 0), |most: (u32, u32), one| {
            (most.0.max(one.cpu_milli), most.1.max(one.memory_mib))
        })
    }

    /// Returns when the lease will expire or reach its spending cap, whichever is earlier.
    #[must_use]
    pub fn run_until(&self) -> Option<Timestamp> {
        meter::due(self).map(|(at, _)| at)
    }

    /// Returns the number of devices in the lease's unreleased allocations.
    pub fn devices_now(&self) -> u32 {
        let has = |member: &&Member| !member.released && !self.status.is_ended();
        let members = self.placements().flat_map(|placement| &placement.members);
        let devices = members.filter(has).map(|member| member.allocation.devices.len());
        u32::try_from(devices.sum::<usize>()).unwrap_or(u32::MAX)
    }

    /// Returns the nodes of the current placement, in rank order.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        let members = self.placement.iter().flat_map(|placement| &placement.members);
        members.map(|member| member.allocation.node)
    }
}

released_names!(machine::view);
