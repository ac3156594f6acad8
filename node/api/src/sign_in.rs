//! `/v1/sign-in`: single sign-on through OpenID Connect, which ends in an ordinary access token that names the person.
//!
//! No endpoint accepts an ID token from a client. A voter obtains it from the provider for a single-use code, so none can be replayed.

mod choice;
mod claims;
mod commit;
mod config;
mod discovery;
mod error;
mod http;
mod id_token;
mod identity;
mod provider;
mod relay;

use axum::Json;
use axum::extract::{Query, Request, State};
use axum::http::StatusCode;
use axum::http::header::{LOCATION, SET_COOKIE};
use axum::response::{AppendHeaders, IntoResponse, Response};
use holdfast_base::bearer::BearerToken;
use holdfast_base::identity::secret::Secret;
use holdfast_client::segment;
use holdfast_client::wire::session::{DevicePoll, DeviceSignIn, DeviceStatus, OidcMethod, SignInMethods};
use holdfast_proto::time::Timestamp;
use holdfast_proto::version::SIGN_IN;
use serde::Deserialize;

use self::choice::Intent;
pub(crate) use self::choice::seats;
pub use self::config::Config;
use self::error::SignInError;
use self::identity::Identity;
pub(crate) use self::identity::is_same_name;
pub(crate) use self::provider::Provider;
use self::provider::Seed;
use crate::auth::cookie::{self, Cookie};
use crate::problem::Failure;
use crate::voter::is_voter;
use crate::{Api, body, invitation};

/// Time allowed for signing in at the identity provider.
const SIGN_IN_TIMEOUT_S: u64 = 900;

/// Lists the ways to sign in besides an access token.
#[utoipa::path(get, path = "/v1/sign-in", tag = "sign-in",
    responses((status = 200, description = "Sign-in methods", body = SignInMethods)))]
pub async fn methods(State(api): State<Api>, request: Request) -> Response {
    if !is_voter(&api)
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
    params(("sign_up" = Option<bool>, Query, description = "Create a tenant for a person who has not signed up yet"),
        ("tenant" = Option<String>, Query, description = "The tenant to sign in to, which accepts its invitation"),
        ("language" = Option<String>, Query, description = "`en` or `zh`, for a new person's email")),
    responses((status = 303, description = "To the provider, or to `/#/?error=TEXT&code=CODE`", body = String, content_type = "text/plain")))]
pub async fn start(State(api): State<Api>, request: Request) -> Response {
    start_in_browser(&api, request).await.unwrap_or_else(show_failure)
}

/// The redirect URI, where the identity provider sends the browser back. Sets the session cookie.
#[utoipa::path(get, path = "/v1/sign-in/oidc/callback", tag = "sign-in",
    responses((status = 303, description = "To `/`, or to `/#/?error=TEXT&code=CODE`", body = String, content_type = "text/plain")))]
pub async fn callback(State(api): State<Api>, request: Request) -> Response {
    finish_in_browser(&api, request).await.unwrap_or_else(show_failure)
}

/// Starts a sign-in that a person confirms in a browser on any device.
#[utoipa::path(post, path = "/v1/sign-in/device", tag = "sign-in",
    responses((status = 200, description = "The page to open, and the code to poll with", body = DeviceSignIn)))]
pub async fn start_device(State(api): State<Api>, request: Request) -> Result<Response, Failure> {
    if !is_voter(&api) {
        return relay::to_voter(&api, request).await;
    }
    let seed = Seed::generate(api.parts().entropy.as_ref());
    provider(&api)?.admit(request.extensions().get())?;
    Ok(Json(provider(&api)?.start_device(&seed).await?).into_response())
}

/// Returns an access token once the person has confirmed a device sign-in.
#[utoipa::path(post, path = "/v1/sign-in/device/token", tag = "sign-in", request_body = DevicePoll,
    params(("tenant" = Option<String>, Query, description = "The tenant to sign in to, which accepts its invitation")),
    responses((status = 200, description = "The token, or that there is none yet", body = DeviceStatus)))]
pub async fn poll_device(State(api): State<Api>, request: Request) -> Result<Response, Failure> {
    if !is_voter(&api) {
        return relay::to_voter(&api, request).await;
    }
    // Only the console shows the terms of service.
    let intent = Intent {
        sign_up: false,
        ..intent(&request)?
    };
    let (provider, party) = (provider(&api)?, request.extensions().get().cloned());
    let poll: DevicePoll = body::parse(&body::read(&api, request).await?)?;
    let polling = async {
        provider.admit(party.as_ref())?;
        provider.poll_device(&poll.device_code).await
    };
    let (token, slow_down) = match polling.await {
        Err(SignInError::Rejected { code, .. }) if code == "authorization_pending" => (None, false),
        Err(SignInError::Rejected { code, .. }) if code == "slow_down" => (None, true),
        Err(SignInError::Busy) => (None, true),
        identity => (
            Some(issue(&api, identity, &intent).await?.0.reveal().expose().clone()),
            false,
        ),
    };
    Ok(Json(DeviceStatus { token, slow_down }).into_response())
}

async fn start_in_browser(api: &Api, request: Request) -> Result<Response, Failure> {
    if !is_voter(api) {
        return relay::to_voter(api, request).await;
    }
    let seed = Seed::generate(api.parts().entropy.as_ref()).with(&intent(&request)?);
    let redirect_uri = redirect_uri(&request);
    let url = provider(api)?.authorization_url(&seed, &redirect_uri).await?;
    let cookie = Cookie::SignIn.set(api, seed.0.expose(), Some(SIGN_IN_TIMEOUT_S));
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
    if !is_voter(api) {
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
    let identity = match callback.error {
        Some(code) => Err(SignInError::Rejected { code, description }),
        None if let Err(busy) = provider.admit(request.extensions().get()) => Err(busy),
        None => provider.exchange_code(&seed, &callback.code, &redirect_uri).await,
    };
    let (bearer, expires) = issue(api, identity, &seed.intent().unwrap_or_default()).await?;
    let cookies = vec![
        cookie::session(api, &bearer, Some(expires.0)),
        Cookie::SignIn.clear(api),
    ];
    Ok(redirect("/", cookies))
}

fn provider(api: &Api) -> Result<&Provider, Failure> {
    let provider = api.oidc.as_deref().ok_or(SignInError::NotConfigured)?;
    commit::require_version(&api.parts().committed.state(), SIGN_IN)?;
    Ok(provider)
}

fn intent(request: &Request) -> Result<Intent, Failure> {
    let Query(mut intent) = Query::<Intent>::try_from_uri(request.uri())?;
    // Browsers spell it `zh-CN`.
    intent.language = format!("{:.2}", intent.language).to_ascii_lowercase();
    Ok(intent)
}

async fn issue(
    api: &Api,
    identity: Result<Identity, SignInError>,
    intent: &Intent,
) -> Result<(BearerToken, Timestamp), Failure> {
    let identity = identity.inspect_err(SignInError::log)?;
    commit::session(api, &identity, intent, provider(api)?.settings.session).await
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
    let (detail, code) = (segment(&failure.problem().detail), &failure.problem().code);
    redirect(&format!("/#/?error={detail}&code={code}"), Vec::new())
}
