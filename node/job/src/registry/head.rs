//! Fetches a tag's digest with `HEAD`, which Docker Hub does not count as a pull. skopeo cannot send one.

use std::sync::Arc;
use std::time::Duration;

use holdfast_net::egress::EgressPolicy;
use holdfast_net::egress::client::guarded;
use holdfast_net::egress::proxy::{Proxy, permit};
use reqwest::header::{ACCEPT, AUTHORIZATION, WWW_AUTHENTICATE};
use reqwest::{Client, Response, StatusCode, Url};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(3);
/// More than any token.
const TOKEN_BYTES_MAX: usize = 64 << 10;
const MANIFESTS: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";

/// The result of a `HEAD` request for a tag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Head {
    /// The tag resolves to this digest.
    Digest(String),
    /// The tag does not exist, or these credentials have no access.
    Denied,
    /// The registry returned a rate limit or server error.
    Failing(StatusCode),
    /// The registry is unreachable, or returns no digest.
    Unknown,
}

/// One manifest's request.
pub(super) struct Request {
    pub(super) egress: Arc<EgressPolicy>,
    /// `host/v2/repository/manifests/tag`.
    pub(super) location: String,
    pub(super) verify_tls: bool,
    /// `USER:PASSWORD` in Base64.
    pub(super) login: Option<String>,
}

/// A parameter of a challenge such as `Bearer realm="https://auth.example/token",service="registry"`.
fn parameter<'a>(challenge: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = challenge.split_once(&format!("{name}=\""))?;
    rest.split_once('"').map(|(value, _)| value)
}

impl Request {
    pub(super) async fn send(&self) -> Head {
        let lookup = async {
            let secure = self.manifest("https").await;
            match secure {
                None if !self.verify_tls => self.manifest("http").await,
                response => response,
            }
        };
        let Ok(Some(response)) = tokio::time::timeout(TIMEOUT, lookup).await else {
            return Head::Unknown;
        };
        let digest = response
            .headers()
            .get("docker-content-digest")
            .and_then(|digest| digest.to_str().ok());
        match (response.status(), digest) {
            (StatusCode::OK, Some(digest)) => Head::Digest(digest.to_owned()),
            (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND, _) => Head::Denied,
            (status, _) if status == StatusCode::TOO_MANY_REQUESTS || status.is_server_error() => Head::Failing(status),
            _ => Head::Unknown,
        }
    }

    async fn client(&self, url: &str) -> Option<(Client, Url)> {
        let (url, proxy) = (self.egress.parse_url(url).ok()?, Proxy::for_pulls());
        permit(&self.egress, proxy.as_ref(), &url).await.ok()?;
        let client = guarded(self.egress.clone(), proxy.as_ref(), url.scheme() == "https");
        Some((client.ok()?.build().ok()?, url))
    }

    /// Sends the `HEAD`, authenticating if challenged. Returns the token server's response if that server fails.
    async fn manifest(&self, scheme: &str) -> Option<Response> {
        let (client, url) = self.client(&format!("{scheme}://{}", self.location)).await?;
        let head = || client.head(url.clone()).header(ACCEPT, MANIFESTS);
        let first = head().send().await.ok()?;
        let challenge = first
            .headers()
            .get(WWW_AUTHENTICATE)
            .and_then(|challenge| challenge.to_str().ok());
        let Some(challenge) = challenge.filter(|_| first.status() == StatusCode::UNAUTHORIZED) else {
            return Some(first);
        };
        let basic = self.login.as_ref().map(|login| format!("Basic {login}"));
        let Some(realm) = parameter(challenge, "realm").filter(|_| challenge.to_lowercase().starts_with("bearer"))
        else {
            return head()
                .header(AUTHORIZATION, basic.unwrap_or_default())
                .send()
                .await
                .ok();
        };
        let (tokens, mut realm) = self
            .client(realm)
            .await
            .filter(|(_, realm)| realm.scheme() == "https" || !self.verify_tls)?;
        let parameters = ["service", "scope"]
            .into_iter()
            .filter_map(|name| Some((name, parameter(challenge, name)?)));
        realm.query_pairs_mut().extend_pairs(parameters);
        let request = basic
            .into_iter()
            .fold(tokens.get(realm), |request, basic| request.header(AUTHORIZATION, basic));
        let (mut response, mut body) = (request.send().await.ok()?, Vec::new());
        if !response.status().is_success() {
            return Some(response);
        }
        while let Some(piece) = response.chunk().await.ok()?.filter(|_| body.len() < TOKEN_BYTES_MAX) {
            body.extend_from_slice(&piece);
        }
        let body: Value = serde_json::from_slice(&body).ok()?;
        let token = body["token"].as_str().or(body["access_token"].as_str())?;
        head().bearer_auth(token).send().await.ok()
    }
}
