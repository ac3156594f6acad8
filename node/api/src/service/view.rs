//! A service as clients see it.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_client::history::wording;
use holdfast_client::segment;
use holdfast_client::wire::pricing::NextRate;
use holdfast_client::wire::service::{DecisionView, InstanceView, KeyView, MinuteView, ServiceView};
use holdfast_gateway::link::service_label;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::NodeId;
use holdfast_proto::lease::Plan;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::service::{InstanceTemplate, Service, ServiceName, Traffic, latency_quantile};
use holdfast_proto::setting::RETRYING;
use holdfast_proto::time::Timestamp;
use holdfast_proto::version::RELEASE_0_4;
use holdfast_storage::machine::State;
use holdfast_storage::machine::service::{InstanceRef, Phase};

use super::template::{path_of, to_order};
use crate::Api;
use crate::auth::Caller;
use crate::cluster::currency_of;
use crate::event::redact::{is_entitled, redact};
use crate::public_address;
use crate::read::Reading;

/// Returns one gateway of each zone. This node's comes first, because the caller is known to reach it.
/// Draining nodes come last, and only for a zone that has no other.
pub(super) fn gateways(state: &State, own: NodeId) -> Vec<String> {
    let mut nodes = Vec::from_iter(state.present_nodes().filter(|node| node.status == NodeStatus::Ready));
    let url_of = |node: NodeId| state.host_of(node).and_then(|host| host.gateway.as_deref());
    nodes.sort_by_key(|node| (node.spec.node != own, &node.spec.zone, node.joined));
    nodes.sort_by_key(|node| state.drains.contains_key(&node.spec.node));
    let (mut zones, mut urls) = (BTreeSet::new(), Vec::new());
    for node in nodes {
        let url =
            url_of(node.spec.node).map(|url| public_address::of_gateway(state, node, url).unwrap_or(url.to_owned()));
        let url = url.filter(|url| zones.insert(&node.spec.zone) && !urls.contains(url));
        urls.extend(url);
    }
    urls
}

pub(super) fn of(
    api: &Api,
    reading: &Reading,
    caller: &Caller,
    name: &ServiceName,
    service: &Service,
    gateways: &[String],
) -> Option<ServiceView> {
    let (state, status) = (&*reading.state, &service.status);
    let mut template = state.template_of(service.current()?);
    if !is_entitled(caller, &name.tenant) {
        redact(&mut template.lease.workload);
    }
    let url = |gateway: &String| {
        format!(
            "{gateway}/services/{}/{}",
            segment(name.tenant.as_str()),
            segment(name.name.as_str())
        )
    };
    let ready = state
        .instances(service)
        .filter(|instance_ref| instance_ref.phase() == Phase::Ready)
        .count() as u32;
    let (cost_micros, micros_per_hour) = state.service_cost(service, reading.now);
    let entity = Entity::Service(name.tenant.clone(), name.name.clone());
    let ownership = state.ownership(&entity);
    Some(ServiceView {
        owner: ownership.owner.map(str::to_owned),
        shared: ownership.is_shared,
        name: name.name.clone(),
        tenant: name.tenant.clone(),
        project: service.project.clone(),
        status: status_name(state, service, ready).to_owned(),
        problem: problem(state, service, &template, ready),
        url: gateways.first().map(url),
        urls: gateways.iter().map(url).collect(),
        host_url: host_url(api, name, service),
        created_ms: service.created.0,
        settings: service.settings.clone(),
        options: service.options.clone(),
        fallback_revision: service.fallback(),
        revision: status.revision,
        stable_revision: status.stable,
        revisions: service.revisions.iter().map(|revision| revision.number).collect(),
        instance: to_order(&template),
        own_network: template.fields.own_network == Some(true),
        uses_commitments: state.cluster.level >= RELEASE_0_4
            && template.lease.terms.plan == Plan::OnDemand
            && template.fields.on_demand != Some(true),
        snapshots: snapshots(&template),
        health: template.health,
        desired: service.desired,
        ready,
        instances: state
            .instances(service)
            .map(|instance_ref| instance(state, &instance_ref))
            .collect(),
        decisions: decisions(service),
        keys: keys(state, &entity, service),
        usage: service.traffic.total,
        minutes: Vec::new(),
        currency: currency_of(state, state.cluster.tariff),
        cost_micros,
        micros_per_hour,
        next_rate: next_rate(state, service),
    })
}

fn next_rate(state: &State, service: &Service) -> Option<NextRate> {
    let leases = service.instances.keys().filter_map(|id| state.leases.get(id));
    let (mut from, mut total) = (None, 0_u64);
    for lease in leases.filter(|lease| lease.keeps_placement()) {
        let (next, current) = (state.next_rate(lease), lease.placement.as_ref()?.micros_per_hour);
        from = from.max(next.map(|(from, _)| from));
        total = total.saturating_add(next.map_or(current, |(_, rate)| rate));
    }
    Some(NextRate::new(from?.0, total))
}

fn decisions(service: &Service) -> Vec<DecisionView> {
    let all = service.decisions.iter().cloned();
    all.map(|(at, instances, reason)| DecisionView {
        at_ms: at.0,
        instances,
        reason,
    })
    .collect()
}

