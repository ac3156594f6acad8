//! Decides what a lease costs beyond its running time, and the credits that it earns.

use std::collections::BTreeSet;

use holdfast_proto::billing::account::{Cause, Notice};
use holdfast_proto::billing::ledger::{DEVICE_TIME, Entry, GRACE_TIME, Kind, MINIMUM_TIME, REPORTED_TIME};
use holdfast_proto::billing::money::signed;
use holdfast_proto::billing::policy::{FIRST_HOUR, FREE_GRACE};
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::displacement;
use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields, FieldsSet};
use holdfast_proto::id::{Epoch, LeaseId, TenantId};
use holdfast_proto::lease::Plan;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::placement::Exit;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::RELEASE_0_4;

use super::super::draft::Draft;
use super::super::meter;
use super::super::state::{Lease, Member, Run};

/// Adds entries to the ledger.
pub(super) fn post(draft: &mut Draft, entries: impl IntoIterator<Item = Entry>) {
    for entry in entries {
        let posted_at = Some(draft.cursor());
        draft.emit(Event::LedgerPosted(Box::new(Entry { posted_at, ..entry })));
    }
}

/// Charges the billable grace period of an attempt without run time reports, once its last rank has exited.
///
/// Nothing is charged if a node failed meanwhile, because there is no proof that the workload ran.
pub(super) fn grace(draft: &mut Draft, id: LeaseId, epoch: Epoch) {
    let state = draft.state();
    // The lease's billing state (its `tab`) records when the stop was requested.
    let (Some(stop), Some(lease)) = (state.books.tab(id).stopping, state.leases.get(&id)) else {
        return;
    };
    let exit_confirmed = |member: &Member| {
        let node = state.nodes.get(&member.allocation.node);
        let reachable = node.is_some_and(|node| node.status == NodeStatus::Ready && node.since <= stop);
        // `Vanished` means that the machine rebooted or the processes disappeared.
        reachable && matches!(&member.run, Run::Exited(exit) if *exit != Exit::Vanished)
    };
    let placement = lease.placements().find(|placement| placement.epoch == epoch);
    if placement.is_some_and(|placement| placement.activated && placement.members.iter().all(exit_confirmed)) {
        let from = stop.plus(FREE_GRACE);
        let span = draft.at().since(from).min(state.billed_grace(lease));
        if let Some(line) = meter::extra(lease, GRACE_TIME, from, span, state.cluster.cursor) {
            draft.emit(Event::LeaseCharged(line));
        }
    }
}

/// Tops a lease that is about to end up to the minimum charge, and credits its outages.
pub(super) fn finish(draft: &mut Draft, lease: &Lease) {
    let minimum = draft.state().policy(lease.requested.tariff).minimum;
    let charged: u64 = lease.meter.lines.iter().map(|line| meter::charged(line).0).sum();
    let (shortfall, opened_at) = (Span(minimum.0.saturating_sub(charged)), draft.state().cluster.cursor);
    if let Some(line) = meter::extra(lease, MINIMUM_TIME, Timestamp(0), shortfall, opened_at) {
        draft.emit(Event::LeaseCharged(line));
    }
    let state = draft.state();
    post(
        draft,
        state
            .leases
            .get(&lease.id())
            .and_then(|lease| state.sla_credit(lease, draft.at())),
    );
}

/// Warns a lease's workload that it will be stopped, unless it has already been warned.
pub(super) fn warn(draft: &mut Draft, lease: &Lease, cause: Cause, stop: Timestamp) {
    let already_warned = draft
        .state()
        .notice_of(lease)
        .is_some_and(|given| given.cause == Some(cause) && given.stop <= stop);
    if !already_warned && draft.state().books.month().is_some() {
        let (epoch, cause) = (lease.epoch, Some(cause));
        notify(draft, lease.id(), Notice { epoch, cause, stop });
    }
}

pub(super) fn notify(draft: &mut Draft, lease: LeaseId, notice: Notice) {
    let (entity, mut fields) = (Entity::Lease(lease), Fields::default());
    fields.notice = Some(notice);
    draft.emit(Event::FieldsSet(Box::new(FieldsSet { entity, fields })));
}

/// Returns the tenant for whom this log entry has reclaimed a lease's GPUs.
fn reclaimed_for<'a>(draft: &'a Draft, id: LeaseId) -> Option<&'a TenantId> {
    let state = draft.state();
    let tenant_of = |lease: LeaseId| Some(&state.leases.get(&lease)?.requested.tenant);
    draft.events().find_map(|event| match event {
        Event::LeasePreempted { lease, by, .. } if *lease == id => tenant_of(*by),
        Event::LeaseDisplaced { lease, cause, .. } if *lease == id => match cause {
            // The record's `made` is the reservation itself.
            displacement::Cause::Reserved(cause) => Some(&state.reservations.get(&cause.reservation)?.made.tenant),
            _ => tenant_of(cause.by()?),
        },
        _ => None,
    })
}

/// Credits the placement of a spot lease that has just been reclaimed for another tenant, if that was in its first hour.
pub(super) fn first_hour(draft: &mut Draft, id: LeaseId) {
    let state = draft.state();
    let (Some(lease), Some(month)) = (state.leases.get(&id), state.books.month()) else {
        return;
    };
    let is_own = reclaimed_for(draft, id) == Some(&lease.requested.tenant) && draft.level() >= RELEASE_0_4;
    if is_own || lease.requested.terms.plan != Plan::Spot || !state.policy(lease.requested.tariff).free_first_hour {
        return;
    }
    // Epochs restart after a restore, so only the trailing lines with this epoch count.
    let latest = lease
        .meter
        .lines
        .iter()
        .rev()
        .take_while(|line| line.epoch == lease.epoch);
    let granted = lease.placement.as_ref().map(|placement| placement.granted);
    let lines: Vec<_> = latest
        .filter(|line| matches!(line.meter.as_str(), DEVICE_TIME | REPORTED_TIME) && Some(line.from) >= granted)
        .collect();
    let ran: u64 = lines.iter().map(|line| meter::charged(line).0).sum();
    let micros = signed(lines.iter().map(|line| line.amount_micros).sum());
    if let Some(first) = lines.last().filter(|_| ran < FIRST_HOUR.0 && micros > 0) {
        let prior = signed(lease.meter.charged_micros);
        let credit = Entry {
            from: first.from,
            opened_at: Some(first.opened_at),
            ..Entry::new(
                state.lease_item(lease),
                month,
                Kind::SpotCredit,
                draft.at(),
                prior,
                -micros,
            )
        };
        post(draft, [credit]);
    }
}

/// Meters a new checkpoint's cross-zone transfer: each shard's size, once for every additional zone that holds it.
pub(super) fn transfer<'a>(draft: &mut Draft, lease: &Lease, shards: impl Iterator<Item = &'a Shard>) {
    let state = draft.state();
    let copied = |shard: &Shard| {
        let holders = shard.holders.iter().filter_map(|node| state.nodes.get(node));
        let zones: BTreeSet<_> = holders.map(|node| &node.spec.zone).collect();
        shard.bytes.saturating_mul((zones.len() as u64).saturating_sub(1))
    };
    let bytes = shards.map(copied).fold(0, u64::saturating_add);
    if bytes > 0 && state.policy(lease.requested.tariff).transfer_micros_per_gb > 0 {
        let lease = lease.id();
        draft.emit(Event::TransferMetered { lease, bytes });
    }
}
