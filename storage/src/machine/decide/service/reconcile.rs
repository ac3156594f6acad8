//! Reconciles a service, one step per command: launches, drains, renews and removes instances, and advances rollouts.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use holdfast_proto::condition::{Condition, PREFERRED_MAX, Prefer, WEIGHT_MAX, Weight};
use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{LeaseId, ZoneId};
use holdfast_proto::lease::EndReason;
use holdfast_proto::service::{Instance, InstanceTemplate, PORT_VARIABLE, Probation, ServiceDeleted, ServiceStatus};
use holdfast_proto::time::Span;
use holdfast_proto::version::UNATTENDED;

use super::super::super::State;
use super::super::super::draft::Draft;
use super::super::super::service::{Phase, Step};
use super::super::{checkpoint, fields, lease, settle};
use super::{Subject, check, probation, set_status};

/// Instance ports, between the rendezvous ports and the kernel's ephemeral range.
const PORTS: Range<u16> = 26_000..31_000;
/// The delay after a failure doubles from one second up to this.
const BACKOFF_MAX: Span = Span::seconds(900);
/// Maximum backoff after a rejected launch. Shorter, because a rejection costs nothing.
const BLOCKED_BACKOFF_MAX: Span = Span::seconds(60);

/// Why a service lacks an instance. Only `Failed` counts in a probation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BackoffCause {
    Rejected,
    NotStarted,
    Failed,
}

