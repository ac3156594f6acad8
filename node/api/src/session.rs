//! `/v1/session`: a browser's session, which is an access token in a cookie.
//!
//! Reading or creating a session uses only this node's state, so the console opens without a quorum.

use axum::Json;
use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::http::header::SET_COOKIE;
use axum::response::{IntoResponse, Response};
use holdfast_client::wire::session::{Session, SignedOut};
use holdfast_proto::command::Command;
use holdfast_proto::id::RequestId;
use holdfast_proto::setting::Setting;

use crate::auth::cookie::{self, Cookie};
use crate::auth::{self, Caller};
use crate::body::IdempotencyKey;
use crate::command::issue;
use crate::problem::Failure;
use crate::token::access_role_word;
use crate::{Api, worker};

/// Returns who the token or session cookie belongs to.
#[utoipa::path(get, path = "/v1/session", tag = "sign-in",
    responses((status = 200, description = "The session", body = Session)))]
pub(crate) async fn show(State(api): State<Api>, caller: Caller) -> Json<Session> {
    Json(describe(&api, &caller))
}

/// Stores the request's token in a session cookie.
#[utoipa::path(post, path = "/v1/session", tag = "sign-in",
    responses((status = 200, description = "The session; `Set-Cookie` holds its cookie", body = Session)))]
pub(crate) async fn create(State(api): State<Api>, caller: Caller, headers: HeaderMap) -> Result<Response, Failure> {
    let session = describe(&api, &caller);
    let cookie = cookie::session(&api, &auth::bearer_token(&headers)?, session.expires_ms);
    Ok(([(SET_COOKIE, cookie)], Json(session)).into_response())
}

/// Clears the session cookie, and revokes its token if that came from single sign-on. The token need not be valid.
#[utoipa::path(delete, path = "/v1/session", tag = "sign-in",
    responses((status = 200, description = "Signed out", body = SignedOut)))]
pub(crate) async fn remove(
    State(api): State<Api>,
    IdempotencyKey(id): IdempotencyKey,
    mut request: Request,
) -> Result<Response, Failure> {
    cookie::copy_to_bearer(&api, &mut request)?;
    // The browser forgets the token even if the cluster cannot revoke it now.
    let cleared = [(SET_COOKIE, Cookie::Session.clear(&api))];
    Ok((cleared, revoke(&api, id, request).await).into_response())
}

async fn revoke(api: &Api, id: RequestId, request: Request) -> Result<Response, Failure> {
    let bearer = auth::bearer_token(request.headers());
    let caller = match bearer {
        Ok(bearer) => auth::authenticate(api, &bearer).await.ok(),
        Err(_) => None,
    };
    let Some(caller) = caller.filter(|caller| describe(api, caller).sso) else {
        return Ok(Json(SignedOut { revoked: false }).into_response());
    };
    if worker::must_relay(api, &request) {
        return worker::relay(api, request).await;
    }
    let setting = Setting::RevokeOwn(caller.token).into();
    issue(api, &caller, id, Command::Set { setting }).await?;
    Ok(Json(SignedOut { revoked: true }).into_response())
}

fn describe(api: &Api, caller: &Caller) -> Session {
    let state = api.parts().committed.state();
    let access = state.access_tokens.get(&caller.token);
    let person = state.person_of(caller.token);
    Session {
        user: state.user_of(caller.token).map(str::to_owned),
        note: access
            .map(|access| access.token.note.clone())
            .filter(|note| !note.is_empty()),
        token: caller.token,
        role: access_role_word(caller.role).to_owned(),
        tenant: caller.tenant.clone(),
        project: caller.project.clone(),
        person: person.map(str::to_owned),
        expires_ms: access.and_then(|access| access.token.expires).map(|at| at.0),
        parent: state.parent_of(caller.token),
        sso: person.is_some() && state.parent_of(caller.token).is_none(),
    }
}
