//! `fields-set` events as text.

use holdfast_proto::billing::runtime::RankReport;
use holdfast_proto::billing::terms::Repricing;
use holdfast_proto::fields::{Entity, Fields, FieldsSet};
use holdfast_proto::fleet::StepPhase;
use holdfast_proto::gate::GateChange;
use holdfast_proto::node_lease::LeaseTiming;

/// `node` is the name of the entity, if that is a node.
pub(super) fn describe(set: &FieldsSet, node: Option<String>) -> String {
    let fields = &set.fields;
    match &set.entity {
        _ if let Some(text) = super::customer::describe(set) => text,
        _ if fields.standby.as_ref().is_some_and(Vec::is_empty) => "its standby nodes were released".to_owned(),
        _ if fields.standby.is_some() => "standby nodes are preparing for a failover".to_owned(),
        _ if let Some(text) = describe_gate(fields).or_else(|| describe_price(fields)) => text,
        _ if let Some(text) = describe_guarantee(fields) => text,
        _ if let Some(text) = describe_node_lease(fields, node.as_deref().unwrap_or_default()) => text,
        Entity::Tenant(tenant) if let Some(holds) = &fields.holds => match holds.first() {
            Some(cause) => format!("new leases of {tenant} are on hold: {cause}"),
            None => format!("new leases of {tenant} may start again"),
        },
        Entity::Tenant(tenant) => match fields.sandboxed {
            Some(true) => format!("tenant {tenant} is sandboxed"),
            Some(false) => format!("tenant {tenant} is trusted"),
            None => format!("the limits of tenant {tenant} were changed"),
        },
        Entity::Secret(tenant, name) if fields.secret.as_ref().is_some_and(|secret| secret.data.is_empty()) => {
            format!("secret {name} of {tenant} was removed")
        }
        Entity::Secret(tenant, name) => format!("secret {name} of {tenant} was set"),
        Entity::Template(name) => format!("template {name} was changed"),
        Entity::SshKey(tenant, name) => match fields.ssh_key.as_ref().and_then(|key| key.token) {
            Some(token) => format!("SSH key {name} of {tenant} was added by {token}"),
            None => format!("SSH key {name} of {tenant} was removed"),
        },
        Entity::Image(name) => format!("catalog image {name} was changed"),
        Entity::Token(token) if let Some(lease) = fields.token_of => format!("token {token} is that of {lease}"),
        Entity::Token(token) if let Some(parent) = fields.parent => format!("token {token} was created by {parent}"),
        Entity::Token(token) if let Some(person) = &fields.person => format!("{person} signed in with token {token}"),
        Entity::Token(token) => match fields.used {
            Some(used) => format!("join token {token} has been used {used} times"),
            None => format!("join token {token} admits {} nodes", fields.uses.unwrap_or(1)),
        },
        Entity::Webhook(key) => {
            let count = fields.retired_secrets.as_ref().map_or(0, Vec::len);
            format!("webhook {} also signs with {count} replaced secrets", key.subscription)
        }
        Entity::Reservation(id) if fields.waive_fee.is_some() => format!("the cancellation fee of {id} was waived"),
        Entity::Reservation(id) if fields.suspended == Some(true) => format!("{id} is suspended for lack of funds"),
        Entity::Reservation(id) if fields.suspended.is_some() => format!("the suspension of {id} has ended"),
        Entity::Reservation(id) => format!("{id} is a commitment for {} months", fields.months.unwrap_or(0)),
        Entity::Cluster if let Some(nodes) = fields.awaited_disks => {
            format!("leases wait for surviving disks; nodes yet to join: {nodes}")
        }
        Entity::Cluster if fields.shared_roots.is_some() => "the shared roots were changed".to_owned(),
        Entity::Cluster if fields.partitions.is_some() => "the partition aliases were changed".to_owned(),
        Entity::Cluster if fields.topology.is_some() => "the network topology was changed".to_owned(),
        Entity::Cluster => match fields.maintenance.as_deref() {
            Some(run) => {
                let done = run.steps.iter().filter(|step| step.phase == StepPhase::Done).count();
                let stopped = run.stopped.as_ref().map(|why| format!("; {why}")).unwrap_or_default();
                format!("maintenance: {done} of {} nodes done{stopped}", run.steps.len())
            }
            None => "the health policy was changed".to_owned(),
        },
        Entity::Volume(name) => super::volume::describe(name, fields),
        _ if let Some(name) = &fields.snapshots_of => super::volume::describe(name, fields),
        _ => describe_node_or_lease(fields, node),
    }
}

fn describe_guarantee(fields: &Fields) -> Option<String> {
    let text = match (&fields.guaranteed, &fields.lenders) {
        (Some(share), _) if share.is_empty() => "it is no longer within its tenant's guarantee",
        (Some(_), _) => "it is within its tenant's guarantee",
        (None, lenders) => lenders.as_ref().map(|_| "the tenants that have a guarantee changed")?,
    };
    Some(text.to_owned())
}

fn describe_price(fields: &Fields) -> Option<String> {
    Some(match (fields.guest, fields.tariff) {
        (Some(true), _) => "a commitment pays for its GPUs".to_owned(),
        (Some(false), _) => "it has left its commitment, and is billed on demand".to_owned(),
        (None, Some(tariff)) => format!("it is billed under tariff {tariff}"),
        (None, None) => match fields.repricings.as_ref()?.last()? {
            Repricing::Notice { tariff, from } => format!("tariff {tariff} will apply from {from}"),
            change => format!("the added time will be billed under tariff {}", change.tariff()),
        },
    })
}

