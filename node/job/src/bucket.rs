//! S3 buckets, with explicit credentials only and within an egress policy. All calls block.

mod abort;
mod connector;
mod copy;
mod download;
mod pool;
mod upload;

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt};
use holdfast_net::egress::EgressPolicy;
use holdfast_net::egress::client::guarded;
use holdfast_net::egress::proxy::Proxy;
use holdfast_proto::job::split_url;
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsAuthorizer, AwsCredential};
use object_store::client::{HttpRequest, HttpRequestBody, HttpService};
use object_store::path::Path as Key;
use object_store::{Error, GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt, RetryConfig, StaticCredentialProvider};
use reqwest::header::HeaderMap;
use reqwest::{Method, Url};
use tokio::runtime::Handle;

use self::connector::{Connector, Observations};
pub(crate) use self::pool::in_parallel;
pub(crate) use self::upload::{Dialect, PART_BYTES, Writer, key_name};
use crate::context::JobContext;
use crate::lock;
use crate::secret::Values;

/// Part of the name of the temporary object that tests a bucket.
const PROBE: &str = ".holdfast-check-";
/// Tries of one part, or of a download that makes no progress. The backoff grows by a second with each.
const TRANSFER_TRIES: u64 = 5;
/// Most files that one warning names.
const NAMED_MAX: usize = 3;
/// Idle timeout for a server.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for uploading one part, or for a listing.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
/// Most old checkpoints that one round deletes.
const PRUNED_MAX: usize = 4;

/// A key or prefix in a bucket.
pub struct Bucket {
    runtime: Handle,
    endpoint: Endpoint,
    connector: Connector,
    store: AmazonS3,
    pub(crate) key: Key,
    /// The URL ends in `/` or has no key, so it cannot name one object.
    pub(crate) is_prefix: bool,
}

fn to_io_error(error: Error) -> io::Error {
    // The message repeats most of its causes, but not the innermost: the resolver's rejection.
    let cause = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source()).last();
    match (error.to_string(), cause.map(ToString::to_string)) {
        (text, Some(cause)) if !text.contains(&cause) => io::Error::other(format!("{text:.1000}: {cause}")),
        (text, _) => io::Error::other(format!("{text:.1000}")),
    }
}

fn credential(variables: &Values) -> AwsCredential {
    let get = |name: &str| variables.get(name).map(|value| value.trim().to_owned());
    AwsCredential {
        key_id: get("AWS_ACCESS_KEY_ID").unwrap_or_default(),
        secret_key: get("AWS_SECRET_ACCESS_KEY").unwrap_or_default(),
        token: get("AWS_SESSION_TOKEN"),
    }
}

