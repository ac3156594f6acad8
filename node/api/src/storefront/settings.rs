//! Validates and normalizes the storefront's settings.

use holdfast_proto::customer::sign_up::Storefront;
use holdfast_proto::rejection::Rejection;
use reqwest::Url;
use serde_json::{Value, json};

use crate::body;
use crate::problem::Failure;

/// The name must fit into a page's header and a message's subject.
const NAME_CHARS_MAX: usize = 80;

pub(super) fn parse(body: &Value) -> Result<Storefront, Failure> {
    let mut settings: Storefront = body::parse_value(body)?;
    // A misspelled `domains` would open sign-up to everyone.
    let known = json!(settings);
    if let Some((name, _)) = body
        .as_object()
        .into_iter()
        .flatten()
        .find(|(name, _)| known.get(name.as_str()).is_none())
    {
        return Err(Failure::bad_request(format!(
            "invalid request body: unknown field `{name:.64}`"
        )));
    }
    settings.name = settings.name.trim().to_owned();
    if settings.name.chars().count() > NAME_CHARS_MAX {
        return Err(invalid(
            "name",
            &settings.name,
            &format!("at most {NAME_CHARS_MAX} characters"),
        ));
    }
    if settings.sign_ups_per_hour == Some(0) {
        return Err(invalid("sign_ups_per_hour", "0", "at least 1"));
    }
    settings.url = non_empty(settings.url.as_deref()).map(origin).transpose()?;
    settings.terms_url = non_empty(settings.terms_url.as_deref()).map(terms).transpose()?;
    settings.support = non_empty(settings.support.as_deref()).map(support).transpose()?;
    let is_separator = |letter: char| letter.is_whitespace() || ",;，；、".contains(letter);
    let domains = settings.domains.iter().flat_map(|list| list.split(is_separator));
    settings.domains = domains
        .filter(|text| !text.is_empty())
        .map(domain)
        .collect::<Result<_, _>>()?;
    settings.domains.sort();
    settings.domains.dedup();
    Ok(settings)
}

pub(super) fn invalid(field: &str, given: &str, allowed: &str) -> Failure {
    let (field, given, allowed) = (field.to_owned(), format!("{given:.100}"), allowed.to_owned());
    Failure::rejected(Rejection::OutOfRange { field, given, allowed }, None)
}

fn non_empty(text: Option<&str>) -> Option<&str> {
    text.map(str::trim).filter(|text| !text.is_empty())
}

/// Parses an HTTPS URL without credentials. Its scheme may be left out.
pub(super) fn https(text: &str) -> Option<Url> {
    let scheme = if text.contains(":/") || text.starts_with('/') {
        ""
    } else {
        "https://"
    };
    let url = Url::parse(&format!("{scheme}{text}")).ok()?;
    let is_plain = url
        .host_str()?
        .chars()
        .all(|letter| letter.is_ascii_alphanumeric() || "-_.:[]".contains(letter));
    (is_plain && url.scheme() == "https" && url.username().is_empty() && url.password().is_none()).then_some(url)
}

fn origin(text: &str) -> Result<String, Failure> {
    let url = https(text).filter(|url| url.path() == "/" && url.query().is_none());
    let url = url.ok_or_else(|| invalid("url", text, "an https:// address without a path"))?;
    Ok(url.origin().ascii_serialization())
}

fn terms(text: &str) -> Result<String, Failure> {
    https(text)
        .map(String::from)
        .ok_or_else(|| invalid("terms_url", text, "an https:// address"))
}

fn support(text: &str) -> Result<String, Failure> {
    let mailbox = text.trim_start_matches("mailto:").parse::<lettre::message::Mailbox>();
    Ok(mailbox
        .map_err(|_| invalid("support", text, "an email address"))?
        .email
        .to_string())
}

fn domain(text: &str) -> Result<String, Failure> {
    let bare = text
        .trim_start_matches("*@")
        .trim_start_matches('@')
        .trim_end_matches('.');
    let url = https(bare).filter(|_| !bare.contains([':', '/', '?', '#']));
    let name = url
        .as_ref()
        .and_then(Url::domain)
        .filter(|name| name.contains('.') && !name.split('.').any(str::is_empty));
    name.map(str::to_owned)
        .ok_or_else(|| invalid("domain", text, "a name such as example.com, without wildcards"))
}
