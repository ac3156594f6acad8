//! Renders each event as one sentence.
//!
//! Rendering is pure, and a sentence claims only what the event proves.

mod billing;
mod customer;
mod fields;
mod service;
mod volume;
#[doc(hidden)]
pub mod wording;

pub use self::volume::is_periodic_save;
use holdfast_proto::billing::display::{amount, exact, price};
use holdfast_proto::billing::ledger::{GRACE_TIME, MINIMUM_TIME, REPORTED_TIME};
use holdfast_proto::condition::{Condition, Only};
use holdfast_proto::displacement::Cause;
use holdfast_proto::event::Event;
use holdfast_proto::id::NodeId;
use holdfast_proto::label::Label;
use holdfast_proto::lease::{EndReason, Plan};
use holdfast_proto::placement::{Allocation, Exit};
use holdfast_proto::tenant::Limit;
use holdfast_proto::time::Span;

use crate::wire::lease::MemberView;

/// Format: the console reads the translated reason of a `lease-migrating` event after this prefix.
const INTERRUPTED: &str = "interrupted: ";

/// Looks up a node's label. Returns `None` for an unknown node.
pub type NodeLabel<'a> = &'a dyn Fn(NodeId) -> Option<String>;

/// Renders an event. `currency` is that of the lease's prices, or empty if unknown.
pub fn sentence(event: &Event, label: NodeLabel<'_>, currency: &str) -> String {
    sentence_naming(event, label, currency, None)
}

/// A checkpoint's name, or else its number. That may be a count or an epoch, so it is never called a step.
#[doc(hidden)]
pub fn checkpoint_label(name: Option<&str>, number: u64) -> String {
    name.filter(|name| !name.is_empty())
        .map_or_else(|| format!("checkpoint #{number}"), str::to_owned)
}

/// As [`sentence`], with the name of the checkpoint that the event commits or resumes from.
#[doc(hidden)]
pub fn sentence_naming(event: &Event, label: NodeLabel<'_>, currency: &str, checkpoint: Option<&str>) -> String {
    let node_name = |node: NodeId| label(node).unwrap_or_else(|| node.to_string());
    lease_sentence(event, &node_name, currency)
        .or_else(|| placement_sentence(event, &node_name, currency, checkpoint))
        .or_else(|| reservation_sentence(event, &node_name, currency))
        .or_else(|| billing::describe(event, currency))
        .or_else(|| service::sentence(event))
        .or_else(|| node_sentence(event, &node_name))
        .unwrap_or_else(|| cluster_sentence(event, &node_name, currency))
}

type NodeName<'a> = &'a dyn Fn(NodeId) -> String;

fn lease_sentence(event: &Event, node_name: NodeName<'_>, currency: &str) -> Option<String> {
    Some(match event {
        Event::LeaseRequested(requested) => {
            let request = &requested.request;
            let models = match request.models.as_slice() {
                [] => "any model".to_owned(),
                models => models.iter().map(ToString::to_string).collect::<Vec<_>>().join(" or "),
            };
            format!(
                "tenant {} requested {} for {}, {}",
                requested.tenant,
                match request.devices_max > request.devices_min {
                    true => format!("{} to {} devices of {models}", request.devices_min, request.devices_max),
                    false if request.is_cpu_only() => "no GPU".to_owned(),
                    false => format!("{} of {models}", devices(request.devices_min as usize)),
                },
                requested.terms.duration,
                plan_word(requested.terms.plan)
            )
        }
        Event::LeaseConditioned { conditions, .. } if conditions.is_empty() => "may run on any GPUs".to_owned(),
        Event::LeaseConditioned { conditions, .. } => {
            conditions.iter().map(describe_condition).collect::<Vec<_>>().join("; ")
        }
        Event::PlacementDeferred { reason, .. } => format!("waiting: {reason}"),
        Event::LeaseActivated { attempt, .. } if attempt.0 > 1 => "running again; billing resumed".to_owned(),
        Event::LeaseActivated { .. } => "running; billing started".to_owned(),
        Event::LeaseFrozen { node, .. } => {
            format!(
                "{} is unreachable; workload presumed frozen, billing paused (with --isolation keep it keeps running, and is billed later)",
                node_name(*node)
            )
        }
        Event::LeaseThawed { node, .. } => format!("{} is reachable again", node_name(*node)),
        Event::LeaseMigrating { reason, .. } => format!("{INTERRUPTED}{}", wording::reason(reason)),
        Event::LeaseEnding { reason, .. } => ending(*reason).to_owned(),
        Event::LeaseEnded { reason, exit_code, .. } => match exit_code {
            Some(code) => format!("ended: {}, exit code {code}", end_sentence(*reason)),
            None => format!("ended: {}", end_sentence(*reason)),
        },
        Event::LeaseResized { devices: max, .. } => format!("maximum size set to {}", devices(*max as usize)),
        Event::LeaseRenewed { duration, expires, .. } => match expires {
            Some(expires) => format!("renewed until {expires}, for {duration} in total"),
            None => format!("renewed for {duration} in total"),
        },
        Event::LeaseCharged(line) => {
            let charged = Span(line.until.since(line.from).0.saturating_sub(line.unpaid.0));
            let what = meter_suffix(line.meter.as_str());
            let free = match line.unpaid {
                Span(0) => String::new(),
                unpaid => format!("; {unpaid} unmetered, billed only for the run time that its nodes report"),
            };
            format!(
                "{} charged for {charged}{what} at {} per hour{free}",
                amount(line.amount_micros, currency),
                price(line.micros_per_hour, currency)
            )
        }
        Event::CheckpointPassedOver { step: 0, reason, .. } => format!("warning: {reason}"),
        Event::CheckpointPassedOver { step, reason, .. } => format!("checkpoint #{step} NOT saved: {reason}"),
        _ => return None,
    })
}

