//! Prefetches what a start on this node would wait for: the image of a lease that may fail over to it, and the image and
//! models of a [`Target`]. What is not needed after all stays in the cache.
//!
//! Each is tried once for as long as it is wanted, so a prefetch never competes with eviction. After a failure, the
//! run's own preparation tries again.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use holdfast_consensus::poll::aligned;
use holdfast_executor::assignment::RunKey;
use holdfast_proto::download::models;
use holdfast_proto::id::{Attempt, Epoch, LeaseId, NodeId};
use holdfast_proto::service::InstanceTemplate;
use holdfast_storage::machine::HostNeeds;
use holdfast_storage::machine::State;

use crate::admission::Work;
use crate::context::JobContext;
use crate::image::UnpackedImage;
use crate::next_start::Target;
use crate::preparation::{Prefetch, Preparation};
use crate::scratch::storage;
use crate::voter::{self, Request};
use crate::{cache_scope, image, lock, model, oci, prepare};

/// A target must choose this node in two rounds in a row, which a scale-up in progress does not.
const ROUND: Duration = Duration::from_secs(2);

/// The leases for which this node was a standby at the last check.
#[derive(Default)]
pub(crate) struct Standby(Mutex<Vec<LeaseId>>);

impl Standby {
    /// Starts one pull for each new lease.
    pub(crate) fn follow(&self, context: &Arc<JobContext>, state: &State) {
        let leases = Vec::from_iter(state.standby_on(context.node).into_iter().map(|(lease, _)| lease));
        let known = std::mem::replace(&mut *lock(&self.0), leases.clone());
        for lease in leases.into_iter().filter(|lease| !known.contains(lease)) {
            context.spawn(Work::Preparation(lease), move |context| {
                if let Err(error) = pull_for_failover(context, lease) {
                    tracing::info!(%lease, %error, "image not prefetched for a failover");
                }
            });
        }
    }
}

fn first_run(lease: LeaseId, epoch: Epoch) -> RunKey {
    let attempt = Attempt(1);
    RunKey { lease, epoch, attempt }
}

fn pull_for_failover(context: &JobContext, id: LeaseId) -> io::Result<()> {
    let state = (context.state)();
    let image = state.job_of(id).and_then(|job| job.image.clone());
    let Some((lease, image)) = state.leases.get(&id).cloned().zip(image) else {
        return Ok(());
    };
    drop(state);
    let (node, epoch) = (context.node, lease.epoch.next());
    let is_wanted = move |state: &State| {
        let lease = state.leases.get(&id).filter(|lease| lease.end_reason().is_none());
        lease.is_some_and(|lease| {
            match lease
                .placement
                .as_ref()
                .filter(|one| one.epoch == epoch && !one.given_up)
            {
                Some(placement) => placement.member(node).is_some(),
                None => state.standby_of(lease).contains(&node),
            }
        })
    };
    let mut preparation = Preparation::new(context, &lease.requested.tenant, first_run(id, epoch), 0);
    preparation.prefetch = Some(Prefetch {
        is_wanted: Box::new(is_wanted),
        is_speculative: false,
    });
    let login = || voter::fetch_secrets(context, id).map_err(io::Error::other);
    image::prefetch(&preparation, &image, login).map(drop)
}

/// The image of a target, and then perhaps one of its models.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Item {
    target: Target,
    version: u64,
    model: Option<String>,
}

fn wanted_on(state: &State, node: NodeId) -> BTreeSet<Item> {
    let mut items = BTreeSet::new();
    for target in Target::all(state).filter(|target| target.nodes(state).contains(&node)) {
        let Some(version) = target.version(state) else { continue };
        let template = template_of(state, &target);
        let models = template.iter().flat_map(|template| models(&template.lease.workload));
        let cached = models.filter(|model| !target.holders_of(state, model).is_empty());
        items.extend(
            cached
                .map(|model| Some(model.to_owned()))
                .chain([None])
                .map(|model| Item {
                    target: target.clone(),
                    version,
                    model,
                }),
        );
    }
    items
}

fn template_of(state: &State, target: &Target) -> Option<InstanceTemplate> {
    let Target::Service(name) = target else { return None };
    Some(state.template_of(state.services.get(name)?.serving()?))
}