fn keys(state: &State, entity: &Entity, service: &Service) -> Vec<KeyView> {
    let owners = state.fields_of(entity).key_owners.as_deref().unwrap_or_default();
    let limits = state.fields_of(entity).key_limits.as_deref().unwrap_or_default();
    let keys = service.keys.iter().map(|(id, key)| KeyView {
        limits: limits.iter().find(|(of, _)| of == id).map(|(_, limits)| *limits),
        owner: owners.iter().find(|(of, _)| of == id).map(|(_, user)| user.clone()),
        id: *id,
        note: key.note.clone(),
        created_ms: key.created.0,
        usage: service.traffic.by_key.get(id).copied().unwrap_or_default(),
    });
    keys.collect()
}

fn snapshots(template: &InstanceTemplate) -> BTreeMap<String, u64> {
    let mounts = template.fields.mounts.iter().flatten();
    mounts
        .filter_map(|mount| Some((path_of(mount).to_owned(), mount.snapshot?)))
        .collect()
}

fn host_url(api: &Api, name: &ServiceName, service: &Service) -> Option<String> {
    Some(api.link_domain.as_ref()?.url(&service_label(name, service.created)))
}

fn problem(state: &State, service: &Service, template: &InstanceTemplate, ready: u32) -> Option<String> {
    let upload = template.fields.job.as_ref().and_then(|job| job.upload.as_ref());
    if upload.is_some_and(|upload| upload.holders.is_empty()) {
        return Some("every replica of its upload is lost; run `holdfast service update NAME --upload`".to_owned());
    }
    let missing_secret_problem = |number: u32| {
        let name = state.missing_secret(service, number)?;
        Some(format!(
            "revision {number} cannot start without secret {name}; run `holdfast secret set {name}`"
        ))
    };
    if let Some(problem) = service
        .serving()
        .and_then(|revision| missing_secret_problem(revision.number))
    {
        return Some(problem);
    }
    let retrying = state
        .instances(service)
        .find_map(|instance_ref| retry_error(state, &instance_ref));
    retrying
        .filter(|_| ready == 0)
        .or_else(|| service.status.problem.as_deref().map(wording::reason))
        .or_else(|| queue_reason(state, service).filter(|_| ready == 0))
        .or_else(|| {
            Some(format!(
                "it has no fallback: {}",
                missing_secret_problem(service.fallback()?)?
            ))
        })
}

/// Returns what the instances wait for, if none has been placed.
fn queue_reason(state: &State, service: &Service) -> Option<String> {
    let furthest = state.instances(service).max_by_key(InstanceRef::phase)?;
    let lease = furthest.lease.filter(|_| furthest.phase() == Phase::Queued)?;
    lease.reason.as_deref().map(wording::reason)
}

/// Returns the error that makes a node retry an instance's preparation, such as a secret that cannot be decrypted.
fn retry_error(state: &State, instance_ref: &InstanceRef<'_>) -> Option<String> {
    let progress = state.lease_fields(instance_ref.id).progress.as_ref()?;
    progress.strip_prefix(RETRYING).map(str::to_owned)
}

fn status_name(state: &State, service: &Service, ready: u32) -> &'static str {
    let status = &service.status;
    let is_old = |instance_ref: InstanceRef<'_>| {
        instance_ref.phase() > Phase::Draining && instance_ref.instance.revision != status.revision
    };
    match status {
        _ if status.deleting => "deleting",
        _ if status.stopped => "stopped",
        _ if status.halted && status.stable.is_none() => "failed",
        _ if status.halted => "halted",
        _ if service.desired == 0 => "idle",
        _ if ready == 0 => "starting",
        _ if status.stable.is_some_and(|stable| stable != status.revision) || state.instances(service).any(is_old) => {
            "updating"
        }
        _ => "ready",
    }
}

fn instance(state: &State, instance_ref: &InstanceRef<'_>) -> InstanceView {
    let node = instance_ref.node().and_then(|node| state.nodes.get(&node));
    let unhealthy = instance_ref.health().and_then(|health| health.problem.clone());
    InstanceView {
        lease: instance_ref.id,
        revision: instance_ref.instance.revision,
        status: instance_ref.phase().name().to_owned(),
        problem: match instance_ref.phase() {
            Phase::Queued => instance_ref
                .lease
                .and_then(|lease| lease.reason.as_deref().map(wording::reason)),
            _ => instance_ref
                .instance
                .failure
                .clone()
                .or(unhealthy)
                .or_else(|| retry_error(state, instance_ref)),
        },
        node: node.map(|node| node.spec.label.clone()),
        zone: node.map(|node| node.spec.zone.clone()),
        port: instance_ref.instance.port,
    }
}

/// Returns per-minute traffic and latency for the last hour, or since the service was created.
pub(super) fn minutes(service: &Service, now: Timestamp) -> Vec<MinuteView> {
    let existed = Traffic::last_hour(now).filter(|minute| *minute >= service.created.0 / 60_000);
    let view = |minute: u64| {
        let sums = service.traffic.minutes.get(&minute).cloned().unwrap_or_default();
        let [p50_ms, p99_ms] = [50, 99].map(|percent| latency_quantile(&sums.latency, percent));
        MinuteView {
            at_ms: minute * 60_000,
            usage: sums.counts,
            p50_ms,
            p99_ms,
        }
    };
    existed.map(view).collect()
}
