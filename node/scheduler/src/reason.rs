//! Diagnoses why a lease cannot be placed.
//!
//! Only the first obstacle is reported, in this order: the request can never fit, too few devices are free, or the free
//! devices have the wrong shape.

use std::fmt;

use holdfast_proto::billing::account::Cause;
use holdfast_proto::billing::display;
use holdfast_proto::device::ModelName;
use holdfast_proto::id::{LeaseId, NodeId, ReservationId, TenantId};
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;

use crate::cluster_view::{Availability, ClusterView, Hold, NodeView, RESERVATION_HOLDER, Resources, SharedNode};
use crate::demand::Demand;
use crate::fit::{count, is_accepted, model_sets, narrowed, offer, within};

/// Why a lease waits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reason {
    /// No node has any of the models.
    NoModel {
        /// Requested models, best first.
        asked: Vec<ModelName>,
        /// The cluster's models, sorted.
        present: Vec<ModelName>,
    },
    /// It would not fit even if every node were idle and schedulable.
    NeverFits {
        /// Devices requested.
        asked: u32,
        /// The most that could ever fit under the same constraints.
        most: u32,
    },
    /// Enough devices are free, but not on one node.
    Fragmented {
        /// Devices requested on one node.
        asked: u32,
        /// Devices free.
        free: u32,
        /// Nodes with a free device.
        nodes: u32,
        /// The most that fit on one node.
        most: u32,
    },
    /// Enough devices are free, but not of one model.
    Mixed {
        /// Devices requested of one model.
        asked: u32,
        /// Devices free.
        free: u32,
        /// The most that fit of one model.
        most: u32,
    },
    /// Enough devices are free, but their nodes lack CPU or memory.
    MachineFull {
        /// Devices requested.
        asked: u32,
        /// Devices free.
        free: u32,
        /// Free devices that have enough CPU and memory.
        carried: u32,
    },
    /// Too few devices are free now.
    Busy {
        /// Devices requested.
        asked: u32,
        /// Devices free.
        free: u32,
        /// Devices that match the request.
        total: u32,
        /// Matching devices that are out of service.
        out: u32,
        /// Matching devices withheld by a rack power limit.
        dark: u32,
        /// Matching devices reserved during the requested duration.
        reserved: u32,
        /// Matching devices on unschedulable nodes.
        away: u32,
        /// How many of those nodes are unreachable, cordoned and starting.
        nodes: [u32; 3],
    },
    /// It fits now, but runs too long to backfill devices held for a lease ahead of it.
    Kept {
        /// The lease for which the devices are held.
        lease: LeaseId,
    },
    /// It claims a reservation that has not started.
    Reserved {
        /// The reservation.
        reservation: ReservationId,
        /// Its start time.
        from: Timestamp,
    },
    /// It was preempted by a lease that must be placed first.
    GivesWay {
        /// The preempting lease.
        lease: LeaseId,
    },
    /// The leases that it preempted have not stopped yet.
    Awaits {
        /// The preempted leases.
        leases: Vec<LeaseId>,
    },
    /// Its tenant's limits leave too little of every model that it accepts.
    Limited {
        /// The tenant.
        tenant: TenantId,
        /// Devices requested.
        asked: u32,
        /// Remaining devices of each limited model.
        models: Vec<(ModelName, u32)>,
        /// Remaining spending limit, in micro-units per hour.
        micros_left: Option<u64>,
    },
    /// Its checkpoint is only on unreachable nodes.
    StateAway {
        /// Labels of the nodes with a replica.
        holders: Vec<String>,
    },
    /// Ranks of its current placement are not yet confirmed stopped.
    StillRuns {
        /// Labels of their nodes.
        nodes: Vec<String>,
    },
    /// Enough devices are free, but too few nodes have room for an even share.
    TooFewNodes {
        /// Nodes requested.
        nodes: u32,
        /// Devices needed on each.
        each: u32,
        /// Nodes that have room now.
        fit: u32,
    },
    /// It needs one RDMA fabric: the obstacle on the largest, if there is any fabric.
    Fabric(Option<Box<Reason>>),
    /// Nodes with matching devices cannot run its container, or those devices are out of service.
    Unfit {
        /// The first of them, and why.
        first: String,
        /// How many more there are.
        more: usize,
        /// The obstacle on the remaining nodes, if they could ever hold it.
        rest: Option<Box<Reason>>,
    },
    /// Its upload is only on these unreachable nodes.
    UploadAway(Vec<String>),
    /// Its tenant's account or its price ceiling holds it back.
    Billing(Cause),
}

