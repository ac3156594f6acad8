//! A client of the Hugging Face Hub, within the egress policy. All calls block.

use std::io::{self, Read};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::{Buf, Bytes};
use holdfast_base::error::chain;
use holdfast_net::egress::client::guarded;
use holdfast_net::egress::proxy::{Proxy, permit};
use reqwest::header::{LINK, LOCATION, RANGE};
use reqwest::{Client, Response, StatusCode, Url};
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

use super::{LEFT_TO_WORKLOAD, UNREACHABLE};
use crate::context::JobContext;
use crate::secret::Values;

const DEFAULT_ENDPOINT: &str = "https://huggingface.co";
const REDIRECTS_MAX: usize = 5;
/// Idle timeout for downloads, and total timeout for API requests.
const TIMEOUT: Duration = Duration::from_secs(60);
/// More than a page of a listing, which has 1,000 files.
const JSON_BYTES_MAX: usize = 4 << 20;
/// Tries of a download that makes no progress. The backoff grows by a second with each.
const TRIES: u64 = 4;
/// Proxy and CA variables, which may let a workload reach a hub that its node cannot.
const ROUTE_VARIABLES: [&str; 7] = [
    "HTTPS_PROXY",
    "HTTP_PROXY",
    "ALL_PROXY",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "REQUESTS_CA_BUNDLE",
    "CURL_CA_BUNDLE",
];

pub(super) struct Hub<'a> {
    context: &'a JobContext,
    pub(super) endpoint: Url,
    token: Option<&'a str>,
    proxy: Option<Proxy>,
    has_other_route: bool,
    /// For HTTP and for HTTPS, which may reach different addresses.
    clients: [Client; 2],
}

/// Converts an error without its URL: a signed URL is a credential and must not be logged.
fn to_io_error(error: reqwest::Error) -> io::Error {
    io::Error::other(chain(&error.without_url()))
}

fn forbidden(why: impl std::fmt::Display) -> io::Error {
    io::Error::new(LEFT_TO_WORKLOAD, format!("the egress policy forbids it: {why}"))
}

async fn with_retries<T>(mut request: impl AsyncFnMut() -> io::Result<T>) -> io::Result<T> {
    for tries in 1..TRIES {
        match request().await {
            Err(error) if matches!(error.kind(), io::ErrorKind::Other | UNREACHABLE) => {
                tokio::time::sleep(Duration::from_secs(tries)).await
            }
            result => return result,
        }
    }
    request().await
}

impl<'a> Hub<'a> {
    pub(super) fn new(context: &'a JobContext, variables: &'a Values) -> io::Result<Self> {
        let get = |name: &str| {
            variables
                .get(name)
                .map(|value| value.trim())
                .filter(|value| !value.is_empty())
        };
        let proxy = Proxy::for_pulls();
        let client = |encrypted| {
            let builder = guarded(context.egress.clone(), proxy.as_ref(), encrypted).map_err(io::Error::other)?;
            builder.read_timeout(TIMEOUT).build().map_err(to_io_error)
        };
        Ok(Self {
            context,
            endpoint: context
                .egress
                .parse_url(get("HF_ENDPOINT").unwrap_or(DEFAULT_ENDPOINT))
                .map_err(forbidden)?,
            token: get("HF_TOKEN").or(get("HUGGING_FACE_HUB_TOKEN")),
            has_other_route: ROUTE_VARIABLES
                .iter()
                .any(|name| get(name).or(get(&name.to_lowercase())).is_some()),
            clients: [client(false)?, client(true)?],
            proxy,
        })
    }

