//! The `[gateway]` section of a node's configuration.

use std::num::{NonZeroU8, NonZeroU16};

use holdfast_proto::id::Name;
use hyper::Uri;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

/// Leaves room for a label in a host name.
const DOMAIN_BYTES_MAX: usize = 189;

/// Where the gateway listens, and what it accepts.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Config {
    /// Its TCP port. If that is taken, it uses a free one and keeps it.
    pub port: u16,
    /// The URL that tenants are given, such as that of a load balancer; by default this node's address.
    #[serde(deserialize_with = "base_url")]
    pub url: Option<String>,
    /// The domain below which each link gets a host name, with the port that browsers use if that is not `port`.
    #[serde(deserialize_with = "link_domain")]
    pub link_domain: Option<String>,
    /// Its threads, and so the most cores that requests can take from workloads.
    pub threads: NonZeroU8,
    /// Largest request body.
    pub body_mib_max: u32,
    /// Disk space for the large bodies of open requests. One tenant gets half of it.
    pub spool_mib_max: u32,
    /// How long a stopping daemon waits for open requests. The default fits `TimeoutStopSec` of the systemd unit.
    pub stop_seconds_max: u32,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            port: 7_443,
            url: None,
            link_domain: None,
            threads: NonZeroU8::MIN.saturating_add(1),
            body_mib_max: 128,
            spool_mib_max: 4_096,
            stop_seconds_max: 75,
        }
    }
}

fn base_url<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    let text = String::deserialize(deserializer)?;
    let is_valid = |url: Uri| matches!(url.scheme_str(), Some("http" | "https")) && url.query().is_none();
    match text.len() <= holdfast_proto::limits::TEXT_BYTES_MAX && text.parse().is_ok_and(is_valid) {
        true => Ok(Some(text.trim_end_matches('/').to_owned())),
        false => Err(D::Error::custom("expected a URL such as https://inference.example.com")),
    }
}

fn link_domain<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    let text = String::deserialize(deserializer)?.to_ascii_lowercase();
    let text = text.strip_prefix("*.").unwrap_or(&text);
    let (name, port) = text.split_once(':').unwrap_or((text, "443"));
    let is_label = |label: &str| label.parse().is_ok_and(|label: Name| label.is_dns_label());
    let is_name = name.split('.').all(is_label) && name.parse::<std::net::IpAddr>().is_err();
    match is_name && name.len() <= DOMAIN_BYTES_MAX && port.parse::<NonZeroU16>().is_ok() {
        true => Ok(Some(text.to_owned())),
        false => Err(D::Error::custom(
            "expected an ASCII domain such as apps.example.net or apps.example.net:443",
        )),
    }
}