impl Reason {
    /// As `Display`, with amounts in the cluster's currency.
    #[doc(hidden)]
    #[must_use]
    pub fn describe(&self, state: &State) -> String {
        match (self, state.tariffs.get(&state.cluster.tariff)) {
            (
                Self::Limited {
                    tenant,
                    asked,
                    models,
                    micros_left,
                },
                Some(tariff),
            ) => describe_limits(tenant, *asked, models, *micros_left, &tariff.currency),
            _ => self.to_string(),
        }
    }

    /// An obstacle that keeps a lease off every node. Reuses `Unfit`, because a new variant would break the public API.
    pub(crate) fn everywhere(first: String) -> Self {
        Self::Unfit {
            first,
            more: 0,
            rest: None,
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoModel { asked, present } => {
                write!(
                    out,
                    "no node has model {}; available models: {}",
                    list(asked),
                    list(present)
                )
            }
            Self::TooFewNodes { nodes, each, fit } => write!(out, "{fit} of {nodes} nodes have room for {each} GPUs"),
            Self::Unfit { first, more, rest } => out.write_str(&unfit(first, *more, rest.as_deref())),
            Self::UploadAway(holders) => write!(out, "its upload is on unreachable nodes: {}", holders.join(", ")),
            Self::Billing(cause) => out.write_str(&describe_billing(*cause)),
            Self::Fabric(None) => write!(out, "no node has an active RDMA port"),
            Self::Fabric(Some(reason)) => write!(out, "on the largest RDMA fabric, {reason}"),
            Self::NeverFits { asked, most } => {
                write!(out, "{} requested, but at most {most} can ever fit", gpus(*asked))
            }
            Self::Fragmented {
                asked,
                free,
                nodes,
                most,
            } => write!(
                out,
                "fragmented: {free} free on {nodes} nodes, at most {most} on any one; {asked} GPUs requested on one node"
            ),
            Self::Mixed { asked, free, most } => write!(
                out,
                "{asked} GPUs of one model requested; {free} free, at most {most} of one model"
            ),
            Self::MachineFull { asked, free, carried } => write!(
                out,
                "insufficient CPU or memory: enough for {carried} of {free} free GPUs, {asked} requested"
            ),
            Self::Busy {
                asked,
                free,
                total,
                out: broken,
                dark,
                reserved,
                away,
                nodes,
            } => {
                let missing = describe_unavailable(*broken, *dark, *reserved, *away, nodes);
                write!(out, "{}{missing}", shortage(*asked, *free, *total, *away))
            }
            Self::Kept { lease } => write!(
                out,
                "the free GPUs are held for {lease}, which is ahead in the queue; a shorter lease could backfill"
            ),
            Self::Reserved { reservation, from } => write!(out, "{reservation} starts at {from}"),
            Self::GivesWay { lease } => write!(out, "preempted by {lease}, which is placed first"),
            Self::Awaits { leases } => out.write_str(&describe_preemption(leases)),
            Self::Limited {
                tenant,
                asked,
                models,
                micros_left,
            } => out.write_str(&describe_limits(tenant, *asked, models, *micros_left, "")),
            Self::StateAway { holders } => {
                let holders = holders.join(", ");
                write!(out, "its checkpoint is on unreachable nodes: {holders}")
            }
            Self::StillRuns { nodes } => write!(out, "not yet confirmed stopped on {}", nodes.join(", ")),
        }
    }
}

/// Omits the spot price, because every change of a reason is a log entry.
fn describe_billing(cause: Cause) -> String {
    match cause {
        Cause::PriceCeiling => {
            format!("{cause}; see `holdfast price list`, and wait or resubmit with a higher --max-price")
        }
        _ => cause.to_string(),
    }
}

/// Reports "busy" only if the schedulable nodes have enough GPUs, free or not.
fn shortage(asked: u32, free: u32, total: u32, unschedulable_gpus: u32) -> String {
    let schedulable = total.saturating_sub(unschedulable_gpus);
    if unschedulable_gpus == 0 {
        format!("busy: {free} of {total} GPUs free, {asked} requested")
    } else if schedulable < asked {
        format!("{schedulable} of {total} GPUs schedulable, {asked} requested")
    } else {
        format!("busy: {free} of {schedulable} schedulable GPUs free, {asked} requested")
    }
}

