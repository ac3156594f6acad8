//! Folds events into GPU time by hour, model, tenant and use. Pure.

use std::collections::BTreeMap;
use std::ops::Range;

use holdfast_client::wire::fleet::{GpuHours, Utilization, UtilizationRow};
use holdfast_proto::condition;
use holdfast_proto::device::{Device, DeviceKind, Grade};
use holdfast_proto::event::{Event, EventRecord, LeaseRequested};
use holdfast_proto::fields::FieldsSet;
use holdfast_proto::gate::GateChange;
use holdfast_proto::id::{Cursor, DeviceId, Epoch, LeaseId, Name, NodeId};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::placement::Allocation;
use holdfast_proto::telemetry::Rollup;
use holdfast_storage::machine::State;

use crate::goodput::timeline::{Phase, Timeline, summarize};

pub(super) const HOUR_MS: u64 = 3_600_000;
/// Hours that are kept: 90 days.
const HOURS_MAX: u64 = 90 * 24;
/// Minimum interval between accounting updates. It bounds both the CPU cost and the error per change.
const UPDATE_INTERVAL_MS: u64 = 100;
const MILLIJOULES_PER_KWH: f64 = 3.6e9;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Use {
    Running,
    Startup,
    Failover,
    Free,
    /// Free while a queued lease could use this model.
    Fragmented,
    Unhealthy,
    Cordoned,
    /// The part of `Running` that telemetry covers, and the part of that in which kernels ran.
    Measured,
    Busy,
    /// In kWh, not GPU hours.
    Energy,
    /// Leased time broken down again, by goodput phase. In GPU milliseconds.
    Held(Phase),
}

/// A GPU model, a tenant and a use.
type Key = (Name, Option<Name>, Use);

struct Lease {
    tenant: Name,
    /// The GPU models that it is queued for, if it is queued. Empty means any model.
    queued_for: Option<Vec<Name>>,
    models: Vec<Name>,
    share: f64,
    state: Use,
    since_ms: u64,
    has_run: bool,
    held_allocations: Vec<(Epoch, Allocation)>,
}

#[derive(Default)]
struct Node {
    /// Each GPU's model, and whether the GPU is healthy.
    gpus: BTreeMap<DeviceId, (Name, bool)>,
    is_down: bool,
    is_cordoned: bool,
    leases: Vec<LeaseId>,
    /// Its contribution to `Tally::current`.
    counted: Vec<(Key, f64)>,
}

#[derive(Default)]
pub(super) struct Tally {
    nodes: BTreeMap<NodeId, Node>,
    leases: BTreeMap<LeaseId, Lease>,
    /// How many leases wait for each model, or for any.
    waiting: BTreeMap<Option<Name>, usize>,
    /// GPUs in each use at this moment.
    current: BTreeMap<Key, f64>,
    accounted_until_ms: Option<u64>,
    hours: BTreeMap<u64, BTreeMap<Key, f64>>,
    /// Timelines of live leases, which may still be relabelled. Each is added to the totals when its lease ends.
    timelines: BTreeMap<LeaseId, Timeline>,
    /// Includes GPUs whose node has since been removed.
    models: BTreeMap<DeviceId, Name>,
    /// The time of the first event.
    first_ms: Option<u64>,
}

