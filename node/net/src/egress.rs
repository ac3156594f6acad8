//! The egress policy: URLs that tenants choose may lead to the public internet, and to the networks that the operator names.
//!
//! Webhooks, registries and buckets are contacted from inside the operator's network. Without a policy, any tenant could reach that
//! network, the node itself and its cloud's metadata service (SSRF). A name may later resolve differently, so the HTTP client checks
//! the address of every connection.

#[doc(hidden)]
pub mod client;
#[doc(hidden)]
pub mod proxy;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use reqwest::Url;

/// Non-public IPv4 networks: IANA's special-purpose registry, plus Azure's platform address 168.63.129.16.
const NOT_PUBLIC_V4: [Ipv4Net; 16] = [
    v4(0, 0, 0, 0, 8),
    v4(10, 0, 0, 0, 8),
    v4(100, 64, 0, 0, 10),
    v4(127, 0, 0, 0, 8),
    v4(168, 63, 129, 16, 32),
    v4(169, 254, 0, 0, 16),
    v4(172, 16, 0, 0, 12),
    v4(192, 0, 0, 0, 24),
    v4(192, 0, 2, 0, 24),
    v4(192, 88, 99, 0, 24),
    v4(192, 168, 0, 0, 16),
    v4(198, 18, 0, 0, 15),
    v4(198, 51, 100, 0, 24),
    v4(203, 0, 113, 0, 24),
    v4(224, 0, 0, 0, 4),
    v4(240, 0, 0, 0, 4),
];

/// IPv6 global unicast. The exceptions below are protocol assignments (including Teredo), documentation ranges and
/// 6to4.
const PUBLIC_V6: Ipv6Net = v6(0x2000, 0, 3);
const NOT_PUBLIC_V6: [Ipv6Net; 4] = [
    v6(0x2001, 0, 23),
    v6(0x2001, 0xdb8, 32),
    v6(0x2002, 0, 16),
    v6(0x3fff, 0, 20),
];

const fn v4(a: u8, b: u8, c: u8, d: u8, bits: u8) -> Ipv4Net {
    Ipv4Net::new_assert(Ipv4Addr::new(a, b, c, d), bits)
}

const fn v6(first: u16, second: u16, bits: u8) -> Ipv6Net {
    Ipv6Net::new_assert(Ipv6Addr::new(first, second, 0, 0, 0, 0, 0, 0), bits)
}

const SCHEME_REQUIREMENT: &str = "must start with https://; http:// works only for networks that the operator allows";

/// Why the egress policy rejects a URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UrlError {
    /// The URL cannot be parsed.
    #[error("invalid URL: {0}")]
    Malformed(String),
    /// Its scheme is not allowed.
    #[error("an allowed URL {}", SCHEME_REQUIREMENT)]
    Scheme,
    /// It contains credentials.
    #[error("the URL must not contain a user name or password, because events would expose it")]
    Credentials,
    /// Its host is a forbidden IP address.
    #[error(
        "{0} is not an allowed destination; use a public https:// URL, or ask an operator to add its network to `networks` in [webhooks] of the nodes' configuration"
    )]
    Address(IpAddr),
}

/// The destinations allowed for tenants' URLs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EgressPolicy {
    /// Networks that the operator allows besides the public internet. Only these may be reached over plain HTTP.
    pub networks: Vec<IpNet>,
}

impl EgressPolicy {
    /// Whether a connection to `address` is allowed.
    pub fn permits(&self, address: IpAddr, encrypted: bool) -> bool {
        let address = address.to_canonical();
        self.networks.iter().any(|network| network.contains(&address)) || (encrypted && is_public(address))
    }

    /// The error message for a forbidden address.
    pub fn denial_message(address: IpAddr) -> String {
        UrlError::Address(address).to_string()
    }

    /// Like [`Self::parse_url`], with errors worded for a webhook.
    ///
    /// # Errors
    /// A user-facing message if the URL is invalid or forbidden.
    pub fn check_url(&self, url: &str) -> Result<Url, String> {
        self.parse_url(url).map_err(|error| match error {
            UrlError::Scheme => format!("a webhook's URL {SCHEME_REQUIREMENT}"),
            other => other.to_string(),
        })
    }

    /// Parses a URL and applies the checks that need no DNS lookup.
    ///
    /// # Errors
    /// If the URL is invalid or forbidden.
    pub fn parse_url(&self, url: &str) -> Result<Url, UrlError> {
        let url = Url::parse(url).map_err(|error| UrlError::Malformed(error.to_string()))?;
        let encrypted = url.scheme() == "https";
        if !encrypted && (url.scheme() != "http" || self.networks.is_empty()) {
            return Err(UrlError::Scheme);
        }
        if !url.username().is_empty() || url.password().is_some() {
            return Err(UrlError::Credentials);
        }
        // The parser has normalized other notations, such as `0x7f.1`.
        let host = url.host_str().unwrap_or_default();
        match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(address) if !self.permits(address, encrypted) => Err(UrlError::Address(address)),
            _ => Ok(url),
        }
    }
}

fn is_public(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => !NOT_PUBLIC_V4.iter().any(|network| network.contains(&address)),
        IpAddr::V6(address) => {
            PUBLIC_V6.contains(&address) && !NOT_PUBLIC_V6.iter().any(|network| network.contains(&address))
        }
    }
}

released_names!(egress);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn internal_addresses_are_rejected_in_any_notation() {
        let policy = EgressPolicy::default();
        for url in [
            "https://127.0.0.1/",
            "https://2130706433/",
            "https://0x7f.1/",
            "https://0/",
            "https://10.1.2.3/",
            "https://172.31.0.1/",
            "https://192.168.1.1:8443/",
            "https://169.254.169.254/latest/meta-data/",
            "https://168.63.129.16/",
            "https://100.100.100.200/",
            "https://[::1]/",
            "https://[::]/",
            "https://[::ffff:127.0.0.1]/",
            "https://[64:ff9b::7f00:1]/",
            "https://[fe80::1]/",
            "https://[fd00:ec2::254]/",
            "https://[2002:7f00:1::]/",
            "https://255.255.255.255/",
            "http://93.184.216.34/",
            "https://name:word@hooks.example/",
            "ftp://hooks.example/",
            "file:///etc/passwd",
            "hooks.example",
        ] {
            assert!(policy.check_url(url).is_err(), "{url}");
        }
        for url in [
            "https://hooks.example/in?a=b",
            "https://93.184.216.34/",
            "https://[2606:2800:220:1::1]:8443/",
        ] {
            assert!(policy.check_url(url).is_ok(), "{url}");
        }
    }

    #[test]
    fn scheme_error_mentions_webhooks_only_for_webhooks() {
        let (policy, url) = (EgressPolicy::default(), "file:///hook");
        let error = policy.parse_url(url).unwrap_err();
        assert_eq!(error, UrlError::Scheme);
        assert!(error.to_string().starts_with("an allowed URL must start"));
        assert!(
            policy
                .check_url(url)
                .unwrap_err()
                .starts_with("a webhook's URL must start")
        );
    }

    #[test]
    fn only_configured_networks_allow_plain_http() {
        let policy = EgressPolicy {
            networks: vec!["10.2.0.0/16".parse().unwrap()],
        };
        for (address, plaintext, encrypted) in [
            ("10.2.3.4", true, true),
            ("::ffff:10.2.3.4", true, true),
            ("10.3.0.1", false, false),
            ("93.184.216.34", false, true),
        ] {
            let address = address.parse().unwrap();
            assert_eq!(
                (policy.permits(address, false), policy.permits(address, true)),
                (plaintext, encrypted)
            );
        }
    }
}
