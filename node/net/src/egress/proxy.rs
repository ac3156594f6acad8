//! The operator's HTTP proxy, through which a node reaches registries, buckets, webhooks and the identity provider.
//!
//! Like `HTTPS_PROXY` and `NO_PROXY`, the setting is process-wide.

use std::net::IpAddr;
use std::sync::OnceLock;

use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use reqwest::{ClientBuilder, Url};
use serde::Deserialize;

use super::EgressPolicy;

static CONFIGURED: OnceLock<Proxy> = OnceLock::new();

/// A proxy's URL, which may hold a password.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct ProxyUrl(Url);

impl std::fmt::Debug for ProxyUrl {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.host_str().fmt(out)
    }
}

impl TryFrom<String> for ProxyUrl {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let scheme = if text.contains("://") { "" } else { "http://" };
        let url = Url::parse(&format!("{scheme}{}", text.trim())).ok();
        let url = url.filter(|url| url.scheme() == "http" && url.has_host() && url.path() == "/");
        url.map(Self)
            .ok_or("expected an HTTP proxy such as http://proxy.example:3128")
    }
}

/// A proxy, and the destinations that bypass it.
#[derive(Debug, Clone)]
pub struct Proxy {
    url: ProxyUrl,
    /// Destinations that bypass the proxy, in the format of `NO_PROXY`.
    exceptions: String,
}

impl Proxy {
    /// Makes this process use a proxy. Only the first call has an effect.
    pub fn configure(url: &ProxyUrl, exceptions: &[String]) {
        CONFIGURED.get_or_init(|| Self::new(url.clone(), exceptions.join(",")));
    }

    fn new(url: ProxyUrl, mut exceptions: String) -> Self {
        let host = url.0.host_str().unwrap_or_default();
        // A proxy on another machine would reach its own loopback.
        if host != "localhost" && !parse_ip(host).is_some_and(|address| address.is_loopback()) {
            exceptions += ",localhost,127.0.0.0/8,::1";
        }
        Self { url, exceptions }
    }

    /// The configured proxy.
    pub fn current() -> Option<&'static Self> {
        CONFIGURED.get()
    }

    /// The proxy of image pulls: the configured one, or else that of the daemon's `HTTPS_PROXY`.
    pub fn for_pulls() -> Option<Self> {
        Self::current().cloned().or_else(|| {
            let url = env_var("HTTPS_PROXY")?.try_into().ok()?;
            Some(Self::new(url, env_var("NO_PROXY").unwrap_or_default()))
        })
    }

    /// Whether pulls use an `HTTPS_PROXY` whose protocol, such as SOCKS, only skopeo speaks.
    pub fn is_left_to_skopeo() -> bool {
        Self::for_pulls().is_none() && env_var("HTTPS_PROXY").is_some_and(|url| url.contains("://"))
    }

    /// The variables that make another program use it.
    pub fn variables(&self) -> [(&'static str, String); 3] {
        let url = self.url.0.to_string();
        [
            ("HTTPS_PROXY", url.clone()),
            ("HTTP_PROXY", url),
            ("NO_PROXY", self.exceptions.clone()),
        ]
    }

    /// Its address and credentials, unless the destination bypasses it.
    pub fn intercept(&self, destination: &Url) -> Option<Intercept> {
        let matcher = Matcher::builder()
            .all(self.url.0.as_str())
            .no(self.exceptions.as_str())
            .build_lossy();
        matcher.intercept(&destination.as_str().parse().ok()?)
    }

    pub(super) fn is_named(&self, name: &str) -> bool {
        self.url.0.host_str() == Some(name)
    }

    /// Makes a client use a proxy, and ignore those of the environment.
    pub fn apply(proxy: Option<&Self>, client: ClientBuilder) -> ClientBuilder {
        let exceptions = proxy.and_then(|proxy| reqwest::NoProxy::from_string(&proxy.exceptions));
        match proxy.and_then(|proxy| reqwest::Proxy::all(proxy.url.0.clone()).ok()) {
            Some(all) => client.no_proxy().proxy(all.no_proxy(exceptions)),
            None => client.no_proxy(),
        }
    }
}

fn env_var(name: &str) -> Option<String> {
    std::env::var(name).or_else(|_| std::env::var(name.to_lowercase())).ok()
}

fn parse_ip(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

/// Applies the egress policy to a URL before it goes to a proxy, which looks the name up by itself.
///
/// Nodes behind a proxy often cannot resolve public names. Such a name passes over HTTPS if it could be public.
///
/// # Errors
/// Why the destination is not allowed.
pub async fn permit(policy: &EgressPolicy, proxy: Option<&Proxy>, url: &Url) -> Result<(), String> {
    if proxy.is_none() {
        return Ok(());
    }
    let (host, encrypted) = (url.host_str().unwrap_or_default(), url.scheme() == "https");
    match tokio::net::lookup_host((host.trim_matches(['[', ']']), 0)).await {
        Ok(mut found) => match found.find(|address| !policy.permits(address.ip(), encrypted)) {
            Some(address) => Err(EgressPolicy::denial_message(address.ip())),
            None => Ok(()),
        },
        Err(_) if encrypted && may_be_public(host) => Ok(()),
        Err(_) if policy.networks.iter().any(|network| network.prefix_len() == 0) => Ok(()),
        Err(error) => Err(format!("cannot resolve {host}: {error}")),
    }
}

fn may_be_public(name: &str) -> bool {
    const PRIVATE: [&str; 7] = ["localhost", "local", "localdomain", "internal", "lan", "corp", "arpa"];
    let tld = name.trim_end_matches('.').rsplit_once('.').map(|(_, tld)| tld);
    tld.is_some_and(|tld| !PRIVATE.contains(&tld))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy(url: &str, exceptions: &str) -> Proxy {
        Proxy::new(url.to_owned().try_into().unwrap(), exceptions.to_owned())
    }

    #[test]
    fn exceptions_and_a_remote_proxys_loopback_bypass_it() {
        let (remote, local) = (
            proxy("me:secret@proxy.example:3128", ".corp.example,10.0.0.0/8"),
            proxy("127.0.0.1:3128", ""),
        );
        let is_used = |proxy: &Proxy, url: &str| proxy.intercept(&url.parse().unwrap()).is_some();
        assert!(is_used(&remote, "https://s3.example/") && is_used(&local, "http://127.0.0.1:9/"));
        for url in ["https://s3.corp.example/", "https://10.1.2.3/", "http://127.0.0.1:9/"] {
            assert!(!is_used(&remote, url), "{url}");
        }
        assert!(!format!("{remote:?}").contains("secret"));
        for text in ["", "socks5://proxy.example", "http://proxy.example/proxy.pac"] {
            assert!(ProxyUrl::try_from(text.to_owned()).is_err(), "{text}");
        }
    }

    #[tokio::test]
    async fn a_proxy_opens_no_address_that_the_policy_forbids() {
        let proxy = proxy("127.0.0.1:3128", "");
        for url in [
            "https://localhost/",
            "https://10.0.0.1/",
            "https://[::1]/",
            "http://93.184.216.34/",
        ] {
            assert!(
                permit(&EgressPolicy::default(), Some(&proxy), &url.parse().unwrap())
                    .await
                    .is_err(),
                "{url}"
            );
        }
        assert!(
            ["vault", "metadata.google.internal", "db.corp."]
                .iter()
                .all(|name| !may_be_public(name))
        );
        assert!(may_be_public("registry.example"));
    }
}
