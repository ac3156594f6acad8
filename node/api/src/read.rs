//! Reads of committed state: fresh by default, stale when the client says so.
//!
//! A fresh read waits until this replica has applied everything that was acknowledged before it, on whichever node it is made. A stale
//! one (`?consistency=stale`) answers at once, also without a leader, and says how old its answer may be. One of the past (`?at=INDEX`)
//! answers from the state after that entry. The one rule: no read is
//! called fresh without a confirmation that began after it.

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

/// A view of committed state that a read is answered from.
pub struct Reading {
    /// The state.
    pub state: Arc<State>,
    /// How old it may be; absent on a fresh read.
    pub age_ms: Option<u64>,
    /// The cluster's time that the answer is as of: what has run until then is counted.
    pub now: Timestamp,
    /// It is of an earlier entry that the reader named.
    pub past: bool,
}

impl FromRequestParts<Api> for Reading {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, api: &Api) -> Result<Self, Failure> {
        let query = parts.uri.query().unwrap_or_default();
        let said = |name: &str| {
            query
                .split('&')
                .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
        };
        if let Some(index) = said("at") {
            let wrong = |_| Failure::bad_request("`at` must be a log index (an integer)");
            let state = past::at(api, index.parse().map_err(wrong)?).await?;
            let now = state.applied.stamp;
            return Ok(Self {
                state,
                age_ms: None,
                now,
                past: true,
            });
        }
        read(api, said("consistency")).await
    }
}

/// Reads as a request says with `consistency`.
pub async fn read(api: &Api, consistency: Option<&str>) -> Result<Reading, Failure> {
    match consistency {
        Some("stale") => Ok(stale(api)),
        None | Some("linearizable") => fresh(api).await,
        Some(_) => Err(Failure::bad_request("consistency must be `linearizable` or `stale`")),
    }
}

/// Answers from what is here.
pub fn stale(api: &Api) -> Reading {
    let parts = api.parts();
    let age_ms = parts.standing.leadership().heard_ms_ago.unwrap_or(u64::MAX);
    let state = parts.committed.state();
    // Nobody knows what runs elsewhere since the leader was last heard; and one that has lost its majority is heard, too.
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

/// Waits until what is here is fresh.
pub async fn fresh(api: &Api) -> Result<Reading, Failure> {
    let parts = api.parts();
    let late = || ReadError {
        reason: "timed out waiting for a leader".to_owned(),
    };
    let limit = parts.limits.read_timeout;
    tokio::time::timeout(limit, parts.linearize.linearize())
        .await
        .map_err(|_| late())??;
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
    // A thread runs on after its client has left, and would escape the client's limit on open requests.
    static THREADS: Semaphore = Semaphore::const_new(8);
    let permit = THREADS.acquire().await.map_err(|_| crate::middleware::busy())?;
    let counted = move || {
        let _permit = permit;
        read()
    };
    tokio::task::spawn_blocking(counted).await.map_err(failed)?
}

impl Reading {
    /// Answers with `body` and with what it reflects.
    pub fn answer(&self, body: &impl Serialize) -> Response {
        let mut response = Json(body).into_response();
        self.mark(&mut response);
        response
    }

    /// Says in the headers what an answer reflects.
    pub fn mark(&self, response: &mut Response) {
        let headers = response.headers_mut();
        headers.insert(INDEX, self.state.applied.index.into());
        if let Some(age_ms) = self.age_ms {
            headers.insert(AGE_MS, age_ms.into());
        }
    }
}