fn unfit(first: &str, more: usize, rest: Option<&Reason>) -> String {
    let rest = rest.map(|rest| format!("{rest}; ")).unwrap_or_default();
    match more {
        0 => format!("{rest}{first}"),
        1 => format!("{rest}{first} (one more node cannot run it)"),
        _ => format!("{rest}{first} ({more} more nodes cannot run it)"),
    }
}

fn describe_preemption(leases: &[LeaseId]) -> String {
    // A reason must fit the log's text limit.
    let (named, rest) = leases.split_at(leases.len().min(4));
    let mut leases: Vec<String> = named.iter().map(ToString::to_string).collect();
    leases.extend((!rest.is_empty()).then(|| format!("{} more", rest.len())));
    format!("preempting {}; it starts when the GPUs are free", leases.join(" and "))
}

/// Describes the devices that are unavailable for reasons other than a lease.
fn describe_unavailable(out: u32, unpowered: u32, reserved: u32, away: u32, nodes: &[u32; 3]) -> String {
    let unschedulable = format!("on unschedulable nodes ({})", describe_unschedulable(nodes));
    let all = [
        (out, "out of service"),
        (unpowered, "in racks at their power limit"),
        (reserved, "reserved during the requested duration"),
        (away, unschedulable.as_str()),
    ];
    let nonzero = all.iter().filter(|(count, _)| *count > 0);
    nonzero.map(|(count, what)| format!("; {count} {what}")).collect()
}

/// Describes the counts of unschedulable nodes.
fn describe_unschedulable(nodes: &[u32; 3]) -> String {
    let named = nodes.iter().zip(["unreachable", "cordoned", "starting"]);
    let named = named.filter(|(count, _)| **count > 0);
    let named: Vec<String> = named.map(|(count, name)| format!("{count} {name}")).collect();
    named.join(", ")
}

fn gpus(count: u32) -> String {
    match count {
        1 => "1 GPU".to_owned(),
        count => format!("{count} GPUs"),
    }
}

fn describe_limits(
    tenant: &TenantId,
    requested: u32,
    models: &[(ModelName, u32)],
    micros_left: Option<u64>,
    currency: &str,
) -> String {
    let models = models.iter().map(|(model, left)| format!("{left} {model}"));
    let money = micros_left.map(|left| format!("{} per hour", display::price(left, currency)));
    let left = models.chain(money).collect::<Vec<_>>().join(", ");
    format!(
        "the limits of tenant {tenant} leave {left}; {} requested",
        gpus(requested)
    )
}

fn list(models: &[ModelName]) -> String {
    match models {
        [] => "none".to_owned(),
        models => models.iter().map(ModelName::as_str).collect::<Vec<_>>().join(", "),
    }
}

/// Diagnoses a request that does not fit.
pub(crate) fn diagnose(view: &ClusterView, demand: &Demand<'_>) -> Reason {
    let matches = |node: &SharedNode| node.devices.iter().any(|device| demand.models.contains(&device.model));
    let has_room = |id: NodeId| {
        let node = view
            .nodes
            .get(&id)
            .filter(|node| node.takes == Availability::Work && is_accepted(node, demand));
        node.is_some_and(|node| demand.usable(offer(id, node, demand, &demand.models).fits) > 0)
    };
    if let Some(path) = demand.describe_blocked_path(has_room)
        && max_fit_now(view, demand) >= demand.request.devices_min
    {
        return Reason::everywhere(path);
    }
    let unfit = demand
        .unfit
        .iter()
        .filter(|(node, _)| view.nodes.get(*node).is_some_and(matches));
    let rest = diagnose_feasible_nodes(view, demand);
    let devices = nodes(view, demand).flat_map(|(_, node)| &node.devices);
    let out = count(devices.filter(|device| device.hold == Hold::Out && demand.models.contains(&device.model)));
    // A failed launch explains more than a node that could never run the lease.
    match unfit.clone().min_by_key(|(node, _)| !demand.has_failed_on(**node)) {
        // For a lease only: callers of the planner match `NeverFits`.
        None if demand.context.is_some()
            && let Some(reason) = missing_nodes(view, demand) =>
        {
            reason
        }
        None if demand.context.is_some()
            && matches!(rest, Reason::NeverFits { asked, most } if most + out >= asked) =>
        {
            Reason::Unfit {
                first: format!("{out} more out of service, see `holdfast gpu list`"),
                more: 0,
                rest: Some(Box::new(rest)),
            }
        }
        None => rest,
        Some((_, first)) => Reason::Unfit {
            first: first.clone(),
            more: unfit.count() - 1,
            rest: (!matches!(rest, Reason::NoModel { .. } | Reason::NeverFits { .. })).then(|| Box::new(rest)),
        },
    }
}

