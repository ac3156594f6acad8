//! Decides commands about services.

mod check;
pub(super) mod evict;
mod probation;
mod reconcile;

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{Fence, LeaseId, NodeId, ProjectId, TokenId};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::service::{
    ApiKey, Finding, Instance, InstanceChanged, InstanceHealth, InstanceTemplate, KEYS_MAX, REVISIONS_KEPT, Revision,
    SERVICES_MAX, ScalingSignal, Service, ServiceAction, ServiceConfigured, ServiceKeyChanged, ServiceMetered,
    ServiceName, ServiceOptions, ServiceScaled, ServiceSettings, ServiceStatus, ServiceStatusChanged,
};
use holdfast_proto::version::{SERVICES, UNATTENDED};

use super::super::draft::Draft;
use super::{checkpoint, validate};

/// Bounds a service's size when it is updated faster than its instances drain.
const RUNNING_REVISIONS_MAX: usize = 10;

/// The service that a command is about, as it was before the command.
struct Subject<'a> {
    name: &'a ServiceName,
    service: Arc<Service>,
}

pub(super) fn decide(
    draft: &mut Draft,
    project: Option<&ProjectId>,
    name: &ServiceName,
    action: &ServiceAction,
    fields: &Fields,
) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), SERVICES, "services")?;
    let options = fields.service_options.as_deref().cloned().unwrap_or_default();
    check::options(&options)?;
    let Some(service) = draft.state().services.get(name).cloned() else {
        return match action {
            ServiceAction::Create { settings, template } => create(draft, project, name, settings, options, template),
            _ => Err(Rejection::ServiceUnknown {
                service: name.to_string(),
            }),
        };
    };
    let subject = Subject { name, service };
    match action {
        ServiceAction::Reconcile => subject.reconcile(draft),
        ServiceAction::Rebalance(lease) => subject.rebalance(draft, *lease)?,
        ServiceAction::Report {
            node,
            lease,
            fence,
            finding,
        } => subject.report(draft, *lease, (*node, *fence), finding)?,
        ServiceAction::Meter(rollup) => {
            if subject.service.traffic.serials.get(&rollup.node) < Some(&rollup.serial) {
                let (service, rollup) = (name.clone(), rollup.clone());
                draft.emit(Event::ServiceMetered(Box::new(ServiceMetered { service, rollup })));
            }
        }
        ServiceAction::Scale { to, reason } => {
            validate::text("reason", reason)?;
            scale(draft, name, *to, reason);
        }
        ServiceAction::Delete => subject.delete(draft, "deleted"),
        ServiceAction::RevokeKey(id) if !subject.service.keys.contains_key(id) => {
            return Err(Rejection::TokenUnknown { token: *id });
        }
        ServiceAction::RevokeKey(id) => subject.set_key(draft, *id, None),
        _ if subject.service.status.deleting => {
            return Err(validate::out_of_range(
                "service",
                "being deleted",
                "gone before its name is used again",
            ));
        }
        ServiceAction::Create { .. } => {
            return Err(Rejection::ServiceExists {
                service: name.to_string(),
            });
        }
        ServiceAction::Update { settings, template } => {
            subject.update(draft, settings.as_ref(), options, template.as_deref())?
        }
        ServiceAction::Rollback(to) => subject.roll_back(draft, *to)?,
        ServiceAction::CreateKey { key, secret, note } => {
            check::key(draft.state(), *key, note)?;
            validate::within("number of API keys", subject.service.keys.len() + 1, 0..=KEYS_MAX)?;
            let (secret, note, created) = (*secret, note.clone(), draft.at());
            subject.limit_key(draft, *key, fields)?;
            subject.set_key(draft, *key, Some(ApiKey { secret, note, created }));
        }
    }
    Ok(())
}

fn create(
    draft: &mut Draft,
    project: Option<&ProjectId>,
    name: &ServiceName,
    settings: &ServiceSettings,
    options: ServiceOptions,
    template: &InstanceTemplate,
) -> Result<(), Rejection> {
    validate::name(draft.level(), "service", &name.name)?;
    let count = draft.state().services_of(&name.tenant).count();
    validate::within("number of services", count + 1, 0..=SERVICES_MAX)?;
    check::settings(draft.state(), name, settings)?;
    check::template(draft, project, name, template, &[])?;
    let configured = ServiceConfigured {
        service: name.clone(),
        project: project.cloned(),
        settings: settings.clone(),
        revision: Some(revision(draft, 1, template)),
        options,
        dropped: Vec::new(),
    };
    configure(draft, configured);
    let status = ServiceStatus {
        revision: 1,
        ..ServiceStatus::default()
    };
    set_status(draft, name, status, "rolling out revision 1".to_owned());
    // Even a service that may scale to zero starts once, so that a misconfiguration shows immediately.
    scale(draft, name, 1, "created");
    Ok(())
}

