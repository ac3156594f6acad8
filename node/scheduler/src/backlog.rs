//! Backfills idle GPUs from deep in the queue. A scheduler step plans only the head of the queue in full.
//!
//! A scan plans the whole queue in order on a snapshot, a bounded part in each step, and the leases that fit there are then
//! planned on the live state. Because of the snapshot, GPUs that become free during a scan wait for the next one instead of
//! going to whichever lease it has reached. A lease is skipped when an equivalent one ahead of it did not fit, so a sweep of
//! 10,000 identical jobs costs one plan.

use std::collections::{BTreeMap, VecDeque};

use holdfast_proto::command::Command;
use holdfast_proto::condition::Condition;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{Epoch, LeaseId, TenantId};
use holdfast_proto::lease::{Plan, ResourceRequest};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;

use crate::pass::{Outcome, Pass};
use crate::{GAP_TRIES_MAX, PLANNED_MAX, Scheduler};

/// Minimum time between the starts of two scans for every 1,000 waiting leases: bounds their share of the CPU.
const PAUSE_MS_PER_THOUSAND: u64 = 50;
/// Time between scans of an unchanged state, in which backoffs expire and reservations begin.
const IDLE_PAUSE_MS: u64 = 5_000;
/// Leases that one step classifies. Skipping a lease is not free, and a step holds a thread that also serves requests.
const VISITS_MAX: usize = 16_384;
/// Blocked classes that a step compares leases with directly, which is much cheaper than serialising them.
const COMPARED_MAX: usize = 32;

/// The scan in progress, and when the next may start.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    scan: Option<Scan>,
    next_ms: u64,
}

#[derive(Debug)]
struct Scan {
    state: State,
    pass: Pass,
    /// Holds the placements that are in flight on the snapshot.
    planner: Box<Scheduler>,
    queue: VecDeque<LeaseId>,
    /// By equivalence class, the shortest duration that did not fit. A shorter lease may still be backfilled.
    blocked: BTreeMap<Vec<u8>, Span>,
}

impl Scheduler {
    /// Advances the scan, and proposes placements for the leases that it finds.
    pub(crate) fn scan_backlog(
        &mut self,
        now_ms: u64,
        stamp: Timestamp,
        state: &State,
        pass: &mut Pass,
    ) -> Vec<Command> {
        let mut commands = Vec::new();
        let Some(mut scan) = self
            .backlog
            .scan
            .take()
            .or_else(|| self.start_scan(now_ms, stamp, state, pass))
        else {
            return commands;
        };
        let found = self.candidates(&mut scan, now_ms, stamp);
        pass.gap_tries = 0;
        for lease in found.iter().filter_map(|id| state.leases.get(id)) {
            if lease.queue_key().is_some()
                && state.failover_wait(lease, stamp).is_none()
                && state.stops_with_node(lease).is_none()
                && self.is_undecided(pass, lease.id())
                && let Outcome::Placed(allocations) = self.plan(pass, state, lease, stamp)
            {
                commands.push(self.commit(now_ms, pass, state, lease, allocations));
            }
        }
        let idle = scan.queue.is_empty() && scan.state.applied.index == state.applied.index;
        self.replan_at(if idle { now_ms + IDLE_PAUSE_MS } else { now_ms });
        self.backlog.scan = (!scan.queue.is_empty()).then_some(scan);
        commands
    }

    /// Whether a lease has neither a placement in flight nor a hold, whose busy GPUs would look free to it.
    fn is_undecided(&self, pass: &Pass, lease: LeaseId) -> bool {
        !self.placing.contains_key(&lease)
            && !self.reclaims.contains_key(&lease)
            && pass.held.as_ref().is_none_or(|held| held.hold.lease != lease)
    }

