//! The authorization code flow and the device flow, up to a verified person.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use holdfast_base::env::{Clock, Entropy};
use holdfast_base::identity::secret::{Secret, constant_time_eq};
use holdfast_base::text;
use holdfast_client::segment;
use holdfast_client::wire::session::DeviceSignIn;
use openidconnect::core::{CoreClientAuthMethod, CoreIdTokenVerifier};
use openidconnect::url::{Url, form_urlencoded};
use openidconnect::{ClientId, PkceCodeChallenge, PkceCodeVerifier};
use reqwest::header::CONTENT_TYPE;
use serde::Deserialize;
use serde_json::Value;

use super::choice::Intent;
use super::claims;
use super::config::{Config, Settings};
use super::discovery::{AGE_MS_MAX, AGE_MS_MIN, Cache, Discovery};
use super::error::SignInError;
use super::id_token::IdToken;
use super::identity::Identity;
use crate::admission::Party;
use crate::admission::rate::Rates;

/// Rate limit on calls to the provider. Anyone can start a sign-in, and a flood would get the cluster's client ID
/// throttled. One address gets enough for a class that signs in at once.
const CALLS_PER_SECOND: u64 = 100;
const ADDRESS_CALLS_PER_SECOND: u64 = 30;

/// How far a node's clock may be ahead of the provider's.
const CLOCK_SKEW_MS: u64 = 60_000;
/// The default of RFC 8628.
const POLL_INTERVAL_S: u64 = 5;

/// The random seed of one sign-in. The client stores it, and the OAuth `state`, nonce and PKCE verifier derive from it,
/// so nodes stay stateless.
pub(super) struct Seed(pub Secret<String>);

impl Seed {
    pub(super) fn generate(entropy: &dyn Entropy) -> Self {
        let mut bytes = [0; 32];
        entropy.fill(&mut bytes);
        Self(Secret::new(BASE64.encode(bytes)))
    }

    /// Appends the intent, so that the derived OAuth `state` authenticates it too.
    pub(super) fn with(self, intent: &Intent) -> Self {
        let intent = BASE64.encode(serde_json::json!(intent).to_string());
        Self(Secret::new(format!("{}~{intent}", self.0.expose())))
    }

    pub(super) fn intent(&self) -> Option<Intent> {
        serde_json::from_slice(&BASE64.decode(self.0.expose().split_once('~')?.1).ok()?).ok()
    }

    fn derive(&self, purpose: &str) -> String {
        BASE64.encode(blake3::derive_key(purpose, self.0.expose().as_bytes()))
    }

    fn state(&self) -> String {
        self.derive("holdfast oidc state")
    }

    pub(super) fn has_state(&self, state: &str) -> bool {
        constant_time_eq(self.state().as_bytes(), state.as_bytes())
    }

    fn nonce(&self) -> String {
        self.derive("holdfast oidc nonce")
    }

    fn verifier(&self) -> String {
        self.derive("holdfast oidc verifier")
    }

    fn challenge(&self) -> String {
        let challenge = PkceCodeChallenge::from_code_verifier_sha256(&PkceCodeVerifier::new(self.verifier()));
        challenge.as_str().to_owned()
    }
}

/// A client ID and the file with its secret.
#[derive(Clone, Copy)]
struct Client<'a>(&'a str, Option<&'a Path>);

#[derive(Deserialize)]
struct DeviceAuthorization {
    device_code: String,
    user_code: String,
    verification_uri: Option<String>,
    /// Google's spelling. Some providers send both.
    verification_url: Option<String>,
    verification_uri_complete: Option<String>,
    expires_in: u64,
    interval: Option<u64>,
}

/// The configured identity provider.
pub(crate) struct Provider {
    pub(super) settings: Settings,
    clock: Arc<dyn Clock>,
    cache: Cache,
    calls: Rates,
}

impl Provider {
    pub(crate) fn new(config: &Config, clock: Arc<dyn Clock>) -> Option<Self> {
        Some(Self {
            settings: config.0.clone()?,
            clock,
            cache: Cache::default(),
            calls: Rates::default(),
        })
    }

