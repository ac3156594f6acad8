//! `/v1/images`: the image catalog, and the choice of a lease's image.

mod catalog;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::job::{ImageList, ImageOrder, ImageView};
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_proto::command::Command;
use holdfast_proto::id::TenantId;
use holdfast_proto::image::Image;
use holdfast_proto::job::Job;
use holdfast_proto::setting::Setting;

use self::catalog::Request;
use crate::Api;
use crate::admission::require_active;
use crate::auth::Caller;
use crate::backend::JobError;
use crate::body::{Named, Posted};
use crate::command::issue;
use crate::order::{conditions, resources};
use crate::problem::Failure;
use crate::read::{Reading, fresh};

/// Lists the image catalog.
#[utoipa::path(get, path = "/v1/images", tag = "cluster", operation_id = "list_images",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Catalog images", body = ImageList)))]
pub(crate) async fn list(reading: Reading) -> Response {
    let images = catalog::of(&reading.state)
        .into_iter()
        .map(|(name, variants)| ImageView { name, variants });
    reading.answer(&ImageList {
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
    Named(request): Named,
    Path(name): Path<String>,
    Posted(ImageOrder { variants }): Posted<ImageOrder>,
) -> Result<Response, Failure> {
    let setting = Box::new(Setting::Image {
        name: name.parse()?,
        variants,
    });
    Ok(issue(&api, &caller, request, Command::Set { setting }).await?.applied())
}

/// Chooses and pins an order's image, and rejects an image or a volume that no node could serve.
pub(crate) async fn admit(api: &Api, tenant: &TenantId, order: &mut LeaseOrder) -> Result<(), Failure> {
    if order.folder.is_some() && api.parts().committed.state().sandbox_uid(tenant).is_some() {
        let detail =
            "a sandboxed tenant cannot use --folder; upload the directory with `holdfast run`, or `cd` in the command";
        return Err(Failure::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "folder-in-sandbox",
            detail.to_owned(),
        ));
    }
    if order.job.image.is_none() && order.job.volumes.is_empty() {
        return Ok(());
    }
    require_active(api, tenant).await?;
    let state = fresh(api).await?.state;
    let request = Request {
        state: &state,
        tenant,
        resources: &resources(order.clone()),
        conditions: &conditions(order),
    };
    let mismatch = |code, detail: String| Failure::new(StatusCode::UNPROCESSABLE_ENTITY, code, detail);
    let volumes = Job {
        volumes: order.job.volumes.clone(),
        ..Job::default()
    };
    request
        .check(&volumes)
        .map_err(|detail| mismatch("volume-not-shared", detail))?;
    let Some(Image { name, archive, .. }) = order.job.image.take() else {
        return Ok(());
    };
    let mut image = Image {
        name,
        archive,
        ..Image::default()
    };
    if image.archive.is_none() {
        image.variant = request
            .variant(&image.name, &volumes)
            .map_err(|detail| mismatch("image-mismatch", detail))?;
        let reference = image
            .variant
            .as_ref()
            .map_or(&image.name, |variant| &variant.reference)
            .clone();
        let resolved = api
            .jobs()?
            .clone()
            .resolve(tenant.clone(), reference, image.variant.is_some())
            .await;
        let (pinned, architectures) = resolved.map_err(|error| match error {
            JobError::Busy(_) => error.into(),
            _ => mismatch("image-unavailable", error.to_string()),
        })?;
        (image.pinned, image.architectures) = (Some(pinned), architectures);
    }
    let built_for = format!("image {} is built for {}", image.name, image.architectures.join(", "));
    order.job.image = Some(image);
    request
        .check(&order.job)
        .map_err(|detail| mismatch("image-mismatch", format!("{built_for}, but {detail}")))
}