fn meter_suffix(meter: &str) -> &'static str {
    match meter {
        GRACE_TIME => " of its grace period",
        REPORTED_TIME => " that its nodes reported",
        MINIMUM_TIME => " up to the minimum charge",
        _ => "",
    }
}

/// Describes a constraint of a lease or reservation.
pub fn describe_condition(condition: &Condition) -> String {
    match condition {
        Condition::Share(share) => format!(
            "fractional GPU: {}.{} %; the rest is available to other leases",
            share.milli / 10,
            share.milli % 10
        ),
        Condition::Prefer(prefer) => {
            let weights = prefer.models.iter().chain(&prefer.zones);
            let weights = weights.map(|weight| format!("{} ({})", weight.name, weight.weight));
            format!("preferred: {}", weights.collect::<Vec<_>>().join(", "))
        }
        Condition::Claim(claim) => format!("uses the devices of {}", claim.reservation),
        Condition::Only(only) => device_constraints(only),
        Condition::StartBy(start) => format!("cancelled unless started by {}", start.at),
        Condition::Labelled(labelled) => format!("only on nodes with {}", labels(&labelled.labels)),
    }
}

fn labels(labels: &[Label]) -> String {
    match labels {
        [] => "no labels".to_owned(),
        labels => labels.iter().map(Label::to_string).collect::<Vec<_>>().join(", "),
    }
}

fn device_constraints(only: &Only) -> String {
    let capability = only.compute_capability_min;
    let parts = [
        only.kind.map(|kind| format!("of kind {kind:?}").to_lowercase()),
        (only.memory_mib_min > 0).then(|| format!("with {} MiB", only.memory_mib_min)),
        (capability > 0).then(|| format!("with compute capability {}.{}", capability / 10, capability % 10)),
        only.same_island.then(|| "in one island per node".to_owned()),
        (!only.devices.is_empty()).then(|| {
            let device_ids: Vec<String> = only.devices.iter().map(ToString::to_string).collect();
            format!("among {}", device_ids.join(", "))
        }),
    ];
    format!(
        "only devices {}",
        parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    )
}

