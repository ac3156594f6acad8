//! An instance's claim on GPUs: how long it keeps them, how it releases them, and which instance inherits them.

use holdfast_proto::condition;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{Epoch, LeaseId};
use holdfast_proto::service::{InstanceTemplate, Service};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::UNATTENDED;

use super::{InstanceRef, Phase};
use crate::machine::State;
use crate::machine::state::Lease;

/// How long open requests may delay a preemption.
pub(super) const EVICTION_DRAIN: Span = Span::seconds(30);
/// How long a former instance's GPUs are held, unbilled, for its replacement. A service whose backoff is longer keeps
/// only its queue position.
const VACANCY_MAX: Span = Span::seconds(10);

impl InstanceRef<'_> {
    /// Returns the time by which a draining instance is stopped.
    #[doc(hidden)]
    #[must_use]
    pub fn drain_deadline(&self, service: &Service) -> Option<Timestamp> {
        let timeout = Span(service.settings.drain_timeout_ms);
        let timeout = self
            .instance
            .eviction
            .as_ref()
            .map_or(timeout, |_| timeout.min(EVICTION_DRAIN));
        Some(self.instance.draining?.plus(timeout))
    }
}

#[doc(hidden)]
impl State {
    /// Returns a removed secret without which a revision cannot start.
    #[must_use]
    pub fn missing_secret<'a>(&self, service: &'a Service, revision: u32) -> Option<&'a String> {
        let template = &service.revision(revision)?.template;
        let tenant = &template.lease.tenant;
        let is_same = |other: &Service| {
            other.revision(revision).map(|one| one.index) == service.revision(revision).map(|one| one.index)
        };
        let named = self.services_of(tenant).find(|(_, other)| is_same(other));
        let owner = named.and_then(|(name, _)| {
            self.ownership(&Entity::Service(tenant.clone(), name.name.clone()))
                .owner
        });
        let mut secrets = template.fields.job.as_ref()?.secrets.iter();
        secrets.find(|name| self.secret_for(tenant, owner, name).is_none())
    }

    /// Returns the service that has a lease as an instance.
    #[must_use]
    pub fn as_instance<'a>(&'a self, lease: &'a Lease) -> Option<(&'a Service, InstanceRef<'a>)> {
        self.services_of(&lease.requested.tenant).find_map(|(_, service)| {
            let (id, instance) = (lease.id(), service.instances.get(&lease.id())?);
            Some((
                service,
                InstanceRef {
                    id,
                    instance,
                    lease: Some(lease),
                },
            ))
        })
    }

    /// Whether a lease, or the instance that it replaces, has been placed before. Such leases are scheduled ahead of
    /// those awaiting their first placement.
    #[must_use]
    pub fn was_placed_before(&self, lease: &Lease) -> bool {
        lease.epoch > Epoch(0) || self.lease_fields(lease.id()).replaces.is_some()
    }

    /// Whether an instance may stay, rather than being replaced.
    #[must_use]
    pub fn is_current_instance(&self, service: &Service, member: &InstanceRef<'_>) -> bool {
        let evicted = member.node().is_some_and(|node| self.drains.contains_key(&node));
        let serving = service.serving().map(|revision| revision.number);
        serving == Some(member.instance.revision) && !member.instance.retired && !evicted
    }

    /// Whether a service has exactly the instances that it should have, all of them ready.
    #[must_use]
    pub fn is_steady(&self, service: &Service) -> bool {
        let stays =
            |member: InstanceRef<'_>| member.phase() == Phase::Ready && self.is_current_instance(service, &member);
        service.instances.len() == service.desired as usize && self.instances(service).all(stays)
    }

    /// Returns the former instances whose GPUs are held until their replacements are launched.
    pub fn vacancies<'a>(&'a self, service: &'a Service, now: Timestamp) -> impl Iterator<Item = &'a Lease> {
        let live = self
            .instances(service)
            .filter(|member| member.phase() > Phase::Draining)
            .count();
        let missing = service
            .serving()
            .map_or(0, |_| (service.desired as usize).saturating_sub(live));
        let leases = service
            .vacancies
            .iter()
            .chain(service.instances.keys())
            .filter_map(|id| self.leases.get(id));
        let launch = now.max(service.status.retry_at);
        let recent =
            leases.filter(move |lease| lease.end_reason().is_some() && launch.since(lease.since) < VACANCY_MAX);
        recent.map(AsRef::as_ref).take(missing)
    }

    /// Whether a lease must begin to leave GPUs that are reserved from `from`. An instance needs time to drain.
    #[must_use]
    pub fn must_leave(&self, lease: &Lease, from: Timestamp, now: Timestamp) -> bool {
        let may_drain = || {
            self.as_instance(lease)
                .is_some_and(|(_, member)| member.instance.eviction.is_none())
        };
        lease.outstays(from, now)
            || (lease.outstays(from, now.plus(EVICTION_DRAIN)) && self.may_have_requests(lease) && may_drain())
    }

    pub(in crate::machine) fn may_have_requests(&self, lease: &Lease) -> bool {
        let health = self.as_instance(lease).and_then(|(_, member)| member.health());
        self.cluster.level >= UNATTENDED && health.is_some_and(|health| health.has_passed)
    }

    /// Returns the instance whose queue position a new one inherits. A scale-up, or an update to more or other GPUs,
    /// inherits none.
    pub(in crate::machine) fn predecessor(&self, service: &Service, template: &InstanceTemplate) -> Option<LeaseId> {
        // Until the service has all its instances, a launch fills a vacancy or adds capacity.
        let is_full = service.instances.len() >= service.desired as usize;
        let leaves =
            |member: &InstanceRef<'_>| member.instance.eviction.is_some() || !self.is_current_instance(service, member);
        let leaving = self
            .instances(service)
            .filter(|member| is_full && leaves(member))
            .map(|member| member.id);
        let (request, milli) = (&template.lease.request, condition::milli(&template.conditions));
        service.vacancies.iter().copied().chain(leaving).find(|id| {
            self.leases.get(id).is_some_and(|lease| {
                let previous = &lease.requested.request;
                let is_same_kind =
                    (&request.models, template.lease.terms.plan) == (&previous.models, lease.requested.terms.plan);
                self.was_placed_before(lease)
                    && is_same_kind
                    && request.devices_max <= previous.devices_max
                    && milli <= self.milli_of(*id)
            })
        })
    }
}