impl Subject<'_> {
    pub(super) fn reconcile(&self, draft: &mut Draft) {
        let Some(step) = draft.state().service_step(self.name, draft.at()) else {
            return;
        };
        let now = draft.at();
        match step {
            Step::Forget(id) => self.remove_ended_instance(draft, id),
            Step::Fail(id) => self.fail(draft, id),
            Step::Drain(id, reason) => self.change(draft, id, format!("draining: {reason}"), |instance| {
                instance.draining = Some(now)
            }),
            Step::Release(id) => self.release(draft, id),
            Step::Renew(id) => self.renew(draft, id),
            Step::Launch(_) => self.launch(draft),
            Step::Delete => self.delete(draft, "its tenant was closed"),
            Step::Remove => {
                self.service
                    .revisions
                    .iter()
                    .for_each(|revision| checkpoint::drop_revision(draft, revision.index));
                let service = self.name.clone();
                draft.emit(Event::ServiceDeleted(Box::new(ServiceDeleted { service })));
            }
            Step::Promote | Step::Halt | Step::Recover | Step::Cap | Step::Expire => self.advance(draft, step),
        }
    }

    /// Takes a step that changes only the status.
    fn advance(&self, draft: &mut Draft, step: Step) {
        let mut status = self.service.status.clone();
        let revision = self.service.serving().map_or(status.revision, |serving| serving.number);
        let (problem, has_probation) = (status.problem.clone().unwrap_or_default(), draft.level() >= UNATTENDED);
        let reason = match step {
            Step::Promote if status.stable == Some(revision) => {
                (status.proven, status.probation) = (Some(revision), Probation::default());
                format!("revision {revision} has passed its probation")
            }
            Step::Promote => {
                if has_probation {
                    probation::begin(&self.service, &mut status);
                }
                status.stable = Some(revision);
                format!("revision {revision} is rolled out")
            }
            Step::Halt => {
                (status.halted, status.failures) = (true, 0);
                if has_probation {
                    probation::fail(&self.service, &mut status, draft.at());
                }
                format!("revision {revision} failed repeatedly and was given up; {problem}")
            }
            Step::Recover => {
                status.failures = 0;
                "a new instance has stayed healthy".to_owned()
            }
            _ => {
                status.stopped = true;
                format!(
                    "stopped at its {}",
                    if step == Step::Cap { "cost cap" } else { "end time" }
                )
            }
        };
        match step {
            Step::Halt | Step::Cap | Step::Expire => status.problem = Some(reason.clone()),
            _ if status.halted || status.blocked => {}
            _ => status.problem = None,
        }
        set_status(draft, self.name, status, reason);
    }

    pub(super) fn change(&self, draft: &mut Draft, id: LeaseId, reason: String, change: impl FnOnce(&mut Instance)) {
        let mut instance = self.service.instances[&id].clone();
        change(&mut instance);
        self.set_instance(draft, id, Some(instance), reason);
    }

    fn fail(&self, draft: &mut Draft, id: LeaseId) {
        let instance = &self.service.instances[&id];
        let member = draft.state().instances(&self.service).find(|member| member.id == id);
        let health = member.and_then(|member| member.health());
        let timeout = self
            .service
            .revision(instance.revision)
            .map_or(0, |revision| revision.template.health.start_timeout_ms);
        let mut failure = match health.is_some_and(|health| health.has_passed) {
            true => "stayed unhealthy".to_owned(),
            false => format!("was not healthy within {}", Span(timeout)),
        };
        failure.extend(
            health
                .and_then(|health| health.problem.as_ref())
                .map(|problem| format!(": {problem}")),
        );
        self.change(draft, id, failure.clone(), |instance| instance.failure = Some(failure));
        settle::end(draft, id, EndReason::Failed);
    }

    fn renew(&self, draft: &mut Draft, id: LeaseId) {
        let Ok(found) = draft.lease(id) else { return };
        if let Err(rejection) = lease::extend(draft, id, Span(found.requested.terms.duration.0 / 2)) {
            self.change(draft, id, format!("will be replaced: {rejection}"), |instance| {
                instance.retired = true
            });
        }
    }

    fn remove_ended_instance(&self, draft: &mut Draft, id: LeaseId) {
        let (instance, lease) = (&self.service.instances[&id], draft.lease(id).ok());
        // The stable revision has started before, so a failure to start is blamed on a node, registry or model hub.
        let is_infrastructure_failure = self.service.status.stable == Some(instance.revision)
            && lease.as_ref().is_some_and(|lease| lease.expires.is_none());
        let cause = if is_infrastructure_failure {
            BackoffCause::NotStarted
        } else {
            BackoffCause::Failed
        };
        let crashed =
            lease.filter(|lease| matches!(lease.end_reason(), Some(EndReason::Failed | EndReason::Completed)));
        let failure =
            crashed
                .filter(|_| instance.draining.is_none())
                .map(|lease| match (&instance.failure, lease.exit_code) {
                    (Some(failure), _) => failure.clone(),
                    (None, Some(code)) => format!("exited with code {code}"),
                    (None, None) => "could not be started".to_owned(),
                });
        self.set_instance(draft, id, None, failure.clone().unwrap_or_else(|| "ended".to_owned()));
        let is_current = self
            .service
            .serving()
            .is_some_and(|revision| revision.number == instance.revision);
        match failure {
            Some(failure) if is_current => self.back_off(draft, format!("{id} {failure}"), cause),
            // The ended instance has freed quota, so retry a blocked launch now.
            _ if self.service.status.blocked => {
                let status = ServiceStatus {
                    retry_at: draft.at(),
                    ..self.service.status.clone()
                };
                set_status(draft, self.name, status, "retrying".to_owned());
            }
            _ => {}
        }
    }

    fn back_off(&self, draft: &mut Draft, problem: String, cause: BackoffCause) {
        let blocked = cause == BackoffCause::Rejected;
        let mut status = self.service.status.clone();
        // Rejected launches say nothing about the revision, so they are counted apart.
        status.failures = if status.blocked == blocked {
            status.failures.saturating_add(1)
        } else {
            1
        };
        let delay = Span::seconds(1 << (status.failures - 1).min(20)).min(if blocked {
            BLOCKED_BACKOFF_MAX
        } else {
            BACKOFF_MAX
        });
        (status.blocked, status.retry_at) = (blocked, draft.at().plus(delay));
        let counts_in_probation =
            cause == BackoffCause::Failed && draft.level() >= UNATTENDED && self.service.fallback().is_some();
        if counts_in_probation {
            probation::count_failure(&mut status.probation, draft.at());
        }
        if counts_in_probation || !status.halted || (blocked && draft.level() >= UNATTENDED) {
            status.problem = Some(problem.clone());
        }
        set_status(draft, self.name, status, format!("{problem}; next launch in {delay}"));
    }

    fn launch(&self, draft: &mut Draft) {
        let Some(revision) = self.service.serving() else { return };
        let mut template = draft.state().template_of(revision);
        let fixed = template.fixed_port().and_then(|port| port.parse().ok());
        let Some(port) = fixed.or_else(|| free_port(draft.state(), draft.index())) else {
            return self.back_off(
                draft,
                "the cluster has no port left for an instance".to_owned(),
                BackoffCause::Rejected,
            );
        };
        if fixed.is_none() {
            template
                .lease
                .workload
                .environment
                .push((PORT_VARIABLE.to_owned(), port.to_string()));
        }
        let (mut zone, mut inherited) = (None, Fields::default());
        // The scheduler spreads instances at each placement. Leaders below this version need a preference.
        if draft.level() < UNATTENDED {
            zone = self.spread(draft.state(), &mut template);
        } else {
            inherited.replaces = draft.state().predecessor(&self.service, &template);
        }
        if let Err(rejection) = check::request(draft, self.service.project.as_ref(), &template.command()) {
            return self.back_off(
                draft,
                format!("cannot launch an instance: {rejection}"),
                BackoffCause::Rejected,
            );
        }
        fields::set(draft, Entity::Lease(LeaseId::from_index(draft.index())), inherited);
        let instance = Instance {
            revision: revision.number,
            port,
            zone,
            health: None,
            retired: false,
            draining: None,
            failure: None,
            eviction: None,
        };
        let reason = format!("launched with revision {}", revision.number);
        self.set_instance(draft, LeaseId::from_index(draft.index()), Some(instance), reason);
        if self.service.status.blocked {
            let mut status = ServiceStatus {
                blocked: false,
                failures: 0,
                ..self.service.status.clone()
            };
            status.problem.take_if(|_| !status.halted);
            if status.halted && draft.level() >= UNATTENDED {
                status.problem = Some(format!("revision {} was given up", status.revision));
            }
            set_status(draft, self.name, status, "an instance was launched".to_owned());
        }
    }

    /// Makes a lease prefer the zones with the fewest instances, unless its tenant prefers others. Returns the first.
    fn spread(&self, state: &State, template: &mut InstanceTemplate) -> Option<ZoneId> {
        let request = &template.lease.request;
        let mut counts: BTreeMap<&ZoneId, (usize, usize)> = BTreeMap::new();
        for shape in state.index.shapes.keys() {
            let has_model = shape
                .devices
                .iter()
                .any(|(model, _)| request.models.is_empty() || request.models.contains(model));
            if has_model && (request.zones.is_empty() || request.zones.contains(&shape.zone)) {
                counts.insert(&shape.zone, (0, 0));
            }
        }
        let serving = self.service.serving()?.number;
        for member in state
            .instances(&self.service)
            .filter(|member| member.phase() > Phase::Draining)
        {
            // Instances that are about to be replaced only break ties.
            if let Some((current, old)) = state.zone_of(&member).and_then(|zone| counts.get_mut(zone)) {
                *(if member.instance.revision == serving {
                    current
                } else {
                    old
                }) += 1;
            }
        }
        let mut zones: Vec<_> = counts.into_iter().collect();
        zones.sort_by_key(|(_, count)| *count);
        let weight = |((zone, _), weight): (&(&ZoneId, _), u16)| Weight {
            name: (*zone).clone(),
            weight,
        };
        let zones: Vec<Weight> = zones
            .iter()
            .zip((1..=WEIGHT_MAX).rev())
            .take(PREFERRED_MAX)
            .map(weight)
            .collect();
        let first = zones.first().filter(|_| zones.len() > 1)?.name.clone();
        match template
            .conditions
            .iter_mut()
            .find(|condition| matches!(condition, Condition::Prefer(_)))
        {
            Some(Condition::Prefer(prefer)) if prefer.zones.is_empty() => prefer.zones = zones,
            Some(_) => return None,
            None => template.conditions.push(Condition::Prefer(Box::new(Prefer {
                models: Vec::new(),
                zones,
            }))),
        }
        Some(first)
    }
}

/// Returns a port that no instance in the cluster has, so that it is free wherever the lease is placed or moved.
fn free_port(state: &State, index: u64) -> Option<u16> {
    let instances = state.services.values().flat_map(|service| service.instances.values());
    let taken: BTreeSet<u16> = instances.map(|instance| instance.port).collect();
    // The cluster's ID separates clusters that share a machine.
    let salt = state.cluster.id.map_or(0, |id| u16::from_be_bytes([id.0[0], id.0[1]]));
    let first = usize::try_from((index + u64::from(salt)) % PORTS.len() as u64).ok()?;
    PORTS
        .cycle()
        .skip(first)
        .take(PORTS.len())
        .find(|port| !taken.contains(port))
}
