//! Passes a sign-in request to a voter.
//!
//! Only a voter may issue a session. It trusts no other node, so it contacts the provider and verifies the ID token
//! itself. Workers therefore need neither `[oidc]` nor the client secret.

use std::time::Duration;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, COOKIE, LOCATION, SET_COOKIE};
use axum::response::{IntoResponse, Response};
use holdfast_client::wire::FORWARDED;
use holdfast_client::wire::problem::code;

use crate::auth::cookie;
use crate::middleware::voters;
use crate::problem::Failure;
use crate::{Api, body};

/// Header with the host and port that the browser addressed. It is as trustworthy as `Host`: the provider checks the
/// redirect URI.
const BROWSER_HOST: &str = "holdfast-browser-host";
/// Time for a voter to talk to the provider and commit the session.
const TIMEOUT: Duration = Duration::from_secs(25);

/// The host and port that the browser addressed.
pub(super) fn browser_host(request: &Request) -> &str {
    let relayed = request.headers().get(BROWSER_HOST).and_then(|host| host.to_str().ok());
    relayed.or_else(|| cookie::authority(request)).unwrap_or_default()
}

/// Returns the response of the first voter that can be reached.
pub(super) async fn to_voter(api: &Api, request: Request) -> Result<Response, Failure> {
    let unavailable = || {
        let detail = "this node cannot reach a voter to sign you in; retry, or use another node";
        Failure::new(StatusCode::SERVICE_UNAVAILABLE, code::BUSY, detail)
    };
    if request.headers().contains_key(FORWARDED) {
        return Err(unavailable());
    }
    let host = browser_host(&request).to_owned();
    let (head, unread) = request.into_parts();
    let bytes = body::read(api, Request::from_parts(head.clone(), unread)).await?;
    let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
    let addresses: Vec<String> = voters(&api.parts().committed.state()).collect();
    for address in addresses {
        let mut outgoing = api
            .parts()
            .peers
            .request(head.method.clone(), format!("https://{address}{path}"));
        for value in head.headers.get_all(COOKIE) {
            outgoing = outgoing.header(COOKIE, value);
        }
        let outgoing = outgoing.header(FORWARDED, "1").header(BROWSER_HOST, &host);
        let incoming = match outgoing.timeout(TIMEOUT).body(bytes.clone()).send().await {
            Ok(incoming) => incoming,
            Err(error) if error.is_connect() => continue,
            // That voter may have used up the authorization code.
            Err(_) => break,
        };
        let (status, headers) = (incoming.status(), incoming.headers().clone());
        let mut response = (status, incoming.bytes().await.map_err(|_| unavailable())?).into_response();
        response.headers_mut().clear();
        for name in [CONTENT_TYPE, LOCATION, SET_COOKIE] {
            for value in headers.get_all(&name) {
                response.headers_mut().append(&name, value.clone());
            }
        }
        return Ok(response);
    }
    Err(unavailable())
}
