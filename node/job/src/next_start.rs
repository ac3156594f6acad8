//! Predicts the nodes on which a service or a workspace may start next. Every node computes the same from the state.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use holdfast_proto::billing::account::Status;
use holdfast_proto::download::models;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{NodeId, TenantId};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::service::{Revision, Service, ServiceName};
use holdfast_proto::volume::{VolumeKind, VolumeName};
use holdfast_storage::machine::HostNeeds;
use holdfast_storage::machine::State;
use holdfast_storage::machine::download::source_id;
use holdfast_storage::machine::service::Phase;
use serde::{Deserialize, Serialize};

use crate::cache_scope;
use crate::download_cache::scoped;

/// Nodes without an instance that keep a service's image and models.
const SPARE_NODES_MAX: usize = 2;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Target {
    Service(ServiceName),
    Workspace(VolumeName),
}

impl Target {
    /// Every service and workspace.
    pub(crate) fn all(state: &State) -> impl Iterator<Item = Self> {
        let workspaces = state
            .volumes()
            .filter(|volume| volume.name.kind == VolumeKind::Workspace);
        let services = state.services.keys().cloned().map(Self::Service);
        services.chain(workspaces.map(|volume| Self::Workspace(volume.name.clone())))
    }

    pub(crate) fn tenant(&self) -> &TenantId {
        match self {
            Self::Service(name) => &name.tenant,
            Self::Workspace(name) => &name.tenant,
        }
    }

    pub(crate) fn entity(&self) -> Entity {
        match self {
            Self::Service(name) => Entity::Service(name.tenant.clone(), name.name.clone()),
            Self::Workspace(name) => Entity::Volume(name.clone()),
        }
    }

    /// The log index that identifies what it would start with. `None` if it cannot start.
    pub(crate) fn version(&self, state: &State) -> Option<u64> {
        let version = match self {
            Self::Service(name) => state.services.get(name)?.serving()?.index,
            Self::Workspace(name) => {
                let record = state.volume(name).ok()?.record;
                record.image.as_ref().map(|_| record.image_id.unwrap_or(record.index))?
            }
        };
        (state.books.account(self.tenant()).status == Status::Active).then_some(version)
    }

    /// The nodes that should have its image and models.
    pub(crate) fn nodes(&self, state: &State) -> Vec<NodeId> {
        let nodes = self.version(state).and_then(|_| match self {
            Self::Service(name) => {
                let service = state.services.get(name)?;
                Some(self.spare_nodes(state, service, service.serving()?))
            }
            Self::Workspace(name) => {
                let runs_images = |node: &&NodeId| {
                    let containers = state.host_of(**node).and_then(|host| host.containers.as_ref());
                    state.is_in_service(**node)
                        && containers.is_some_and(|containers| containers.image_problem.is_none())
                };
                let holders = &state.volume(name).ok()?.head()?.holders;
                Some(holders.iter().filter(runs_images).copied().collect())
            }
        });
        nodes.unwrap_or_default()
    }

    /// The nodes that have cached a model for it.
    pub(crate) fn holders_of(&self, state: &State, model: &str) -> Vec<NodeId> {
        let scope = cache_scope::of(state, self.tenant(), &self.entity());
        let id = source_id(self.tenant(), &scoped(&scope, model));
        state.download_holders(&id).map(|(node, _)| node).collect()
    }

    /// Chooses as the scheduler would, which in turn prefers the nodes that have a lease's downloads.
    fn spare_nodes(&self, state: &State, service: &Service, revision: &Revision) -> Vec<NodeId> {
        let (template, tenant) = (&revision.template, self.tenant());
        let (request, job) = (&template.lease.request, template.fields.job.as_deref());
        let live = Vec::from_iter(state.instances(service).filter(|one| one.phase() > Phase::Draining));
        let count = (service.settings.instances_max as usize).saturating_sub(live.len());
        let has_downloads =
            job.is_some_and(|job| job.image.is_some()) || models(&template.lease.workload).next().is_some();
        if count == 0 || !has_downloads {
            return Vec::new();
        }
        let pinned = job.and_then(|job| job.image.as_ref()?.pinned.as_ref());
        let mut holders =
            BTreeSet::from_iter(models(&template.lease.workload).flat_map(|model| self.holders_of(state, model)));
        if let Some(pinned) = pinned {
            holders.extend(state.download_holders(&source_id(tenant, pinned)).map(|(node, _)| node));
        }
        // Nothing is fetched for a revision that has never started, or whose files the tenant has deleted since.
        let is_serving = live
            .iter()
            .any(|one| one.instance.revision == revision.number && one.phase() == Phase::Ready);
        if holders.is_empty() && !is_serving {
            return Vec::new();
        }
        let fields = &template.fields;
        let needs = HostNeeds {
            tenant,
            request,
            job,
            fields,
        };
        let used = Vec::from_iter(live.iter().filter_map(|one| one.lease).flat_map(|lease| lease.nodes()));
        let devices = request.devices_min.div_ceil(fields.nodes.unwrap_or(1).max(1));
        let mut nodes = Vec::from_iter(state.present_nodes().filter(|node| {
            let id = node.spec.node;
            node.status == NodeStatus::Ready
                && node.cordoned.is_none()
                && !used.contains(&id)
                && (request.zones.is_empty() || request.zones.contains(&node.spec.zone))
                && (request.is_cpu_only() || state.most_on(&[id], request, &template.conditions) > 0)
                && state.unfit(id, needs).is_none()
        }));
        nodes.sort_by_cached_key(|node| {
            let id = node.spec.node;
            let in_zone = live.iter().filter(|one| state.zone_of(one) == Some(&node.spec.zone));
            (
                // First, so that the copies do not follow the free GPUs through the whole cluster.
                Reverse(holders.contains(&id)),
                state.free_devices(id).count() < devices as usize,
                state.cluster.voters.contains(&id),
                in_zone.count(),
                // Different services choose different nodes.
                *blake3::hash(format!("{} {id}", service.created.0).as_bytes()).as_bytes(),
            )
        });
        let chosen = nodes.iter().take(count.min(SPARE_NODES_MAX));
        chosen.map(|node| node.spec.node).collect()
    }
}