fn reservation_sentence(event: &Event, node_name: NodeName<'_>, currency: &str) -> Option<String> {
    let describe_all = |members: &[Allocation]| {
        let parts = members.iter().map(|member| describe_allocation(member, node_name));
        list(&parts.collect::<Vec<_>>())
    };
    Some(match event {
        Event::ReservationMade(made) => format!(
            "{}: tenant {} reserved {} from {} until {} at {} per hour",
            made.reservation,
            made.tenant,
            describe_all(&made.allocations),
            made.window.from,
            made.window.until,
            price(made.micros_per_hour, currency)
        ),
        Event::ReservationConditioned {
            reservation,
            conditions,
            ..
        } => format!(
            "{reservation} has constraints: {}",
            conditions.iter().map(describe_condition).collect::<Vec<_>>().join("; ")
        ),
        Event::ReservationMoved {
            reservation,
            allocations,
            reason,
            ..
        } => match allocations.as_slice() {
            [] => format!("{reservation} has no devices: {reason}"),
            members => format!("{reservation} reassigned to {}: {reason}", describe_all(members)),
        },
        Event::ReservationCharged(charge) => format!(
            "{} charged {} for holding its devices for {}",
            charge.reservation,
            amount(charge.amount_micros, currency),
            charge.had
        ),
        Event::ReservationEnded {
            reservation, cancelled, ..
        } => match cancelled {
            true => format!("{reservation} cancelled"),
            false => format!("{reservation} ended"),
        },
        Event::LeaseDisplaced { cause, .. } => match cause {
            Cause::Reserved(cause) => format!("preempted for {}", cause.reservation),
            Cause::Room(migration) => format!(
                "migrated to free GPUs for {}: {} of GPU time lost, {} gained",
                migration.by,
                Span(migration.cost_device_ms),
                Span(migration.gain_device_ms)
            ),
            Cause::Outranked(cause) => format!(
                "preempted by {}, which has a higher priority: {} of GPU time lost",
                cause.by,
                Span(cause.cost_device_ms)
            ),
            Cause::Reclaimed(cause) => format!(
                "its borrowed GPUs were reclaimed by {}: {} of GPU time lost",
                cause.by,
                Span(cause.cost_device_ms)
            ),
            Cause::Resized(size) => format!("stopping to resize to {}", devices(size.devices as usize)),
        },
        _ => return None,
    })
}

fn placement_sentence(event: &Event, node_name: NodeName<'_>, currency: &str, name: Option<&str>) -> Option<String> {
    Some(match event {
        Event::PlacementCommitted {
            epoch,
            token,
            allocations,
            restore,
            micros_per_hour,
            ..
        } => {
            let resumed = restore.as_ref().map_or(String::new(), |saved| {
                format!(", resuming from {}", checkpoint_label(name, saved.step))
            });
            format!(
                "assigned {} at {} per hour (epoch {epoch}, fencing token {token}){resumed}",
                list(
                    &allocations
                        .iter()
                        .map(|member| describe_allocation(member, node_name))
                        .collect::<Vec<_>>()
                ),
                price(*micros_per_hour, currency)
            )
        }
        Event::CheckpointCommitted { checkpoint, .. } => {
            let holders: Vec<String> = checkpoint.holders.iter().map(|node| node_name(*node)).collect();
            format!(
                "{} committed, stored on {}",
                checkpoint_label(name, checkpoint.step),
                list(&holders)
            )
        }
        Event::AllocationPrepared { node, .. } => format!("{} is ready to start the workload", node_name(*node)),
        Event::StartAccepted { attempt, .. } => format!("all nodes ready; starting attempt {attempt}"),
        Event::AllocationStarted { node, attempt, .. } => {
            format!("started on {} (attempt {attempt})", node_name(*node))
        }
        Event::AllocationExited { node, exit, .. } => {
            format!("workload on {} {}", node_name(*node), describe_exit(exit))
        }
        Event::AttemptEnded { attempt, .. } => format!("attempt {attempt} ended"),
        Event::LeasePreempted { by, .. } => format!("spot lease preempted by {by}"),
        Event::PlacementAbandoned { epoch, .. } => format!("placement of epoch {epoch} abandoned; rescheduling"),
        Event::LeaseEvicted { node, .. } => format!("evicted from {} by a drain", node_name(*node)),
        Event::AllocationEnded { node, epoch, .. } => {
            format!("epoch {epoch} no longer holds devices on {}", node_name(*node))
        }
        _ => return None,
    })
}