/// Reports a fixed node count that exceeds the number of nodes with a requested model, if there are any.
fn missing_nodes(view: &ClusterView, demand: &Demand<'_>) -> Option<Reason> {
    let requested = demand.fields.nodes?;
    let matches = |node: &NodeView| node.devices.iter().any(|device| demand.models.contains(&device.model));
    let present = count(nodes(view, demand).filter(|(_, node)| matches(node)));
    (1..requested).contains(&present).then(|| {
        Reason::everywhere(format!(
            "{requested} nodes requested, but the cluster has only {present} with matching GPUs"
        ))
    })
}

fn diagnose_feasible_nodes(view: &ClusterView, demand: &Demand<'_>) -> Reason {
    let Some(groups) = &demand.groups else {
        return diagnose_capacity(view, demand);
    };
    let largest = groups
        .iter()
        .map(|nodes| within(view, nodes))
        .max_by_key(|group| (max_fit_ever(group, demand), max_fit_now(group, demand)));
    match (
        largest.map(|group| diagnose_capacity(&group, demand)),
        &demand.fields.within,
    ) {
        (Some(reason), Some(level)) => Reason::everywhere(format!("in the largest {level}, {reason}")),
        (reason, _) => Reason::Fabric(reason.map(Box::new)),
    }
}

/// Explains why `eligible`, the narrowed view of `full_view`, has no GPU of a requested model.
fn no_candidates(full_view: &ClusterView, eligible: &ClusterView, demand: &Demand<'_>) -> Reason {
    let matches = |node: &SharedNode| node.devices.iter().any(|device| demand.models.contains(&device.model));
    let present = if full_view
        .nodes
        .iter()
        .any(|(id, node)| demand.unfit.contains_key(id) && matches(node))
    {
        // The caller reports why those nodes are unfit.
        eligible.models()
    } else if full_view.nodes.values().any(matches) {
        let models = list(&demand.models);
        return Reason::everywhere(format!("no GPU of model {models} satisfies the constraints"));
    } else {
        full_view.models()
    };
    Reason::NoModel {
        asked: demand.models.clone(),
        present,
    }
}

fn diagnose_capacity(view: &ClusterView, demand: &Demand<'_>) -> Reason {
    let (full_view, view) = (view, &*narrowed(view, demand));
    let asked = demand.request.devices_min;
    let accepted = |node: &SharedNode| node.devices.iter().any(|device| demand.models.contains(&device.model));
    if !view.nodes.values().any(accepted) {
        return no_candidates(full_view, view, demand);
    }
    let most = max_fit_ever(view, demand);
    if most < asked {
        return Reason::NeverFits { asked, most };
    }
    let schedulable: Vec<(&NodeId, &NodeView)> = nodes(view, demand)
        .filter(|(_, node)| node.takes == Availability::Work)
        .collect();
    let free_on = |node: &NodeView| count(node.free_for(demand.lease, demand.milli, &demand.models));
    let free = schedulable
        .iter()
        .fold(0_u32, |sum, (_, node)| sum.saturating_add(free_on(node)));
    if free < asked {
        return busy(view, demand, free);
    }
    let offers: Vec<_> = schedulable
        .iter()
        .map(|(id, node)| offer(**id, node, demand, &demand.models))
        .collect();
    // The free devices that also have enough CPU and memory.
    let carried = offers.iter().fold(0_u32, |sum, offer| sum.saturating_add(offer.fits));
    if let Some(each) = demand.per_node().filter(|_| carried < asked) {
        let (nodes, fit) = (asked / each, carried / each);
        return Reason::TooFewNodes { nodes, each, fit };
    }
    if carried < asked {
        return Reason::MachineFull { asked, free, carried };
    }
    if demand.single_node {
        let nodes = count(schedulable.iter().filter(|(_, node)| free_on(node) > 0));
        let most = offers.iter().map(|offer| offer.fits).max().unwrap_or(0);
        return Reason::Fragmented {
            asked,
            free,
            nodes,
            most,
        };
    }
    Reason::Mixed {
        asked,
        free,
        most: max_fit_now(view, demand),
    }
}

