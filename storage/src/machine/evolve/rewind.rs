//! Folds a rewind of cluster time, so that no past event has a timestamp in the future.
//!
//! Timestamps of past events are clamped, countdowns keep their remaining time, and dates that users chose are
//! unchanged. Meters keep their billed time exactly.

use std::sync::Arc;

use holdfast_proto::billing::ledger::REPORTED_TIME;
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{LeaseId, ReservationId};
use holdfast_proto::limits::REQUEST_MEMORY_MS;
use holdfast_proto::service::Service;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::RESILIENCE;

use super::super::map::Map;
use super::super::state::{Meter, State};

/// How far behind a client's clock may be in the first moments after a rewind.
const CLIENT_SKEW_MS: u64 = 300_000;

/// A step of cluster time from `at` back to `to`. `by` is the difference.
#[derive(Clone, Copy)]
struct Rewind {
    at: Timestamp,
    to: Timestamp,
    by: Span,
}

pub(super) fn fold(state: &mut State, at: Timestamp, to: Timestamp) {
    let rewind = Rewind {
        at,
        to,
        by: at.since(to),
    };
    state.cluster.time_floor = to;
    // Requests whose deduplication records have expired must still be rejected as too old, or a late duplicate would
    // run again.
    let floor_ms = &mut state.cluster.requests_floor_ms;
    *floor_ms = (*floor_ms)
        .max(at.0.saturating_sub(REQUEST_MEMORY_MS))
        .min(rewind.requests_floor().0);
    state.leases.clone().keys().for_each(|id| rewind.lease(state, *id));
    state
        .reservations
        .clone()
        .keys()
        .for_each(|id| rewind.reservation(state, *id));
    // The rewind settles the time of ended reservations, so a node failure must not credit it again.
    for id in state.books.unconfirmed.clone().keys() {
        if !state.reservations.contains_key(id) {
            state.books.unconfirmed.remove(id);
        }
    }
    rewind.fleet(state);
    rewind.access(state);
    each_shared(&mut state.services, |service| rewind.service(service));
    each_shared(&mut state.fields, |fields| rewind.fields(fields));
    each_shared(&mut state.books.gates.arrays, |array| {
        rewind.clamp(array.ended.iter_mut().map(|(_, at)| at))
    });
    each(&mut state.books.spot, |spot| {
        back(spot.next.iter_mut().map(|next| &mut next.from), rewind.by)
    });
    each_shared(&mut state.books.stores, |store| {
        store.advance(at);
        store.byte_ms = store
            .byte_ms
            .saturating_sub(u128::from(store.bytes) * u128::from(rewind.by.0));
        rewind.clamp([&mut store.from, &mut store.counted]);
    });
    state.books.reopen(to);
    state.count_reserved(to);
}

