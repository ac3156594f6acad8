//! Queries over services: what each instance is doing, what they cost, and the next step towards the desired state.

mod place;
mod step;

use holdfast_proto::id::{Fence, LeaseId, NodeId, TenantId, ZoneId};
use holdfast_proto::lease::LeaseKind;
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::service::{Instance, InstanceHealth, InstanceTemplate, Revision, Service, ServiceName};
use holdfast_proto::time::Timestamp;

pub use self::step::Step;
use super::State;
use super::state::Lease;

/// An instance's phase, ordered from cheapest to most costly to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Its lease is ending or has ended.
    Stopping,
    /// It finishes its open requests and gets no new ones.
    Draining,
    /// Its lease waits for GPUs.
    Queued,
    /// Its node does not respond.
    Unreachable,
    /// It was healthy and is not now.
    Unhealthy,
    /// It has GPUs and has not passed a health check yet.
    Starting,
    /// It gets requests.
    Ready,
}

impl Phase {
    /// Returns its public name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Stopping => "stopping",
            Self::Draining => "draining",
            Self::Queued => "queued",
            Self::Unreachable => "unreachable",
            Self::Unhealthy => "unhealthy",
            Self::Starting => "starting",
            Self::Ready => "ready",
        }
    }
}

/// An instance with its lease.
#[derive(Debug, Clone, Copy)]
pub struct InstanceRef<'a> {
    /// The lease's ID.
    pub id: LeaseId,
    /// Its record in the service.
    pub instance: &'a Instance,
    /// Absent if the lease ended so long ago that it was evicted from the state.
    pub lease: Option<&'a Lease>,
}

impl<'a> InstanceRef<'a> {
    /// Returns the node of rank 0, which serves the requests, and the attempt that runs there.
    #[must_use]
    pub fn running(&self) -> Option<(NodeId, Fence)> {
        let lease = self.lease.filter(|lease| lease.keeps_placement())?;
        let placement = lease
            .placement
            .as_ref()
            .filter(|placement| placement.activated && placement.attempt_runs())?;
        Some((placement.members.first()?.allocation.node, lease.checkpoint_fence()?))
    }

    /// Returns the report on the running attempt. Reports on earlier attempts are ignored.
    #[must_use]
    pub fn health(&self) -> Option<&'a InstanceHealth> {
        let (_, fence) = self.running()?;
        self.instance.health.as_ref().filter(|health| health.fence == fence)
    }

    /// Returns the instance's phase.
    #[must_use]
    pub fn phase(&self) -> Phase {
        let Some(lease) = self.lease.filter(|lease| lease.end_reason().is_none()) else {
            return Phase::Stopping;
        };
        match (lease.status, self.health().filter(|health| health.has_passed)) {
            _ if self.instance.draining.is_some() => Phase::Draining,
            (LeaseStatus::Pending | LeaseStatus::Migrating, _) => Phase::Queued,
            (LeaseStatus::Frozen, _) => Phase::Unreachable,
            (_, None) => Phase::Starting,
            (_, Some(health)) if health.problem.is_some() => Phase::Unhealthy,
            (_, Some(_)) => Phase::Ready,
        }
    }

    /// Returns the node of rank 0 while it has GPUs.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        let placement = self.lease.filter(|lease| lease.keeps_placement())?.placement.as_ref()?;
        Some(placement.members.first()?.allocation.node)
    }
}

impl State {
    /// Returns a service's instances, oldest first.
    pub fn instances<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = InstanceRef<'a>> {
        service.instances.iter().map(|(id, instance)| InstanceRef {
            id: *id,
            instance,
            lease: self.leases.get(id).map(AsRef::as_ref),
        })
    }

    /// Returns a tenant's services.
    pub fn services_of<'a>(&'a self, tenant: &'a TenantId) -> impl Iterator<Item = (&'a ServiceName, &'a Service)> {
        let own = self.services.iter().filter(move |(name, _)| name.tenant == *tenant);
        own.map(|(name, service)| (name, &**service))
    }

    /// Returns the zone that an instance is in, or else the one that it prefers.
    #[must_use]
    pub fn zone_of<'a>(&'a self, member: &InstanceRef<'a>) -> Option<&'a ZoneId> {
        let node = member.node().and_then(|node| self.nodes.get(&node));
        node.map(|node| &node.spec.zone).or(member.instance.zone.as_ref())
    }

    /// Returns what a service has cost so far, and what it costs per hour now.
    #[must_use]
    pub fn service_cost(&self, service: &Service, now: Timestamp) -> (u64, u64) {
        let leases = self.instances(service).filter_map(|member| member.lease);
        leases.fold((service.spent_micros, 0), |(spent, rate): (u64, u64), lease| {
            let placement = lease.placement.as_ref().filter(|_| lease.keeps_placement());
            (
                spent.saturating_add(self.bill(lease, now).total_micros),
                rate.saturating_add(placement.map_or(0, |placement| placement.micros_per_hour)),
            )
        })
    }

    /// Whether a lease is an instance of a service. Its kind is not enough, because any request can set that.
    #[doc(hidden)]
    #[must_use]
    pub fn is_instance(&self, lease: &Lease) -> bool {
        let mut services = self.services_of(&lease.requested.tenant);
        services.any(|(_, service)| service.instances.contains_key(&lease.id()))
    }

    /// Returns the service of which a lease is an instance, or was one before it ended.
    pub(super) fn service_of(&self, lease: &Lease) -> Option<ServiceName> {
        let requested = &lease.requested;
        let was_instance = |name: &ServiceName| {
            lease.status.is_ended()
                && requested.kind == LeaseKind::Service
                && requested.label.as_ref() == Some(&name.name)
        };
        let mut services = self.services_of(&requested.tenant);
        let found = services.find(|(name, service)| service.instances.contains_key(&lease.id()) || was_instance(name));
        found.map(|(name, _)| name.clone())
    }

    /// Returns a revision's template, with the nodes that hold its uploads now.
    #[must_use]
    pub fn template_of(&self, revision: &Revision) -> InstanceTemplate {
        let mut template = revision.template.clone();
        let files = self.checkpoints_of(LeaseId::from_index(revision.index));
        if let (Some(job), Some(files)) = (&mut template.fields.job, files) {
            let archive = job.image.iter_mut().flat_map(|image| &mut image.archive);
            for shard in job.upload.iter_mut().chain(archive) {
                if let Some(current) = files.uploads.iter().find(|current| current.root == shard.root) {
                    shard.holders.clone_from(&current.holders);
                }
                shard
                    .holders
                    .retain(|node| self.status_of(*node) != holdfast_proto::node::NodeStatus::Removed);
            }
        }
        template
    }

    /// Whether this ID stands for the uploads of a revision rather than for a lease.
    pub(super) fn is_revision(&self, id: LeaseId) -> bool {
        let mut revisions = self.services.values().flat_map(|service| service.revisions.iter());
        revisions.any(|revision| LeaseId::from_index(revision.index) == id)
    }
}
