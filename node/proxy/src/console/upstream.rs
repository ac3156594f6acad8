//! Sends the proxy's requests to whichever node responds.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::body::Bytes;
use axum::http::header::{AUTHORIZATION, CONTENT_LENGTH, COOKIE, EXPECT, HOST, ORIGIN, REFERER, TRANSFER_ENCODING};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use holdfast_base::bearer::BearerToken;
use holdfast_client::wire::problem::code;
use holdfast_client::wire::{FORWARDED, NODES, REQUEST_ID};
use rustls::ClientConfig;

use super::Failure;
use crate::upstream::peers;

/// How often a node that keeps a request waiting is probed, and how long a probe may take.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of node addresses to remember.
const ADDRESSES_MAX: usize = 16;

/// The nodes of a cluster, and the token to use there.
pub struct Upstream {
    http: reqwest::Client,
    bearer: BearerToken,
    /// In the order in which they are tried.
    addresses: Mutex<Vec<String>>,
}

impl Upstream {
    /// Starts with `addresses`, and learns further nodes from responses.
    ///
    /// # Errors
    /// When the HTTP client cannot use `tls`.
    pub fn new(addresses: Vec<String>, tls: ClientConfig, bearer: BearerToken) -> Result<Self, reqwest::Error> {
        Ok(Self {
            http: peers(tls)?,
            bearer,
            addresses: Mutex::new(addresses),
        })
    }

    /// Sends an API request with its body and the token, or with `None` the request for a public file.
    pub(super) async fn send(&self, head: &Parts, body: Option<Bytes>) -> Result<reqwest::Response, Failure> {
        let is_read = matches!(head.method, Method::GET | Method::HEAD);
        let may_retry = is_read || head.headers.contains_key(REQUEST_ID);
        let (addresses, mut unavailable, mut was_sent) = (self.addresses().clone(), None, false);
        for address in &addresses {
            let result = tokio::select! {
                result = self.request(address, head, body.clone()).send() => Some(result),
                () = self.wait_until_unresponsive(address) => None,
            };
            match result {
                // One node may be partitioned from the quorum. A second 503 means that the cluster is unavailable.
                Some(Ok(response)) if response.status() == StatusCode::SERVICE_UNAVAILABLE && may_retry => {
                    if unavailable.replace(response).is_some() {
                        break;
                    }
                }
                Some(Ok(response)) => {
                    self.prefer(address, &response);
                    return Ok(response);
                }
                Some(Err(error)) if error.is_connect() => {}
                _ => was_sent = true,
            }
            self.demote(address);
            if was_sent && !may_retry {
                break;
            }
        }
        if was_sent && !is_read {
            let detail =
                "the connection to a node broke and the request may take effect; retry with the same request id";
            return Err(Failure::new(
                StatusCode::SERVICE_UNAVAILABLE,
                code::OUTCOME_UNKNOWN,
                detail,
            ));
        }
        unavailable.ok_or_else(|| {
            let detail = format!("no node is reachable; tried {}", addresses.join(", "));
            Failure::new(StatusCode::SERVICE_UNAVAILABLE, code::NODE_UNREACHABLE, detail)
        })
    }

    fn request(&self, address: &str, head: &Parts, body: Option<Bytes>) -> reqwest::RequestBuilder {
        let mut headers = head.headers.clone();
        for name in [
            HOST,
            COOKIE,
            ORIGIN,
            REFERER,
            AUTHORIZATION,
            EXPECT,
            CONTENT_LENGTH,
            TRANSFER_ENCODING,
        ] {
            headers.remove(name);
        }
        headers.remove(FORWARDED);
        // Only a path: anything else after the address could name another host.
        let path = head.uri.path_and_query().map(|path| path.as_str());
        let url = format!(
            "https://{address}{}",
            path.filter(|path| path.starts_with('/')).unwrap_or("/")
        );
        let request = self.http.request(head.method.clone(), url).headers(headers);
        match body {
            Some(body) => request.bearer_auth(self.bearer.reveal().expose()).body(body),
            None => request,
        }
    }

    /// Completes when a node stops responding. A timeout would also cut off a slow request to a healthy node.
    async fn wait_until_unresponsive(&self, address: &str) {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let probe = self.http.get(format!("https://{address}/healthz"));
            if probe.timeout(PROBE_INTERVAL).send().await.is_err() {
                return;
            }
        }
    }

    /// Puts a node first, followed by the nodes that its response names.
    fn prefer(&self, address: &str, response: &reqwest::Response) {
        let advertised = response.headers().get(NODES).and_then(|value| value.to_str().ok());
        let mut known = self.addresses();
        let earlier = std::mem::take(&mut *known);
        let advertised = advertised
            .unwrap_or_default()
            .split(',')
            .filter(|name| !name.is_empty());
        for address in [address]
            .into_iter()
            .chain(advertised)
            .chain(earlier.iter().map(String::as_str))
        {
            if known.len() < ADDRESSES_MAX && !known.iter().any(|other| other == address) {
                known.push(address.to_owned());
            }
        }
    }

    fn demote(&self, address: &str) {
        self.addresses().sort_by_key(|other| other == address);
    }

    fn addresses(&self) -> MutexGuard<'_, Vec<String>> {
        self.addresses.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