/// Prefetches for services and workspaces, one item at a time, until the node ends.
pub(crate) async fn run(context: Weak<JobContext>) {
    let (mut wanted, mut tried, mut index, mut last_tenant) = (BTreeSet::new(), BTreeSet::new(), 0, None);
    loop {
        tokio::time::sleep(aligned(ROUND)).await;
        let Some(context) = context.upgrade() else { return };
        let (state, node, before) = ((context.state)(), context.node, wanted.clone());
        if std::mem::replace(&mut index, state.applied.index) != state.applied.index {
            wanted = context.blocking(Work::Own, move |_| wanted_on(&state, node)).await;
        } else {
            drop(state);
        }
        tried.retain(|item| wanted.contains(item));
        // Tenants take turns.
        let turn = |item: &&Item| {
            (
                Some(item.target.tenant()) <= last_tenant.as_ref(),
                item.target.tenant().clone(),
            )
        };
        let next = wanted
            .intersection(&before)
            .filter(|item| !tried.contains(*item))
            .min_by_key(turn);
        let Some(item) = next.filter(|_| (context.permitted)()).cloned() else {
            continue;
        };
        tried.insert(item.clone());
        last_tenant = Some(item.target.tenant().clone());
        let task = move |context: &JobContext| {
            if let Err(error) = fetch(context, &item) {
                tracing::info!(target = ?item.target, model = item.model, %error, "not prefetched");
            }
        };
        context.blocking(Work::Own, task).await;
    }
}

fn fetch(context: &JobContext, item: &Item) -> io::Result<()> {
    let (state, target, tenant) = ((context.state)(), &item.target, item.target.tenant());
    let template = template_of(&state, target);
    // An uploaded image is stored under this ID.
    let (id, image) = match target {
        Target::Service(_) => {
            let job = template.as_ref().and_then(|template| template.fields.job.as_ref());
            (LeaseId::from_index(item.version), job.and_then(|job| job.image.clone()))
        }
        Target::Workspace(name) => {
            let volume = state.volume(name).map_err(io::Error::other)?;
            (volume.id(), volume.image())
        }
    };
    let mut preparation = Preparation::new(context, tenant, first_run(id, Epoch(0)), 0);
    let wanted = item.clone();
    preparation.scope = cache_scope::of(&state, tenant, &target.entity());
    preparation.prefetch = Some(Prefetch {
        // It goes on if the choice of nodes changes, as it does when an instance is placed here.
        is_wanted: Box::new(move |state| wanted.target.version(state) == Some(wanted.version)),
        is_speculative: true,
    });
    drop(state);
    preparation.check(0)?;
    let login = || voter::call_any(context, &Request::RevealLogin(target.clone())).map_err(io::Error::other);
    let image = image.map(|image| match item.model {
        None => image::prefetch(&preparation, &image, login),
        // The image has had its try.
        Some(_) => image::prefetch(&preparation, &image, || {
            Err(io::Error::other("the node lacks the image"))
        }),
    });
    let (image, Some((model, template))) = (image.transpose()?, item.model.as_ref().zip(template)) else {
        return Ok(());
    };
    let owner = owner_of(&(context.state)(), &template, image)?;
    let (path, cache) = storage::create_cache(context, tenant, &preparation.scope, owner)?;
    let copied = model::copy_cached(&preparation, model, &cache);
    storage::invalidate_size(&path);
    copied
}

/// The user whose cache an instance will get.
fn owner_of(state: &State, template: &InstanceTemplate, image: Option<UnpackedImage>) -> io::Result<Option<u32>> {
    let (lease, fields) = (&template.lease, &template.fields);
    let needs = HostNeeds {
        tenant: &lease.tenant,
        request: &lease.request,
        job: fields.job.as_deref(),
        fields,
    };
    let docker = image.filter(|_| prepare::runs_as_docker(&lease.workload, fields));
    let user = docker.map(|image| image.config.user(&image.root)).transpose()?;
    let ids = state.sandbox_uid(&lease.tenant).map(oci::user::ids_of);
    Ok(oci::user::owner(ids, user.unwrap_or_default().uid).filter(|_| state.is_contained(needs)))
}
