//! `/v1/storefront/branding` and `/v1/public/logo`: the operator's logo, headline and help link.
//!
//! They have a route of their own, because clients that predate them replace all of `/v1/storefront`.

use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use holdfast_client::wire::cluster::Applied;
use holdfast_proto::customer::CustomerAction;
use holdfast_proto::customer::branding::{Branding, BrandingChange, LOGO_BYTES_MAX};
use holdfast_storage::machine::State as Machine;
use serde::Deserialize;

use super::settings::{https, invalid};
use super::wire::BrandingView;
use crate::Api;
use crate::auth::Caller;
use crate::body::{IdempotencyKey, JsonBody};
use crate::problem::Failure;
use crate::read::{self, Reading};

/// Two lines on a laptop's screen.
const HEADLINE_CHARS_MAX: usize = 120;
/// An SVG file may style itself and embed images. It loads nothing and runs no script, even if it is opened as a page.
const LOGO_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; img-src data:";

/// Identifies a logo's content, so that browsers can cache it for good.
fn version(branding: &Branding) -> String {
    format!("{:.16}", blake3::hash(branding.logo.as_bytes()).to_hex().as_str())
}

pub(super) fn view(state: &Machine) -> BrandingView {
    let mut view = BrandingView::default();
    if let Some(branding) = state.branding() {
        let set = |text: &String| (!text.is_empty()).then(|| text.clone());
        (view.headline, view.help_url) = (set(&branding.headline), set(&branding.help_url));
        view.logo_url = (!branding.logo.is_empty()).then(|| format!("/v1/public/logo?v={}", version(branding)));
    }
    view
}

/// Returns the storefront's logo, headline and help link.
#[utoipa::path(get, path = "/v1/storefront/branding", tag = "tenants", operation_id = "show_branding",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The branding", body = BrandingView)))]
pub(crate) async fn show(reading: Reading) -> Response {
    reading.respond(&view(&reading.state))
}

/// Changes the storefront's logo, headline or help link. Omitted settings are unchanged.
#[utoipa::path(put, path = "/v1/storefront/branding", tag = "tenants", operation_id = "set_branding",
    request_body = BrandingChange,
    responses((status = 200, description = "Branding changed", body = Applied)))]
pub(crate) async fn set(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    JsonBody(mut change): JsonBody<BrandingChange>,
) -> Result<Response, Failure> {
    for (value, check) in [
        (&mut change.headline, headline as fn(&str) -> Result<String, Failure>),
        (&mut change.help_url, help_url),
        (&mut change.logo, logo_file),
    ] {
        if let Some(text) = value {
            *text = match text.trim() {
                "" => String::new(),
                trimmed => check(trimmed)?,
            };
        }
    }
    super::apply(&api, &caller, request, CustomerAction::SetBranding(change)).await
}

fn headline(text: &str) -> Result<String, Failure> {
    match text.chars().count() <= HEADLINE_CHARS_MAX {
        true => Ok(text.to_owned()),
        false => Err(invalid(
            "headline",
            text,
            &format!("at most {HEADLINE_CHARS_MAX} characters"),
        )),
    }
}

fn help_url(text: &str) -> Result<String, Failure> {
    let url = https(text).map(String::from);
    url.ok_or_else(|| invalid("help_url", text, "an https:// address"))
}

fn logo_file(text: &str) -> Result<String, Failure> {
    let allowed = format!("a PNG, JPEG, WebP or SVG file of at most {} KiB", LOGO_BYTES_MAX / 1024);
    let given = match BASE64_STANDARD.decode(text) {
        Err(_) => "not Base64".to_owned(),
        Ok(bytes) if bytes.len() > LOGO_BYTES_MAX => format!("{} bytes", bytes.len()),
        Ok(bytes) if media_type(&bytes).is_none() => "in another format".to_owned(),
        Ok(_) => return Ok(text.to_owned()),
    };
    Err(invalid("logo", &given, &allowed))
}

/// Recognizes an image by its content, so that no other kind of file is ever served from the console's origin.
fn media_type(bytes: &[u8]) -> Option<&'static str> {
    match bytes {
        [0x89, b'P', b'N', b'G', ..] => Some("image/png"),
        [0xff, 0xd8, 0xff, ..] => Some("image/jpeg"),
        [b'R', b'I', b'F', b'F', _, _, _, _, b'W', b'E', b'B', b'P', ..] => Some("image/webp"),
        _ => is_svg(&String::from_utf8_lossy(bytes)).then_some("image/svg+xml"),
    }
}

/// Whether the root element is `svg`, with the namespace without which browsers draw nothing.
fn is_svg(text: &str) -> bool {
    let markup = text.split("-->").map(|part| part.split("<!--").next().unwrap_or(part));
    let mut tags = markup.flat_map(|part| part.split('<').skip(1));
    let root = tags.find(|tag| !tag.starts_with(['?', '!']));
    root.is_some_and(|tag| tag.starts_with("svg")) && text.contains("http://www.w3.org/2000/svg")
}

#[derive(Debug, Deserialize)]
pub(crate) struct LogoQuery {
    v: Option<String>,
}

/// Returns the operator's logo.
#[utoipa::path(get, path = "/v1/public/logo", tag = "about", operation_id = "show_logo",
    params(("v" = Option<String>, Query, description = "The version in `logo_url`, which makes the response cacheable")),
    responses((status = 200, description = "The image",
        content((String = "image/png"), (String = "image/jpeg"), (String = "image/webp"), (String = "image/svg+xml")))))]
pub(crate) async fn logo(State(api): State<Api>, Query(query): Query<LogoQuery>) -> Result<Response, Failure> {
    let reading = read::stale(&api);
    let image = reading.state.branding().and_then(|branding| {
        let bytes = BASE64_STANDARD.decode(&branding.logo).ok()?;
        Some((media_type(&bytes)?, version(branding), bytes))
    });
    let absent = || Failure::new(StatusCode::NOT_FOUND, "logo-unset", "the operator has not set a logo");
    let (media, version, bytes) = image.ok_or_else(absent)?;
    // A replica that lags must not have the previous logo cached under the new address.
    let cache = match query.v == Some(version) {
        true => "public, max-age=31536000, immutable",
        false => "no-store",
    };
    let headers = [
        (CONTENT_TYPE, media),
        (CACHE_CONTROL, cache),
        (CONTENT_SECURITY_POLICY, LOGO_POLICY),
    ];
    Ok((headers, bytes).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_images_are_recognized() {
        let svg = r#"<svg xmlns="http://www.w3.org/2000/svg"/>"#;
        let exported = format!("\u{feff}<?xml version=\"1.0\"?>\n<!-- <b> -->\n<!DOCTYPE svg>\n{svg}");
        let page = format!("<!DOCTYPE html><html>{svg}</html>");
        for (file, media) in [
            (&b"\x89PNG\r\n\x1a\n"[..], Some("image/png")),
            (&b"\xff\xd8\xff\xe0"[..], Some("image/jpeg")),
            (&b"RIFF\0\0\0\0WEBPVP8 "[..], Some("image/webp")),
            (svg.as_bytes(), Some("image/svg+xml")),
            (exported.as_bytes(), Some("image/svg+xml")),
            (page.as_bytes(), None),
            (&b"<svg/>"[..], None),
            (&b"RIFF\0\0\0\0WAVE"[..], None),
            (&b""[..], None),
        ] {
            assert_eq!(media_type(file), media, "{}", String::from_utf8_lossy(file));
        }
    }
}
