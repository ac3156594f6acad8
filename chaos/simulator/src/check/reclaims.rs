//! Checks that no borrower is preempted in vain, and that leases do not evict each other in a cycle.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::displacement::Cause;
use holdfast_proto::event::Event;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{DeviceId, LeaseId, TenantId};
use holdfast_proto::topic::Topic;

use super::{Checker, Observation};

#[derive(Debug, Default)]
pub(crate) struct Reclaims {
    /// Each lease's last placement.
    devices: BTreeMap<LeaseId, Vec<DeviceId>>,
    /// Who has evicted whom, since a guarantee last changed.
    evictions: BTreeSet<(LeaseId, LeaseId)>,
    /// The leases that have reclaimed GPUs, and are not placed yet.
    waiting: BTreeSet<LeaseId>,
    /// The tenants that have a guarantee, and the leases that they have requested.
    lenders: BTreeSet<TenantId>,
    of_lenders: BTreeSet<LeaseId>,
    /// The victims of whose GPUs none has gone to another lease of a lender yet. Those leases may trade their plans.
    unused: BTreeMap<LeaseId, Vec<DeviceId>>,
}

impl Reclaims {
    /// Whether a lease has evicted another, directly or through others. The graph has no cycle, so this ends.
    fn has_evicted(&self, by: LeaseId, victim: LeaseId) -> bool {
        let mut victims = self.evictions.iter().filter(|(other, _)| *other == by);
        victims.any(|(_, next)| *next == victim || self.has_evicted(*next, victim))
    }

    /// Forgets the pending victims, because their GPUs may rightly be no longer needed, or no longer enough.
    fn excuse(&mut self) {
        self.waiting.clear();
        self.unused.clear();
    }

    fn event(&mut self, event: &Event) -> Result<(), String> {
        match event {
            Event::LeaseDisplaced {
                lease,
                cause: Cause::Reclaimed(cause),
                ..
            } => {
                if self.has_evicted(*lease, cause.by) {
                    return Err(format!("{} and {lease} evict each other", cause.by));
                }
                self.evictions.insert((cause.by, *lease));
                self.waiting.insert(cause.by);
                self.unused
                    .insert(*lease, self.devices.get(lease).cloned().unwrap_or_default());
            }
            Event::PlacementCommitted { lease, allocations, .. } => {
                let devices = Vec::from_iter(allocations.iter().flat_map(|part| part.devices.clone()));
                let takes = |held: &[DeviceId]| held.iter().any(|device| devices.contains(device));
                if self.waiting.remove(lease) || self.of_lenders.contains(lease) {
                    self.unused.retain(|victim, held| victim == lease || !takes(held));
                }
                let mut lent_again = self.unused.iter().filter(|(_, held)| takes(held));
                if let Some((victim, _)) = lent_again.next().filter(|_| self.waiting.is_empty()) {
                    return Err(format!("{victim} was preempted in vain: its GPUs went to {lease}"));
                }
                self.devices.insert(*lease, devices);
            }
            Event::LeaseRequested(requested) if self.lenders.contains(&requested.tenant) => {
                self.of_lenders.insert(requested.lease);
            }
            Event::FieldsSet(set) if let Some(guarantees) = &set.fields.guarantees => {
                if let Entity::Tenant(tenant) = &set.entity
                    && guarantees.values().any(|gpus| *gpus > 0)
                {
                    self.lenders.insert(tenant.clone());
                }
                self.evictions.clear();
                self.excuse();
            }
            Event::FieldsSet(_) => {}
            Event::AllocationEnded { lease, .. } if self.evictions.iter().any(|(_, victim)| victim == lease) => {}
            Event::AllocationEnded { .. } | Event::LeaseEnding { .. } => self.excuse(),
            other if other.topic() == Topic::Node || other.reservation().is_some() => self.excuse(),
            _ => {}
        }
        Ok(())
    }
}

impl Checker for Reclaims {
    fn name(&self) -> &'static str {
        "reclaims"
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        let Observation::Decided { events, .. } = observation else {
            return Ok(());
        };
        events.iter().try_for_each(|record| self.event(&record.event))
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::displacement::OutrankedCause;
    use holdfast_proto::id::{Epoch, FencingToken, NodeId};
    use holdfast_proto::placement::Allocation;

    use super::*;

    fn place(lease: u64, gpu: u8) -> Event {
        let (node, devices) = (NodeId(1), vec![DeviceId([gpu; 16])]);
        Event::PlacementCommitted {
            lease: LeaseId::from_index(lease),
            epoch: Epoch(1),
            token: FencingToken::default(),
            allocations: vec![Allocation {
                node,
                rank: 0,
                devices,
                cpu_milli: 0,
                memory_mib: 0,
            }],
            micros_per_hour: 0,
            restore: None,
        }
    }

    fn reclaim(by: u64, victim: u64) -> Event {
        let [by, lease] = [by, victim].map(LeaseId::from_index);
        let cause = Cause::Reclaimed(Box::new(OutrankedCause { by, cost_device_ms: 0 }));
        Event::LeaseDisplaced {
            lease,
            epoch: Epoch(1),
            cause,
        }
    }

    fn check(events: &[Event]) -> Result<(), String> {
        let mut checker = Reclaims::default();
        events.iter().try_for_each(|event| checker.event(event))
    }

    #[test]
    fn a_needless_victim_and_a_cycle_are_caught() {
        let chain = [place(1, 1), reclaim(2, 1), place(2, 1), reclaim(3, 2), place(3, 1)];
        assert_eq!(check(&chain), Ok(()));
        assert!(
            check(&[&chain[..], &[reclaim(1, 3)]].concat())
                .unwrap_err()
                .contains("evict each other")
        );
        let needless = [place(1, 1), place(2, 2), reclaim(3, 1), reclaim(3, 2), place(3, 1)];
        assert!(
            check(&[&needless[..], &[place(2, 2)]].concat())
                .unwrap_err()
                .starts_with("lease-2 was preempted in vain")
        );
    }
}