fn node_sentence(event: &Event, node_name: NodeName<'_>) -> Option<String> {
    Some(match event {
        Event::NodeJoined { spec, .. } => {
            format!("node {} joined zone {} from {}", spec.label, spec.zone, spec.address)
        }
        Event::NodeRegistered { node, .. } => format!("daemon started on {}", node_name(*node)),
        Event::InventoryReported { node, inventory } => {
            format!("{} reported {}", node_name(*node), devices(inventory.devices.len()))
        }
        Event::NodeUnreachable { node, .. } => format!("{} is unreachable", node_name(*node)),
        Event::NodeLost { node, .. } => format!(
            "node lease of {} expired; its workloads are stopped or frozen",
            node_name(*node)
        ),
        Event::NodeReturned { node, work, .. } => {
            format!(
                "{} is reachable again, with {} of its leases",
                node_name(*node),
                work.len()
            )
        }
        Event::NodeCordoned {
            node,
            cordoned: true,
            reason,
        } => match reason.is_empty() {
            true => format!("{} cordoned", node_name(*node)),
            false => format!("{} cordoned: {reason}", node_name(*node)),
        },
        Event::NodeCordoned { node, .. } => format!("{} uncordoned", node_name(*node)),
        Event::NodeDraining { node, until } => {
            format!("{} is draining; leases may run there until {until}", node_name(*node))
        }
        Event::NodeDrained { node } => format!("{} is drained; no workloads remain", node_name(*node)),
        Event::HealthWarned(warning) => match warning.device {
            Some(device) => format!(
                "warning: {device} on {} is at risk: {}",
                node_name(warning.node),
                warning.text
            ),
            None => format!("warning: {}", warning.text),
        },
        Event::FieldsSet(set) => fields::describe(set, set.node().map(node_name)),
        Event::NodeLabelled {
            node,
            labels: new_labels,
        } => format!("{} is labelled with {}", node_name(*node), labels(new_labels)),
        Event::NodeRemoved { node } => format!("{} was removed", node_name(*node)),
        Event::NodeQuieted { node, .. } => format!("{} announced planned downtime", node_name(*node)),
        Event::DeviceGraded { node, edge } => {
            let grade = format!("{:?}", edge.grade).to_lowercase();
            format!(
                "device {} of {} is {grade}: {}",
                edge.device,
                node_name(*node),
                edge.reason
            )
        }
        Event::RollupReported { node, rollups } => {
            format!(
                "{} reported one minute of telemetry for {}",
                node_name(*node),
                devices(rollups.len())
            )
        }
        Event::ClockSuspected { node, offset_ms } => {
            format!("clock skew on {} is {offset_ms} ms", node_name(*node))
        }
        _ => return None,
    })
}

fn cluster_sentence(event: &Event, node_name: NodeName<'_>, currency: &str) -> String {
    match event {
        Event::ClusterInitialized { cluster, era } => format!("cluster {cluster} initialized, era {era}"),
        Event::VotersChanged { voters } => {
            format!(
                "voters are {}",
                list(&voters.iter().map(|node| node_name(*node)).collect::<Vec<_>>())
            )
        }
        Event::JoinTokenCreated(token) => format!("join token {} created", token.token),
        Event::AccessTokenCreated(token) => format!("access token {} created", token.token),
        Event::TokenRevoked { token } => format!("token {token} was revoked"),
        Event::TenantSet { tenant, quota } => {
            format!("quota of tenant {tenant} set to {}", allowance(Some(quota.devices_max)))
        }
        Event::LimitsSet { tenant, limits } => {
            format!("limits of tenant {tenant}: {}", tenant_limits(limits, currency))
        }
        Event::TariffSet(tariff) => format!("prices updated to version {}", tariff.version),
        Event::StateHashRecorded { at, .. } => format!("state hash recorded at {at}"),
        Event::MachineLevelRaised { level } => format!("cluster version set to {level}"),
        Event::PreemptionSet { preemption } => match preemption {
            Some(terms) => format!(
                "priority preemption enabled for leases that have held their devices for {}",
                terms.run
            ),
            None => "priority preemption disabled".to_owned(),
        },
        // "Silence" is the stored name of a quorum outage.
        Event::SilenceEnded { since } => {
            format!("quorum outage since {since}; running leases are not billed for it")
        }
        Event::TimeSet { time } => format!("cluster time set to {time}"),
        Event::Annotated { subject, text } => format!("note on {subject}: {text}"),
        Event::SubscriptionCreated(created) => {
            format!(
                "subscription {} created, starting after {}",
                created.key.subscription, created.after
            )
        }
        Event::EventsAcknowledged { key, through } => {
            format!("subscription {} acknowledged through {through}", key.subscription)
        }
        Event::SubscriptionRemoved { key } => format!("subscription {} was removed", key.subscription),
        Event::WebhookCreated(created) => format!("webhook {} created for {}", created.key.subscription, created.url),
        Event::WebhookRotated(created) => format!("signing secret of webhook {} rotated", created.key.subscription),
        Event::DeliveryFailed { key, event, reason, .. } => {
            format!(
                "webhook {} could not deliver {event}: {}",
                key.subscription,
                wording::reason(reason)
            )
        }
        Event::DeliveryGivenUp { key, event, reason, .. } => {
            format!(
                "webhook {} dead-lettered {event}: {}",
                key.subscription,
                wording::reason(reason)
            )
        }
        Event::DeliveryRecovered { key, event } => {
            format!("webhook {} redelivered {event}", key.subscription)
        }
        Event::WebhookTested { key } => format!("test event for webhook {}", key.subscription),
        Event::DeliveriesRetried { key } => format!("webhook {} is retrying its dead letters", key.subscription),
        Event::RequestRefused { rejection } => format!("request rejected: {}", wording::rejection(rejection, currency)),
        Event::RequestUnchanged { command } => format!("request {command} changed nothing"),
        other => other.name().replace('-', " "),
    }
}

