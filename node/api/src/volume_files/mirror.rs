//! Sets a volume's mirror, and restores a volume from one. Bucket contents are untrusted.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::job::Frame;
use holdfast_client::wire::workspace::{MirrorOrder, WorkspaceStart};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::LeaseId;
use holdfast_proto::image::Image;
use holdfast_proto::job::split_url;
use holdfast_proto::limits::TEXT_BYTES_MAX;
use holdfast_proto::volume::{NewSnapshot, VolumeAction, VolumeName};
use tokio::sync::mpsc::Sender;

use super::Import;
use crate::admission::require_active;
use crate::auth::Caller;
use crate::backend::JobError;
use crate::body::{IdempotencyKey, JsonBody};
use crate::command::dry_run;
use crate::problem::Failure;
use crate::read::fresh;
use crate::volume::{Defaults, find, propose_action};
use crate::workspace::Target;
use crate::workspace::lifecycle::FIXED;
use crate::{Api, image, secret};

fn check_url(url: &str) -> Result<(), Failure> {
    let is_valid = split_url(url).is_some() && url.len() <= TEXT_BYTES_MAX;
    let invalid = || {
        Failure::bad_request(format!(
            "a mirror's `url` must be s3://BUCKET/PREFIX, without `..`, in at most {TEXT_BYTES_MAX} bytes"
        ))
    };
    is_valid.then_some(()).ok_or_else(invalid)
}

/// Fails if another volume of the tenant has this mirror.
async fn check_unused(api: &Api, caller: &Caller, name: &VolumeName, url: &str) -> Result<(), Failure> {
    check_url(url)?;
    let state = fresh(api).await?.state;
    let is_same = |other: &String| other.trim_end_matches('/') == url.trim_end_matches('/');
    let mut others = state
        .volumes()
        .filter(|other| other.name.tenant == name.tenant && other.name != name);
    others
        .find(|other| other.record.mirror.iter().any(is_same))
        .map_or(Ok(()), |other| {
            let other = match caller.sees_volume(&state, other.name) {
                true => other.name.to_string(),
                false => "a colleague's volume or workspace".to_owned(),
            };
            Err(Failure::new(
                StatusCode::CONFLICT,
                "mirror-in-use",
                format!("{url} is the mirror of {other}; choose another prefix"),
            ))
        })
}

/// Sets or removes the mirror. What the bucket has stays there. `mirrored` reports the outcome of each copy.
#[utoipa::path(put, path = "/v1/workspaces/{name}/mirror", tag = "workspaces", request_body = MirrorOrder,
    params(("name" = String, Path, description = "Its name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Mirror changed", body = Applied)))]
pub(crate) async fn set(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    Target(name): Target,
    JsonBody(order): JsonBody<MirrorOrder>,
) -> Result<Response, Failure> {
    if let Some(url) = &order.url {
        check_unused(&api, &caller, &name, url).await?;
    }
    Ok(
        propose_action(&api, &caller, request, &name, VolumeAction::SetMirror(order.url))
            .await?
            .applied(),
    )
}

