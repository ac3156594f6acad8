//! The HTTP layer below the S3 client.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::TryStreamExt;
use holdfast_net::egress::EgressPolicy;
use holdfast_net::egress::proxy::{Proxy, permit};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::path::Path as Key;

use crate::lock;

/// Largest response that is not an object. A page of a listing has at most 1,000 keys of 1 KiB.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Most bytes in all such responses for one input or one round of uploads; a listing's keys stay in memory.
const RESPONSES_BYTES_MAX: usize = 1 << 30;
/// The error codes with which Alibaba OSS and Tencent COS reject a path-style address.
const PATH_STYLE_CODES: [&str; 2] = ["SecondLevelDomainForbidden", "PathStyleDomainForbidden"];
/// Error codes that have status 400 although the same request can succeed later.
const TRANSIENT_CODES: [&str; 5] = [
    "BadDigest",
    "ExpiredToken",
    "IncompleteBody",
    "RequestTimeout",
    "TokenRefreshRequired",
];
/// R2 and GCS take one write of a key per second, which outlasts the S3 client's own backoff.
const THROTTLED_FOR: Duration = Duration::from_secs(1);

/// Details of responses that the S3 client does not expose.
#[derive(Debug, Default)]
pub(super) struct Observations {
    /// The status of the last response. Only meaningful while requests are serial.
    pub(super) status: Option<u16>,
    /// Whether the last error had one of [`TRANSIENT_CODES`].
    is_transient: bool,
    pub(super) region: Option<String>,
    pub(super) needs_virtual_host: bool,
    /// Keys that were removed from listings because they are not valid paths.
    pub(super) invalid_keys: Vec<String>,
}

impl Observations {
    /// Whether the server never accepts a request like the last one, as opposed to an outage or a failed condition.
    pub(super) fn is_permanent_rejection(&self) -> bool {
        matches!(self.status, Some(400 | 411 | 501)) && !self.is_transient
    }
}

/// Bounds what a tenant's server can make the daemon hold in memory.
#[derive(Debug, Clone)]
pub(super) struct Connector {
    pub(super) client: reqwest::Client,
    pub(super) received: Arc<AtomicUsize>,
    pub(super) egress: Arc<EgressPolicy>,
    pub(super) observations: Arc<Mutex<Observations>>,
}

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Connector {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_download = request.method() == reqwest::Method::GET && request.uri().query().is_none();
        let is_listing = request.method() == reqwest::Method::GET && !is_download;
        lock(&self.observations).status = None;
        if let Ok(url) = request.uri().to_string().parse() {
            let permitted = permit(&self.egress, Proxy::current(), &url).await;
            permitted.map_err(|why| HttpError::new(HttpErrorKind::Unknown, io::Error::other(why)))?;
        }
        let response = self.client.call(request).await?;
        if is_download && response.status().is_success() {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let (mut pieces, mut whole) = (body.bytes_stream(), Vec::new());
        while let Some(piece) = pieces.try_next().await? {
            whole.extend_from_slice(&piece);
            if whole.len() > RESPONSE_BYTES_MAX || self.received.fetch_add(piece.len(), Relaxed) > RESPONSES_BYTES_MAX {
                return Err(HttpError::new(
                    HttpErrorKind::Decode,
                    io::Error::other("the response is too large"),
                ));
            }
        }
        if head.status == reqwest::StatusCode::TOO_MANY_REQUESTS {
            tokio::time::sleep(THROTTLED_FOR).await;
        }
        let (mut observations, body) = (lock(&self.observations), String::from_utf8_lossy(&whole));
        observations.status = Some(head.status.as_u16());
        if !head.status.is_success() {
            let header = head
                .headers
                .get("x-amz-bucket-region")
                .and_then(|value| value.to_str().ok());
            // It becomes part of a host name.
            let is_dns_label = |region: &&str| {
                (1..64).contains(&region.len())
                    && region.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
            };
            // R2 rejects the names of AWS regions.
            let auto = (element(&body, "Code") == Some("InvalidRegionName")).then_some("auto");
            observations.region = header
                .or(element(&body, "Region"))
                .or(auto)
                .filter(is_dns_label)
                .map(str::to_owned);
            observations.needs_virtual_host =
                element(&body, "Code").is_some_and(|code| PATH_STYLE_CODES.contains(&code));
            observations.is_transient = element(&body, "Code").is_some_and(|code| TRANSIENT_CODES.contains(&code));
        } else if is_listing {
            let listing = without_invalid_keys(&body, "Contents", "Key", &mut observations.invalid_keys);
            whole = without_invalid_keys(&listing, "CommonPrefixes", "Prefix", &mut Vec::new()).into_bytes();
        }
        Ok(HttpResponse::from_parts(head, whole.into()))
    }
}

/// The text of the first element with this name, still escaped.
pub(super) fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    Some(xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
}

/// Whether a key, still escaped as XML, is a relative path.
fn is_path(key: &str) -> bool {
    let mut references = key.split("&#").skip(1).filter_map(|rest| {
        let number = rest.split_once(';')?.0;
        number
            .strip_prefix('x')
            .map_or(number.parse(), |hex| u8::from_str_radix(hex, 16))
            .ok()
    });
    !key.starts_with('/') && Key::parse(key).is_ok() && !references.any(|byte| byte.is_ascii_control())
}

/// Moves the keys that are not paths to `invalid`, because the S3 client rejects a whole listing for one of them.
fn without_invalid_keys(listing: &str, entry: &str, field: &str, invalid: &mut Vec<String>) -> String {
    let (open, close, mut kept) = (format!("<{entry}>"), format!("</{entry}>"), String::new());
    for piece in listing.split_inclusive(close.as_str()) {
        let (before, entry) = piece.split_once(&open).unwrap_or((piece, ""));
        let has_content = element(entry, "Size").is_some_and(|size| size != "0");
        let key = element(entry, field).filter(|key| !is_path(key) || (has_content && key.ends_with('/')));
        kept.push_str(if key.is_some() { before } else { piece });
        invalid.extend(key.map(str::to_owned));
    }
    kept
}
