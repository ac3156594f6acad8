//! The `[oidc]` section of holdfast.toml.

use std::path::PathBuf;

use holdfast_base::duration;
use holdfast_proto::id::Name;
use holdfast_proto::setting::PERSONAL_TOKEN_LIFE_MAX;
use holdfast_proto::tenant::Role;
use holdfast_proto::time::Span;
use openidconnect::IssuerUrl;
use openidconnect::url::{Host, Url};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

const SESSION_MIN: Span = Span::seconds(60);

/// Single sign-on through OpenID Connect. An empty section turns it off.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Settings")]
pub struct Config(pub(super) Option<Settings>);

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Settings {
    #[serde(deserialize_with = "issuer")]
    pub issuer: String,
    pub client_id: String,
    pub client_secret_file: Option<PathBuf>,
    /// Some providers allow the device flow only for a separate kind of client.
    pub device_client_id: Option<String>,
    pub device_client_secret_file: Option<PathBuf>,
    pub ca_file: Option<PathBuf>,
    pub name: String,
    pub scopes: Vec<String>,
    pub name_claim: String,
    pub groups_claim: String,
    pub unverified_email: Option<UnverifiedEmail>,
    pub trusted_audiences: Vec<String>,
    #[serde(deserialize_with = "session")]
    pub session: Span,
    pub rules: Vec<Rule>,
}

/// The policy for people whose email address the provider has not verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum UnverifiedEmail {
    /// They cannot sign in if the address would be their name.
    Reject,
    /// They get a generated name, and can sign up, but no rule applies to them.
    SignUp,
    /// They get a generated name.
    Ignore,
    /// The address counts as verified.
    Trust,
}

/// Maps an identity provider's group to a role, tenant and project.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Rule {
    pub group: String,
    pub role: Role,
    pub tenant: Option<Name>,
    pub project: Option<Name>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            issuer: String::new(),
            client_id: String::new(),
            client_secret_file: None,
            device_client_id: None,
            device_client_secret_file: None,
            ca_file: None,
            name: "SSO".to_owned(),
            scopes: vec!["email".to_owned(), "profile".to_owned()],
            name_claim: "email".to_owned(),
            groups_claim: "groups".to_owned(),
            unverified_email: None,
            trusted_audiences: Vec::new(),
            session: Span::seconds(12 * 3_600),
            rules: Vec::new(),
        }
    }
}

impl Settings {
    pub(super) fn unverified_email(&self) -> UnverifiedEmail {
        // Authentik, whose issuers have this path, reports every address as unverified.
        self.unverified_email
            .unwrap_or(match self.issuer.contains("/application/o/") {
                true => UnverifiedEmail::Ignore,
                false => UnverifiedEmail::SignUp,
            })
    }

    /// The `scope` parameter.
    pub(super) fn scope(&self) -> String {
        let others = self
            .scopes
            .iter()
            .map(String::as_str)
            .filter(|scope| *scope != "openid");
        ["openid"].into_iter().chain(others).collect::<Vec<_>>().join(" ")
    }
}

impl TryFrom<Settings> for Config {
    type Error = String;

    fn try_from(settings: Settings) -> Result<Self, String> {
        if settings == Settings::default() {
            return Ok(Self(None));
        }
        for (key, is_missing) in [
            ("issuer", settings.issuer.is_empty()),
            ("client_id", settings.client_id.is_empty()),
            (
                "device_client_id",
                settings.device_client_id.is_none() && settings.device_client_secret_file.is_some(),
            ),
        ] {
            if is_missing {
                return Err(format!("[oidc] requires `{key}`"));
            }
        }
        for (index, rule) in settings.rules.iter().enumerate() {
            let problem = match rule.role {
                Role::Subscriber | Role::Metrics => "must have the role operator, tenant, member or read-only",
                Role::Tenant | Role::Member if rule.tenant.is_none() => "requires `tenant`",
                _ if settings.rules[..index].iter().any(|other| other.group == rule.group) => {
                    "appears twice; only the first would apply"
                }
                _ => continue,
            };
            return Err(format!("the rule for group {:?} {problem}", rule.group));
        }
        Ok(Self(Some(settings)))
    }
}

/// Whether secrets may be sent to a URL: over HTTPS, or to this machine.
pub(super) fn is_secure(url: &Url) -> bool {
    let is_loopback = match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    };
    url.scheme() == "https" || (url.scheme() == "http" && is_loopback)
}

fn issuer<'a, D: Deserializer<'a>>(deserializer: D) -> Result<String, D::Error> {
    let text = String::deserialize(deserializer)?;
    // Providers' consoles often show the discovery URL instead.
    let text = text.trim().trim_end_matches("/.well-known/openid-configuration");
    match IssuerUrl::new(text.to_owned()) {
        Ok(issuer) if is_secure(issuer.url()) => Ok(text.to_owned()),
        _ => Err(D::Error::custom("expected an https:// URL (or http:// on loopback)")),
    }
}

fn session<'a, D: Deserializer<'a>>(deserializer: D) -> Result<Span, D::Error> {
    let span = duration::parse(&String::deserialize(deserializer)?).map_err(D::Error::custom)?;
    match (SESSION_MIN..=PERSONAL_TOKEN_LIFE_MAX).contains(&span) {
        true => Ok(span),
        false => Err(D::Error::custom("a session must last from 1m to 90d")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use holdfast_base::document::from_toml;

    use super::*;

    const VALID: &str = r#"
        issuer = "https://id.example.com/realms/a"
        client_id = "holdfast"
        scopes = ["groups", "openid"]
        session = "8h"
        rules = [{ group = "a", role = "tenant", tenant = "blue" }, { group = "b", role = "operator" }]"#;

    fn read(text: &str) -> Result<Config, String> {
        from_toml(text.as_bytes()).map_err(|error| error.to_string())
    }

    #[test]
    fn ordinary_spellings_are_accepted() {
        assert_eq!(read(""), Ok(Config(None)));
        assert_eq!(read(VALID).unwrap().0.unwrap().scope(), "openid groups");
        assert!(read(&VALID.replace("rules", "# rules")).is_ok());
        let discovery = VALID.replace("realms/a", "realms/a/.well-known/openid-configuration");
        assert_eq!(read(&discovery), read(VALID));
        for local in ["http://localhost:8080", "http://127.0.0.1", "http://[::1]"] {
            assert!(read(&VALID.replace("https://id.example.com", local)).is_ok(), "{local}");
        }
    }

    #[test]
    fn invalid_settings_give_specific_errors() {
        for (from, to, error) in [
            ("https://", "http://", "expected an https:// URL"),
            ("https://", "", "expected an https:// URL"),
            ("https://", "http://localhost.", "expected an https:// URL"),
            ("client_id", "# client_id", "requires `client_id`"),
            ("client_id", "client_secret", "unknown field `client_secret`"),
            ("operator", "member", "requires `tenant`"),
            ("8h", "91d", "from 1m to 90d"),
            (", tenant = \"blue\"", "", "requires `tenant`"),
            ("operator", "metrics", "must have the role"),
            ("\"b\"", "\"a\"", "appears twice"),
        ] {
            let found = read(&VALID.replace(from, to)).unwrap_err();
            assert!(found.contains(error), "{found}");
        }
    }
}
