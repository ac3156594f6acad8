//! Fetches and caches the provider's endpoints and signing keys.

use std::sync::Arc;

use holdfast_base::env::Clock;
use holdfast_base::error::chain;
use openidconnect::{
    AdditionalProviderMetadata, DeviceAuthorizationUrl, DiscoveryError, IssuerUrl, ProviderMetadata, core,
};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::config::Settings;
use super::error::SignInError;
use super::http::Http;

/// A key that the provider has withdrawn is trusted no longer than this.
pub(super) const AGE_MS_MAX: u64 = 600_000;
/// Least time between two fetches, whatever requests arrive.
pub(super) const AGE_MS_MIN: u64 = 2_000;

#[derive(Debug, Clone, Deserialize, Serialize)]
pub(super) struct DeviceEndpoint {
    pub device_authorization_endpoint: Option<DeviceAuthorizationUrl>,
}

impl AdditionalProviderMetadata for DeviceEndpoint {}

type Metadata = ProviderMetadata<
    DeviceEndpoint,
    core::CoreAuthDisplay,
    core::CoreClientAuthMethod,
    core::CoreClaimName,
    core::CoreClaimType,
    core::CoreGrantType,
    core::CoreJweContentEncryptionAlgorithm,
    core::CoreJweKeyManagementAlgorithm,
    core::CoreJsonWebKey,
    core::CoreResponseMode,
    core::CoreResponseType,
    core::CoreSubjectIdentifierType,
>;

pub(super) struct Discovery {
    pub http: Http,
    pub metadata: Metadata,
}

type Fetched = Result<Arc<Discovery>, SignInError>;

/// The last fetch and its time. Nothing is fetched at startup, so a node starts while the provider is down.
#[derive(Default)]
pub(super) struct Cache(Mutex<Option<(u64, Fetched)>>);

impl Cache {
    /// Fetches unless the cached result is younger than `age_ms`. Concurrent callers share one fetch.
    pub(super) async fn get(&self, settings: &Settings, clock: &dyn Clock, age_ms: u64) -> Fetched {
        let mut cached = self.0.lock().await;
        if let Some((at_ms, result)) = &*cached
            && clock.boot_ms().saturating_sub(*at_ms) < if result.is_ok() { age_ms } else { AGE_MS_MIN }
        {
            return result.clone();
        }
        let result = fetch(settings).await;
        *cached = Some((clock.boot_ms(), result.clone()));
        result
    }
}

async fn fetch(settings: &Settings) -> Fetched {
    let http = Http::new(settings.ca_file.as_deref())?;
    let issuer = IssuerUrl::new(settings.issuer.clone());
    let issuer = issuer.map_err(|error| SignInError::Misconfigured(error.to_string()))?;
    let metadata = Metadata::discover_async(issuer, &http)
        .await
        .map_err(|error| match error {
            DiscoveryError::Request(error) => error,
            DiscoveryError::Validation(cause) => SignInError::Misconfigured(cause),
            other => SignInError::Response(chain(&other)),
        })?;
    Ok(Arc::new(Discovery { http, metadata }))
}
