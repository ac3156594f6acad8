//! `/v1/images`: the image catalog, and the choice of a lease's image.

mod catalog;
mod cuda;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::job::{ImageList, ImageOrder, ImageView};
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_proto::command::Command;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{Name, TenantId};
use holdfast_proto::image::Image;
use holdfast_proto::job::Job;
use holdfast_proto::setting::Setting;
use holdfast_proto::version;
use holdfast_proto::volume::Mount;
use holdfast_storage::machine::State as Machine;

use self::catalog::Request;
use crate::Api;
use crate::admission::require_active;
use crate::auth::Caller;
use crate::backend::{JobError, PinnedImage};
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::issue;
use crate::order::{conditions, resources};
use crate::problem::Failure;
use crate::read::{Reading, fresh};
use crate::volume::{self, Defaults};

/// Lists the image catalog.
#[utoipa::path(get, path = "/v1/images", tag = "cluster", operation_id = "list_images",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Catalog images", body = ImageList)))]
pub(crate) async fn list(reading: Reading) -> Response {
    let images = catalog::of(&reading.state)
        .into_iter()
        .map(|(name, variants)| ImageView { name, variants });
    reading.respond(&ImageList {
        images: images.collect(),
    })
}

/// Replaces the variants of a catalog image. An empty list removes the image.
#[utoipa::path(put, path = "/v1/images/{name}", tag = "cluster", operation_id = "set_image", request_body = ImageOrder,
    params(("name" = String, Path, description = "Catalog name")),
    responses((status = 200, description = "Catalog changed", body = Applied)))]
pub(crate) async fn set(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Path(name): Path<String>,
    JsonBody(ImageOrder { variants }): JsonBody<ImageOrder>,
) -> Result<Response, Failure> {
    let setting = Box::new(Setting::Image {
        name: name.parse()?,
        variants,
    });
    Ok(issue(&api, &caller, request, Command::Set { setting }).await?.applied())
}

fn mismatch(code: &str, detail: String) -> Failure {
    Failure::new(StatusCode::UNPROCESSABLE_ENTITY, code, detail)
}

/// Chooses and pins a request's image, and rejects an image or volume that no node could serve. Returns the image's
/// placement constraints and the lease's mounts. Uses the registry credentials of `user`.
pub(crate) async fn admit(
    api: &Api,
    tenant: &TenantId,
    user: Option<String>,
    order: &mut LeaseOrder,
    root: Option<Mount>,
) -> Result<Fields, Failure> {
    if order.job.image.is_none() && order.job.volumes.is_empty() && root.is_none() {
        return check_working_dir(api, tenant, order).map(|()| Fields::default());
    }
    require_active(api, tenant).await?;
    let state = fresh(api).await?.state;
    Ok(admit_in(api, &state, tenant, user, order, root).await?.0)
}

pub(crate) fn is_listed(state: &Machine, name: &Name) -> bool {
    catalog::of(state)
        .keys()
        .any(|known| known.as_str().eq_ignore_ascii_case(name.as_str()))
}

fn check_working_dir(api: &Api, tenant: &TenantId, order: &LeaseOrder) -> Result<(), Failure> {
    if order.folder.is_some() && api.parts().committed.state().sandbox_uid(tenant).is_some() {
        let detail =
            "a sandboxed tenant cannot use --folder; upload the directory with `holdfast run`, or `cd` in the command";
        return Err(mismatch("folder-in-sandbox", detail.to_owned()));
    }
    Ok(())
}

/// Like [`admit`], in a given state. Also returns the image's `NVIDIA_REQUIRE_CUDA`.
pub(crate) async fn admit_in(
    api: &Api,
    state: &Machine,
    tenant: &TenantId,
    user: Option<String>,
    order: &mut LeaseOrder,
    root: Option<Mount>,
) -> Result<(Fields, Option<String>), Failure> {
    check_working_dir(api, tenant, order)?;
    let mut fields = volume::take_mounts(state, tenant, user.as_deref(), order, root)?;
    let request = Request {
        state,
        tenant,
        resources: &resources(order.clone()),
        conditions: &conditions(order),
        fields: Fields::NONE,
    };
    let volumes = Job {
        volumes: order.job.volumes.clone(),
        ..Job::default()
    };
    request
        .check(&volumes)
        .map_err(|detail| mismatch("volume-not-shared", detail))?;
    let Some(mut image) = order.job.image.take() else {
        return Ok((fields, None));
    };
    let mut pinned = PinnedImage::default();
    if let Some(root) = fields.mounts.iter().flatten().find(|mount| mount.is_root()) {
        pinned.require_cuda = Defaults::of(volume::find(state, &root.of(tenant))?.record).require_cuda_of(&image);
    } else if image.archive.is_some() {
        (image.pinned, image.architectures, image.variant) = (None, Vec::new(), None);
    } else {
        image.variant = request
            .variant(&image.name, &volumes, order.rdma)
            .map_err(|detail| mismatch("image-mismatch", detail))?;
        pinned = resolve(api, tenant, user, &image).await?;
        (image.pinned, image.architectures) = (Some(pinned.reference.clone()), pinned.architectures.clone());
    }
    let mut built_for = format!("image {} is built for {}", image.name, image.architectures.join(", "));
    if let Some(variant) = image.variant.as_ref().filter(|_| pinned.reference.is_empty()) {
        built_for += &format!(" and stays pinned to a variant for {}", variant.requirements());
    }
    order.job.image = Some(image);
    request
        .check(&order.job)
        .map_err(|detail| mismatch("image-mismatch", format!("{built_for}, but {detail}")))?;
    let require_cuda = pinned.require_cuda.clone();
    // Placement constraints depend on the cluster version (`level`).
    if state.cluster.level >= version::TENANCY {
        fields.merge(&constrain_placement(api, tenant, request, order, pinned).await?);
    }
    Ok((fields, require_cuda))
}

