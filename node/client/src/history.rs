//! What happened, in words: one sentence for each event.
//!
//! A pure function from an event to a sentence, used by `holdfast why`, `holdfast events` and the HTTP interface. The one rule: a
//! sentence says what is in the event and nothing that it does not prove.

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

/// Gives a node's label; `None` when it is not known any more.
pub type NodeLabel<'a> = &'a dyn Fn(NodeId) -> Option<String>;

/// The sentence of an event. `currency` is that of the lease's prices; empty where it is not known.
pub fn sentence(event: &Event, label: NodeLabel<'_>, currency: &str) -> String {
    let named = |node: NodeId| label(node).unwrap_or_else(|| node.to_string());
    let price = |amount: u64| format!("{} {currency}", micros(amount)).trim_end().to_owned();
    lease_sentence(event, &named, &price)
        .or_else(|| placement_sentence(event, &named, &price))
        .or_else(|| reservation_sentence(event, &named, &price))
        .or_else(|| node_sentence(event, &named))
        .unwrap_or_else(|| cluster_sentence(event, &named))
}

type Named<'a> = &'a dyn Fn(NodeId) -> String;
type Priced<'a> = &'a dyn Fn(u64) -> String;

fn lease_sentence(event: &Event, named: Named<'_>, price: Priced<'_>) -> Option<String> {
    Some(match event {
        Event::LeaseRequested(requested) => {
            let request = &requested.request;
            let models = match request.models.as_slice() {
                [] => "any model".to_owned(),
                models => models.iter().map(ToString::to_string).collect::<Vec<_>>().join(" or "),
            };
            format!(
                "tenant {} asked for {} of {models} for {}, {}",
                requested.tenant,
                match request.devices_max > request.devices_min {
                    true => format!("{} to {} devices", request.devices_min, request.devices_max),
                    false => devices(request.devices_min as usize),
                },
                requested.terms.duration,
                plan_word(requested.terms.plan)
            )
        }
        Event::LeaseConditioned { conditions, .. } => conditions.iter().map(conditioned).collect::<Vec<_>>().join("; "),
        Event::PlacementDeferred { reason, .. } => format!("it waits: {reason}"),
        Event::LeaseActivated { attempt, .. } if attempt.0 > 1 => "it runs again, and is charged for it".to_owned(),
        Event::LeaseActivated { .. } => "it runs, and is charged for it".to_owned(),
        Event::LeaseFrozen { node, .. } => {
            format!(
                "{} cannot be heard; the work counts as frozen, and nothing is charged",
                named(*node)
            )
        }
        Event::LeaseThawed { node, .. } => {
            format!("{} is heard again; the work goes on, and is charged", named(*node))
        }
        Event::LeaseMigrating { reason, .. } => format!("it waits for another place: {reason}"),
        Event::LeaseEnding { reason, .. } => ending(*reason).to_owned(),
        Event::LeaseEnded { reason, exit_code, .. } => match exit_code {
            Some(code) => format!("it has ended: {}, exit code {code}", end_sentence(*reason)),
            None => format!("it has ended: {}", end_sentence(*reason)),
        },
        Event::LeaseResized { devices: most, .. } => format!("it is to have {} at most", devices(*most as usize)),
        Event::LeaseRenewed { duration, .. } => {
            format!("more time was granted: it is {duration} long from its first start")
        }
        Event::LeaseCharged(line) => {
            let charged = Span(line.until.since(line.from).0.saturating_sub(line.unpaid.0));
            let free = match line.unpaid {
                Span(0) => String::new(),
                unpaid => format!("; {unpaid} were free, in which it stood still"),
            };
            format!(
                "{} charged for {charged} at {} an hour{free}",
                price(line.amount_micros),
                price(line.micros_per_hour)
            )
        }
        Event::CheckpointCommitted { checkpoint, .. } => {
            let holders: Vec<String> = checkpoint.holders.iter().map(|node| named(*node)).collect();
            format!(
                "its state at step {} is saved, held by {}",
                checkpoint.step,
                list(&holders)
            )
        }
        Event::CheckpointPassedOver { step, reason, .. } => format!("its state at step {step} is NOT saved: {reason}"),
        _ => return None,
    })
}

