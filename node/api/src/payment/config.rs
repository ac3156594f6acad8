//! The `[payments]` section of holdfast.toml.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use holdfast_base::identity::secret::Secret;
use holdfast_base::money::Money;
use holdfast_base::text;
use holdfast_proto::billing::money::minor_unit;
use holdfast_proto::customer::payment::UNCREDITED;
use reqwest::Url;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use super::{stripe, unavailable};
use crate::problem::Failure;

/// The default limits in minor units, which suit yen as well as dollars.
const MINOR_UNITS_MIN: u64 = 500;
const MINOR_UNITS_MAX: u64 = 1_000_000;
/// Longest provider ID. Together with the provider's payment reference, it must fit the ledger's reference field.
const ID_BYTES_MAX: usize = 24;
pub(super) const PLACEHOLDERS: [&str; 6] = [
    "{tenant}",
    "{amount}",
    "{amount_minor}",
    "{currency}",
    "{reference}",
    "{return_url}",
];

/// Online payments. They are off without a provider.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Settings")]
pub struct Config(pub(super) Settings);

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Settings {
    #[serde(deserialize_with = "amount")]
    min: Option<Money>,
    #[serde(deserialize_with = "amount")]
    max: Option<Money>,
    pub stripe: Option<Stripe>,
    pub providers: Vec<Provider>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Stripe {
    pub secret_key_file: PathBuf,
    pub webhook_secret_file: PathBuf,
    pub name: Option<String>,
    /// Restricts the payment methods that the account offers.
    #[serde(default)]
    pub methods: Vec<String>,
    /// Offers automatic top-up, for which the key needs another permission.
    #[serde(default)]
    pub auto_top_up: bool,
    pub api_base: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Provider {
    pub id: String,
    pub name: Option<String>,
    /// The template of its payment link.
    pub url: String,
    pub secret_file: PathBuf,
}

impl Settings {
    /// Returns the smallest and the largest top-up in micro-units.
    pub(super) fn limits(&self, currency: &str) -> Result<RangeInclusive<u64>, Failure> {
        for limit in self.min.iter().chain(&self.max) {
            limit
                .check(currency)
                .map_err(|cause| unavailable(&format!("invalid limit in [payments]: {cause}")))?;
        }
        let unit = minor_unit(currency).unsigned_abs();
        let [min, max] = [&self.min, &self.max].map(|limit| limit.as_ref().map(|money| money.micros));
        let max = max.unwrap_or((MINOR_UNITS_MAX * unit).max(min.unwrap_or(0)));
        Ok(min.unwrap_or((MINOR_UNITS_MIN * unit).min(max))..=max)
    }

    pub(super) fn provider(&self, id: &str) -> Option<&Provider> {
        self.providers
            .iter()
            .find(|provider| provider.id.eq_ignore_ascii_case(id))
    }
}

impl TryFrom<Settings> for Config {
    type Error = String;

    fn try_from(settings: Settings) -> Result<Self, String> {
        if settings
            .min
            .as_ref()
            .zip(settings.max.as_ref())
            .is_some_and(|(min, max)| min.micros > max.micros)
        {
            return Err("`min` exceeds `max`".to_owned());
        }
        if !settings
            .stripe
            .iter()
            .flat_map(|stripe| &stripe.api_base)
            .all(|url| is_secure(url))
        {
            return Err("`api_base` must be an https:// URL (or http:// on loopback)".to_owned());
        }
        if let Some(account) = settings.stripe.as_ref().filter(|account| account.auto_top_up)
            && !(account.methods.is_empty() || account.methods.iter().any(|method| method == stripe::CARD))
        {
            return Err("`auto_top_up` needs \"card\" in `methods`".to_owned());
        }
        for (index, Provider { id, url, .. }) in settings.providers.iter().enumerate() {
            let is_id = (1..=ID_BYTES_MAX).contains(&id.len())
                && id
                    .bytes()
                    .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'));
            let filled = PLACEHOLDERS
                .iter()
                .fold(url.clone(), |url, name| url.replace(name, "%20"));
            let fault = if !is_id {
                format!("needs an `id` of 1 to {ID_BYTES_MAX} lowercase letters, digits, `-` or `_`")
            } else if [stripe::ID, UNCREDITED].contains(&id.as_str())
                || settings.providers[..index].iter().any(|other| other.id == *id)
            {
                "has an `id` that is reserved or in use".to_owned()
            } else if filled.contains(['{', '}']) || !url.contains("{tenant}") {
                format!(
                    "needs a `url` with {{tenant}} and no other placeholders than {}",
                    PLACEHOLDERS[1..].join(", ")
                )
            } else if !is_secure(&filled) {
                "needs an https:// `url` with a fixed host".to_owned()
            } else {
                continue;
            };
            return Err(format!("payment provider {id:?} {fault}"));
        }
        Ok(Self(settings))
    }
}

pub(super) fn is_secure(url: &str) -> bool {
    Url::parse(url).is_ok_and(|url| {
        matches!(
            (url.scheme(), url.host_str()),
            ("https", _) | ("http", Some("localhost" | "127.0.0.1" | "[::1]"))
        )
    })
}

fn amount<'a, D: Deserializer<'a>>(deserializer: D) -> Result<Option<Money>, D::Error> {
    let value = serde_json::Value::deserialize(deserializer)?;
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    match text.parse::<Money>().map_err(D::Error::custom)? {
        money if money.micros == 0 => Err(D::Error::custom("the amount must be positive")),
        money => Ok(Some(money)),
    }
}

/// Reads one or more secrets, one per line, at each use, so that rotation needs no restart.
///
/// The prefix keeps a comment or a placeholder from becoming a secret that anyone can guess.
pub(super) fn read_secrets(path: &Path, prefixes: &[&str]) -> Result<Vec<Secret<String>>, Failure> {
    let bytes =
        std::fs::read(path).map_err(|error| unavailable(&format!("cannot read {}: {error}", path.display())))?;
    let content = text::decode(&bytes).replace('\u{feff}', "");
    let is_secret = |line: &&str| {
        let mut rests = prefixes.iter().filter_map(|prefix| line.strip_prefix(*prefix));
        rests.any(|rest| !rest.is_empty() && !rest.contains(['.', '…', ' ']))
    };
    let secrets: Vec<_> = content
        .lines()
        .map(str::trim)
        .filter(is_secret)
        .map(|line| Secret::new(line.to_owned()))
        .collect();
    match secrets.is_empty() {
        true => Err(unavailable(&format!(
            "{} has no secret that starts with {}",
            path.display(),
            prefixes.join(" or ")
        ))),
        false => Ok(secrets),
    }
}