/// Checks that the owner's secrets can write to a prefix, and that it holds no other mirror. The name need not exist yet.
#[utoipa::path(post, path = "/v1/workspaces/{name}/mirror/check", tag = "workspaces", request_body = MirrorOrder,
    params(("name" = String, Path, description = "Its name"),
        ("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "The prefix can be used", body = MirrorOrder)))]
pub(crate) async fn check(
    State(api): State<Api>,
    caller: Caller,
    Target(name): Target,
    JsonBody(order): JsonBody<MirrorOrder>,
) -> Result<Json<MirrorOrder>, Failure> {
    // The check uses the owner's credentials.
    if caller.is_member()
        && let state = fresh(&api).await?.state
        && state.volume(&name).is_ok()
    {
        dry_run(&api, &caller, &state, VolumeAction::SetMirror(None).on(name.clone()))?;
    }
    if let Some(url) = &order.url {
        require_active(&api, &name.tenant).await?;
        check_unused(&api, &caller, &name, url).await?;
        let user = secret::user_for(&api, &caller, Some(Entity::Volume(name.clone())));
        api.jobs()?.clone().check_mirror(name, user, url.clone()).await?;
    }
    Ok(Json(order))
}

/// Strips secrets, volumes and public ports from a mirror's untrusted start defaults. Also returns the CLI flags that
/// would restore them.
fn sanitize_defaults(request: &str) -> (String, Vec<&'static str>) {
    let Ok(mut defaults) = serde_json::from_str::<Defaults>(request) else {
        return Default::default();
    };
    // Drop the fields that workspaces do not store or accept. The rest are validated at each start.
    defaults.start = WorkspaceStart::default().after(&defaults.start);
    defaults.start.0.retain(|name, _| !FIXED.contains(&name.as_str()));
    let [job, ports] = ["job", "public_ports"].map(|name| defaults.start.0.remove(name).unwrap_or_default());
    let flags = [
        ("--secret", &job["secrets"]),
        ("--volume", &job["volumes"]),
        ("--public-port", &ports),
    ];
    (
        defaults.encode(),
        flags
            .iter()
            .filter_map(|(flag, list)| list.get(0).map(|_| *flag))
            .collect(),
    )
}

impl Import {
    /// Restores a mirror into `volume`. If that is `None`, creates a volume once all files are stored.
    pub(super) async fn restore(
        &self,
        volume: Option<LeaseId>,
        url: String,
        output: Sender<Frame>,
    ) -> Result<(), Failure> {
        check_url(&url)?;
        let (Self { api, name, .. }, jobs) = (self, self.api.jobs()?);
        let user = secret::user_for(api, &self.caller, Some(Entity::Volume(name.clone())));
        let mut mirror = jobs
            .clone()
            .describe_mirror(name.tenant.clone(), user.clone(), url.clone())
            .await?;
        if mirror.kind != name.kind {
            return Err(JobError::Invalid(format!(
                "{url} is the mirror of a {}, not of a {}",
                mirror.kind, name.kind
            ))
            .into());
        }
        if volume.is_none() {
            mirror.image = image::readmit(api, &name.tenant, user.clone(), mirror.image).await?;
        } else if find(&api.parts().committed.state(), name)?
            .record
            .image
            .as_ref()
            .map(Image::digest)
            != mirror.image.as_ref().map(Image::digest)
        {
            return Err(JobError::Invalid(format!(
                "{url} has another image than {name}; restore it with `workspace create --from`"
            ))
            .into());
        }
        let (snapshot, archive) = jobs
            .clone()
            .fetch_mirror(name.clone(), user, mirror.url, output.clone())
            .await?;
        let mut note = None;
        if let Some(volume) = volume {
            if let Some(archive) = archive {
                self.commit(VolumeAction::RestoreArchive(archive)).await?;
            }
            self.commit(VolumeAction::Import(volume, snapshot)).await?;
        } else {
            let (request, dropped) = sanitize_defaults(&mirror.request);
            note = (!dropped.is_empty()).then(|| format!("; pass {} again at its next start", dropped.join(" and ")));
            // On a task of its own, so that a client that disconnects now leaves no empty volume.
            let creation = self
                .clone()
                .create(mirror.image.map(|image| Image { archive, ..image }), request, snapshot);
            tokio::spawn(creation)
                .await
                .map_err(|error| JobError::Unavailable(error.to_string()))??;
        }
        let _ = output
            .send(Frame::Stdout(
                format!(
                    "Restored the files of {} from {url}{}",
                    mirror.saved,
                    note.unwrap_or_default()
                )
                .into(),
            ))
            .await;
        Ok(())
    }

    async fn create(self, image: Option<Image>, request: String, snapshot: NewSnapshot) -> Result<(), Failure> {
        let id = LeaseId::from_index(
            self.commit(VolumeAction::Create {
                image,
                request,
                source: None,
            })
            .await?
            .index,
        );
        let Err(failure) = self.commit(VolumeAction::Import(id, snapshot)).await else {
            return Ok(());
        };
        let state = fresh(&self.api).await?.state;
        if state
            .volume_by_id(id)
            .is_some_and(|volume| volume.status.head.is_none() && volume.status.writer.is_none())
        {
            self.commit(VolumeAction::Delete).await?;
        }
        Err(failure)
    }
}