impl Tally {
    /// Seeds a tally from the state, because events up to `floor` have expired. Only nodes and leases that still exist
    /// can be recovered.
    pub(super) fn beginning_after(floor: Cursor, state: &State) -> Self {
        let mut tally = Self::default();
        for node in state.present_nodes().filter(|_| floor.index > 0) {
            tally.set_gpus(
                node.spec.node,
                node.inventory.iter().flat_map(|inventory| &inventory.devices),
            );
        }
        for lease in state.live_leases().filter(|lease| lease.id().index <= floor.index) {
            tally.request(&lease.requested);
            if state.gate(lease).is_some() {
                tally.change(lease.id(), |known| known.queued_for = None);
            }
            tally.timelines.insert(
                lease.id(),
                Timeline::resume(lease, state.milli_of(lease.id()), floor.index),
            );
            tally.change(lease.id(), |known| {
                known.share = f64::from(state.milli_of(lease.id())) / 1e3
            });
            if let Some(placement) = lease
                .placement
                .as_ref()
                .filter(|placement| placement.token.index <= floor.index)
            {
                tally.place(
                    lease.id(),
                    placement.epoch,
                    placement.members.iter().map(|member| &member.allocation),
                );
                tally.enter(
                    lease.id(),
                    if lease.status == LeaseStatus::Active {
                        Use::Running
                    } else {
                        Use::Failover
                    },
                    0,
                );
            }
        }
        tally
    }

    pub(super) fn wants(tag: u16) -> bool {
        // The events of the first release, and `fields-set` (tag 90).
        tag <= 90
    }

    pub(super) fn add(&mut self, record: &EventRecord) {
        let at_ms = record.at.0;
        self.advance(at_ms, UPDATE_INTERVAL_MS);
        self.update_timeline(at_ms, &record.event);
        match &record.event {
            Event::InventoryReported { node, inventory } => self.set_gpus(*node, inventory.devices.iter()),
            Event::NodeUnreachable { node, .. } => self.update_node(*node, |node| node.is_down = true),
            Event::NodeReturned { node, .. } | Event::NodeRegistered { node, .. } => {
                self.update_node(*node, |node| node.is_down = false)
            }
            Event::NodeCordoned { node, cordoned, .. } => self.update_node(*node, |node| node.is_cordoned = *cordoned),
            Event::NodeRemoved { node } => self.update_node(*node, |node| node.gpus.clear()),
            // `edge` is a change in one GPU's health grade.
            Event::DeviceGraded { node, edge } => self.update_node(*node, |node| {
                node.gpus
                    .entry(edge.device)
                    .and_modify(|gpu| gpu.1 = edge.grade == Grade::Healthy);
            }),
            Event::LeaseRequested(requested) => self.request(requested),
            Event::FieldsSet(set) => self.gate(set),
            Event::LeaseConditioned { lease, conditions } => self.change(*lease, |lease| {
                lease.share = f64::from(condition::milli(conditions)) / 1e3
            }),
            Event::PlacementCommitted {
                lease,
                epoch,
                allocations,
                ..
            } => self.place(*lease, *epoch, allocations.iter()),
            Event::LeaseActivated { lease, .. } | Event::LeaseThawed { lease, .. } => {
                self.enter(*lease, Use::Running, at_ms)
            }
            Event::LeaseFrozen { lease, .. } | Event::AttemptEnded { lease, .. } => {
                self.enter(*lease, Use::Failover, at_ms)
            }
            Event::LeaseMigrating { lease, .. } => {
                self.enter(*lease, Use::Failover, at_ms);
                self.change(*lease, |lease| lease.queued_for = Some(lease.models.clone()));
            }
            Event::AllocationEnded { lease, epoch, node } => {
                self.change(*lease, |lease| {
                    lease
                        .held_allocations
                        .retain(|(held, allocation)| (held, allocation.node) != (epoch, *node))
                });
            }
            Event::LeaseEnded { lease, .. } => {
                self.change(*lease, |lease| {
                    (lease.held_allocations, lease.queued_for) = (Vec::new(), None)
                });
                self.leases.remove(lease);
            }
            Event::RollupReported { node, rollups } => {
                rollups.iter().for_each(|rollup| self.measure(*node, rollup, at_ms))
            }
            _ => {}
        }
    }

