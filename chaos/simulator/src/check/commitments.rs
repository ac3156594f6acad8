//! Checks that a commitment is billed while its GPU is available, and that cancelling it costs the remaining term.
//! These commitments have one GPU; [`super::floor`] checks those on two nodes.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::billing::ledger::REPORTED_TIME;
use holdfast_proto::condition;
use holdfast_proto::device::Grade;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{DeviceId, LeaseId, NodeId, ReservationId};
use holdfast_proto::node_lease::LeaseTiming;
use holdfast_proto::placement::Exit;
use holdfast_proto::reservation::{Reservation, ReservationCharge};
use holdfast_proto::silence::SILENCE_MS_MIN;

use super::floor::CHEATER;
use super::{Checker, Observation};

#[derive(Debug)]
struct Commitment {
    reservation: Reservation,
    claimants: BTreeSet<LeaseId>,
    /// The lease that currently claims the reservation. Cleared by that lease's `LeaseEnding` event.
    holder: Option<LeaseId>,
    /// The node that has failed to launch the holder, while the holder is queued.
    failed_on: Option<NodeId>,
    /// The node on which the holder has a GPU. After a move, that is not the reservation's node.
    held_on: Option<NodeId>,
    /// Bounds on billable time. The lower counts time in which a new lease could have started on the GPU; the upper,
    /// time in which an existing lease could have kept running.
    billable_ms_min: u64,
    billable_ms_max: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Commitments {
    commitments: BTreeMap<ReservationId, Commitment>,
    accrued_until_ms: u64,
    timing: LeaseTiming,
    unreachable: BTreeSet<NodeId>,
    restarting: BTreeSet<NodeId>,
    cordoned: BTreeSet<NodeId>,
    unhealthy: BTreeSet<DeviceId>,
}

fn set_membership<T: Ord>(set: &mut BTreeSet<T>, member: T, is_in: bool) {
    if is_in {
        set.insert(member);
    } else {
        set.remove(&member);
    }
}

impl Commitment {
    fn check_charge(&self, charge: &ReservationCharge, at_ms: u64) -> Result<(), String> {
        // `had` is the time for which the reserved GPU was available to the tenant.
        let (id, available_ms) = (charge.reservation, charge.had.0);
        if !(self.billable_ms_min..=self.billable_ms_max).contains(&available_ms) {
            return Err(format!(
                "{id} is billed {available_ms} ms, but was available for {} to {}",
                self.billable_ms_min, self.billable_ms_max
            ));
        }
        let owed_ms = available_ms + self.reservation.window.until.0.saturating_sub(at_ms);
        // Convert the hourly rate to an amount, rounded to the nearest micro-unit.
        let owed = (u128::from(owed_ms) * u128::from(self.reservation.micros_per_hour) + 1_800_000) / 3_600_000;
        match u128::from(charge.amount_micros) == owed {
            true => Ok(()),
            false => Err(format!("{id} costs {}; expected {owed}", charge.amount_micros)),
        }
    }
}

impl Commitments {
    /// Adds the time since the previous event to each commitment's bounds.
    fn accrue(&mut self, until_ms: u64) {
        let elapsed_ms = until_ms.saturating_sub(self.accrued_until_ms);
        for commitment in self.commitments.values_mut() {
            let mut allocations = commitment.reservation.allocations.iter();
            let is_up = |node: NodeId| !self.unreachable.contains(&node) && !self.restarting.contains(&node);
            let Some(allocation) = allocations.find(|allocation| is_up(allocation.node)) else {
                commitment.billable_ms_max += elapsed_ms * u64::from(commitment.held_on.is_some_and(is_up));
                continue;
            };
            let failed_on = commitment.holder.and(commitment.failed_on);
            commitment.billable_ms_max += elapsed_ms * u64::from(failed_on != Some(allocation.node));
            if failed_on.is_none()
                && !self.cordoned.contains(&allocation.node)
                && !allocation.devices.iter().any(|device| self.unhealthy.contains(device))
            {
                commitment.billable_ms_min += elapsed_ms;
            }
        }
    }

