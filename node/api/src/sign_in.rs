//! `/v1/sign-in`: single sign-on through OpenID Connect, which ends in an ordinary access token that names the person.
//!
//! No endpoint accepts an ID token from a client. A voter obtains it from the provider for a single-use code, so none can be replayed.

mod claims;
mod config;
mod discovery;
mod error;
mod http;
mod provider;
mod relay;

use axum::Json;
use axum::extract::{Query, Request, State};
use axum::http::StatusCode;
use axum::http::header::{LOCATION, SET_COOKIE};
use axum::response::{AppendHeaders, IntoResponse, Response};
use holdfast_base::bearer::Bearer;
use holdfast_base::identity::secret::Secret;
use holdfast_client::segment;
use holdfast_client::wire::problem::code;
use holdfast_client::wire::session::{DevicePoll, DeviceSignIn, DeviceStatus, OidcMethod, SignInMethods};
use holdfast_consensus::Outcome;
use holdfast_proto::command::{Command, by_node};
use holdfast_proto::setting::Setting;
use holdfast_proto::tenant::AccessToken;
use holdfast_proto::time::Timestamp;
use holdfast_proto::version::SIGN_IN;
use serde::Deserialize;

use self::claims::Grant;
pub use self::config::Config;
use self::error::SignInError;
pub(crate) use self::provider::Provider;
use self::provider::Seed;
use crate::auth::cookie::{self, Cookie};
use crate::problem::Failure;
use crate::{Api, body, invitation};

/// Time that a person has at the provider's pages.
const SIGN_IN_WITHIN_S: u64 = 900;

/// Lists the ways to sign in besides an access token.
#[utoipa::path(get, path = "/v1/sign-in", tag = "sign-in",
    responses((status = 200, description = "Sign-in methods", body = SignInMethods)))]
pub async fn methods(State(api): State<Api>, request: Request) -> Response {
    if !relay::is_voter(&api)
        && let Ok(response) = relay::to_voter(&api, request).await
        && response.status().is_success()
    {
        return response;
    }
    let oidc = api.oidc.as_ref().map(|provider| OidcMethod {
        name: provider.settings.name.clone(),
        invitation: invitation::line(&api, None),
    });
    Json(SignInMethods { oidc }).into_response()
}

/// Sends a browser to the identity provider.
#[utoipa::path(get, path = "/v1/sign-in/oidc", tag = "sign-in",
    responses((status = 303, description = "To the provider, or to `/#/?error=TEXT`", body = String, content_type = "text/plain")))]
pub async fn start(State(api): State<Api>, request: Request) -> Response {
    start_in_browser(&api, request).await.unwrap_or_else(show_failure)
}

/// The redirect URI, where the identity provider sends the browser back. Sets the session cookie.
#[utoipa::path(get, path = "/v1/sign-in/oidc/callback", tag = "sign-in",
    responses((status = 303, description = "To `/`, or to `/#/?error=TEXT`", body = String, content_type = "text/plain")))]
pub async fn callback(State(api): State<Api>, request: Request) -> Response {
    finish_in_browser(&api, request).await.unwrap_or_else(show_failure)
}

/// Starts a sign-in that a person confirms in a browser on any device.
#[utoipa::path(post, path = "/v1/sign-in/device", tag = "sign-in",
    responses((status = 200, description = "The page to open, and the code to poll with", body = DeviceSignIn)))]
pub async fn start_device(State(api): State<Api>, request: Request) -> Result<Response, Failure> {
    if !relay::is_voter(&api) {
        return relay::to_voter(&api, request).await;
    }
    let seed = Seed::draw(api.parts().entropy.as_ref());
    Ok(Json(provider(&api)?.start_device(&seed).await?).into_response())
}

/// Returns an access token once the person has confirmed a device sign-in.
#[utoipa::path(post, path = "/v1/sign-in/device/token", tag = "sign-in", request_body = DevicePoll,
    responses((status = 200, description = "The token, or that there is none yet", body = DeviceStatus)))]
pub async fn poll_device(State(api): State<Api>, request: Request) -> Result<Response, Failure> {
    if !relay::is_voter(&api) {
        return relay::to_voter(&api, request).await;
    }
    let poll: DevicePoll = body::parse(&body::read(&api, request).await?)?;
    let (token, slow_down) = match provider(&api)?.poll_device(&poll.device_code).await {
        Err(SignInError::Rejected { code, .. }) if code == "authorization_pending" => (None, false),
        Err(SignInError::Rejected { code, .. }) if code == "slow_down" => (None, true),
        Err(SignInError::Busy) => (None, true),
        grant => (Some(issue(&api, grant).await?.0.reveal().expose().clone()), false),
    };
    Ok(Json(DeviceStatus { token, slow_down }).into_response())
}

