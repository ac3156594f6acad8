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

/// Maximum cache age, which bounds how long a withdrawn signing key stays trusted.
pub(super) const AGE_MS_MAX: u64 = 600_000;
/// Minimum interval between fetches, regardless of request rate.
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
    let issuer = |text: String| IssuerUrl::new(text).map_err(|error| SignInError::Misconfigured(error.to_string()));
    let mut found = Metadata::discover_async(issuer(settings.issuer.clone())?, &http).await;
    if matches!(found, Err(DiscoveryError::Validation(_))) {
        // An issuer has the same discovery URL with and without a final slash.
        let other = settings
            .issuer
            .strip_suffix('/')
            .map_or_else(|| format!("{}/", settings.issuer), str::to_owned);
        found = Metadata::discover_async(issuer(other)?, &http).await.or(found);
    }
    let metadata = found.map_err(|error| match error {
        DiscoveryError::Request(error) => error,
        DiscoveryError::Validation(cause) => SignInError::Misconfigured(cause),
        other => SignInError::Response(chain(&other)),
    })?;
    Ok(Arc::new(Discovery { http, metadata }))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::{AtomicU64, Ordering};

    use axum::response::Redirect;
    use axum::routing::get;
    use axum::{Json, Router};
    use serde_json::json;

    use super::*;

    struct FixedClock(u64);

    impl Clock for FixedClock {
        fn boot_ms(&self) -> u64 {
            self.0
        }
        fn wall_ms(&self) -> u64 {
            self.0
        }
    }

    /// Serves discovery with this path for the keys, and counts its requests.
    async fn serve(keys: &str) -> (Settings, Arc<AtomicU64>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let issuer = format!("http://{}", listener.local_addr().unwrap());
        let document = json!({ "issuer": issuer, "authorization_endpoint": issuer, "jwks_uri": format!("{issuer}{keys}"),
            "response_types_supported": ["code"], "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": ["RS256"] });
        let fetches = Arc::new(AtomicU64::new(0));
        let counter = fetches.clone();
        let describe = move || async move {
            counter.fetch_add(1, Ordering::SeqCst);
            Json(document)
        };
        let router = Router::new()
            .route("/.well-known/openid-configuration", get(describe))
            .route("/keys", get(|| async { Json(json!({ "keys": [] })) }))
            .route("/moved", get(|| async { Redirect::to("/keys") }))
            .route("/huge", get(|| async { " ".repeat(2 << 20) }));
        tokio::spawn(async move { axum::serve(listener, router).await });
        let settings = Settings {
            issuer,
            ..Settings::default()
        };
        (settings, fetches)
    }

    #[tokio::test]
    async fn keys_are_cached_and_refreshed_at_a_bounded_rate() {
        let ((settings, fetches), cache) = (serve("/keys").await, Cache::default());
        for (now_ms, age_ms, expected) in [
            (0, AGE_MS_MAX, 1),
            (AGE_MS_MIN - 1, AGE_MS_MIN, 1),
            (AGE_MS_MIN, AGE_MS_MIN, 2),
            (AGE_MS_MAX, AGE_MS_MAX, 2),
            (AGE_MS_MAX + AGE_MS_MIN, AGE_MS_MAX, 3),
        ] {
            assert!(cache.get(&settings, &FixedClock(now_ms), age_ms).await.is_ok());
            assert_eq!(fetches.load(Ordering::SeqCst), expected, "at {now_ms}");
        }
    }

    #[tokio::test]
    async fn redirects_and_huge_responses_fail_and_are_retried_after_a_pause() {
        for (keys, cause) in [("/moved", "303"), ("/huge", "exceeds")] {
            let ((settings, fetches), cache) = (serve(keys).await, Cache::default());
            for (now_ms, expected) in [(0, 1), (1, 1), (AGE_MS_MIN, 2)] {
                let error = cache
                    .get(&settings, &FixedClock(now_ms), AGE_MS_MAX)
                    .await
                    .err()
                    .unwrap();
                assert!(error.to_string().contains(cause), "{error}");
                assert_eq!(fetches.load(Ordering::SeqCst), expected);
            }
        }
    }
}