    fn replay(&mut self, record: &EventRecord) -> Result<(), String> {
        match &record.event {
            // A quorum outage lasted from `since` until this event, and is not billable.
            Event::SilenceEnded { since } => self.accrue(since.0),
            _ => self.accrue(record.at.0),
        }
        self.accrued_until_ms = record.at.0;
        match &record.event {
            Event::ReservationMade(made) if made.tenant.as_str() != CHEATER => {
                let commitment = Commitment {
                    reservation: (**made).clone(),
                    claimants: BTreeSet::new(),
                    holder: None,
                    failed_on: None,
                    held_on: None,
                    billable_ms_min: 0,
                    billable_ms_max: 0,
                };
                self.commitments.insert(made.reservation, commitment);
            }
            Event::ReservationMoved {
                reservation,
                allocations,
                ..
            } if let Some(commitment) = self.commitments.get_mut(reservation) => {
                commitment.reservation.allocations.clone_from(allocations);
            }
            Event::ReservationCharged(charge)
                if let Some(commitment) = self.commitments.remove(&charge.reservation) =>
            {
                return commitment.check_charge(charge, record.at.0);
            }
            Event::LeaseConditioned { lease, conditions }
                if let Some(commitment) =
                    condition::claimed(conditions).and_then(|id| self.commitments.get_mut(&id)) =>
            {
                commitment.claimants.insert(*lease);
                commitment.failed_on = None;
                if let Some(other) = commitment.holder.replace(*lease) {
                    return Err(format!("{lease} claims the GPU that {other} has"));
                }
            }
            Event::LeaseEnding { lease, .. } => {
                self.commitments
                    .values_mut()
                    .for_each(|commitment| commitment.holder = commitment.holder.filter(|holder| holder != lease));
            }
            // A charge's `meter` is the kind of time billed: here, run time that a node reported.
            Event::LeaseCharged(line) if line.meter.as_str() == REPORTED_TIME => {
                let claimed = self
                    .commitments
                    .values_mut()
                    .filter(|commitment| commitment.claimants.contains(&line.lease));
                claimed.for_each(|commitment| commitment.billable_ms_max += line.until.since(line.from).0);
            }
            Event::FieldsSet(set) if let Some(last_contact) = set.fields.last_heard => {
                // The node may have failed at any time since its last contact, so the detection delay may be free.
                let detection_delay_ms = record
                    .at
                    .since(last_contact)
                    .0
                    .min(SILENCE_MS_MIN.max(self.timing.ttl_ms()));
                self.commitments.values_mut().for_each(|commitment| {
                    commitment.billable_ms_min = commitment.billable_ms_min.saturating_sub(detection_delay_ms)
                });
            }
            other => self.replay_fault(other),
        }
        Ok(())
    }

    fn replay_fault(&mut self, event: &Event) {
        let held = self
            .commitments
            .values_mut()
            .filter(|commitment| commitment.holder == event.lease());
        match event {
            Event::AllocationExited {
                node,
                exit: Exit::LaunchFailed(_),
                ..
            } => held.for_each(|commitment| commitment.failed_on = Some(*node)),
            Event::PlacementCommitted { allocations, .. } => held.for_each(|commitment| {
                (commitment.failed_on, commitment.held_on) = (None, allocations.first().map(|part| part.node));
            }),
            Event::AllocationEnded { node, .. } => self
                .commitments
                .values_mut()
                .filter(|commitment| event.lease().is_some_and(|lease| commitment.claimants.contains(&lease)))
                .for_each(|commitment| commitment.held_on = commitment.held_on.filter(|on| on != node)),
            Event::NodeUnreachable { node, .. } | Event::NodeRemoved { node } => {
                set_membership(&mut self.unreachable, *node, true)
            }
            // `NodeQuieted` announces a daemon restart.
            Event::NodeQuieted { node, .. } => set_membership(&mut self.restarting, *node, true),
            Event::NodeRegistered { node, .. } => set_membership(&mut self.restarting, *node, false),
            _ if let Some(node) = event.reconnected() => set_membership(&mut self.restarting, node, false),
            Event::FieldsSet(set) if let Some(timing) = set.fields.lease_timing => self.timing = timing,
            Event::NodeReturned { node, .. } => {
                self.unreachable.remove(node);
                self.restarting.remove(node);
            }
            Event::NodeCordoned { node, cordoned, .. } => set_membership(&mut self.cordoned, *node, *cordoned),
            // `edge` is a change in one GPU's health grade.
            Event::DeviceGraded { edge, .. } => {
                set_membership(&mut self.unhealthy, edge.device, edge.grade != Grade::Healthy)
            }
            _ => {}
        }
    }
}

impl Checker for Commitments {
    fn name(&self) -> &'static str {
        "commitments"
    }

    fn observe(&mut self, observation: &Observation) -> Result<(), String> {
        match observation {
            // Replay each committed log entry.
            Observation::Decided { events, .. } => events.iter().try_for_each(|record| self.replay(record)),
            _ => Ok(()),
        }
    }
}