fn revision(draft: &Draft, number: u32, template: &InstanceTemplate) -> Revision {
    let mut template = template.clone();
    if let Some(mounts) = &mut template.fields.mounts {
        super::volume::mount::resolve(draft.state(), &template.lease.tenant, mounts);
    }
    Revision {
        number,
        index: draft.index(),
        created: draft.at(),
        template,
    }
}

fn configure(draft: &mut Draft, configured: ServiceConfigured) {
    let job = configured
        .revision
        .as_ref()
        .and_then(|revision| revision.template.fields.job.clone());
    let tenant = configured.service.tenant.clone();
    draft.emit(Event::ServiceConfigured(Box::new(configured)));
    if let Some(job) = job {
        checkpoint::keep_revision(draft, &tenant, &job);
    }
}

/// Sets the desired number of instances, within the settings.
fn scale(draft: &mut Draft, name: &ServiceName, to: u32, reason: &str) {
    let Some(service) = draft.state().services.get(name) else {
        return;
    };
    let (from, to) = (
        service.desired,
        to.max(service.settings.instances_min)
            .min(service.settings.instances_max),
    );
    if from != to {
        let (service, reason) = (name.clone(), reason.to_owned());
        draft.emit(Event::ServiceScaled(Box::new(ServiceScaled {
            service,
            from,
            to,
            reason,
        })));
    }
}

fn set_status(draft: &mut Draft, name: &ServiceName, status: ServiceStatus, reason: String) {
    if draft
        .state()
        .services
        .get(name)
        .is_some_and(|service| service.status != status)
    {
        let service = name.clone();
        draft.emit(Event::ServiceStatusChanged(Box::new(ServiceStatusChanged {
            service,
            status,
            reason,
        })));
    }
}

