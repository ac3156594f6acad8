//! The `[ssh]` section of a node's configuration.

use std::num::NonZeroU16;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

/// Whether and where a node accepts SSH.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Config {
    /// Whether this node accepts SSH. If not, its leases are still reachable through other nodes.
    pub enabled: bool,
    /// The TCP port. If it is taken, the node uses a free one.
    pub port: Option<u16>,
    /// The `host:port` that tenants are given, such as that of a load balancer; by default this node's.
    #[serde(deserialize_with = "address")]
    pub address: Option<String>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            enabled: true,
            port: None,
            address: None,
        }
    }
}

impl Config {
    /// Splits a `host:port`. It accepts nothing that a shell or `ssh_config` would interpret in the host.
    pub fn split_address(address: &str) -> Option<(&str, NonZeroU16)> {
        holdfast_client::ssh::split_address(address)
    }
}

fn address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    let text = String::deserialize(deserializer)?;
    match Config::split_address(&text) {
        Some(_) => Ok(Some(text)),
        None => Err(D::Error::custom("expected HOST:PORT, such as ssh.example.com:22")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_plain_host_and_a_port() {
        let host = |address| Config::split_address(address).map(|(host, _)| host);
        assert_eq!(host("gpu-1.example:22"), Some("gpu-1.example"));
        assert_eq!(host("[::1]:7422"), Some("::1"));
        for invalid in [
            "gpu1",
            ":22",
            "gpu1:0",
            "gpu1:65536",
            "-o:22",
            "a b:22",
            "a\nb:22",
            "::1:22",
            "[a]:22",
        ] {
            assert_eq!(host(invalid), None, "{invalid}");
        }
    }
}
