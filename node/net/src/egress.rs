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

/// IPv4 networks that are not the public internet, from IANA's registry of special addresses, and the one address outside of it
/// under which a cloud talks to its own machines (Azure).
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

/// The public part of IPv6, and what of it leads elsewhere: protocol assignments with Teredo, examples, 6to4.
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

/// Where webhooks may lead.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reach {
    /// Networks that the operator has opened; nothing but these is posted to in clear.
    pub networks: Vec<IpNet>,
}

impl Reach {
    /// Whether events may be posted to an address.
    pub fn permits(&self, address: IpAddr, encrypted: bool) -> bool {
        let address = address.to_canonical();
        self.networks.iter().any(|network| network.contains(&address)) || (encrypted && is_public(address))
    }

    /// Why an address is not posted to, and who can change that.
    pub fn refusal(address: IpAddr) -> String {
        format!(
            "{address} is not an address that webhooks may reach: only the public internet over https:// is, and what an operator names under `networks` in [webhooks] of the nodes' configuration"
        )
    }

    /// Reads a URL as far as can be judged before its name is looked up.
    ///
    /// # Errors
    /// What is wrong with it, for a person.
    pub fn judge(&self, url: &str) -> Result<Url, String> {
        let url = Url::parse(url).map_err(|error| format!("the URL cannot be read: {error}"))?;
        let encrypted = url.scheme() == "https";
        if !encrypted && (url.scheme() != "http" || self.networks.is_empty()) {
            return Err(
                "a webhook's URL begins with https://; http:// is for networks that the operator has named".to_owned(),
            );
        }
        if !url.username().is_empty() || url.password().is_some() {
            return Err(
                "the URL has a user name or a password, which everybody who sees the events would see".to_owned(),
            );
        }
        // The parser has brought every way to write an address into one form.
        let host = url.host_str().unwrap_or_default();
        match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(address) if !self.permits(address, encrypted) => Err(Self::refusal(address)),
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn nothing_inside_is_reached_however_it_is_written() {
        let reach = Reach::default();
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
            assert!(reach.judge(url).is_err(), "{url}");
        }
        for url in [
            "https://hooks.example/in?a=b",
            "https://93.184.216.34/",
            "https://[2606:2800:220:1::1]:8443/",
        ] {
            assert!(reach.judge(url).is_ok(), "{url}");
        }
    }

    #[test]
    fn a_network_that_the_operator_names_is_reached_in_clear_too_and_no_other() {
        let reach = Reach {
            networks: vec!["10.2.0.0/16".parse().unwrap()],
        };
        for (address, clear, encrypted) in [
            ("10.2.3.4", true, true),
            ("::ffff:10.2.3.4", true, true),
            ("10.3.0.1", false, false),
            ("93.184.216.34", false, true),
        ] {
            let address = address.parse().unwrap();
            assert_eq!(
                (reach.permits(address, false), reach.permits(address, true)),
                (clear, encrypted)
            );
        }
    }
}
