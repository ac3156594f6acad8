//! The `[email]` section of a voter's configuration.

use std::net::IpAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;

use lettre::message::Mailbox;
use serde::Deserialize;

/// The operator's SMTP server.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Section")]
pub struct Config {
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) tls: Tls,
    pub(super) from: Mailbox,
    /// The user name, and the file with its password.
    pub(super) login: Option<(String, PathBuf)>,
    pub(super) ca_file: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Tls {
    /// Required, so that nobody on the path can strip it.
    #[serde(alias = "STARTTLS")]
    Starttls,
    #[serde(alias = "ssl")]
    Implicit,
    None,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Section {
    host: String,
    port: Option<NonZeroU16>,
    tls: Option<Tls>,
    from: String,
    username: Option<String>,
    password_file: Option<PathBuf>,
    ca_file: Option<PathBuf>,
}

/// Parses `name@example.com` or `Name <name@example.com>`.
pub(super) fn mailbox(text: &str) -> Option<Mailbox> {
    let text = text.trim();
    text.parse().ok().filter(|_| !text.contains(char::is_control))
}

impl TryFrom<Section> for Config {
    type Error = &'static str;

    fn try_from(section: Section) -> Result<Self, Self::Error> {
        let host = section.host.trim().trim_matches(['[', ']']).to_ascii_lowercase();
        let ip = host.parse::<IpAddr>().ok();
        let is_name = !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
        if ip.is_none() && !is_name {
            return Err("[email] `host` must be a host name or an IP address; set `port` and `tls` separately");
        }
        let is_loopback = host == "localhost" || ip.is_some_and(|ip| ip.is_loopback());
        let port = section.port.map(NonZeroU16::get);
        let tls = section.tls.unwrap_or(match port {
            Some(465) => Tls::Implicit,
            _ if is_loopback && section.ca_file.is_none() => Tls::None,
            _ => Tls::Starttls,
        });
        if section.username.is_some() != section.password_file.is_some() {
            return Err("[email] requires `username` and `password_file` together");
        }
        Ok(Self {
            host,
            port: port.unwrap_or(match tls {
                Tls::Starttls => 587,
                Tls::Implicit => 465,
                Tls::None => 25,
            }),
            tls,
            from: mailbox(&section.from).ok_or("[email] `from` must be an address such as billing@example.com")?,
            login: section.username.zip(section.password_file),
            ca_file: section.ca_file,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_is_unencrypted_by_default() {
        for (keys, expected) in [
            ("host = 'smtp.example.com'", (Tls::Starttls, 587)),
            ("host = 'smtp.example.com'\nport = 25", (Tls::Starttls, 25)),
            ("host = 'smtp.example.com'\nport = 465", (Tls::Implicit, 465)),
            ("host = 'smtp.example.com'\ntls = 'none'", (Tls::None, 25)),
            ("host = 'localhost.example.com'", (Tls::Starttls, 587)),
            ("host = '[::1]'", (Tls::None, 25)),
        ] {
            let config: Config = toml::from_str(&format!("from = 'a@example.com'\n{keys}")).unwrap();
            assert_eq!((config.tls, config.port), expected, "{keys}");
        }
    }
}