    fn start_scan(&mut self, now_ms: u64, stamp: Timestamp, state: &State, pass: &Pass) -> Option<Scan> {
        if now_ms < self.backlog.next_ms {
            self.replan_at(self.backlog.next_ms);
            return None;
        }
        let waiting = state.queue(stamp, usize::MAX).into_iter().map(|lease| lease.id());
        let queue: VecDeque<LeaseId> = waiting.filter(|id| self.is_undecided(pass, *id)).collect();
        self.backlog.next_ms = now_ms + queue.len() as u64 / 1_000 * PAUSE_MS_PER_THOUSAND;
        Some(Scan {
            state: state.clone(),
            pass: pass.clone(),
            planner: Box::new(Self {
                placing: self.placing.clone(),
                ..Self::default()
            }),
            queue,
            blocked: BTreeMap::new(),
        })
    }

    /// The next leases that fit on the snapshot, within the planning budget of one step.
    fn candidates(&mut self, scan: &mut Scan, now_ms: u64, stamp: Timestamp) -> Vec<LeaseId> {
        let (mut found, mut plans) = (Vec::new(), 0);
        let mut blocked_classes = Vec::new();
        let left = scan.queue.len().saturating_sub(VISITS_MAX);
        scan.pass.gap_tries = 0;
        while plans < PLANNED_MAX
            && scan.queue.len() > left
            && scan.pass.gap_tries < GAP_TRIES_MAX
            && let Some(id) = scan.queue.pop_front()
        {
            let Some(lease) = scan.state.leases.get(&id) else {
                continue;
            };
            let class = equivalence_class(&scan.state, lease);
            let blocks =
                |(other, shortest): &(Class<'_>, Span)| *shortest <= lease.duration && Some(other) == class.as_ref();
            if blocked_classes.iter().any(blocks) {
                continue;
            }
            // Serialised, so that every field of a request and its conditions is covered.
            let key = class.as_ref().and_then(|class| serde_json::to_vec(class).ok());
            let shortest = key.as_ref().and_then(|key| scan.blocked.get(key));
            if let Some(shortest) = shortest.filter(|shortest| **shortest <= lease.duration) {
                if blocked_classes.len() < COMPARED_MAX {
                    blocked_classes.extend(class.map(|class| (class, *shortest)));
                }
                continue;
            }
            if self.in_backoff(now_ms, id) || scan.state.failover_wait(lease, stamp).is_some() {
                continue;
            }
            plans += 1;
            let outcome = match (lease.requested.terms.plan, scan.state.claim_of(id)) {
                // Spot leases are not backfilled onto reserved GPUs: they would have to be evicted again.
                (Plan::Spot, None) => scan.pass.place(&scan.state, lease, stamp),
                _ => scan.planner.plan(&mut scan.pass, &scan.state, lease, stamp),
            };
            if let Outcome::Placed(allocations) = outcome {
                scan.planner
                    .commit(now_ms, &mut scan.pass, &scan.state, lease, allocations);
                found.push(id);
            } else if let Some(key) = key {
                scan.blocked.insert(key, lease.duration);
            }
        }
        found
    }
}

type Class<'a> = (
    &'a ResourceRequest,
    Vec<&'a Condition>,
    &'a Fields,
    Option<&'a TenantId>,
    (u32, Plan, Span),
);

/// Returns everything but the duration that decides whether a lease fits. `None` for a previously placed lease, whose
/// history also matters.
fn equivalence_class<'a>(state: &'a State, lease: &'a Lease) -> Option<Class<'a>> {
    if lease.epoch > Epoch(0) {
        return None;
    }
    let requested = &lease.requested;
    let limited_tenant = Some(&requested.tenant).filter(|tenant| !state.limits_of(tenant).is_empty());
    let conditions = state.conditions_of(lease.id()).iter();
    let conditions: Vec<_> = conditions
        .filter(|condition| !matches!(condition, Condition::StartBy(_)))
        .collect();
    let terms = (requested.tariff, requested.terms.plan, requested.terms.grace);
    let fields = state.lease_fields(lease.id());
    // Which nodes can run a container or write a volume depends on the tenant.
    let contained_tenant =
        (fields.mounts.is_some() || state.is_contained(state.needs_of(lease))).then_some(&requested.tenant);
    Some((
        &requested.request,
        conditions,
        fields,
        limited_tenant.or(contained_tenant),
        terms,
    ))
}