    /// The URL of a path, followed by one segment in which a slash is escaped.
    pub(super) fn url(&self, path: &str, last: Option<&str>) -> Url {
        let mut url = self.endpoint.clone();
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.pop_if_empty().extend(path.split('/')).extend(last);
        }
        url
    }

    /// Turns an API `error` into `LEFT_TO_WORKLOAD` if the endpoint is a mirror that serves files but lacks the hub's
    /// API.
    pub(super) fn classify(&self, error: io::Error, name: &str, revision: &str) -> io::Error {
        use io::ErrorKind::{InvalidData, NotFound, PermissionDenied};
        let config = self.get(self.url(&format!("{name}/resolve/{revision}/config.json"), None), 0);
        match matches!(error.kind(), InvalidData | NotFound | PermissionDenied)
            && self.context.runtime.block_on(config).is_ok()
        {
            true => io::Error::new(LEFT_TO_WORKLOAD, format!("the mirror lacks the hub's API: {error}")),
            false => error,
        }
    }

    async fn unreachable(&self, url: &Url, error: reqwest::Error) -> io::Error {
        // The resolver's rejection of a private address arrives as any other failure to connect.
        let found = tokio::net::lookup_host((url.host_str().unwrap_or_default(), 0)).await;
        let is_forbidden = found.is_ok_and(|mut found| {
            !found.any(|address| self.context.egress.permits(address.ip(), url.scheme() == "https"))
        });
        match is_forbidden || self.has_other_route {
            true => io::Error::new(LEFT_TO_WORKLOAD, to_io_error(error)),
            false => io::Error::new(UNREACHABLE, to_io_error(error)),
        }
    }

    /// Follows redirects, checking each against the egress policy. The token is sent only to the endpoint's origin.
    async fn get(&self, mut url: Url, offset: u64) -> io::Result<Response> {
        for _ in 0..=REDIRECTS_MAX {
            self.context.egress.parse_url(url.as_str()).map_err(forbidden)?;
            permit(&self.context.egress, self.proxy.as_ref(), &url)
                .await
                .map_err(forbidden)?;
            let mut request = self.clients[usize::from(url.scheme() == "https")].get(url.clone());
            if let Some(token) = self.token.filter(|_| url.origin() == self.endpoint.origin()) {
                request = request.bearer_auth(token);
            }
            if offset > 0 {
                request = request.header(RANGE, format!("bytes={offset}-"));
            }
            let response = match request.send().await {
                Ok(response) => response,
                Err(error) => return Err(self.unreachable(&url, error).await),
            };
            let location = response
                .headers()
                .get(LOCATION)
                .and_then(|to| url.join(to.to_str().ok()?).ok());
            match (response.status(), location) {
                (StatusCode::OK, _) if offset == 0 => return Ok(response),
                (StatusCode::PARTIAL_CONTENT, _) => return Ok(response),
                (status, Some(location)) if status.is_redirection() => url = location,
                (status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN), _) => {
                    let why = format!("{status}; check the name, and pass --secret HF_TOKEN for a gated model");
                    return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
                }
                (status @ (StatusCode::BAD_REQUEST | StatusCode::NOT_FOUND | StatusCode::NOT_IMPLEMENTED), _) => {
                    return Err(io::Error::new(
                        io::ErrorKind::NotFound,
                        format!("the hub responded {status}"),
                    ));
                }
                (status, _) => return Err(io::Error::other(format!("the hub responded {status}"))),
            }
        }
        Err(io::Error::other("too many redirects"))
    }

    /// Returns a response of the API, and the URL of its next page.
    pub(super) fn json<T: DeserializeOwned>(&self, url: Url) -> io::Result<(T, Option<Url>)> {
        let request = async {
            let (mut response, mut body) = (with_retries(async || self.get(url.clone(), 0).await).await?, Vec::new());
            while let Some(piece) = response.chunk().await.map_err(to_io_error)? {
                body.extend_from_slice(&piece);
                if body.len() > JSON_BYTES_MAX {
                    return Err(io::Error::other("the hub's response is too large"));
                }
            }
            let next = response.headers().get(LINK).and_then(|links| {
                let link = links
                    .to_str()
                    .ok()?
                    .split('<')
                    .find(|link| link.contains("rel=\"next\""))?;
                response.url().join(link.split_once('>')?.0).ok()
            });
            Ok((serde_json::from_slice(&body)?, next))
        };
        self.context
            .runtime
            .block_on(async { tokio::time::timeout(TIMEOUT, request).await })?
    }

    /// Streams a file, and resumes at its offset when the connection breaks.
    pub(super) fn read(&'a self, url: Url, transfer: &'a Transfer) -> impl Read {
        Body {
            hub: self,
            url,
            transfer,
            response: None,
            offset: 0,
            piece: Bytes::new(),
        }
    }
}

/// State shared by the parallel downloads of one model.
#[derive(Default)]
pub(super) struct Transfer {
    pub(super) bytes: AtomicU64,
    pub(super) stop: CancellationToken,
}

struct Body<'a> {
    hub: &'a Hub<'a>,
    url: Url,
    transfer: &'a Transfer,
    response: Option<Response>,
    offset: u64,
    piece: Bytes,
}

impl Body<'_> {
    async fn try_next(&mut self) -> io::Result<Option<Bytes>> {
        let mut response = match self.response.take() {
            Some(response) => response,
            None => self.hub.get(self.url.clone(), self.offset).await?,
        };
        let piece = response.chunk().await.map_err(to_io_error)?;
        self.response = Some(response);
        Ok(piece)
    }

    async fn next(&mut self) -> io::Result<Option<Bytes>> {
        with_retries(async || self.try_next().await).await
    }
}

impl Read for Body<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (context, transfer) = (self.hub.context, self.transfer);
        while self.piece.is_empty() {
            let next = context.runtime.block_on(transfer.stop.run_until_cancelled(self.next()));
            let Some(piece) = next.ok_or_else(|| io::Error::other("cancelled"))?? else {
                return Ok(0);
            };
            self.offset += piece.len() as u64;
            transfer.bytes.fetch_add(piece.len() as u64, Relaxed);
            self.piece = piece;
        }
        (&mut self.piece).reader().read(buffer)
    }
}