impl Subject<'_> {
    fn update(
        &self,
        draft: &mut Draft,
        settings: Option<&ServiceSettings>,
        mut options: ServiceOptions,
        template: Option<&InstanceTemplate>,
    ) -> Result<(), Rejection> {
        let (service, status) = (&*self.service, &self.service.status);
        let settings = settings.unwrap_or(&service.settings);
        check::settings(draft.state(), self.name, settings)?;
        // A client that predates service options expects its new concurrency target to apply.
        if settings.target_concurrency != service.settings.target_concurrency && service.options.scale_on.is_some() {
            options.scale_on.get_or_insert(ScalingSignal::Concurrency);
        }
        let mut configured = ServiceConfigured {
            service: self.name.clone(),
            project: service.project.clone(),
            settings: settings.clone(),
            revision: None,
            options: options.or(&service.options),
            dropped: Vec::new(),
        };
        let mut number = status.revision;
        if let Some(template) = template {
            let instance_leases: Vec<LeaseId> = service.instances.keys().copied().collect();
            check::template(draft, service.project.as_ref(), self.name, template, &instance_leases)?;
            let running: BTreeSet<u32> = service.instances.values().map(|instance| instance.revision).collect();
            validate::within(
                "number of revisions that still run",
                running.len(),
                0..=RUNNING_REVISIONS_MAX,
            )?;
            number = service.revisions.last().map_or(0, |last| last.number).saturating_add(1);
            configured.revision = Some(revision(draft, number, template));
            for old in service.revisions.iter().rev().skip(REVISIONS_KEPT - 1) {
                if !running.contains(&old.number) && !probation::needs(service, old.number) {
                    configured.dropped.push(old.number);
                    checkpoint::drop_revision(draft, old.index);
                }
            }
        }
        configure(draft, configured);
        // New settings do not fix a failed revision, and the stable one is serving.
        if template.is_some() || !(status.halted && status.stable.is_some()) {
            self.roll_out(draft, number);
        } else {
            set_status(
                draft,
                self.name,
                ServiceStatus {
                    stopped: false,
                    ..status.clone()
                },
                "resumed".to_owned(),
            );
        }
        scale(draft, self.name, service.desired, "the range of instances was changed");
        Ok(())
    }

    fn roll_back(&self, draft: &mut Draft, to: Option<u32>) -> Result<(), Rejection> {
        let status = &self.service.status;
        let numbers = || self.service.revisions.iter().map(|revision| revision.number);
        let stable = status.stable.filter(|stable| *stable != status.revision);
        // Below cluster version 21, nothing recorded which revisions served.
        let lower = || numbers().rfind(|number| *number < status.revision && status.served.is_empty());
        let target = to.or(stable).or(self.service.previous()).or_else(lower);
        if target.is_none() && numbers().any(|number| number < status.revision) {
            return Err(validate::out_of_range(
                "revision",
                "the first that served",
                "named, to return to one that did not",
            ));
        }
        let Some(Revision { number, template, .. }) = target.and_then(|number| self.service.revision(number)) else {
            let kept: Vec<String> = numbers().map(|number| number.to_string()).collect();
            let given = to.map_or("the oldest one".to_owned(), |to| to.to_string());
            let allowed = to.map_or("preceded by another to roll back to".to_owned(), |_| {
                format!("one of {}", kept.join(", "))
            });
            return Err(validate::out_of_range("revision", given, &allowed));
        };
        if let Some(job) = template.fields.job.as_ref().filter(|_| draft.level() >= UNATTENDED) {
            super::job::check_secrets(draft, &template.lease, job)?;
        }
        self.roll_out(draft, *number);
        Ok(())
    }

    /// Makes a revision the rollout target, and clears the service's failure state.
    fn roll_out(&self, draft: &mut Draft, revision: u32) {
        let before = &self.service.status;
        let mut status = ServiceStatus {
            revision,
            stable: before.stable,
            served: before.served.clone(),
            proven: before.proven,
            ..ServiceStatus::default()
        };
        let updated = draft.state().services.get(self.name);
        status
            .served
            .retain(|number| updated.is_some_and(|service| service.revision(*number).is_some()));
        probation::supersede(&self.service, &mut status);
        if revision == before.revision && !before.halted {
            status.probation.clone_from(&before.probation);
        }
        let reason = match revision == before.revision {
            true => "resumed".to_owned(),
            false => format!("rolling out revision {revision}"),
        };
        set_status(draft, self.name, status, reason);
    }

    fn delete(&self, draft: &mut Draft, reason: &str) {
        let status = ServiceStatus {
            deleting: true,
            ..self.service.status.clone()
        };
        set_status(draft, self.name, status, reason.to_owned());
    }

    /// Stores the limits of a new key, and drops those of revoked ones.
    fn limit_key(&self, draft: &mut Draft, id: TokenId, fields: &Fields) -> Result<(), Rejection> {
        let entity = Entity::Service(self.name.tenant.clone(), self.name.name.clone());
        let mut all = draft.state().fields_of(&entity).key_limits.clone().unwrap_or_default();
        let own = fields.key_limits.iter().flatten().find(|(key, _)| *key == id);
        if let Some((_, limits)) = own {
            let rate = limits.requests_per_minute.unwrap_or(1);
            validate::within("requests per minute", rate, 1..=u32::MAX)?;
            validate::within("token budget", limits.tokens_max.unwrap_or(1), 1..=u64::MAX)?;
        } else if all.is_empty() {
            return Ok(());
        }
        all.retain(|(key, _)| self.service.keys.contains_key(key));
        all.extend(own);
        super::fields::change(draft, entity, |fields| fields.key_limits = Some(all));
        Ok(())
    }

    fn set_key(&self, draft: &mut Draft, id: TokenId, key: Option<ApiKey>) {
        let service = self.name.clone();
        draft.emit(Event::ServiceKeyChanged(Box::new(ServiceKeyChanged {
            service,
            id,
            key,
        })));
    }

    fn set_instance(&self, draft: &mut Draft, lease: LeaseId, instance: Option<Instance>, reason: String) {
        let service = self.name.clone();
        draft.emit(Event::InstanceChanged(Box::new(InstanceChanged {
            service,
            lease,
            instance,
            reason,
        })));
    }

    /// Handles a node's report about an instance. Reports about an earlier attempt are ignored.
    fn report(
        &self,
        draft: &mut Draft,
        lease: LeaseId,
        start: (NodeId, Fence),
        finding: &Finding,
    ) -> Result<(), Rejection> {
        let found = draft.state().instances(&self.service).find(|member| member.id == lease);
        let Some(member) = found.filter(|member| member.running() == Some(start)) else {
            return Ok(());
        };
        let (mut instance, before) = (member.instance.clone(), member.health().cloned());
        let problem = match finding {
            Finding::Healthy => None,
            Finding::Unhealthy(problem) => validate::text("problem", problem).map(|()| Some(problem.clone()))?,
            Finding::Serving | Finding::Failing(..) => {
                validate::cluster_version(draft.level(), UNATTENDED, "probation")?;
                self.count_requests(draft, lease, finding);
                return Ok(());
            }
            Finding::Drained => {
                if instance.draining.is_some() {
                    self.release(draft, lease);
                }
                return Ok(());
            }
        };
        let unchanged = before
            .as_ref()
            .filter(|before| before.problem.is_some() == problem.is_some());
        let health = InstanceHealth {
            fence: start.1,
            has_passed: problem.is_none() || before.as_ref().is_some_and(|before| before.has_passed),
            since: unchanged.map_or(draft.at(), |before| before.since),
            problem,
        };
        let reason = match &health.problem {
            None => "ready".to_owned(),
            Some(problem) if health.has_passed => format!("unhealthy: {problem}"),
            Some(problem) => format!("not ready yet: {problem}"),
        };
        if before.as_ref() != Some(&health) {
            instance.health = Some(health);
            self.set_instance(draft, lease, Some(instance), reason);
        }
        Ok(())
    }
}
