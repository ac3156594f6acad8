//! `/v1/join`: adds a node to the cluster.
//!
//! The endpoint needs no access token: the state machine validates and consumes the join token in the body, through
//! [`crate::backend::Admit`]. A node without the CA key forwards the request to a voter, over TLS verified against the
//! cluster CA. A request is forwarded at most once.

mod probe;

use axum::Json;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use holdfast_base::join::{JoinRequest, PROBE_HEADER};
use holdfast_client::wire::FORWARDED;
use holdfast_client::wire::cluster::{ClusterWarning, JoinResponse};
use holdfast_client::wire::problem::code;
use holdfast_proto::command::Command;

use crate::backend::AdmitError;
use crate::body::{IdempotencyKey, JsonBody};
use crate::problem::Failure;
use crate::{Api, cluster, forward};

/// Joins a node with a join token.
#[utoipa::path(post, path = "/v1/join", tag = "nodes", request_body = Object,
    responses((status = 200, description = "Node certificate and initial peers", body = Object)))]
pub async fn join(
    State(api): State<Api>,
    IdempotencyKey(request): IdempotencyKey,
    headers: HeaderMap,
    JsonBody(join_request): JsonBody<JoinRequest>,
) -> Result<Response, Failure> {
    let closed_ports = match headers.get(PROBE_HEADER) {
        Some(header) => probe::check(&api, &join_request, header).await?,
        None => None,
    };
    match api.parts().admit.admit(join_request.clone()).await {
        Ok(answer) => {
            let state = api.parts().committed.state();
            let warnings = cluster::too_few_nodes(&state).into_iter().chain(closed_ports).collect();
            let peers = match join_request.command() {
                Ok(Command::AdmitNode { spec, .. }) => state.peer_ports(spec.node, spec.role),
                _ => Vec::new(),
            };
            Ok(Json(JoinResponse {
                answer,
                warnings,
                peers,
            })
            .into_response())
        }
        Err(AdmitError::Refused { rejection, index }) => Err(Failure::rejected(rejection, Some(index))),
        Err(AdmitError::Malformed { reason }) => Err(Failure::bad_request(reason)),
        Err(AdmitError::Unknown { reason }) => Err(Failure::unknown(request, &reason)),
        Err(AdmitError::NotHere) if !headers.contains_key(FORWARDED) => {
            forward_to_voter(&api, &join_request, closed_ports).await
        }
        Err(error @ AdmitError::NotHere) => Err(Failure::new(
            StatusCode::MISDIRECTED_REQUEST,
            code::NOT_HERE,
            error.to_string(),
        )),
    }
}

/// Forwards a join to each voter in turn, and returns the response of the first that can sign certificates.
async fn forward_to_voter(
    api: &Api,
    join_request: &JoinRequest,
    warning: Option<ClusterWarning>,
) -> Result<Response, Failure> {
    let state = api.parts().committed.state();
    let others = state.cluster.voters.iter().filter(|voter| **voter != api.parts().node);
    let addresses: Vec<String> = others
        .filter_map(|voter| state.nodes.get(voter))
        .map(|voter| voter.spec.address.to_string())
        .collect();
    for address in &addresses {
        let Ok(upstream) = forward::admission(&api.parts().peers, address, join_request)
            .send()
            .await
        else {
            continue;
        };
        let status = upstream.status();
        if status == StatusCode::MISDIRECTED_REQUEST {
            continue;
        }
        let kind = upstream.headers().get(CONTENT_TYPE).cloned();
        let Ok(body) = upstream.bytes().await else {
            break;
        };
        if let (Some(warning), Ok(mut admitted)) = (&warning, serde_json::from_slice::<JoinResponse>(&body)) {
            admitted.warnings.push(warning.clone());
            return Ok(Json(admitted).into_response());
        }
        let mut response = (status, body).into_response();
        if let Some(kind) = kind {
            response.headers_mut().insert(CONTENT_TYPE, kind);
        }
        return Ok(response);
    }
    let detail = format!(
        "this node cannot sign certificates or reach a voter; join through a voter: {}",
        addresses.join(", ")
    );
    Err(Failure::new(StatusCode::MISDIRECTED_REQUEST, code::NOT_HERE, detail))
}