/// A condition of a lease or a reservation, in words.
pub fn conditioned(condition: &Condition) -> String {
    match condition {
        Condition::Share(share) => format!(
            "{}.{} % of the device is enough; others may have the rest",
            share.milli / 10,
            share.milli % 10
        ),
        Condition::Prefer(prefer) => {
            let weights = prefer.models.iter().chain(&prefer.zones);
            let weights = weights.map(|weight| format!("{} ({})", weight.name, weight.weight));
            format!("preferred: {}", weights.collect::<Vec<_>>().join(", "))
        }
        Condition::Claim(claim) => format!("it runs on the devices of {}", claim.reservation),
        Condition::Only(only) => demanded(only),
        Condition::StartBy(start) => format!("it ends by itself if it has not started by {}", start.at),
        Condition::Labelled(labelled) => format!("only on nodes with {}", labels(&labelled.labels)),
    }
}

fn labels(labels: &[Label]) -> String {
    match labels {
        [] => "with nothing".to_owned(),
        labels => labels.iter().map(Label::to_string).collect::<Vec<_>>().join(", "),
    }
}

/// What devices have to be, in words.
fn demanded(only: &Only) -> String {
    let capability = only.compute_capability_min;
    let parts = [
        only.kind.map(|kind| format!("of kind {kind:?}").to_lowercase()),
        (only.memory_mib_min > 0).then(|| format!("with {} MiB", only.memory_mib_min)),
        (capability > 0).then(|| format!("with compute capability {}.{}", capability / 10, capability % 10)),
        only.same_island.then(|| "of one island on each node".to_owned()),
        (!only.devices.is_empty()).then(|| {
            let named: Vec<String> = only.devices.iter().map(ToString::to_string).collect();
            format!("among {}", named.join(", "))
        }),
    ];
    format!(
        "only devices {}",
        parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    )
}

fn reservation_sentence(event: &Event, named: Named<'_>, price: Priced<'_>) -> Option<String> {
    let places = |members: &[Allocation]| {
        let places = members.iter().map(|member| place(member, named));
        list(&places.collect::<Vec<_>>())
    };
    Some(match event {
        Event::ReservationMade(made) => format!(
            "{}: tenant {} has reserved {} from {} until {} at {} an hour",
            made.reservation,
            made.tenant,
            places(&made.allocations),
            made.window.from,
            made.window.until,
            price(made.micros_per_hour)
        ),
        Event::ReservationConditioned {
            reservation,
            conditions,
            ..
        } => format!(
            "{reservation} asks for more: {}",
            conditions.iter().map(conditioned).collect::<Vec<_>>().join("; ")
        ),
        Event::ReservationMoved {
            reservation,
            allocations,
            reason,
            ..
        } => match allocations.as_slice() {
            [] => format!("{reservation} has no devices: {reason}"),
            members => format!("{reservation} has {} from now on: {reason}", places(members)),
        },
        Event::ReservationCharged(charge) => format!(
            "{} came to {}: it had its devices for {}",
            charge.reservation,
            price(charge.amount_micros),
            charge.had
        ),
        Event::ReservationEnded {
            reservation, cancelled, ..
        } => match cancelled {
            true => format!("{reservation} was given back"),
            false => format!("{reservation} is over"),
        },
        Event::LeaseDisplaced { cause, .. } => match cause {
            Cause::Reserved(cause) => format!("it has to leave its devices to {}", cause.reservation),
            Cause::Room(room) => format!(
                "it makes room for {}: {} of device time lost, {} gained",
                room.by,
                Span(room.cost_device_ms),
                Span(room.gain_device_ms)
            ),
            Cause::Outranked(cause) => format!(
                "it gives its devices up to {}, which has a higher priority: {} of device time lost",
                cause.by,
                Span(cause.cost_device_ms)
            ),
            Cause::Resized(size) => format!("it is stopped, to go on with {}", devices(size.devices as usize)),
        },
        _ => return None,
    })
}