    fn update_timeline(&mut self, at_ms: u64, event: &Event) {
        self.first_ms.get_or_insert(at_ms);
        let Some(id) = event.lease() else { return };
        if matches!(event, Event::LeaseRequested(_)) || self.timelines.contains_key(&id) {
            self.timelines.entry(id).or_default().add(at_ms, event);
        }
        if matches!(event, Event::LeaseEnded { .. }) {
            for (key, span, gpus) in self.held(id, at_ms.saturating_sub(HOURS_MAX * HOUR_MS)..at_ms) {
                for hour in span.start / HOUR_MS..span.end.div_ceil(HOUR_MS) {
                    let ms = span.end.min((hour + 1) * HOUR_MS) - span.start.max(hour * HOUR_MS);
                    *self.hours.entry(hour).or_default().entry(key.clone()).or_default() += gpus * ms as f64;
                }
            }
            self.timelines.remove(&id);
        }
    }

    /// Returns how many GPUs of each model a live lease held in each of its phases within a period.
    fn held(&self, id: LeaseId, period: Range<u64>) -> Vec<(Key, Range<u64>, f64)> {
        let mut found = Vec::new();
        let Some((lease, timeline)) = self.leases.get(&id).zip(self.timelines.get(&id)) else {
            return found;
        };
        for (span, phase, ranks) in timeline.spans(period.start.max(self.first_ms.unwrap_or(period.end))..period.end) {
            let mut gpus = BTreeMap::<&Name, f64>::new();
            for model in ranks
                .iter()
                .flat_map(|rank| &rank.devices)
                .filter_map(|gpu| self.models.get(gpu))
            {
                *gpus.entry(model).or_default() += timeline.share();
            }
            let key = |model: &Name| (model.clone(), Some(lease.tenant.clone()), Use::Held(phase));
            found.extend(gpus.into_iter().map(|(model, count)| (key(model), span.clone(), count)));
        }
        found
    }

    /// Adds the time up to `until_ms` to the hourly totals, if more than `min_interval_ms` has passed.
    pub(super) fn advance(&mut self, until_ms: u64, min_interval_ms: u64) {
        let accounted_until_ms = *self.accounted_until_ms.get_or_insert(until_ms);
        if until_ms <= accounted_until_ms.saturating_add(min_interval_ms) {
            return;
        }
        let mut from_ms = accounted_until_ms.max(until_ms.saturating_sub(HOURS_MAX * HOUR_MS));
        while from_ms < until_ms {
            let (hour, next_ms) = (from_ms / HOUR_MS, until_ms.min((from_ms / HOUR_MS + 1) * HOUR_MS));
            for ((model, tenant, gpu_use), gpus) in &self.current {
                let has_demand = [None, Some(model.clone())]
                    .iter()
                    .any(|wanted| self.waiting.get(wanted).is_some_and(|count| *count > 0));
                let key = (
                    model.clone(),
                    tenant.clone(),
                    if *gpu_use == Use::Free && has_demand {
                        Use::Fragmented
                    } else {
                        *gpu_use
                    },
                );
                *self.hours.entry(hour).or_default().entry(key).or_default() +=
                    gpus * (next_ms - from_ms) as f64 / HOUR_MS as f64;
            }
            from_ms = next_ms;
        }
        while self
            .hours
            .first_key_value()
            .is_some_and(|(hour, _)| hour + HOURS_MAX < until_ms / HOUR_MS)
        {
            self.hours.pop_first();
        }
        self.accounted_until_ms = Some(until_ms);
    }

