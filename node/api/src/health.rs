//! Liveness and readiness probes.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use holdfast_client::wire::cluster::Readiness;

use crate::Api;
use crate::read::fresh;

/// Liveness probe.
#[utoipa::path(get, path = "/healthz", tag = "about", responses((status = 200, description = "Alive", body = String, content_type = "text/plain")))]
pub async fn healthz() -> &'static str {
    "ok\n"
}

/// Readiness probe: the node can serve linearizable reads and writes.
#[utoipa::path(get, path = "/readyz", tag = "about",
    responses((status = 200, description = "Ready", body = Readiness), (status = 503, description = "Not ready", body = Readiness)))]
pub async fn readyz(State(api): State<Api>) -> Response {
    match fresh(&api).await {
        Ok(_) => Json(Readiness {
            ready: true,
            reason: None,
        })
        .into_response(),
        Err(failure) => {
            let reason = Some(failure.problem().detail.clone());
            (
                StatusCode::SERVICE_UNAVAILABLE,
                Json(Readiness { ready: false, reason }),
            )
                .into_response()
        }
    }
}
