//! Read consistency levels.
//!
//! - Linearizable ("fresh", the default): waits until this replica has applied every write acknowledged before the
//!   read. The leader's confirmation must start after the read does.
//! - Stale (`?consistency=stale`): returns local state immediately, even without a leader, and reports its age.
//! - Historical (`?at=INDEX`): returns the state after that log entry.

pub mod past;

use std::sync::Arc;

use axum::Json;
use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use holdfast_client::wire::cluster::LEADER_SILENT_MS;
use holdfast_client::wire::problem::code;
use holdfast_client::wire::{AGE_MS, INDEX};
use holdfast_consensus::ReadError;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::state::State;
use serde::Serialize;
use tokio::sync::Semaphore;

use crate::Api;
use crate::problem::Failure;

/// A snapshot of committed state at the requested consistency level.
pub struct Reading {
    /// The state.
    pub state: Arc<State>,
    /// Time since the last leader contact. Set only for stale reads.
    pub age_ms: Option<u64>,
    /// Cluster time of the read. Running usage is counted up to this time.
    pub now: Timestamp,
    /// Whether this is a historical read.
    pub past: bool,
}

impl FromRequestParts<Api> for Reading {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, api: &Api) -> Result<Self, Failure> {
        let query = parts.uri.query().unwrap_or_default();
        let parameter = |name: &str| {
            query
                .split('&')
                .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
        };
        if let Some(index) = parameter("at") {
            let invalid = |_| Failure::bad_request("`at` must be a log index (an integer)");
            let state = past::at(api, index.parse().map_err(invalid)?).await?;
            let now = state.applied.stamp;
            return Ok(Self {
                state,
                age_ms: None,
                now,
                past: true,
            });
        }
        read(api, parameter("consistency")).await
    }
}

/// Reads at the level given by the `consistency` query parameter.
pub async fn read(api: &Api, consistency: Option<&str>) -> Result<Reading, Failure> {
    match consistency {
        Some("stale") => Ok(stale(api)),
        None | Some("linearizable") => fresh(api).await,
        Some(_) => Err(Failure::bad_request("consistency must be `linearizable` or `stale`")),
    }
}

/// Returns this replica's state without contacting the leader.
pub fn stale(api: &Api) -> Reading {
    let parts = api.parts();
    // `standing` reports Raft leadership and cluster time.
    let age_ms = parts.standing.leadership().heard_ms_ago.unwrap_or(u64::MAX);
    let state = parts.committed.state();
    // Without a leader, other nodes' workloads may have stopped, so time stays at the last entry. A leader that has
    // lost quorum can still be reachable, so also check for a gap in the log (`is_silence`).
    let (last, time) = (state.applied.stamp, parts.standing.time());
    let now = match age_ms <= LEADER_SILENT_MS && !state.is_silence(last, time) {
        true => last.max(time),
        false => last,
    };
    Reading {
        state,
        age_ms: Some(age_ms),
        now,
        past: false,
    }
}

/// Performs a linearizable read.
pub async fn fresh(api: &Api) -> Result<Reading, Failure> {
    let parts = api.parts();
    let timed_out = || ReadError {
        reason: "timed out waiting for a leader".to_owned(),
    };
    let limit = parts.limits.read_timeout;
    tokio::time::timeout(limit, parts.linearize.linearize())
        .await
        .map_err(|_| timed_out())??;
    let state = parts.committed.state();
    let now = state.applied.stamp.max(parts.standing.time());
    Ok(Reading {
        state,
        age_ms: None,
        now,
        past: false,
    })
}

/// Runs a read that visits every lease or node on a thread where it delays no other request.
pub(crate) async fn off_runtime<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let failed = |error| {
        Failure::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            code::INTERNAL,
            format!("read failed: {error}"),
        )
    };
    // A blocking task outlives a client disconnect, so it would escape the client's limit on open requests.
    static THREADS: Semaphore = Semaphore::const_new(8);
    let permit = THREADS.acquire().await.map_err(|_| crate::middleware::busy())?;
    let counted = move || {
        let _permit = permit;
        read()
    };
    tokio::task::spawn_blocking(counted).await.map_err(failed)?
}

impl Reading {
    /// Builds a JSON response with the headers of [`Self::add_headers`].
    pub fn respond(&self, body: &impl Serialize) -> Response {
        let mut response = Json(body).into_response();
        self.add_headers(&mut response);
        response
    }

    /// Adds headers with the applied index and, for a stale read, its age.
    pub fn add_headers(&self, response: &mut Response) {
        let headers = response.headers_mut();
        headers.insert(INDEX, self.state.applied.index.into());
        if let Some(age_ms) = self.age_ms {
            headers.insert(AGE_MS, age_ms.into());
        }
    }
}

released_names!(read);
