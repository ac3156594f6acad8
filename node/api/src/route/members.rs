//! The routes that members may call. Every other route that takes a token rejects them.
//!
//! Before a route is listed here, its handler must limit what it reads to the caller's own and shared resources. The state machine
//! checks only commands.

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;

use super::Route;
use super::openapi::verb;
use crate::Api;
use crate::auth::Caller;
use crate::problem::Failure;

/// Space-separated methods and paths below `/v1/`. Workspace paths also cover volumes and saved images.
#[rustfmt::skip]
const OPEN: &[(&str, &str)] = &[
    ("get", "cluster state nodes gpus cluster/replicas telemetry queue transfers reservations events events/recent"),
    ("get", "tariff pricing offers recipes images templates templates/{name} ssh secrets storage topology slurm slurm/jobs"),
    ("get", "tenants tenants/{tenant}/account accounts usage members top-ups/methods"),
    ("get post", "session tokens ssh-keys leases workspaces services"),
    ("get put", "profile"),
    ("post", "quotes quotes/compare previews uploads"),
    ("put", "shares uploads/chunks"),
    ("put delete", "secrets/{name}"),
    ("delete", "tokens/{token} ssh-keys/{name}"),

    ("get delete", "leases/{lease} leases/{lease}/checkpoints"),
    ("get", "leases/{lease}/events leases/{lease}/logs leases/{lease}/bill leases/{lease}/preview leases/{lease}/series"),
    ("get", "leases/{lease}/connect leases/{lease}/files leases/{lease}/links leases/{lease}/checkpoints/archive"),
    ("post", "leases/{lease}/renew leases/{lease}/resize leases/{lease}/migrate leases/{lease}/links/{port}/ticket"),
    ("post", "leases/{lease}/renew/quote"),
    ("delete", "leases/{lease}/storage"),
    ("get delete", "leases/{lease}/tasks leases/{lease}/tasks/{index}"),
    ("post", "leases/{lease}/rerun leases/{lease}/rerun/quote"),

    ("get delete", "workspaces/{name}"),
    ("get post delete", "workspaces/{name}/snapshots"),
    ("get", "workspaces/{name}/files workspaces/{name}/import"),
    ("post", "workspaces/{name}/start workspaces/{name}/stop workspaces/{name}/fork workspaces/{name}/save-image"),
    ("post", "workspaces/{name}/rename workspaces/{name}/restore workspaces/{name}/mirror/check"),
    ("put", "workspaces/{name}/mirror"),
    ("delete", "workspaces/{name}/snapshots/{snapshot}"),

    ("get delete", "services/{service}"),
    ("post", "services/{service}/update services/{service}/rollback services/{service}/ticket services/{service}/keys"),
    ("delete", "services/{service}/keys/{token}"),
];

/// What a workload's token may call among those, besides reads. Some of the others give access without a command.
#[rustfmt::skip]
const FOR_WORKLOADS: &[(&str, &str)] = &[
    ("post", "leases quotes quotes/compare previews uploads"),
    ("put", "uploads/chunks"),
    ("post", "leases/{lease}/migrate leases/{lease}/rerun leases/{lease}/rerun/quote"),
    ("delete", "leases/{lease} leases/{lease}/tasks leases/{lease}/tasks/{index}"),
];

/// Who may call a route.
#[derive(Clone, Copy)]
pub(super) struct Openness {
    to_members: bool,
    to_workloads: bool,
}

impl Openness {
    pub(super) fn of(route: &Route) -> Self {
        let path = route
            .path
            .replace("/v1/volumes", "/v1/workspaces")
            .replace("/v1/saved-images", "/v1/workspaces");
        let (path, method) = (path.strip_prefix("/v1/").unwrap_or_default(), verb(&route.method));
        let has = |list: &str, word: &str| list.split(' ').any(|listed| listed == word);
        let is_in = |table: &[(&str, &str)]| {
            table
                .iter()
                .any(|(methods, paths)| has(methods, method) && has(paths, path))
        };
        // An import is a WebSocket, and so a GET.
        let is_read = method == "get" && !path.ends_with("/import");
        Self {
            to_members: is_in(OPEN),
            to_workloads: is_read || is_in(FOR_WORKLOADS),
        }
    }
}

pub(super) async fn guard(
    State((api, open)): State<(Api, Openness)>,
    request: Request,
    next: Next,
) -> Result<Response, Failure> {
    let Some(caller) = request.extensions().get::<Caller>().filter(|caller| caller.is_member()) else {
        return Ok(next.run(request).await);
    };
    // A historical read would give a member access to resources that are no longer shared.
    let mut query = request.uri().query().unwrap_or_default().split('&');
    if !open.to_members || query.any(|pair| pair.starts_with("at=")) {
        caller.reject_member()?;
    }
    if !open.to_workloads && api.parts().committed.state().lease_of_token(caller.token).is_some() {
        return Err(Failure::not_allowed(
            "a workload's token only reads, and submits and releases jobs",
        ));
    }
    Ok(next.run(request).await)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_open_route_exists() {
        let table = crate::route::table();
        for (methods, paths) in OPEN.iter().chain(FOR_WORKLOADS) {
            for path in paths.split(' ').map(|path| format!("/v1/{path}")) {
                let exists = |method| {
                    table
                        .iter()
                        .any(|route| route.path == path && verb(&route.method) == method)
                };
                assert!(methods.split(' ').all(exists), "{methods} {path}");
            }
        }
    }
}