fn placement_sentence(event: &Event, named: Named<'_>, price: Priced<'_>) -> Option<String> {
    Some(match event {
        Event::PlacementCommitted {
            epoch,
            token,
            allocations,
            restore,
            micros_per_hour,
            ..
        } => {
            let resumed = restore
                .as_ref()
                .map_or(String::new(), |saved| format!(", to resume from step {}", saved.step));
            format!(
                "it was given {} at {} an hour (epoch {epoch}, token {token}){resumed}",
                list(
                    &allocations
                        .iter()
                        .map(|member| place(member, named))
                        .collect::<Vec<_>>()
                ),
                price(*micros_per_hour)
            )
        }
        Event::AllocationPrepared { node, .. } => format!("{} is ready to start it", named(*node)),
        Event::StartAccepted { attempt, .. } => format!("every node of it is ready: attempt {attempt} starts"),
        Event::AllocationStarted { node, attempt, .. } => format!("it runs on {} (attempt {attempt})", named(*node)),
        Event::AllocationExited { node, exit, .. } => format!("on {} it {}", named(*node), ended_how(exit)),
        Event::AttemptEnded { attempt, .. } => format!("attempt {attempt} is over"),
        Event::LeasePreempted { by, .. } => format!("it is spot and gives its devices up to {by}"),
        Event::LeaseEvicted { node, .. } => format!("it has to leave {}, which is drained", named(*node)),
        Event::AllocationEnded { node, epoch, .. } => {
            format!(
                "nothing of it (epoch {epoch}) is left on {}; its devices are free",
                named(*node)
            )
        }
        _ => return None,
    })
}

fn node_sentence(event: &Event, named: Named<'_>) -> Option<String> {
    Some(match event {
        Event::NodeJoined { spec, .. } => {
            format!("node {} joined zone {} from {}", spec.label, spec.zone, spec.address)
        }
        Event::NodeRegistered { node, .. } => format!("the daemon of {} has started", named(*node)),
        Event::InventoryReported { node, inventory } => {
            format!("{} reported {}", named(*node), devices(inventory.devices.len()))
        }
        Event::NodeUnreachable { node, .. } => format!("{} cannot be heard", named(*node)),
        Event::NodeLost { node, .. } => format!(
            "the lease of {} has run out: its work is stopped or frozen",
            named(*node)
        ),
        Event::NodeReturned { node, work, .. } => {
            format!("{} is heard again, with {} of its leases", named(*node), work.len())
        }
        Event::NodeCordoned {
            node,
            cordoned: true,
            reason,
        } => match reason.is_empty() {
            true => format!("{} takes no new work", named(*node)),
            false => format!("{} takes no new work: {reason}", named(*node)),
        },
        Event::NodeCordoned { node, .. } => format!("{} takes work again", named(*node)),
        Event::NodeDraining { node, until } => {
            format!("{} is drained: leases may go on there until {until}", named(*node))
        }
        Event::NodeDrained { node } => format!("{} is drained: nothing is left on it", named(*node)),
        Event::FieldsSet(set) => {
            let names: Vec<&str> = set.fields.present().map(|(name, _)| name).collect();
            format!(
                "{} set {}",
                set.node().map_or_else(|| "the lease".to_owned(), named),
                names.join(", ")
            )
        }
        Event::NodeLabelled { node, labels: has } => format!("{} is labelled {}", named(*node), labels(has)),
        Event::NodeRemoved { node } => format!("{} was removed", named(*node)),
        Event::NodeQuieted { node, .. } => format!("{} announced that it will be silent for a while", named(*node)),
        Event::DeviceGraded { node, edge } => {
            let grade = format!("{:?}", edge.grade).to_lowercase();
            format!("device {} of {} is {grade}: {}", edge.device, named(*node), edge.reason)
        }
        Event::RollupReported { node, rollups } => {
            format!("{} reported a minute of {}", named(*node), devices(rollups.len()))
        }
        Event::ClockSuspected { node, offset_ms } => {
            format!("the clock of {} is {offset_ms} ms off the others'", named(*node))
        }
        _ => return None,
    })
}