fn describe_node_lease(fields: &Fields, node: &str) -> Option<String> {
    Some(match fields.lease_timing {
        Some(LeaseTiming::Shortening(_)) => "node leases are being shortened".to_owned(),
        Some(timing) => format!("node leases last {} s", timing.ttl_ms() / 1000),
        _ if let Some(wan) = fields.wan => format!("{node} uses {} timing", if wan { "wan" } else { "metro" }),
        _ if fields.leaving_until.is_some() => format!("voter {node} is being removed"),
        _ if fields.stopping.is_some() => format!("the daemon on {node} is stopping"),
        _ if fields.reconnected.is_some() => format!("{node} reconnected after the voters' restart"),
        _ if fields.extended_until?.0 == 0 => format!("{node} ended its planned downtime"),
        _ => format!("{node} is back from planned downtime"),
    })
}

/// Describes job arrays, and the gate that holds a lease out of the queue until its dependencies and quota allow it.
fn describe_gate(fields: &Fields) -> Option<String> {
    Some(match fields.gate {
        Some(GateChange::Admitted) => "the lease has entered the queue".to_owned(),
        Some(GateChange::Skipped(index)) => format!("task {index} was released before it started"),
        Some(GateChange::Purged) => "the array's files are being deleted".to_owned(),
        Some(GateChange::Forgotten) => "the array's record was removed".to_owned(),
        _ if let Some(range) = &fields.skipped_tasks => format!("the waiting tasks among {range} were released"),
        _ if let Some(task) = fields.task => format!("it is task {} of {}", task.index, task.array),
        _ if let Some(array) = fields.rerun => format!("it reruns the failed tasks of {array}"),
        _ if let Some(spec) = &fields.array => format!("it is an array of {} tasks", spec.count()),
        _ if let Some(result) = &fields.array_result => {
            format!("{} of {} tasks succeeded", result.succeeded, result.tasks)
        }
        _ => fields.gate_failure.as_ref()?.to_string(),
    })
}

fn describe_node_or_lease(fields: &Fields, node: Option<String>) -> String {
    match fields {
        _ if let Some(health) = &fields.health => {
            let (risks, idle) = (health.risks.len(), health.idle.len());
            format!(
                "{} reports {risks} GPUs with a risk and {idle} idle leases",
                node.unwrap_or_default()
            )
        }
        _ if fields.lapsed_features.is_some() => {
            format!("{} stopped offering a container feature", node.unwrap_or_default())
        }
        _ if fields.gpu_moves.is_some() => "a GPU was at fault, so no retry is used".to_owned(),
        _ if fields.checks.is_some() => format!("the check results of {} changed", node.unwrap_or_default()),
        _ if let Some(stalled) = &fields.quiet_ranks => {
            format!(
                "{} has {} ranks without progress",
                node.unwrap_or_default(),
                stalled.since.len()
            )
        }
        _ if let Some(stall) = &fields.stall => match stall.since {
            Some(since) => format!("the job has made no progress since {since}"),
            None => "the job is making progress again".to_owned(),
        },
        _ if let Some(cached) = &fields.downloads => {
            format!("{} has {} cached downloads", node.unwrap_or_default(), cached.len())
        }
        _ if let Some(milli) = fields.billed_milli_max => {
            format!(
                "its CPU or memory is billed as up to {} GPUs for each GPU",
                f64::from(milli) / 1e3
            )
        }
        _ if fields.accept_data_loss == Some(true) => {
            format!("the loss of the data on {} was accepted", node.unwrap_or_default())
        }
        _ if let Some(count) = fields.disk_evictions => format!("disk eviction {count} of the lease"),
        _ if let Some(mib) = fields.peak_memory_mib => format!("a rank used up to {mib} MiB of memory"),
        _ if let Some(starts) = fields.starts => format!("this is start {starts} of the job"),
        _ if let Some(report) = &fields.rank_report => run_time(report),
        _ if let Some(channel) = fields.imex_channel => format!("its nodes share IMEX channel {channel}"),
        _ if fields.uses_imex.is_some() => "its new nodes share no IMEX channel".to_owned(),
        _ if fields.private_network == Some(true) => "its nodes share a private network".to_owned(),
        _ if let Some(warned) = fields.idle_warned => {
            format!("the lease is {}", if warned.0 == 0 { "busy again" } else { "idle" })
        }
        _ if let Some(notice) = fields.notice => match notice.cause {
            Some(cause) => format!("the workload will be stopped at {}: {cause}", notice.stop),
            None => "the scheduled stop was cancelled".to_owned(),
        },
        _ if let Some(last_contact) = fields.last_heard => {
            format!("{} last responded at {last_contact}", node.unwrap_or_default())
        }
        _ if fields.checkpoints.as_ref().is_some_and(|set| set.list.is_empty()) => {
            "the lease's stored files changed".to_owned()
        }
        _ if fields.progress.as_deref() == Some("") => "the workload's files are ready".to_owned(),
        _ => fields.progress.clone().unwrap_or_else(|| {
            let names: Vec<&str> = fields.present().map(|(name, _)| name).collect();
            format!("{} set {}", node.as_deref().unwrap_or("the lease"), names.join(", "))
        }),
    }
}

fn run_time(report: &RankReport) -> String {
    match report.time {
        Some(time) if time.frozen.0 > 0 => format!(
            "a rank reported {} of run time, {} of it frozen",
            time.alive, time.frozen
        ),
        Some(time) => format!("a rank reported {} of run time", time.alive),
        None => "a rank was lost with its node".to_owned(),
    }
}