    fn set_gpus<'a>(&mut self, node: NodeId, devices: impl Iterator<Item = &'a Device>) {
        let gpus: Vec<_> = devices.filter(|device| device.kind == DeviceKind::Gpu).collect();
        self.models.extend(gpus.iter().map(|gpu| (gpu.id, gpu.model.clone())));
        self.update_node(node, |node| {
            for gpu in gpus {
                node.gpus.entry(gpu.id).or_insert((gpu.model.clone(), true));
            }
        });
    }

    fn request(&mut self, requested: &LeaseRequested) {
        let (tenant, models) = (requested.tenant.clone(), requested.request.models.clone());
        let lease = Lease {
            tenant,
            queued_for: None,
            models,
            share: 1.0,
            state: Use::Startup,
            since_ms: 0,
            has_run: false,
            held_allocations: Vec::new(),
        };
        self.leases.insert(requested.lease, lease);
        self.change(requested.lease, |lease| lease.queued_for = Some(lease.models.clone()));
    }

    /// Excludes a gated lease (one not yet admitted to the queue) from the demand for GPUs.
    fn gate(&mut self, set: &FieldsSet) {
        let is_admitted = set.fields.gate == Some(GateChange::Admitted);
        if let Some(id) = set.lease().filter(|_| is_admitted || set.fields.is_gated()) {
            self.change(id, |lease| lease.queued_for = is_admitted.then(|| lease.models.clone()));
        }
    }

    fn place<'a>(&mut self, lease: LeaseId, epoch: Epoch, allocations: impl Iterator<Item = &'a Allocation>) {
        self.change(lease, |lease| {
            lease
                .held_allocations
                .extend(allocations.map(|allocation| (epoch, allocation.clone())));
            (lease.queued_for, lease.state) = (None, if lease.has_run { Use::Failover } else { Use::Startup });
        });
    }

    fn enter(&mut self, lease: LeaseId, state: Use, at_ms: u64) {
        self.change(lease, |lease| {
            (lease.state, lease.since_ms, lease.has_run) = (state, at_ms, lease.has_run || state == Use::Running)
        });
    }

    /// Updates a lease, then recounts its nodes and its queued demand.
    fn change(&mut self, id: LeaseId, change: impl FnOnce(&mut Lease)) {
        let Some(lease) = self.leases.get_mut(&id) else { return };
        let nodes_of = |lease: &Lease| {
            lease
                .held_allocations
                .iter()
                .map(|(_, allocation)| allocation.node)
                .collect::<std::collections::BTreeSet<_>>()
        };
        let (was_queued_for, before, (state, held)) = (
            lease.queued_for.clone(),
            nodes_of(lease),
            (lease.state, lease.held_allocations.len()),
        );
        change(lease);
        for (models, delta) in [(&was_queued_for, -1), (&lease.queued_for, 1)]
            .into_iter()
            .filter_map(|(models, delta)| Some((models.as_ref()?, delta)))
        {
            for model in models
                .iter()
                .cloned()
                .map(Some)
                .chain(models.is_empty().then_some(None))
            {
                let count = self.waiting.entry(model).or_default();
                *count = count.saturating_add_signed(delta);
            }
        }
        let after = nodes_of(lease);
        // A large gang releases one node at a time. If nothing else changed, recount only the released nodes.
        let is_release_only =
            lease.state == state && lease.held_allocations.len() + before.difference(&after).count() == held;
        for node in before
            .union(&after)
            .filter(|node| !is_release_only || !after.contains(node))
        {
            self.update_node(*node, |known| {
                known.leases.retain(|other| *other != id);
                known.leases.extend(after.contains(node).then_some(id));
            });
        }
    }

    fn holders(&self, node: &Node, gpu: DeviceId) -> impl Iterator<Item = &Lease> {
        let leases = node.leases.iter().filter_map(|lease| self.leases.get(lease));
        leases.filter(move |lease| {
            lease
                .held_allocations
                .iter()
                .any(|(_, allocation)| allocation.devices.contains(&gpu))
        })
    }

    /// Updates a node, then recounts its GPUs.
    fn update_node(&mut self, id: NodeId, change: impl FnOnce(&mut Node)) {
        let mut node = self.nodes.remove(&id).unwrap_or_default();
        change(&mut node);
        let mut counted = Vec::new();
        for (gpu, (model, is_healthy)) in &node.gpus {
            let mut left: f64 = 1.0;
            for lease in self.holders(&node, *gpu).filter(|_| !node.is_down) {
                counted.push((
                    (model.clone(), Some(lease.tenant.clone()), lease.state),
                    lease.share.min(left),
                ));
                left -= lease.share.min(left);
            }
            let rest = match (node.is_down || !is_healthy, node.is_cordoned) {
                (_, true) => Use::Cordoned,
                (true, false) => Use::Unhealthy,
                (false, false) => Use::Free,
            };
            counted.push(((model.clone(), None, rest), left));
        }
        for ((key, gpus), sign) in node
            .counted
            .iter()
            .map(|one| (one, -1.0))
            .chain(counted.iter().map(|one| (one, 1.0)))
        {
            *self.current.entry(key.clone()).or_default() += sign * gpus;
        }
        self.current.retain(|_, gpus| gpus.abs() > 1e-6);
        self.nodes.insert(id, Node { counted, ..node });
    }

    /// Attributes a telemetry rollup to the leases that were running at its end. The remaining energy has no tenant.
    fn measure(&mut self, node: NodeId, rollup: &Rollup, at_ms: u64) {
        let Some((node, (model, _))) = self
            .nodes
            .get(&node)
            .and_then(|node| Some((node, node.gpus.get(&rollup.device)?)))
        else {
            return;
        };
        let (span_ms, kwh) = (
            rollup.span.0.max(1) as f64,
            rollup.energy_mj.unwrap_or(0) as f64 / MILLIJOULES_PER_KWH,
        );
        let running: Vec<&Lease> = self
            .holders(node, rollup.device)
            .filter(|lease| lease.state == Use::Running)
            .collect();
        let (shares, mut left, mut found) = (running.iter().map(|lease| lease.share).sum::<f64>(), 1.0, Vec::new());
        for lease in running {
            let covered = lease.share * (at_ms.saturating_sub(lease.since_ms) as f64 / span_ms).min(1.0);
            let mut add = |gpu_use, amount| found.push(((model.clone(), Some(lease.tenant.clone()), gpu_use), amount));
            add(Use::Energy, kwh * covered);
            left -= covered;
            if let Some(permille) = rollup.utilisation_permille {
                add(Use::Measured, covered * span_ms / HOUR_MS as f64);
                add(
                    Use::Busy,
                    (f64::from(permille) / 1e3 * lease.share / shares).min(covered) * span_ms / HOUR_MS as f64,
                );
            }
        }
        found.push(((model.clone(), None, Use::Energy), kwh * left));
        for (key, amount) in found {
            *self.hours.entry(at_ms / HOUR_MS).or_default().entry(key).or_default() += amount;
        }
    }

    pub(super) fn report(&self, since_ms: u64, complete: bool) -> Utilization {
        let (mut total, mut models, mut tenants) = (
            Sums::new(),
            BTreeMap::<&Name, Sums>::new(),
            BTreeMap::<&Name, Sums>::new(),
        );
        let hours = self.hours.range(since_ms / HOUR_MS..);
        let first_ms = hours.clone().next().map_or(since_ms, |(hour, _)| hour * HOUR_MS);
        let (until_ms, mut live) = (self.accounted_until_ms.unwrap_or(since_ms), BTreeMap::<Key, f64>::new());
        for (key, span, gpus) in self.timelines.keys().flat_map(|id| self.held(*id, first_ms..until_ms)) {
            *live.entry(key).or_default() += gpus * (span.end - span.start) as f64;
        }
        for ((model, tenant, gpu_use), amount) in hours.flat_map(|(_, hour)| hour).chain(&live) {
            let own = tenant.as_ref().map(|tenant| tenants.entry(tenant).or_default());
            for sums in [&mut total, models.entry(model).or_default()].into_iter().chain(own) {
                *sums.entry(*gpu_use).or_default() += amount;
            }
        }
        let rows = |all: BTreeMap<&Name, Sums>| all.iter().map(|(name, sums)| row(name.as_str(), sums)).collect();
        Utilization {
            since_ms: first_ms,
            until_ms,
            complete,
            total: row("", &total),
            models: rows(models),
            tenants: rows(tenants),
        }
    }
}