/// Describes how a rank exited, as a predicate such as "exited with code 1".
pub fn describe_exit(exit: &Exit) -> String {
    match exit {
        Exit::Code(0) => "finished".to_owned(),
        Exit::Code(code) => format!("exited with code {code}"),
        Exit::Signal(signal) => format!("was terminated by signal {signal}"),
        Exit::OutOfMemory => "exceeded its memory limit".to_owned(),
        Exit::LaunchFailed(reason) => format!("could not be started: {reason}"),
        Exit::NotStarted => "never started".to_owned(),
        Exit::Stopped => "was stopped".to_owned(),
        Exit::Vanished => {
            "was interrupted by its node (a reboot, fencing, a lost supervisor or a lost mount)".to_owned()
        }
    }
}

/// Returns the suffix for an out-of-memory exit: the limit and how to raise it. Empty for other events.
#[doc(hidden)]
pub fn memory_advice(event: &Event, members: &[MemberView]) -> String {
    let Event::AllocationExited {
        node,
        exit: Exit::OutOfMemory,
        ..
    } = event
    else {
        return String::new();
    };
    let size = |mib: u32| match mib % 1_024 {
        0 => format!("{} GiB", mib / 1_024),
        _ => format!("{mib} MiB"),
    };
    let member = members.iter().find(|member| member.node == *node);
    let limit = match member.and_then(|member| Some((member.memory_limit_mib?, member.devices.len()))) {
        Some((mib, 0)) => return format!(" of {}; request more with --memory", size(mib)),
        Some((mib, 1)) => format!(" of {}", size(mib)),
        Some((mib, gpus)) => format!(" of {} for {gpus} GPUs", size(mib)),
        None => String::new(),
    };
    format!("{limit}; request more host memory with --memory (per GPU)")
}

/// Describes why a lease is ending and what happens next.
fn ending(reason: EndReason) -> &'static str {
    match reason {
        EndReason::Completed => "workload completed",
        EndReason::Failed => "workload failed",
        EndReason::Released => "released; stopping the workload",
        EndReason::Expired => {
            "expired; stopping the workload (`holdfast run --resume-from LEASE` continues from a checkpoint; \
             `holdfast lease renew` extends a lease before it expires)"
        }
        EndReason::Preempted => "preempted by another lease; stopping the workload",
        EndReason::Capped => "cost cap reached; stopping the workload",
        EndReason::NotStarted => "start deadline missed, or a dependency failed; ending at no cost",
    }
}

/// Describes why a lease ended.
pub fn end_sentence(reason: EndReason) -> &'static str {
    match reason {
        EndReason::Completed => "completed",
        EndReason::Failed => "failed",
        EndReason::Released => "released",
        EndReason::Expired => "expired",
        EndReason::Preempted => "preempted by another lease",
        EndReason::Capped => "cost cap reached",
        EndReason::NotStarted => "start deadline missed, or a dependency failed",
    }
}

/// Returns the name of a pricing plan.
pub fn plan_word(plan: Plan) -> &'static str {
    match plan {
        Plan::OnDemand => "on-demand",
        Plan::Reserved => "reserved",
        Plan::Spot => "spot",
    }
}

/// Formats micro-units as a decimal with at least two places, without rounding.
pub fn micros(amount: u64) -> String {
    exact(amount, "")
}