impl Rewind {
    fn clamp<'a>(self, moments: impl IntoIterator<Item = &'a mut Timestamp>) {
        moments.into_iter().for_each(|moment| *moment = self.to.min(*moment));
    }

    fn requests_floor(self) -> Timestamp {
        Timestamp(self.to.0.saturating_sub(CLIENT_SKEW_MS))
    }

    fn lease(self, state: &mut State, id: LeaseId) {
        let Some(lease) = state.leases.get_mut(&id).map(Arc::make_mut) else {
            return;
        };
        let ahead = lease.since.since(self.to);
        self.clamp([&mut lease.since, &mut lease.requested_at]);
        self.clamp(lease.placement.iter_mut().map(|placement| &mut placement.granted));
        let (first, open) = self.meter(&mut lease.meter);
        // A lease that began before the clock jump keeps its expiry; a later one keeps its duration.
        back(&mut lease.expires, first);
        if let Some(fields) = state.fields.get_mut(&Entity::Checkpoints(id)).map(Arc::make_mut) {
            back(fields.checkpoints.iter_mut().flat_map(|set| &mut set.expires), ahead);
        }
        if let Some(tab) = state.books.tabs.get_mut(&id) {
            self.clamp(
                [&mut tab.accrued.until, &mut tab.up_since]
                    .into_iter()
                    .chain(&mut tab.down_since),
            );
            back(&mut tab.stopping, self.by);
            // The jump was counted as an outage.
            tab.down.0 = tab.down.0.saturating_sub(self.by.0 - first.0);
        }
        for epoch in Vec::from_iter(state.attempts_of(id).map(|(epoch, _)| epoch)) {
            if let Some(tab) = state.books.attempts.get_mut(&(id, epoch)).map(Arc::make_mut) {
                if tab.is_unpriced() {
                    tab.rewind_gaps(self.at, self.by);
                } else {
                    back(tab.started.iter_mut().chain([&mut tab.accepted]), open);
                }
                back(&mut tab.stopped, self.by);
                self.clamp(tab.started.iter_mut().chain(&mut tab.gap).chain([&mut tab.accepted]));
            }
        }
    }

    /// Fits a meter's intervals before the new time, latest first. Returns how far the first and the open one have moved.
    fn meter(self, meter: &mut Meter) -> (Span, Span) {
        let (mut end, mut open_moved) = (self.to, self.by);
        if let Some(open) = &mut meter.open {
            let mut until = open.suspended.unwrap_or(self.at);
            open_moved = fit([&mut open.from, &mut until], &mut open.unpaid, end);
            (open.suspended, end) = (open.suspended.map(|_| until), open.from);
        }
        let mut moved = open_moved;
        for line in meter.lines.iter_mut().rev() {
            if line.meter.as_str() == REPORTED_TIME {
                // Reported time may overlap other lines.
                fit([&mut line.from, &mut line.until], &mut line.unpaid, self.to);
            } else {
                moved = fit([&mut line.from, &mut line.until], &mut line.unpaid, end);
                end = line.from;
            }
        }
        (moved.min(self.by), open_moved)
    }

    fn reservation(self, state: &mut State, id: ReservationId) {
        let Some(mut reserved) = state.reservations.get(&id).map(|reserved| (**reserved).clone()) else {
            return;
        };
        // `had` is the time served up to `counted`.
        (reserved.had, reserved.counted) = (state.served_after_rewind(&reserved, self.at, self.to), self.to);
        // A reservation that is in use starts now, or its leases would run for free until its start date.
        let placed = state.claimants(id).filter(|lease| lease.placement.is_some());
        let (window, placed) = (
            &mut reserved.made.window,
            Vec::from_iter(placed.map(|lease| lease.id())),
        );
        let early = window.from.since(self.to);
        if !placed.is_empty() && early > Span(0) {
            back([&mut window.from, &mut window.until], early);
            for lease in placed {
                state.change_lease(lease, |lease| {
                    let last = Timestamp(window.until.0.saturating_sub(lease.requested.terms.grace.0));
                    lease.expires = lease.expires.min(Some(last));
                });
            }
        }
        if let Some(booking) = state.books.bookings.get_mut(&id).map(Arc::make_mut) {
            booking.accrued.span = booking.accrued.span.min(reserved.had);
            self.clamp([&mut booking.accrued.until]);
        }
        // Coverage is recomputed from the time served.
        let coverage = state.books.coverage.get(&id).copied();
        state.books.coverage.remove(&id);
        if let Some(coverage) = coverage.filter(|_| state.cluster.level >= RESILIENCE) {
            let rewound = coverage.rewound(&reserved, self.at, self.to);
            state.books.coverage.insert(id, rewound);
        }
        if let Some(unconfirmed) = state.books.unconfirmed.get_mut(&id) {
            Arc::make_mut(unconfirmed).rewind(self.by);
        }
        state.reservations.insert(id, Arc::new(reserved));
    }

    fn fleet(self, state: &mut State) {
        each_shared(&mut state.nodes, |node| {
            self.clamp([&mut node.since, &mut node.joined]);
            back(&mut node.quiet_until, self.by);
        });
        each_shared(&mut state.devices, |slot| self.clamp([&mut slot.since]));
        each(&mut state.drains, |drain| {
            back([&mut drain.until], drain.since.since(self.to));
            self.clamp(drain.drained.iter_mut().chain([&mut drain.since]));
        });
        each(&mut state.usage, |usage| self.clamp([&mut usage.at]));
        each(&mut state.books.user_usage, |usage| self.clamp([&mut usage.at]));
        each(&mut state.sizes, |size| self.clamp([&mut size.asked]));
    }

    fn access(self, state: &mut State) {
        each_shared(&mut state.join_tokens, |join| {
            // An expired token must not work again.
            back([&mut join.token.expires], self.by);
            self.clamp([&mut join.created]);
        });
        each_shared(&mut state.access_tokens, |access| self.clamp([&mut access.created]));
        each_shared(&mut state.subscriptions, |reader| {
            self.clamp([&mut reader.created, &mut reader.acknowledged_at])
        });
        each_shared(&mut state.webhooks, |hook| {
            self.clamp(
                hook.failing
                    .iter_mut()
                    .chain(&mut hook.letters)
                    .map(|failure| &mut failure.at),
            );
        });
    }

    fn service(self, service: &mut Service) {
        back([&mut service.status.retry_at], self.by);
        let probation = &mut service.status.probation;
        self.clamp(probation.since.iter_mut().chain(&mut probation.failed_at));
        self.clamp(
            service
                .decisions
                .iter_mut()
                .map(|(at, ..)| at)
                .chain([&mut service.created]),
        );
        for instance in service.instances.values_mut() {
            self.clamp(
                instance
                    .health
                    .iter_mut()
                    .map(|health| &mut health.since)
                    .chain(&mut instance.draining),
            );
        }
    }

    fn fields(self, fields: &mut Fields) {
        fields.requests_floor = fields.requests_floor.min(Some(self.requests_floor()));
        back(fields.notice.iter_mut().map(|notice| &mut notice.stop), self.by);
        back(
            fields
                .retired_secrets
                .iter_mut()
                .flatten()
                .map(|secret| &mut secret.until),
            self.by,
        );
        back(&mut fields.extended_until, self.by);
        back(&mut fields.leaving_until, self.by);
        back(&mut fields.disks_until, self.by);
        self.clamp(&mut fields.quorum_since);
        self.clamp(fields.auto_top_up.iter_mut().flat_map(|setting| &mut setting.recent));
        self.clamp(fields.last_heard.iter_mut().chain(&mut fields.idle_warned));
        self.clamp(fields.stall.iter_mut().flat_map(|stall| &mut stall.since));
        // Clear stall reports: with clamped times, they could be mistaken for reports on a later attempt. Nodes resend
        // them.
        fields.quiet_ranks.iter_mut().for_each(|quiet| quiet.since.clear());
        let risks = fields.health.iter_mut().flat_map(|health| &mut health.risks);
        self.clamp(risks.flat_map(|risk| &mut risk.warned));
        let steps = fields.maintenance.iter_mut().flat_map(|run| &mut run.steps);
        self.clamp(steps.map(|step| &mut step.since));
        for outage in fields.outages.iter_mut().flatten() {
            self.clamp(outage.until.iter_mut().chain([&mut outage.from]));
        }
        self.volume(fields);
    }

    fn volume(self, fields: &mut Fields) {
        self.clamp(fields.volume.iter_mut().map(|volume| &mut volume.created));
        if let Some(status) = &mut fields.volume_status {
            let rollback = status
                .rollback
                .iter_mut()
                .flat_map(|last| [&mut last.at, &mut last.files_from]);
            self.clamp(
                rollback
                    .chain([&mut status.saved])
                    .chain(&mut status.rollback_node_lost),
            );
            if let Some(last) = &mut status.interruption {
                self.clamp(
                    last.files_from
                        .iter_mut()
                        .chain(&mut last.restarted)
                        .chain([&mut last.at]),
                );
            }
            // The jump may have caused the debt. If it remains, the next review starts a whole new countdown.
            status.unpaid = None;
        }
        if let Some(set) = fields.checkpoints.as_mut().filter(|_| fields.snapshots_of.is_some()) {
            self.clamp(set.list.iter_mut().map(|snapshot| &mut snapshot.taken));
        }
    }
}

/// Moves an interval to end by `end`, keeping its billed time. Unpaid time is removed first, because it contains the
/// clock jump. Returns how far the start moved.
fn fit([from, until]: [&mut Timestamp; 2], unpaid: &mut Span, end: Timestamp) -> Span {
    let excess = until.since(end);
    let moved = Span(excess.0.saturating_sub(unpaid.0));
    unpaid.0 -= excess.0 - moved.0;
    back([until], excess);
    back([from], moved);
    moved
}

/// Moves timestamps earlier by `by`.
fn back<'a>(moments: impl IntoIterator<Item = &'a mut Timestamp>, by: Span) {
    moments
        .into_iter()
        .for_each(|moment| moment.0 = moment.0.saturating_sub(by.0));
}

fn each<K: Ord + Clone, V: Clone>(map: &mut Map<K, V>, change: impl Fn(&mut V)) {
    for key in map.clone().keys() {
        map.get_mut(key).into_iter().for_each(&change);
    }
}

fn each_shared<K: Ord + Clone, V: Clone>(map: &mut Map<K, Arc<V>>, change: impl Fn(&mut V)) {
    each(map, |value| change(Arc::make_mut(value)));
}
