//! The services that this gateway routes to, derived from the applied state.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use holdfast_base::env::{Clock, OsClock};
use holdfast_proto::id::{Digest, LeaseId, NodeId, TokenId};
use holdfast_proto::service::{Service, ServiceName};
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::service::Phase;

use crate::auth::{key_limits, suspended_keys};
use crate::endpoint::{Endpoint, Target};
use crate::upstream::{Connect, Dial, Local};

/// An immutable table. Endpoints and local instances carry over from one to the next, with their open requests.
#[derive(Default)]
pub(crate) struct Routes {
    /// The log index that it reflects.
    pub(crate) index: u64,
    /// By `TENANT/NAME`.
    pub(crate) endpoints: BTreeMap<String, Arc<Endpoint>>,
    /// By the first label of the host name.
    pub(crate) hosts: HashMap<String, Arc<Endpoint>>,
    /// With their expiry.
    keys: HashMap<TokenId, (Digest, ServiceName, Option<Timestamp>)>,
    /// One ready instance of each service that has any.
    pub(crate) first_targets: BTreeMap<ServiceName, Target>,
    /// Instances whose rank 0 runs on this node.
    pub(crate) locals: HashMap<LeaseId, Arc<Local>>,
}

/// Returns why a service without a running instance cannot start one, as after a restore, so that requests fail instead
/// of queueing.
fn obstacle(state: &State, service: &Service) -> Option<String> {
    if service.desired == 0 || state.instances(service).any(|member| member.running().is_some()) {
        return None;
    }
    let revision = service.serving()?;
    let template = state.template_of(revision);
    let upload = template.fields.job.as_ref().and_then(|job| job.upload.as_ref());
    if upload.is_some_and(|upload| upload.holders.is_empty()) {
        return Some("every replica of its upload is lost".to_owned());
    }
    if let Some(name) = state.missing_secret(service, revision.number) {
        return Some(format!("secret {name} is missing"));
    }
    let lost = template.fields.mounts.iter().flatten().find(|mount| {
        !state.volume(&mount.of(&template.lease.tenant)).is_ok_and(|volume| {
            let snapshot = mount.snapshot.or(volume.status.head);
            snapshot.is_none_or(|id| volume.shard(id).is_some_and(|shard| state.is_stored(shard)))
        })
    })?;
    Some(format!("the files of {} are missing", lost.name))
}

impl Routes {
    /// Returns the table for a newer state.
    pub(crate) fn follow(&self, state: &State, node: NodeId, connect: &Connect) -> Self {
        let mut next = Self {
            index: state.applied.index,
            ..Self::default()
        };
        for (name, service) in state.services.iter() {
            let path = name.to_string();
            let known = self
                .endpoints
                .get(&path)
                .filter(|known| known.created == service.created)
                .cloned();
            let endpoint = known.unwrap_or_else(|| Arc::new(Endpoint::new(name.clone(), service.clone())));
            let mut targets = Vec::new();
            for member in state.instances(service) {
                let Some((host, fence)) = member.running() else {
                    continue;
                };
                let local = (host == node).then(|| {
                    let known = self
                        .locals
                        .get(&member.id)
                        .filter(|local| local.fence == fence)
                        .cloned();
                    let (connect, lease, port) = (connect.clone(), member.id, member.instance.port);
                    let dial: Dial = Arc::new(move || connect(lease, fence, port));
                    known.unwrap_or_else(|| Arc::new(Local::new(name.clone(), lease, fence, dial)))
                });
                if let Some(local) = &local {
                    local.set_limit(service.settings.concurrency_max);
                    next.locals.insert(member.id, local.clone());
                }
                // A node that has lost the leader still reaches its own instances.
                let is_cut_off = member.phase() == Phase::Unreachable
                    && member.health().is_some_and(|health| health.problem.is_none());
                if member.phase() == Phase::Ready || (is_cut_off && local.is_some()) {
                    targets.push(Target {
                        lease: member.id,
                        node: host,
                        local,
                    });
                }
            }
            next.first_targets
                .extend(targets.first().map(|target| (name.clone(), target.clone())));
            crate::lock(&endpoint.live).obstacle = obstacle(state, service).filter(|_| targets.is_empty());
            endpoint.update(service.clone(), targets);
            let suspended = suspended_keys(state, name);
            let keys = service.keys.iter().filter(|(id, _)| !suspended.contains(id));
            let limits = key_limits(state, name);
            let expiry = |id: &TokenId| limits.iter().find(|(key, _)| key == id)?.1.expires;
            next.keys
                .extend(keys.map(|(id, key)| (*id, (key.secret, name.clone(), expiry(id)))));
            endpoint.limit_keys(limits, node);
            next.hosts.insert(endpoint.label.clone(), endpoint.clone());
            next.endpoints.insert(path, endpoint);
        }
        for (path, endpoint) in &self.endpoints {
            if next
                .endpoints
                .get(path)
                .is_none_or(|current| !Arc::ptr_eq(current, endpoint))
            {
                let mut gone = Service::clone(&endpoint.service());
                gone.status.deleting = true;
                endpoint.update(Arc::new(gone), Vec::new());
            }
        }
        next
    }

    /// Returns the digest and the service of an API key that has not expired.
    pub(crate) fn key(&self, id: TokenId) -> Option<(&Digest, &ServiceName)> {
        let (secret, service, expires) = self.keys.get(&id)?;
        expires
            .is_none_or(|at| at.0 > OsClock.wall_ms())
            .then_some((secret, service))
    }

    /// Returns a tenant's services.
    pub(crate) fn of_tenant(&self, tenant: &str) -> impl Iterator<Item = &Arc<Endpoint>> {
        // `0` follows `/` in ASCII, so this is a prefix scan.
        self.endpoints
            .range(format!("{tenant}/")..format!("{tenant}0"))
            .map(|(_, endpoint)| endpoint)
    }

    /// Returns the service that a request's `model` selects. A name takes precedence over an alias.
    pub(crate) fn by_model(
        &self,
        tenant: &str,
        model: &str,
        may_call: impl Fn(&ServiceName) -> bool,
    ) -> Option<&Arc<Endpoint>> {
        let has_alias = |endpoint: &&Arc<Endpoint>| endpoint.service().settings.model.as_deref() == Some(model);
        let is_allowed = |endpoint: &&Arc<Endpoint>| may_call(&endpoint.name);
        let named = self.endpoints.get(&format!("{tenant}/{model}")).filter(is_allowed);
        named.or_else(|| self.of_tenant(tenant).filter(has_alias).find(is_allowed))
    }
}