fn cluster_sentence(event: &Event, named: Named<'_>) -> String {
    match event {
        Event::ClusterInitialized { cluster, era } => format!("cluster {cluster} began, era {era}"),
        Event::VotersChanged { voters } => {
            format!(
                "voters are {}",
                list(&voters.iter().map(|node| named(*node)).collect::<Vec<_>>())
            )
        }
        Event::JoinTokenCreated(token) => format!("join token {} was made", token.token),
        Event::AccessTokenCreated(token) => format!("access token {} was made", token.token),
        Event::TokenRevoked { token } => format!("token {token} was revoked"),
        Event::TenantSet { tenant, quota } => {
            format!("tenant {tenant} may hold {}", allowance(Some(quota.devices_max)))
        }
        Event::LimitsSet { tenant, limits } => format!("limits of tenant {tenant}: {}", limited(limits)),
        Event::TariffSet(tariff) => format!("prices of version {} are in force", tariff.version),
        Event::StateHashRecorded { at, .. } => format!("the state up to {at} was hashed"),
        Event::MachineLevelRaised { level } => format!("rules of level {level} are in force"),
        Event::PreemptionSet { preemption } => match preemption {
            Some(terms) => format!(
                "leases that have had their devices for {} give them up to those of a higher priority",
                terms.run
            ),
            None => "priority takes no devices from anybody".to_owned(),
        },
        Event::SilenceEnded { since } => {
            format!("no leader was there since {since}: what was running is not charged for that time")
        }
        Event::TimeSet { time } => format!("the cluster's time was set to {time}"),
        Event::Annotated { subject, text } => format!("note on {subject}: {text}"),
        Event::SubscriptionCreated(made) => {
            format!("subscription {} reads on after {}", made.key.subscription, made.after)
        }
        Event::EventsAcknowledged { key, through } => {
            format!("subscription {} is done up to {through}", key.subscription)
        }
        Event::SubscriptionRemoved { key } => format!("subscription {} was removed", key.subscription),
        Event::WebhookCreated(made) => format!("webhook {} posts its events to {}", made.key.subscription, made.url),
        Event::WebhookRotated(made) => format!("webhook {} has another signing secret", made.key.subscription),
        Event::DeliveryFailed { key, event, reason, .. } => {
            format!("webhook {} could not deliver {event}: {reason}", key.subscription)
        }
        Event::DeliveryGivenUp { key, event, reason, .. } => format!(
            "webhook {} has given {event} up, a dead letter now: {reason}",
            key.subscription
        ),
        Event::DeliveryRecovered { key, event } => {
            format!("webhook {} has delivered {event} after all", key.subscription)
        }
        Event::WebhookTested { key } => format!("webhook {} is tested", key.subscription),
        Event::DeliveriesRetried { key } => format!("webhook {} tries its dead letters once more", key.subscription),
        Event::RequestRefused { rejection } => format!("a request was refused: {rejection}"),
        other => other.name().replace('-', " "),
    }
}

/// How a member ended, as the end of a sentence.
pub fn ended_how(exit: &Exit) -> String {
    match exit {
        Exit::Code(0) => "finished".to_owned(),
        Exit::Code(code) => format!("exited with code {code}"),
        Exit::Signal(signal) => format!("was ended by signal {signal}"),
        Exit::OutOfMemory => "ran out of its memory limit".to_owned(),
        Exit::LaunchFailed(reason) => format!("could not be started: {reason}"),
        Exit::NotStarted => "never started".to_owned(),
        Exit::Stopped => "was stopped".to_owned(),
        Exit::Vanished => "is gone: the machine restarted or its processes vanished".to_owned(),
    }
}

/// What to append to the sentence of an out-of-memory exit: the limit and how to raise it. Empty for other events.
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
        Some((mib, 0 | 1)) => format!(" of {}", size(mib)),
        Some((mib, gpus)) => format!(" of {} for {gpus} GPUs", size(mib)),
        None => String::new(),
    };
    format!("{limit}; request more host memory with --memory (per GPU)")
}

