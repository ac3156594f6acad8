//! Serves the files that `build.rs` bundled. They hold no cluster data, so they need no token.

use axum::Router;
use axum::extract::{Path, State};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, VARY,
};
use axum::http::{HeaderMap, HeaderName, StatusCode};
use axum::middleware::from_fn;
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use holdfast_api::gzip::accepts_gzip;
use holdfast_api::middleware::{harden, sandbox};
use holdfast_base::env::{Entropy, OsEntropy};

const BUNDLE: Option<Bundle> = include!(concat!(env!("OUT_DIR"), "/bundle.rs"));

const NOT_BUILT: &str = "This Holdfast binary was built without the web console.\n\n\
    Install Node.js 26 or later and npm, run the same cargo command with HOLDFAST_REQUIRE_CONSOLE=1, and restart the node.\n\
    The CLI and the API (/openapi.json) work without the console.\n";

#[derive(Clone, Copy)]
struct Bundle {
    page: &'static str,
    licenses: &'static str,
    assets: &'static [Asset],
}

/// A file whose name changes with its content.
struct Asset {
    name: &'static str,
    plain: &'static [u8],
    gzip: &'static [u8],
}

/// Routes `/`, `/assets/*` and `/licenses.txt`.
pub fn router() -> Router {
    let router = match BUNDLE {
        None => Router::new().route("/", get((StatusCode::NOT_FOUND, NOT_BUILT))),
        Some(bundle) => Router::new()
            .route("/assets/{name}", get(asset))
            .route("/licenses.txt", get(bundle.licenses))
            .route_layer(from_fn(sandbox))
            .route("/", get(page))
            .with_state(bundle),
    };
    router.route_layer(from_fn(harden))
}

async fn page(State(bundle): State<Bundle>) -> Response {
    let mut nonce = [0; 16];
    OsEntropy.fill(&mut nonce);
    let nonce = hex::encode(nonce);
    // The nonce is for the terminal, which writes style elements.
    let policy = format!(
        "default-src 'none'; script-src 'self'; style-src 'self' 'nonce-{nonce}'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    );
    let headers = [
        (CONTENT_SECURITY_POLICY, policy.as_str()),
        // With `no-referrer`, browsers may send `Origin: null` to the page's own origin.
        (REFERRER_POLICY, "same-origin"),
        (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
    ];
    (headers, Html(bundle.page.replace("{nonce}", &nonce))).into_response()
}

async fn asset(State(bundle): State<Bundle>, Path(name): Path<String>, request: HeaderMap) -> Response {
    let Some(asset) = bundle.assets.iter().find(|asset| asset.name == name) else {
        return (StatusCode::NOT_FOUND, "no such file; reload the console\n").into_response();
    };
    let media = match name.rsplit('.').next() {
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "application/octet-stream",
    };
    let headers = [
        (CONTENT_TYPE, media),
        (CACHE_CONTROL, "public, max-age=31536000, immutable"),
        (VARY, "accept-encoding"),
    ];
    match accepts_gzip(&request) {
        true => (headers, [(CONTENT_ENCODING, "gzip")], asset.gzip).into_response(),
        false => (headers, asset.plain).into_response(),
    }
}
