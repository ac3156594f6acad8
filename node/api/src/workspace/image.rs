//! Builds the change of a workspace's image that precedes a start.

use axum::http::StatusCode;
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_proto::image::Image;
use holdfast_proto::volume::{Mount, VolumeAction};
use holdfast_storage::machine::State;
use holdfast_storage::machine::volume::VolumeRef;

use crate::admission::require_active;
use crate::auth::Caller;
use crate::problem::Failure;
use crate::volume::Defaults;
use crate::{Api, image, secret, upload};

/// Pins the image of `order`, and returns the action that gives it to the workspace, unless the workspace has it.
pub(super) async fn change(
    api: &Api,
    caller: &Caller,
    state: &State,
    workspace: VolumeRef<'_>,
    mut order: LeaseOrder,
) -> Result<Option<VolumeAction>, Failure> {
    let (tenant, record) = (&workspace.name.tenant, workspace.record);
    require_active(api, tenant).await?;
    let user = secret::user_for(api, caller, None);
    let (fields, require_cuda) = image::admit_in(api, state, tenant, user, &mut order, None).await?;
    if let Some(Mount { name, .. }) = fields.mounts.iter().flatten().find(|mount| mount.is_root()) {
        let detail = format!(
            "saved image {name} has a /workspace of its own; create a workspace from it, and copy your files with `holdfast cp`"
        );
        return Err(Failure::new(StatusCode::UNPROCESSABLE_ENTITY, "image-mismatch", detail));
    }
    upload::measure(api, tenant, &mut order.job).await?;
    let is_new = |image: &Image| record.image.as_ref().is_none_or(|own| own.digest() != image.digest());
    let Some(image) = order.job.image.filter(is_new) else {
        return Ok(None);
    };
    let before = Defaults::of(record);
    let earlier = record
        .other_images
        .iter()
        .flat_map(|other| &other.image)
        .chain(&record.image);
    let known = earlier.map(|image| (image.pinned.clone(), before.require_cuda_of(image)));
    let known = known.chain([(image.pinned.clone(), require_cuda)]);
    let defaults = Defaults {
        require_cuda_by_image: known.filter_map(|(pinned, cuda)| pinned.zip(cuda)).collect(),
        require_cuda: None,
        start: before.start,
    };
    let request = defaults.encode();
    Ok(Some(VolumeAction::SetImage { image, request }))
}