/// What comes of the reason for which a lease has to end.
fn ending(reason: EndReason) -> &'static str {
    match reason {
        EndReason::Completed => "the work is done",
        EndReason::Failed => "the work has failed",
        EndReason::Released => "it was given back: what still runs is stopped",
        EndReason::Expired => {
            "its time is up: what still runs is stopped (`holdfast renew` gives more time while it runs)"
        }
        EndReason::Preempted => "a lease with a better right takes its devices: what still runs is stopped",
        EndReason::Capped => "its cost has reached the cap: what still runs is stopped",
        EndReason::NotStarted => "it has not started by the time that was named: it ends at no cost",
    }
}

/// Why a lease is over, in words.
pub fn end_sentence(reason: EndReason) -> &'static str {
    match reason {
        EndReason::Completed => "completed",
        EndReason::Failed => "failed",
        EndReason::Released => "released",
        EndReason::Expired => "its time was up",
        EndReason::Preempted => "a lease with a better right took its devices",
        EndReason::Capped => "its cost reached the cap",
        EndReason::NotStarted => "it had not started in time",
    }
}

/// A price class, in words.
pub fn plan_word(plan: Plan) -> &'static str {
    match plan {
        Plan::OnDemand => "on-demand",
        Plan::Reserved => "reserved",
        Plan::Spot => "spot",
    }
}

/// An amount of micro-units with its point, at least two decimals and no rounding.
pub fn micros(amount: u64) -> String {
    let fraction = format!("{:06}", amount % 1_000_000);
    let kept = fraction.trim_end_matches('0').len().max(2);
    format!("{}.{}", amount / 1_000_000, &fraction[..kept])
}

fn place(member: &Allocation, named: Named<'_>) -> String {
    format!("{} on {}", devices(member.devices.len()), named(member.node))
}

fn devices(count: usize) -> String {
    match count {
        1 => "1 device".to_owned(),
        count => format!("{count} devices"),
    }
}

/// How many devices a quota allows, in words.
pub fn allowance(devices_max: Option<u32>) -> String {
    match devices_max {
        None | Some(u32::MAX) => "any number of devices".to_owned(),
        Some(0) => "no devices".to_owned(),
        Some(count) => devices(count as usize),
    }
}

/// A tenant's limits, in words.
fn limited(limits: &[Limit]) -> String {
    let words = limits.iter().map(|limit| match limit {
        Limit::Model(limit) => format!("{} of {}", allowance(Some(limit.devices_max)), limit.model),
        Limit::Spend(limit) => match limit.micros_per_hour_max {
            Some(most) => format!("{} an hour", micros(most)),
            None => "any amount an hour".to_owned(),
        },
        Limit::Priority(limit) => match limit.priority_max {
            Some(most) => format!("priority {most} at most"),
            None => "any priority".to_owned(),
        },
    });
    match words.collect::<Vec<_>>() {
        words if words.is_empty() => "none".to_owned(),
        words => words.join(", "),
    }
}

fn list(items: &[String]) -> String {
    match items {
        [] => "nobody".to_owned(),
        [one] => one.clone(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use holdfast_proto::id::{Attempt, Epoch, LeaseId};

    use super::*;

    fn told(event: Event) -> String {
        sentence(&event, &|node| (node == NodeId(1)).then(|| "n1".to_owned()), "USD")
    }

    #[test]
    fn sentences_name_nodes_by_their_labels_and_strangers_by_their_ids() {
        let started = |node| Event::AllocationStarted {
            lease: LeaseId::from_index(3),
            epoch: Epoch(1),
            attempt: Attempt(1),
            node,
        };
        assert_eq!(told(started(NodeId(1))), "it runs on n1 (attempt 1)");
        assert_eq!(told(started(NodeId(2))), "it runs on n-0000000000000002 (attempt 1)");
    }

    #[test]
    fn an_end_tells_its_reason_and_its_code() {
        let ended = |exit_code| Event::LeaseEnded {
            lease: LeaseId::from_index(3),
            reason: EndReason::Failed,
            exit_code,
        };
        assert_eq!(told(ended(Some(3))), "it has ended: failed, exit code 3");
        assert_eq!(told(ended(None)), "it has ended: failed");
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
    fn amounts_keep_every_digit_that_counts() {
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
