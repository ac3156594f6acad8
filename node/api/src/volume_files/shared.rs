//! Copies to and from a shared volume, on a node that offers its root.

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use holdfast_proto::volume::VolumeProblem;
use holdfast_storage::machine::State;
use holdfast_storage::machine::volume::VolumeRef;

use crate::admission::Permit;
use crate::auth::Caller;
use crate::backend::JobError;
use crate::connect::{accept, splice};
use crate::problem::Failure;
use crate::{Api, forward, shared_root};

/// Forwards a request, unless this node can serve it. The other node gets the volume by its ID.
async fn relay(
    api: &Api,
    (state, volume): (&State, VolumeRef<'_>),
    route: &str,
    (uri, headers): (&Uri, &HeaderMap),
) -> Result<Option<reqwest::Response>, Failure> {
    let Some((root, _)) = state.root_of(volume) else {
        return Ok(None);
    };
    let path = format!(
        "/v1/volumes/{}/{route}?{}",
        volume.id(),
        uri.query().unwrap_or_default()
    );
    match state.nodes_offering(root).min_by_key(|node| *node != api.parts().node) {
        Some(node) if node == api.parts().node => Ok(None),
        Some(node) => forward::get(api, node, volume.id(), &path, headers, None)
            .await
            .map(Some),
        // Another node would fail too, so this is no error that clients retry.
        None => Err(JobError::Invalid(shared_root::unavailable(state, root).unwrap_or_default()).into()),
    }
}

/// Returns the archive, if another node has to serve it.
pub(super) async fn download(
    api: &Api,
    found: (&State, VolumeRef<'_>),
    request: (&Uri, &HeaderMap),
) -> Result<Option<Body>, Failure> {
    let peer = relay(api, found, "files", request).await?;
    Ok(peer.map(|peer| Body::from_stream(peer.bytes_stream())))
}

/// Serves an upload of about `bytes`. It needs no commit, so each node that it passes checks it.
pub(super) async fn upload(
    (api, caller, slot): (Api, Caller, Permit),
    (state, volume): (&State, VolumeRef<'_>),
    query: &super::ImportQuery,
    request: Request,
) -> Result<Response, Failure> {
    let checked = match query.mirror {
        Some(_) => Err(volume.conflict(VolumeProblem::Shared)),
        None => state.check_upload(volume, query.bytes),
    };
    checked.map_err(|rejection| Failure::rejected(rejection, None))?;
    if let Some(peer) = relay(&api, (state, volume), "import", (request.uri(), request.headers())).await? {
        return Ok(splice(api, caller, request, peer, slot));
    }
    let (id, bytes, jobs) = (volume.id(), query.bytes, api.jobs()?.clone());
    let write = move |input, output| async move { Ok(jobs.write_volume(id, bytes, input, output).await.map(|()| 0)?) };
    accept(api, caller, request, slot, write).await
}