fn nodes<'a>(view: &'a ClusterView, demand: &'a Demand<'_>) -> impl Iterator<Item = (&'a NodeId, &'a NodeView)> {
    view.each().filter(|(_, node)| is_accepted(node, demand))
}

/// Returns the most devices that the request could get now.
pub(crate) fn max_fit_now(view: &ClusterView, demand: &Demand<'_>) -> u32 {
    max_fit(&narrowed(view, demand), demand, |id, node, models| match node.takes {
        Availability::Work => offer(id, node, demand, models).fits,
        _ => 0,
    })
}

/// Returns the most devices that the request could get if every node were idle and schedulable, excluding devices out
/// of service. Avoids cloning the view, which with 10,000 nodes would cost more than planning.
fn max_fit_ever(view: &ClusterView, demand: &Demand<'_>) -> u32 {
    max_fit(view, demand, |_, node, models| {
        let healthy = node.devices.iter().filter(|device| device.hold != Hold::Out);
        let total = Resources {
            cpu_milli: node.cpu_milli,
            memory_mib: node.memory_mib,
        };
        count(healthy.filter(|device| models.contains(&device.model))).min(total.supported_devices(demand.request))
    })
}

/// Returns the most devices over all model sets, given each node's capacity by `fits`.
fn max_fit(view: &ClusterView, demand: &Demand<'_>, fits: impl Fn(NodeId, &NodeView, &[ModelName]) -> u32) -> u32 {
    let of = |models| {
        let fits = nodes(view, demand).map(|(id, node)| demand.usable(fits(*id, node, models)));
        match demand.single_node {
            true => fits.max().unwrap_or(0),
            false => fits.fold(0, u32::saturating_add),
        }
    };
    model_sets(demand).map(of).max().unwrap_or(0)
}

fn busy(view: &ClusterView, demand: &Demand<'_>, free: u32) -> Reason {
    // Devices that are out of service (`out`), withheld by a power limit (`dark`) or on unschedulable nodes (`away`).
    let (mut total, mut out, mut dark, mut reserved, mut away) = (0_u32, 0_u32, 0_u32, 0_u32, 0_u32);
    // Unreachable, cordoned, starting.
    let mut unschedulable_nodes = [0_u32; 3];
    for (_, node) in nodes(view, demand) {
        let matching = || {
            node.devices
                .iter()
                .filter(|device| demand.models.contains(&device.model))
        };
        let matching_count = count(matching());
        total = total.saturating_add(matching_count);
        let kind = match node.takes {
            Availability::Work => {
                let held = |hold: Hold| count(matching().filter(|device| device.hold == hold));
                out = out.saturating_add(held(Hold::Out));
                dark = dark.saturating_add(held(Hold::Dark));
                reserved = reserved.saturating_add(held(Hold::By(RESERVATION_HOLDER)));
                continue;
            }
            // Unreachable or lost.
            Availability::Unheard => 0,
            Availability::Cordoned => 1,
            // Starting: no inventory reported yet.
            Availability::Untold => 2,
        };
        if matching_count > 0 {
            away = away.saturating_add(matching_count);
            unschedulable_nodes[kind] += 1;
        }
    }
    Reason::Busy {
        asked: demand.request.devices_min,
        free,
        total,
        out,
        dark,
        reserved,
        away,
        nodes: unschedulable_nodes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unschedulable_gpus_are_not_reported_as_busy() {
        assert_eq!(shortage(2, 0, 2, 2), "0 of 2 GPUs schedulable, 2 requested");
        assert_eq!(shortage(2, 0, 4, 2), "busy: 0 of 2 schedulable GPUs free, 2 requested");
    }

    #[test]
    fn a_price_ceiling_names_its_flag() {
        assert!(
            Reason::Billing(Cause::PriceCeiling)
                .to_string()
                .ends_with("--max-price")
        );
    }

    #[test]
    #[allow(clippy::unwrap_used)]
    fn a_spending_limit_has_the_decimals_of_its_currency() {
        let tenant: TenantId = "ada".parse().unwrap();
        for (currency, left) in [("JPY", "300 JPY"), ("USD", "300.00 USD"), ("KWD", "300.000 KWD")] {
            assert_eq!(
                describe_limits(&tenant, 1, &[], Some(300_000_000), currency),
                format!("the limits of tenant ada leave {left} per hour; 1 GPU requested")
            );
        }
    }
}