    /// Returns the provider's sign-in page.
    pub(super) async fn authorization_url(&self, seed: &Seed, redirect_uri: &str) -> Result<Url, SignInError> {
        let discovery = self.discover(AGE_MS_MAX).await?;
        let mut url = discovery.metadata.authorization_endpoint().url().clone();
        url.query_pairs_mut()
            .append_pair("response_type", "code")
            .append_pair("client_id", &self.settings.client_id)
            .append_pair("redirect_uri", redirect_uri)
            .append_pair("scope", &self.settings.scope())
            .append_pair("state", &seed.state())
            .append_pair("nonce", &seed.nonce())
            .append_pair("code_challenge", &seed.challenge())
            .append_pair("code_challenge_method", "S256");
        Ok(url)
    }

    pub(super) async fn exchange_code(
        &self,
        seed: &Seed,
        code: &str,
        redirect_uri: &str,
    ) -> Result<Identity, SignInError> {
        let verifier = seed.verifier();
        let form = [
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", redirect_uri),
            ("code_verifier", &verifier),
        ];
        self.exchange(self.browser_client(), &form, Some(&seed.nonce())).await
    }

    pub(super) async fn start_device(&self, seed: &Seed) -> Result<DeviceSignIn, SignInError> {
        let discovery = self.discover(AGE_MS_MAX).await?;
        let endpoint = &discovery.metadata.additional_metadata().device_authorization_endpoint;
        let absent = || SignInError::Misconfigured("the identity provider does not offer the device flow".to_owned());
        let url = endpoint.as_ref().ok_or_else(absent)?.url();
        let (scope, challenge) = (self.settings.scope(), seed.challenge());
        // Keycloak demands PKCE here too if the client enforces it. Others ignore it.
        let form = [
            ("scope", scope.as_str()),
            ("code_challenge", &challenge),
            ("code_challenge_method", "S256"),
        ];
        let started = DeviceAuthorization::deserialize(post(&discovery, url, self.device_client(), &form).await?);
        let started = started.map_err(|error| SignInError::Response(error.to_string()))?;
        let url = started
            .verification_uri_complete
            .or(started.verification_uri)
            .or(started.verification_url);
        Ok(DeviceSignIn {
            device_code: format!("{}.{}", seed.0.expose(), started.device_code),
            user_code: started.user_code,
            url: url.ok_or_else(|| SignInError::Response("it has no `verification_uri`".to_owned()))?,
            interval_ms: started.interval.unwrap_or(POLL_INTERVAL_S).max(1).saturating_mul(1_000),
            expires_in_ms: started.expires_in.saturating_mul(1_000),
        })
    }

    /// Polls once. The client repeats it, so no node holds a request open while the person signs in.
    pub(super) async fn poll_device(&self, device_code: &str) -> Result<Identity, SignInError> {
        let (seed, code) = device_code.split_once('.').ok_or(SignInError::State)?;
        let verifier = Seed(Secret::new(seed.to_owned())).verifier();
        let form = [
            ("grant_type", "urn:ietf:params:oauth:grant-type:device_code"),
            ("device_code", code),
            ("code_verifier", &verifier),
        ];
        self.exchange(self.device_client(), &form, None).await
    }

    /// Admits a request that will call the provider.
    pub(super) fn admit(&self, party: Option<&Party>) -> Result<(), SignInError> {
        let take = |party, rate| self.calls.take(party, self.clock.boot_ms(), rate, 1) == 1;
        let is_admitted =
            take(party.unwrap_or(&Party::Anonymous), ADDRESS_CALLS_PER_SECOND) && take(&Party::Node, CALLS_PER_SECOND);
        is_admitted.then_some(()).ok_or(SignInError::Busy)
    }