/// Names the first few of `names`, and counts the rest.
pub(crate) fn summary(names: &[String]) -> String {
    let first: Vec<_> = names.iter().take(NAMED_MAX).map(|name| format!("{name:.80}")).collect();
    match names.len() - first.len() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

/// The settings from which a bucket's clients are built.
#[derive(Clone)]
struct Endpoint {
    egress: Arc<EgressPolicy>,
    builder: AmazonS3Builder,
    encrypted: bool,
    /// The bucket's own URL.
    url: String,
    name: String,
    region: String,
    credential: Option<Arc<AwsCredential>>,
    observations: Arc<Mutex<Observations>>,
}

impl Endpoint {
    fn connector(&self, headers: HeaderMap) -> io::Result<Connector> {
        let client = guarded(self.egress.clone(), Proxy::current(), self.encrypted).map_err(io::Error::other)?;
        let client = client.read_timeout(IDLE_TIMEOUT).default_headers(headers).build();
        Ok(Connector {
            client: client.map_err(io::Error::other)?,
            received: Arc::default(),
            egress: self.egress.clone(),
            observations: self.observations.clone(),
        })
    }

    fn connect(&self, connector: Connector) -> io::Result<AmazonS3> {
        self.builder
            .clone()
            .with_http_connector(connector)
            .build()
            .map_err(to_io_error)
    }
}

impl Bucket {
    /// Opens a tenant's bucket.
    pub(crate) fn open(context: &JobContext, url: &str, variables: &Values) -> io::Result<Self> {
        Self::open_with(context.runtime.clone(), context.egress.clone(), url, variables)
    }

    /// Opens a bucket in the region and with the addressing style that its server requires.
    ///
    /// # Errors
    /// When a setting is invalid, or the endpoint is forbidden or unreachable.
    pub fn open_with(runtime: Handle, egress: Arc<EgressPolicy>, url: &str, variables: &Values) -> io::Result<Self> {
        let (mut variables, mut virtual_host) = (variables.clone(), false);
        let mut bucket = Self::build(runtime, egress, url, &variables, virtual_host)?;
        // At most one correction each for the region and the addressing style.
        for _ in 0..2 {
            let Err(error) = bucket.ping() else { break };
            let observed = std::mem::take(&mut *lock(&bucket.endpoint.observations));
            let region = observed
                .region
                .filter(|region| variables.get("AWS_REGION") != Some(region));
            match region {
                _ if observed.status.is_none() => return Err(error),
                _ if observed.needs_virtual_host => virtual_host = true,
                Some(region) => variables.extend([("AWS_REGION".to_owned(), region)]),
                // Reading one object needs no permission to list.
                None => break,
            }
            bucket = Self::build(bucket.runtime, bucket.endpoint.egress, url, &variables, virtual_host)?;
        }
        Ok(bucket)
    }

    fn build(
        runtime: Handle,
        egress: Arc<EgressPolicy>,
        url: &str,
        variables: &Values,
        virtual_host: bool,
    ) -> io::Result<Self> {
        let (bucket, key) = split_url(url).ok_or_else(|| io::Error::other("expected s3://BUCKET/KEY"))?;
        let get = |names: &[&str]| {
            names
                .iter()
                .find_map(|name| variables.get(*name))
                .map(|value| value.trim().to_owned())
        };
        let region = get(&["AWS_REGION", "AWS_DEFAULT_REGION"]).unwrap_or_else(|| "us-east-1".to_owned());
        let partition = if region.starts_with("cn-") { ".cn" } else { "" };
        let mut endpoint = get(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"])
            .unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com{partition}"));
        if virtual_host {
            endpoint = endpoint.replacen("://", &format!("://{bucket}."), 1);
        }
        let endpoint = egress
            .parse_url(&endpoint)
            .map_err(|error| io::Error::other(format!("the egress policy forbids the endpoint: {error}")))?;
        let signer = Arc::new(credential(variables));
        let words = [&region, &signer.key_id].into_iter().chain(&signer.token);
        if !words.flat_map(|word| word.bytes()).all(|byte| byte.is_ascii_graphic()) {
            return Err(io::Error::other(
                "the region, key ID and session token must be single words in ASCII",
            ));
        }
        let (anonymous, base) = (
            get(&["AWS_ACCESS_KEY_ID"]).is_none(),
            endpoint.as_str().trim_end_matches('/'),
        );
        // Always explicit, because the builder's fallback is the node's own cloud identity.
        let builder = AmazonS3Builder::new()
            .with_credentials(Arc::new(StaticCredentialProvider::new(credential(variables))))
            .with_skip_signature(anonymous)
            .with_endpoint(base)
            .with_region(&region)
            .with_bucket_name(bucket)
            .with_virtual_hosted_style_request(virtual_host)
            // Google Cloud Storage has no DeleteObjects.
            .with_disable_bulk_delete(true)
            .with_retry(RetryConfig {
                max_retries: 3,
                ..RetryConfig::default()
            });
        let endpoint = Endpoint {
            egress,
            builder,
            encrypted: endpoint.scheme() == "https",
            url: format!("{base}/{}", if virtual_host { "" } else { bucket }),
            name: bucket.to_owned(),
            region,
            credential: (!anonymous).then_some(signer),
            observations: Arc::default(),
        };
        let connector = endpoint.connector(HeaderMap::new())?;
        Ok(Self {
            runtime,
            store: endpoint.connect(connector.clone())?,
            connector,
            endpoint,
            key: Key::parse(key).map_err(io::Error::other)?,
            is_prefix: key.is_empty() || key.ends_with('/'),
        })
    }

    fn wait<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        let response = self
            .runtime
            .block_on(async { tokio::time::timeout(REQUEST_TIMEOUT, request).await });
        response
            .map_err(|_| io::Error::other("the server is too slow"))?
            .map_err(to_io_error)
    }

    /// Sends a bodyless request for an operation that the S3 client lacks, and returns the response body.
    fn call(&self, method: Method, url: Url, headers: HeaderMap) -> io::Result<String> {
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.method_mut() = method;
        *request.uri_mut() = url.as_str().parse().map_err(io::Error::other)?;
        *request.headers_mut() = headers;
        if let Some(credential) = &self.endpoint.credential {
            let authorizer = AwsAuthorizer::new(credential, "s3", &self.endpoint.region);
            authorizer.try_authorize(&mut request, None).map_err(to_io_error)?;
        }
        let response = self.wait(async { Ok(self.connector.call(request).await) })?;
        let (head, body) = response.map_err(io::Error::other)?.into_parts();
        if !head.status.is_success() {
            return Err(io::Error::other(head.status.to_string()));
        }
        let body = self.runtime.block_on(body.bytes()).map_err(io::Error::other)?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    fn head(&self, key: &Key) -> io::Result<Option<ObjectMeta>> {
        self.wait(async {
            match self.store.head(key).await {
                Err(Error::NotFound { .. }) => Ok(None),
                found => found.map(Some),
            }
        })
    }

    /// The key of a path below this prefix.
    ///
    /// # Errors
    /// When the path is not a valid key.
    pub fn below(&self, path: &str) -> io::Result<Key> {
        Key::parse(format!("{}/{path}", self.key)).map_err(io::Error::other)
    }

    /// Requests an empty listing.
    fn ping(&self) -> io::Result<()> {
        let prefix = self.below(PROBE)?;
        self.wait(async { self.store.list(Some(&prefix)).try_next().await.map(drop) })
    }

    /// Fails unless the credentials can list the bucket and write to it.
    pub(crate) fn check(&self) -> io::Result<()> {
        self.wait(async { self.store.list(Some(&self.key)).try_next().await })?;
        self.dialect().map(drop)
    }

    /// The names of the objects directly below this prefix.
    ///
    /// # Errors
    /// When the request fails.
    pub fn list(&self) -> io::Result<Vec<String>> {
        self.list_at(&self.key)
    }

    /// The names of the objects directly below `prefix`.
    pub(crate) fn list_at(&self, prefix: &Key) -> io::Result<Vec<String>> {
        let objects = self.wait(self.store.list_with_delimiter(Some(prefix)))?.objects;
        let names = objects.iter().filter_map(|object| object.location.filename());
        Ok(names.map(str::to_owned).collect())
    }

    /// Reads an object into memory.
    ///
    /// # Errors
    /// When the request fails.
    pub fn get(&self, key: &Key) -> io::Result<Vec<u8>> {
        self.get_up_to(key, usize::MAX)
    }

    /// As [`Self::get`], but stops once it has more than `bytes`.
    pub(crate) fn get_up_to(&self, key: &Key, bytes: usize) -> io::Result<Vec<u8>> {
        self.get_with(key, GetOptions::default(), bytes)
    }

    /// As [`Self::get_up_to`], but requests only the first `bytes`.
    pub(crate) fn get_start(&self, key: &Key, bytes: usize) -> io::Result<Vec<u8>> {
        let range = Some((0..bytes as u64).into());
        self.get_with(
            key,
            GetOptions {
                range,
                ..GetOptions::default()
            },
            bytes,
        )
    }

    fn get_with(&self, key: &Key, options: GetOptions, bytes: usize) -> io::Result<Vec<u8>> {
        self.wait(async {
            let (mut pieces, mut content) = (self.store.get_opts(key, options).await?.into_stream(), Vec::new());
            while let Some(piece) = pieces.try_next().await?.filter(|_| content.len() <= bytes) {
                content.extend_from_slice(&piece);
            }
            Ok(content)
        })
    }

    /// Deletes an object, if it exists.
    ///
    /// # Errors
    /// When the request fails.
    pub fn remove(&self, key: &Key) -> io::Result<()> {
        self.wait(async {
            match self.store.delete(key).await {
                Err(Error::NotFound { .. }) => Ok(()),
                deleted => deleted,
            }
        })
    }

    /// Deletes all but the `kept` highest of the numbered prefixes below `prefix`.
    pub(crate) fn prune(&self, prefix: &Key, kept: usize) -> io::Result<()> {
        let listed = self.wait(self.store.list_with_delimiter(Some(prefix)))?.common_prefixes;
        let mut numbered: Vec<(u64, Key)> = listed
            .into_iter()
            .filter_map(|key| Some((key.filename()?.parse().ok()?, key)))
            .collect();
        numbered.sort_unstable();
        numbered
            .iter()
            .rev()
            .skip(kept)
            .take(PRUNED_MAX)
            .try_for_each(|(_, old)| {
                let keys = self.store.list(Some(old)).map_ok(|object| object.location).boxed();
                self.wait(self.store.delete_stream(keys).map_ok(drop).try_collect())
            })
    }
}