async fn start_in_browser(api: &Api, request: Request) -> Result<Response, Failure> {
    if !relay::is_voter(api) {
        return relay::to_voter(api, request).await;
    }
    let (seed, redirect_uri) = (Seed::draw(api.parts().entropy.as_ref()), redirect_uri(&request));
    let url = provider(api)?.authorization_url(&seed, &redirect_uri).await?;
    let cookie = Cookie::SignIn.set(api, seed.0.expose(), Some(SIGN_IN_WITHIN_S));
    Ok(redirect(url.as_str(), vec![cookie]))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Callback {
    state: String,
    code: String,
    error: Option<String>,
    error_description: String,
}

async fn finish_in_browser(api: &Api, request: Request) -> Result<Response, Failure> {
    if !relay::is_voter(api) {
        return relay::to_voter(api, request).await;
    }
    let (provider, redirect_uri) = (provider(api)?, redirect_uri(&request));
    let Query(callback) = Query::<Callback>::try_from_uri(request.uri())?;
    let seed = Cookie::SignIn.get(api, request.headers());
    let seed = seed.map(|seed| Seed(Secret::new(String::from_utf8_lossy(seed).into_owned())));
    let seed = seed
        .filter(|seed| seed.has_state(&callback.state))
        .ok_or(SignInError::State)?;
    let description = callback.error_description;
    let grant = match callback.error {
        Some(code) => Err(SignInError::Rejected { code, description }),
        None => provider.exchange_code(&seed, &callback.code, &redirect_uri).await,
    };
    let (bearer, expires) = issue(api, grant).await?;
    let cookies = vec![
        cookie::session(api, &bearer, Some(expires.0)),
        Cookie::SignIn.clear(api),
    ];
    Ok(redirect("/", cookies))
}

fn provider(api: &Api) -> Result<&Provider, Failure> {
    let provider = api.oidc.as_deref().ok_or(SignInError::NotConfigured)?;
    let version = api.parts().committed.state().cluster.level;
    if version < SIGN_IN {
        let detail = format!(
            "single sign-on requires cluster version {SIGN_IN}, but the cluster is at {version}; upgrade every node first"
        );
        return Err(Failure::new(StatusCode::CONFLICT, code::LEVEL_TOO_LOW, detail));
    }
    Ok(provider)
}

/// Commits the session's token, and returns it with its expiry.
async fn issue(api: &Api, grant: Result<Grant, SignInError>) -> Result<(Bearer, Timestamp), Failure> {
    // Strangers can provoke a rejection by the provider at will, so that one stays out of the log.
    let Grant { person, rule } = grant.inspect_err(|error| {
        if !matches!(
            error,
            SignInError::Rejected { .. } | SignInError::State | SignInError::Busy
        ) {
            tracing::warn!(cause = ?error.to_string(), "sign-in failed");
        }
    })?;
    let parts = api.parts();
    let bearer = Bearer::draw(parts.entropy.as_ref());
    // The leader checks the longest session against its own clock.
    let now = Timestamp(parts.clock.wall_ms()).min(parts.standing.time());
    let expires = now.plus(provider(api)?.settings.session);
    let token = AccessToken {
        token: bearer.id,
        secret: bearer.digest(),
        role: rule.role,
        tenant: rule.tenant,
        project: rule.project,
        note: "single sign-on".to_owned(),
        expires: Some(expires),
    };
    let setting = Setting::SignIn { token, person }.into();
    let proposal = parts.propose.propose(by_node(parts.node, Command::Set { setting }));
    match tokio::time::timeout(parts.limits.propose_timeout, proposal).await {
        Ok(Outcome::Applied { .. }) => Ok((bearer, expires)),
        Ok(Outcome::Refused { rejection, index }) => Err(Failure::refused(rejection, Some(index))),
        // The code is used up, so repeating the request cannot help.
        Ok(Outcome::Unknown { .. }) | Err(_) => {
            let detail =
                "the cluster has no quorum and cannot record a sign-in; sign in again later, or use an access token";
            Err(Failure::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "sign-in-unavailable",
                detail,
            ))
        }
    }
}

fn redirect_uri(request: &Request) -> String {
    format!("https://{}/v1/sign-in/oidc/callback", relay::browser_host(request))
}

fn redirect(location: &str, cookies: Vec<String>) -> Response {
    let cookies = AppendHeaders(cookies.into_iter().map(|cookie| (SET_COOKIE, cookie)));
    (StatusCode::SEE_OTHER, [(LOCATION, location)], cookies, "").into_response()
}

/// Sends the browser to the console's sign-in page, which shows the error.
fn show_failure(failure: Failure) -> Response {
    redirect(&format!("/#/?error={}", segment(&failure.problem().detail)), Vec::new())
}
