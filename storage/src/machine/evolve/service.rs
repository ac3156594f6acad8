//! Folds service events.

use std::sync::Arc;

use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::fields::Entity;
use holdfast_proto::service::{RequestCounts, Service, ServiceConfigured};
use holdfast_proto::time::Timestamp;
use holdfast_proto::version::UNATTENDED;

use super::super::state::State;

/// Scaling decisions that a service remembers.
const DECISIONS_KEPT: usize = 32;

pub(super) fn fold(state: &mut State, record: &EventRecord) {
    let Some(name) = record.event.service() else { return };
    match &record.event {
        Event::ServiceDeleted(_) => {
            let entity = Entity::Service(name.tenant.clone(), name.name.clone());
            state.fields.remove(&entity);
            return drop(state.services.remove(name));
        }
        Event::ServiceConfigured(configured) if !state.services.contains_key(name) => {
            state
                .services
                .insert(name.clone(), Arc::new(created(configured, record.at)));
        }
        _ => {}
    }
    let lease = record.event.lease().and_then(|lease| state.leases.get(&lease));
    let charged = lease.map_or(0, |lease| lease.meter.charged_micros);
    // `cluster.level` is the cluster version.
    let was_placed = state.cluster.level >= UNATTENDED && lease.is_some_and(|lease| state.was_placed_before(lease));
    let Some(service) = state.services.get_mut(name).map(Arc::make_mut) else {
        return;
    };
    match &record.event {
        Event::ServiceConfigured(configured) => {
            service.settings.clone_from(&configured.settings);
            service.options.clone_from(&configured.options);
            let revisions = Arc::make_mut(&mut service.revisions);
            revisions.retain(|revision| !configured.dropped.contains(&revision.number));
            revisions.extend(configured.revision.clone());
        }
        Event::ServiceStatusChanged(changed) => service.status.clone_from(&changed.status),
        Event::ServiceScaled(scaled) => {
            service.desired = scaled.to;
            service.decisions.push((record.at, scaled.to, scaled.reason.clone()));
            service
                .decisions
                .drain(..service.decisions.len().saturating_sub(DECISIONS_KEPT));
        }
        Event::InstanceChanged(changed) => match &changed.instance {
            Some(instance) => drop(service.instances.insert(changed.lease, instance.clone())),
            None => {
                service.instances.remove(&changed.lease);
                service.vacancies.extend(was_placed.then_some(changed.lease));
                service.spent_micros = service.spent_micros.saturating_add(charged);
            }
        },
        Event::ServiceKeyChanged(changed) => match &changed.key {
            Some(key) => {
                service.keys.insert(changed.id, key.clone());
                service.traffic.by_key.insert(changed.id, RequestCounts::default());
            }
            None => {
                service.keys.remove(&changed.id);
                service.traffic.by_key.remove(&changed.id);
            }
        },
        Event::ServiceMetered(metered) => service.traffic.add(&metered.rollup, record.at),
        _ => {}
    }
    // `vacancies` lists former instances whose replacements inherit their queue position. Keep only as many as the
    // service is short of instances.
    if !service.vacancies.is_empty() {
        let staying = service
            .instances
            .values()
            .filter(|instance| instance.draining.is_none())
            .count();
        let missing = service
            .serving()
            .map_or(0, |_| (service.desired as usize).saturating_sub(staying));
        service
            .vacancies
            .drain(..service.vacancies.len().saturating_sub(missing));
    }
}

fn created(configured: &ServiceConfigured, at: Timestamp) -> Service {
    Service {
        project: configured.project.clone(),
        created: at,
        settings: configured.settings.clone(),
        revisions: Arc::default(),
        status: Default::default(),
        desired: 0,
        decisions: Vec::new(),
        instances: Default::default(),
        keys: Default::default(),
        spent_micros: 0,
        traffic: Default::default(),
        options: Default::default(),
        vacancies: Vec::new(),
    }
}
