//! Builds the next revision of a service. Its image and its snapshots stay pinned unless the update names them.

use std::path::Path;

use futures_util::future::try_join_all;
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_client::wire::options::ServiceRequestOptions;
use holdfast_client::wire::service::ServiceUpdate;
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{RequestId, TenantId};
use holdfast_proto::lease::LeaseKind;
use holdfast_proto::service::{InstanceTemplate, ServiceName};
use holdfast_proto::volume::Mount;

use super::{template, unknown};
use crate::Api;
use crate::auth::Caller;
use crate::image::admit;
use crate::problem::Failure;
use crate::read::fresh;
use crate::volume::{find, sync};

/// Returns the next revision's template, or `None` if the update does not change the instances.
pub(super) async fn next(
    api: &Api,
    (caller, request): (&Caller, RequestId),
    name: &ServiceName,
    (ServiceUpdate { instance, health, .. }, names_plan): (ServiceUpdate, bool),
    options: &ServiceRequestOptions,
) -> Result<Option<Box<InstanceTemplate>>, Failure> {
    let (forces_rollout, refresh) = (
        instance.is_some() || health.is_some(),
        options.refresh.as_deref().unwrap_or_default(),
    );
    if !forces_rollout && refresh.is_empty() && options.own_network.is_none() && options.use_commitments.is_none() {
        return Ok(None);
    }
    let state = fresh(api).await?.state;
    let current = state
        .services
        .get(name)
        .filter(|_| caller.sees_service(&state, name))
        .and_then(|service| service.current());
    let before = state.template_of(current.ok_or_else(|| unknown(name))?);
    let declines = match (options.use_commitments, &instance) {
        (Some(uses), _) => !uses,
        (None, Some(order)) if !names_plan || order.plan != before.lease.terms.plan => names_plan,
        // Clients send back the request that they read, and that always has a plan.
        (None, _) => before.fields.on_demand == Some(true),
    };
    let mut order = instance.unwrap_or_else(|| template::to_order(&before));
    let on_demand = crate::order::plan::fields(&state, &order, declines).on_demand;
    order.kind = LeaseKind::Service;
    let service = Entity::Service(name.tenant.clone(), name.name.clone());
    let user = crate::secret::user_for(api, caller, Some(service));
    let mut admitted = readmit(api, user, &before, &mut order).await?;
    let mounts = admitted.mounts.as_deref_mut().unwrap_or_default();
    let is_at = |mount: &Mount, path: &String| Path::new(template::path_of(mount)) == Path::new(path);
    if let Some(path) = refresh
        .iter()
        .find(|path| !mounts.iter().any(|mount| is_at(mount, path)))
    {
        return Err(Failure::bad_request(format!(
            "invalid field `refresh`: no volume is mounted at {path:?}"
        )));
    }
    for mount in mounts.iter_mut() {
        let mut earlier = before.fields.mounts.iter().flatten();
        let same = earlier.find(|old| (old.kind, &old.name, &old.target) == (mount.kind, &mount.name, &mount.target));
        mount.snapshot = same
            .and_then(|old| old.snapshot)
            .filter(|_| !refresh.iter().any(|path| is_at(mount, path)));
    }
    pin(api, (caller, request), &name.tenant, mounts).await?;
    let own_network = options.own_network.or(before.fields.own_network).filter(|own| *own);
    let earlier = (
        &before.fields.mounts,
        before.fields.own_network,
        before.fields.on_demand,
    );
    if !forces_rollout && (&admitted.mounts, own_network, on_demand) == earlier {
        return Ok(None);
    }
    if order
        .job
        .uploads()
        .ne(before.fields.job.iter().flat_map(|job| job.uploads()))
    {
        crate::upload::measure(api, &name.tenant, &mut order.job).await?;
    }
    let mut revised = template::of_order(name, order, health.unwrap_or(before.health))?;
    (revised.fields.cuda_min, revised.fields.mounts) = (admitted.cuda_min, admitted.mounts);
    (revised.fields.own_network, revised.fields.on_demand) = (own_network, on_demand);
    Ok(Some(revised))
}

/// Pins each unpinned read-only mount to the newest snapshot, so that all instances of a revision read the same files.
pub(super) async fn pin(
    api: &Api,
    (caller, request): (&Caller, RequestId),
    tenant: &TenantId,
    mounts: &mut [Mount],
) -> Result<(), Failure> {
    let unpinned = mounts
        .iter_mut()
        .filter(|mount| mount.snapshot.is_none() && !mount.writable && mount.access.is_none());
    let pinning = unpinned.map(|mount| async move {
        let name = mount.of(tenant);
        let head = find(&*sync(api, caller, request, &name).await?, &name)?.status.head;
        let detail = format!("{name} has no files yet, and a service cannot write any; copy them with `holdfast cp`");
        mount.snapshot = Some(head.ok_or_else(|| Failure::bad_request(detail))?);
        Ok(())
    });
    try_join_all(pinning).await.map(drop)
}

/// Like [`admit`], but an unchanged image keeps its digest even if its tag has moved.
async fn readmit(
    api: &Api,
    user: Option<String>,
    before: &InstanceTemplate,
    order: &mut LeaseOrder,
) -> Result<Fields, Failure> {
    let (earlier, tenant) = (template::to_order(before), &before.lease.tenant);
    let host_paths = |order: &LeaseOrder| {
        Vec::from_iter(
            order
                .job
                .volumes
                .iter()
                .map(|volume| volume.source.clone())
                .filter(|source| source.starts_with('/')),
        )
    };
    // On other nodes, an image may need another variant or driver.
    let has_variant = earlier.job.image.as_ref().is_some_and(|image| image.variant.is_some());
    let placement_changed = order.models != earlier.models
        || (order.rdma && !earlier.rdma)
        || (has_variant && host_paths(order) != host_paths(&earlier));
    if order.job.image != earlier.job.image || placement_changed {
        return admit(api, tenant, user, order, None).await;
    }
    let mut fields = before.fields.clone();
    let job = fields.job.take().unwrap_or_default();
    // Keep the pinned volumes if the request (`order`) names the same ones and no working directory (`folder`).
    if (&order.job.volumes, &order.folder) == (&earlier.job.volumes, &None) {
        order.job.volumes = job.volumes;
    } else {
        order.job.image = None;
        let named = admit(api, tenant, user, order, None).await?.mounts.unwrap_or_default();
        let mounts = Vec::from_iter(
            fields
                .mounts
                .take()
                .into_iter()
                .flatten()
                .filter(Mount::is_root)
                .chain(named),
        );
        fields.mounts = (!mounts.is_empty()).then_some(mounts);
    }
    order.job.image = job.image;
    Ok(fields)
}