type Sums = BTreeMap<Use, f64>;

fn row(name: &str, sums: &Sums) -> UtilizationRow {
    let of = |gpu_use| sums.get(&gpu_use).copied().unwrap_or(0.0).max(0.0);
    // The period's first rollup also covers time before the period, so clamp the measured time.
    let measured = of(Use::Measured).min(of(Use::Running));
    let busy = of(Use::Busy).min(measured);
    let hours = GpuHours {
        busy,
        idle_lease: measured - busy,
        unmeasured: of(Use::Running) - measured,
        startup: of(Use::Startup),
        failover: of(Use::Failover),
        fragmentation: of(Use::Fragmented),
        unhealthy: of(Use::Unhealthy),
        cordoned: of(Use::Cordoned),
        no_demand: of(Use::Free),
    };
    // Of the nine parts, the first five are leased time.
    let sum = |parts: usize| hours.parts()[..parts].iter().map(|(_, hours)| hours).sum();
    UtilizationRow {
        name: name.to_owned(),
        total_hours: sum(9),
        allocated_hours: sum(5),
        hours,
        energy_kwh: of(Use::Energy),
        goodput: summarize(|phase| of(Use::Held(phase))),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn every_gpu_hour_has_one_use() {
        let (mut tally, node, [first, second]) = (Tally::default(), NodeId(1), [1, 2].map(LeaseId::from_index));
        let (gpus, hour) = ([DeviceId([1; 16]), DeviceId([2; 16])], |hours: u64| hours * HOUR_MS);
        tally.update_node(node, |node| {
            node.gpus = gpus.map(|gpu| (gpu, ("h100".parse().unwrap(), true))).into()
        });
        let request = |tally: &mut Tally, id| {
            let tenant = "blue".parse().unwrap();
            let lease = Lease {
                tenant,
                queued_for: None,
                models: Vec::new(),
                share: 1.0,
                state: Use::Startup,
                since_ms: 0,
                has_run: false,
                held_allocations: Vec::new(),
            };
            tally.leases.insert(id, lease);
            tally.change(id, |lease| lease.queued_for = Some(Vec::new()));
        };
        tally.advance(0, 0);
        request(&mut tally, first);
        let allocation = serde_json::from_value(
            json!({ "node": node, "rank": 0, "devices": [gpus[0]], "cpu_milli": 1, "memory_mib": 1 }),
        )
        .unwrap();
        tally.place(first, Epoch(1), [&allocation].into_iter());
        tally.advance(hour(1), 0);
        tally.enter(first, Use::Running, hour(1));
        request(&mut tally, second);
        tally.advance(hour(5), 0);
        let rollup = json!({ "device": gpus[0], "span": hour(4), "samples": 1, "utilisation_permille": 750, "energy_mj": 7_200_000_000_u64 });
        tally.measure(node, &serde_json::from_value(rollup).unwrap(), hour(5));
        tally.advance(hour(6), 0);
        tally.enter(first, Use::Failover, hour(6));
        tally.update_node(node, |node| node.is_cordoned = true);
        tally.advance(hour(7), 0);
        tally.update_node(node, |node| (node.is_down, node.is_cordoned) = (true, false));
        tally.advance(hour(8), 0);

        let report = tally.report(0, true);
        // Busy, idle lease, unmeasured, startup, failover, fragmentation, unhealthy, cordoned, no demand.
        assert_eq!(
            report.total.hours.parts().map(|(_, hours)| hours),
            [3.0, 1.0, 1.0, 1.0, 1.0, 5.0, 2.0, 1.0, 1.0]
        );
        assert_eq!(
            (
                report.total.total_hours,
                report.tenants[0].total_hours,
                report.tenants[0].energy_kwh
            ),
            (16.0, 7.0, 2.0)
        );
        assert_eq!(tally.report(hour(7) + 1, true).total.total_hours, 2.0);
    }
}