/// Checks that a tenant may use the image named in a volume's mirror. For an uploaded archive, only the name is kept.
pub(crate) async fn readmit(
    api: &Api,
    tenant: &TenantId,
    user: Option<String>,
    image: Option<Image>,
) -> Result<Option<Image>, Failure> {
    let Some(Image {
        name,
        archive,
        pinned,
        variant,
        ..
    }) = image
    else {
        return Ok(None);
    };
    if archive.is_some() {
        return Ok(Some(Image {
            name,
            ..Image::default()
        }));
    }
    let pinned = pinned.unwrap_or_default();
    let (_, digest) = pinned
        .split_once('@')
        .ok_or_else(|| mismatch("image-unavailable", "the mirror's image has no digest".to_owned()))?;
    // A catalog image is exempt from the egress policy, so it must come from a repository of this cluster's catalog.
    let listed: Vec<_> = catalog::of(&api.parts().committed.state())
        .into_values()
        .flatten()
        .collect();
    let variant = variant.filter(|variant| {
        listed
            .iter()
            .any(|own| repository(&own.reference) == repository(&variant.reference))
    });
    let reference = format!(
        "{}@{digest}",
        repository(variant.as_ref().map_or(&pinned, |variant| &variant.reference))
    );
    let found = api
        .jobs()?
        .clone()
        .resolve(tenant.clone(), user, reference.clone(), variant.is_some())
        .await;
    let found =
        found.map_err(|error| mismatch("image-unavailable", format!("cannot use the mirror's image: {error}")))?;
    let variant = variant.map(|variant| holdfast_proto::image::Variant { reference, ..variant });
    Ok(Some(Image {
        name,
        archive: None,
        pinned: Some(found.reference),
        architectures: found.architectures,
        variant,
    }))
}

/// A reference without its tag and digest.
fn repository(reference: &str) -> &str {
    let named = reference.split_once('@').map_or(reference, |(named, _)| named);
    named
        .rsplit_once(':')
        .filter(|(_, tag)| !tag.contains('/'))
        .map_or(named, |(repository, _)| repository)
}

async fn resolve(api: &Api, tenant: &TenantId, user: Option<String>, image: &Image) -> Result<PinnedImage, Failure> {
    let reference = image.variant.as_ref().map_or(&image.name, |variant| &variant.reference);
    let resolved = api
        .jobs()?
        .clone()
        .resolve(tenant.clone(), user, reference.clone(), image.variant.is_some());
    resolved.await.map_err(|error| match error {
        JobError::Busy(_) => error.into(),
        _ => mismatch("image-unavailable", error.to_string()),
    })
}

/// Restricts a lease to nodes whose driver supports its image and, during a registry outage, to nodes that have the
/// image cached.
async fn constrain_placement(
    api: &Api,
    tenant: &TenantId,
    request: Request<'_>,
    order: &LeaseOrder,
    pinned: PinnedImage,
) -> Result<Fields, Failure> {
    let (state, mut fields) = (request.state, Fields::default());
    let check = |fields: &Fields| Request { fields, ..request }.check(&order.job);
    let is_disabled = order.environment.get(cuda::DISABLE_VARIABLE);
    let is_disabled = is_disabled.is_some_and(|value| ["1", "t", "true"].contains(&&*value.to_lowercase()));
    // The catalog states the requirements of its own images.
    let is_listed = order.job.image.as_ref().is_some_and(|image| image.variant.is_some());
    let requirement = pinned.require_cuda.filter(|_| !is_disabled && !is_listed);
    let hosts = request
        .candidates(&order.job)
        .into_iter()
        .filter_map(|(node, _)| state.host_of(node));
    let mut fits = Ok(());
    for version in cuda::versions(&requirement.unwrap_or_default(), hosts) {
        fields.cuda_min = Some(version);
        fits = check(&fields);
        if fits.is_ok() {
            break;
        }
    }
    let advice = |detail| format!("{detail}; set {}=1 to run it anyway", cuda::DISABLE_VARIABLE);
    fits.map_err(|detail| mismatch("image-mismatch", advice(detail)))?;
    if pinned.is_stale {
        let responses = api
            .jobs()?
            .clone()
            .has_image(tenant.clone(), pinned.reference.clone())
            .await;
        let cached_on = responses.into_iter().filter(|(_, has)| *has == Some(true));
        let cached_on: Vec<_> = cached_on.map(|(node, _)| node).collect();
        let has_enough_nodes = cached_on.len() >= order.nodes.unwrap_or(1).max(1) as usize;
        fields.image_nodes = Some(cached_on);
        if !has_enough_nodes || check(&fields).is_err() {
            let detail = format!(
                "the registry of {} is unreachable, and too few nodes have the image",
                pinned.reference
            );
            return Err(mismatch("image-unavailable", detail));
        }
    }
    Ok(fields)
}
