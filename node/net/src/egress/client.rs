//! An HTTP client whose resolver enforces the egress policy.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use holdfast_base::error::chain;
use reqwest::Client;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::redirect::Policy;

use super::EgressPolicy;
use super::proxy::Proxy;
use crate::tls::web_client;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A pooled connection is closed after this long without a request.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a client for URLs that tenants choose. It connects only to names that the policy permits, and follows no redirect. Check
/// each URL with [`EgressPolicy::check_url`] too, because an IP address is not looked up, and with [`permit`](super::proxy::permit),
/// because a proxy looks names up.
///
/// # Errors
/// When the platform's root certificates cannot be loaded.
pub fn guarded(
    policy: Arc<EgressPolicy>,
    proxy: Option<&Proxy>,
    encrypted: bool,
) -> Result<reqwest::ClientBuilder, String> {
    Ok(Proxy::apply(proxy, Client::builder())
        .redirect(Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
        .pool_idle_timeout(POOL_IDLE_TIMEOUT)
        .user_agent(concat!("holdfast/", env!("CARGO_PKG_VERSION")))
        .dns_resolver(FilteringResolver {
            policy,
            proxy: proxy.cloned(),
            encrypted,
        })
        .tls_backend_preconfigured(web_client().map_err(|error| chain(&error))?))
}

/// Drops forbidden addresses from DNS results. The client connects to exactly these results, which prevents DNS
/// rebinding.
struct FilteringResolver {
    policy: Arc<EgressPolicy>,
    proxy: Option<Proxy>,
    encrypted: bool,
}

impl Resolve for FilteringResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let (policy, encrypted) = (self.policy.clone(), self.encrypted);
        let is_proxy = self.proxy.as_ref().is_some_and(|proxy| proxy.is_named(name.as_str()));
        Box::pin(async move {
            let found = tokio::net::lookup_host((name.as_str(), 0)).await?;
            let (allowed, others): (Vec<SocketAddr>, Vec<_>) =
                found.partition(|address| is_proxy || policy.permits(address.ip(), encrypted));
            match (allowed.is_empty(), others.first()) {
                (true, Some(other)) => Err(EgressPolicy::denial_message(other.ip()).into()),
                _ => Ok(Box::new(allowed.into_iter()) as Addrs),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn a_name_that_resolves_to_an_internal_address_is_rejected() {
        let resolved = async |networks: &[&str]| {
            let resolver = FilteringResolver {
                policy: Arc::new(EgressPolicy {
                    networks: networks.iter().map(|network| network.parse().unwrap()).collect(),
                }),
                proxy: None,
                encrypted: true,
            };
            resolver
                .resolve("localhost".parse().unwrap())
                .await
                .map(Iterator::count)
        };
        assert!(resolved(&[]).await.unwrap_err().to_string().contains("networks"));
        assert_eq!(resolved(&["127.0.0.1/32"]).await.unwrap(), 1);
    }
}