fn describe_allocation(member: &Allocation, node_name: NodeName<'_>) -> String {
    format!("{} on {}", devices(member.devices.len()), node_name(member.node))
}

fn devices(count: usize) -> String {
    match count {
        1 => "1 device".to_owned(),
        count => format!("{count} devices"),
    }
}

/// Describes a device quota.
pub fn allowance(devices_max: Option<u32>) -> String {
    match devices_max {
        None | Some(u32::MAX) => "any number of devices".to_owned(),
        Some(0) => "no devices".to_owned(),
        Some(count) => devices(count as usize),
    }
}

fn tenant_limits(limits: &[Limit], currency: &str) -> String {
    let parts = limits.iter().map(|limit| match limit {
        Limit::Model(limit) => format!("{} of {}", allowance(Some(limit.devices_max)), limit.model),
        Limit::Spend(limit) => match limit.micros_per_hour_max {
            Some(max) => format!("{} per hour", price(max, currency)),
            None => "no hourly spending limit".to_owned(),
        },
        Limit::Priority(limit) => match limit.priority_max {
            Some(max) => format!("priority up to {max}"),
            None => "any priority".to_owned(),
        },
    });
    match parts.collect::<Vec<_>>() {
        parts if parts.is_empty() => "none".to_owned(),
        parts => parts.join(", "),
    }
}

fn list(items: &[String]) -> String {
    match items {
        [] => "none".to_owned(),
        [one] => one.clone(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

released_names!(history);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use holdfast_proto::id::{Attempt, Epoch, LeaseId};

    use super::*;

    fn render(event: Event) -> String {
        sentence(&event, &|node| (node == NodeId(1)).then(|| "n1".to_owned()), "USD")
    }

    #[test]
    fn nodes_are_named_by_label_or_else_by_id() {
        let started = |node| Event::AllocationStarted {
            lease: LeaseId::from_index(3),
            epoch: Epoch(1),
            attempt: Attempt(1),
            node,
        };
        assert_eq!(render(started(NodeId(1))), "started on n1 (attempt 1)");
        assert_eq!(render(started(NodeId(2))), "started on n-0000000000000002 (attempt 1)");
    }

    #[test]
    fn released_devices_are_not_called_free() {
        let (lease, epoch, node) = (LeaseId::from_index(3), Epoch(1), NodeId(1));
        let text = render(Event::AllocationEnded { lease, epoch, node });
        assert_eq!(text, "epoch 1 no longer holds devices on n1");
    }

    #[test]
    fn lease_end_shows_reason_and_exit_code() {
        let ended = |exit_code| Event::LeaseEnded {
            lease: LeaseId::from_index(3),
            reason: EndReason::Failed,
            exit_code,
        };
        assert_eq!(render(ended(Some(3))), "ended: failed, exit code 3");
        assert_eq!(render(ended(None)), "ended: failed");
    }

    #[test]
    fn an_out_of_memory_exit_names_the_limit_and_the_flag() {
        let (lease, node) = (LeaseId::from_index(3), NodeId(1));
        let exited = |exit| Event::AllocationExited {
            lease,
            epoch: Epoch(1),
            attempt: Attempt(1),
            node,
            exit,
        };
        for (mib, gpus, limit) in [
            (Some(100), 1, " of 100 MiB"),
            (Some(4_096), 2, " of 4 GiB for 2 GPUs"),
            (None, 1, ""),
        ] {
            let devices = vec![holdfast_proto::id::DeviceId([0; 16]); gpus];
            let member = serde_json::json!({
                "rank": 0, "node": node, "label": "n1", "zone": "a", "devices": devices, "state": "", "memory_limit_mib": mib,
            });
            let members = [serde_json::from_value(member).unwrap()];
            let advice = memory_advice(&exited(Exit::OutOfMemory), &members);
            assert_eq!(
                advice,
                format!("{limit}; request more host memory with --memory (per GPU)")
            );
            assert_eq!(memory_advice(&exited(Exit::Signal(9)), &members), "");
        }
    }

    #[test]
    fn amounts_keep_all_significant_digits() {
        for (amount, text) in [
            (0, "0.00"),
            (1, "0.000001"),
            (2_500_000, "2.50"),
            (60_000_000, "60.00"),
            (123_456, "0.123456"),
        ] {
            assert_eq!(micros(amount), text);
        }
        assert_eq!(micros(u64::MAX), "18446744073709.551615");
    }
}