    fn browser_client(&self) -> Client<'_> {
        Client(&self.settings.client_id, self.settings.client_secret_file.as_deref())
    }

    fn device_client(&self) -> Client<'_> {
        match &self.settings.device_client_id {
            Some(id) => Client(id, self.settings.device_client_secret_file.as_deref()),
            None => self.browser_client(),
        }
    }

    async fn discover(&self, age_ms: u64) -> Result<Arc<Discovery>, SignInError> {
        self.cache.get(&self.settings, &*self.clock, age_ms).await
    }

    async fn exchange(
        &self,
        client: Client<'_>,
        form: &[(&str, &str)],
        nonce: Option<&str>,
    ) -> Result<Identity, SignInError> {
        let missing = |what: &str| SignInError::Response(format!("it has no `{what}`"));
        let discovery = self.discover(AGE_MS_MAX).await?;
        let endpoint = discovery.metadata.token_endpoint();
        let endpoint = endpoint.ok_or_else(|| missing("token_endpoint"))?;
        let tokens = post(&discovery, endpoint.url(), client, form).await?;
        let id_token = tokens["id_token"].as_str().ok_or_else(|| missing("id_token"))?;
        let claims = match self.verify(&discovery, client, id_token, nonce) {
            // The provider may have rotated its keys.
            Err(SignInError::Signature) => {
                let fresh = self.discover(AGE_MS_MIN).await?;
                self.verify(&fresh, client, id_token, nonce)?
            }
            result => result?,
        };
        let identity = claims::identify(&self.settings, &[&claims]);
        let has_needed_claims = identity.as_ref().is_ok_and(|who| {
            !matches!(
                who.rule,
                Err(SignInError::ClaimMissing(_) | SignInError::EmailUnverified)
            )
        });
        let is_complete = has_needed_claims && identity.as_ref().is_ok_and(|who| who.email.is_some());
        let endpoint = discovery.metadata.userinfo_endpoint().filter(|_| !is_complete);
        let Some((endpoint, access_token)) = endpoint.zip(tokens["access_token"].as_str()) else {
            return identity;
        };
        // In the code flow, a provider may leave these claims to the UserInfo endpoint, as Okta does.
        let request = discovery.http.0.get(endpoint.url().clone()).bearer_auth(access_token);
        match discovery.http.json(request).await {
            Ok(user_info) if user_info["sub"] == claims["sub"] => {
                claims::identify(&self.settings, &[&claims, &user_info])
            }
            // UserInfo was needed only for a contact address, so its failure is not fatal.
            _ if has_needed_claims && self.settings.name_claim != "email" => identity,
            Ok(_) => Err(SignInError::Response("UserInfo describes another person".to_owned())),
            Err(error) => Err(error),
        }
    }

    /// Checks issuer, audience, signature, expiry and nonce, and returns all claims.
    fn verify(
        &self,
        discovery: &Discovery,
        client: Client<'_>,
        text: &str,
        nonce: Option<&str>,
    ) -> Result<Value, SignInError> {
        let now = UNIX_EPOCH + Duration::from_millis(self.clock.wall_ms().saturating_sub(CLOCK_SKEW_MS));
        let (id, metadata) = (ClientId::new(client.0.to_owned()), &discovery.metadata);
        let token = IdToken::parse(text)?;
        // Zitadel adds its project and all sibling clients as audiences, and names the requesting client in `azp`.
        let (is_authorized_party, trusted) = (token.claims["azp"] == client.0, &self.settings.trusted_audiences);
        let verifier = CoreIdTokenVerifier::new_public_client(id, metadata.issuer().clone(), metadata.jwks().clone())
            .set_other_audience_verifier_fn(move |other| {
                is_authorized_party || trusted.iter().any(|one| one == other.as_str())
            })
            .set_time_fn(move || now.into());
        token.verify(&verifier, nonce)
    }
}

/// Posts a form with the client's credentials. The secret is read each time, so replacing it needs no restart.
async fn post(
    discovery: &Discovery,
    url: &Url,
    client: Client<'_>,
    form: &[(&str, &str)],
) -> Result<Value, SignInError> {
    let Client(id, secret_file) = client;
    let secret = secret_file.map(std::fs::read).transpose();
    let secret =
        secret.map_err(|error| SignInError::Misconfigured(format!("cannot read the client secret: {error}")))?;
    let secret = secret.map(|bytes| text::decode(&bytes).trim_start_matches('\u{feff}').trim().to_owned());
    let methods = discovery.metadata.token_endpoint_auth_methods_supported();
    let takes_post = methods.is_some_and(|methods| methods.contains(&CoreClientAuthMethod::ClientSecretPost));
    let (mut request, mut form) = (discovery.http.0.post(url.clone()), form.to_vec());
    match secret.as_deref() {
        Some(secret) if takes_post => form.extend([("client_id", id), ("client_secret", secret)]),
        Some(secret) => request = request.basic_auth(segment(id), Some(segment(secret))),
        None => form.push(("client_id", id)),
    }
    let body = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(form)
        .finish();
    let request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
    discovery.http.json(request.body(body)).await
}
