//! S3 buckets, with explicit credentials only and within an egress policy. All calls block.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_api::delivery::egress::Reach;
use holdfast_api::delivery::outlet::guarded;
use holdfast_api::delivery::proxy::{Proxy, permit};
use holdfast_proto::job::split_url;
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredential};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::multipart::MultipartStore;
use object_store::path::Path as Key;
use object_store::{
    ClientOptions, Error, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, RetryConfig, StaticCredentialProvider,
    UpdateVersion,
};
use reqwest::header::{HeaderMap, IF_MATCH, IF_NONE_MATCH};
use tokio::runtime::Handle;

use crate::context::{Parts, size};
use crate::failed;
use crate::preparation::Preparation;
use crate::secret::Values;
use crate::tree::Dir;

/// Larger files are uploaded in parts. S3 allows 10,000 of them, so the parts of very large files are larger.
const PART_BYTES: u64 = 16 << 20;
const PARTS_MAX: u64 = 10_000;
const DOWNLOADS_AT_ONCE: usize = 8;
/// Most objects of one input, whose list is held in memory.
const OBJECTS_MAX: usize = 1_000_000;
/// Longest silence of a server.
const STALL: Duration = Duration::from_secs(120);
/// Longest upload of a part, or listing.
const REQUEST_MAX: Duration = Duration::from_secs(600);
/// Largest response that is not an object. A page of a listing has at most 1,000 keys of 1 KiB.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Most bytes in all such responses for one input or one round of uploads; a listing's keys stay in memory.
const RESPONSES_BYTES_MAX: usize = 1 << 30;
/// Most old checkpoints that one round deletes.
const PRUNED_MAX: usize = 4;

/// Bounds what a tenant's server can make the daemon hold in memory.
#[derive(Debug, Clone)]
struct Connector {
    client: reqwest::Client,
    received: Arc<AtomicUsize>,
    egress: Arc<Reach>,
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
        Ok(HttpResponse::from_parts(head, whole.into()))
    }
}

/// A key or prefix in a bucket.
pub(crate) struct Bucket {
    runtime: Handle,
    egress: Arc<Reach>,
    builder: AmazonS3Builder,
    encrypted: bool,
    store: AmazonS3,
    pub(crate) key: Key,
    /// The URL ends in `/` or has no key, so it cannot name one object.
    pub(crate) is_prefix: bool,
}

fn text(error: Error) -> io::Error {
    // Its text repeats most of its causes, but not the resolver's refusal at the end.
    let cause = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source()).last();
    match (error.to_string(), cause.map(ToString::to_string)) {
        (text, Some(cause)) if !text.contains(&cause) => io::Error::other(format!("{text:.1000}: {cause}")),
        (text, _) => io::Error::other(format!("{text:.1000}")),
    }
}

fn parents(key: &str) -> impl Iterator<Item = String> {
    key.match_indices('/').map(|(at, _)| key[..at].to_owned())
}

fn connect(
    egress: &Arc<Reach>,
    builder: &AmazonS3Builder,
    encrypted: bool,
    headers: HeaderMap,
) -> io::Result<AmazonS3> {
    let client = guarded(egress.clone(), Proxy::current(), encrypted).map_err(io::Error::other)?;
    let client = client
        .read_timeout(STALL)
        .default_headers(headers)
        .build()
        .map_err(io::Error::other)?;
    builder
        .clone()
        .with_http_connector(Connector {
            client,
            received: Arc::default(),
            egress: egress.clone(),
        })
        .build()
        .map_err(text)
}

impl Bucket {
    /// Opens a tenant's bucket.
    pub(crate) fn open(parts: &Parts, url: &str, variables: &Values) -> io::Result<Self> {
        Self::open_with(parts.runtime.clone(), parts.egress.clone(), url, variables)
    }

    pub(crate) fn open_with(runtime: Handle, egress: Arc<Reach>, url: &str, variables: &Values) -> io::Result<Self> {
        let (bucket, key) = split_url(url).ok_or_else(|| io::Error::other("expected s3://BUCKET/KEY"))?;
        let get = |names: &[&str]| {
            names
                .iter()
                .find_map(|name| variables.get(*name))
                .map(|value| value.trim().to_owned())
        };
        let region = get(&["AWS_REGION", "AWS_DEFAULT_REGION"]).unwrap_or_else(|| "us-east-1".to_owned());
        let endpoint = get(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"])
            .unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let endpoint = egress.judge(&endpoint).map_err(|why| {
            io::Error::other(format!(
                "the egress policy forbids the endpoint: {}",
                why.replace("a webhook's URL", "an allowed URL")
            ))
        })?;
        let (key_id, secret_key) = (get(&["AWS_ACCESS_KEY_ID"]), get(&["AWS_SECRET_ACCESS_KEY"]));
        let anonymous = key_id.is_none();
        let credential = AwsCredential {
            key_id: key_id.unwrap_or_default(),
            secret_key: secret_key.unwrap_or_default(),
            token: get(&["AWS_SESSION_TOKEN"]),
        };
        if [&region, &credential.key_id]
            .into_iter()
            .chain(&credential.token)
            .any(|value| !value.bytes().all(|byte| byte.is_ascii_graphic()))
        {
            return Err(io::Error::other(
                "the region, key ID and session token must be single words in ASCII",
            ));
        }
        // Always explicit, because the builder's fallback is the node's own cloud identity.
        let builder = AmazonS3Builder::new()
            .with_credentials(std::sync::Arc::new(StaticCredentialProvider::new(credential)))
            .with_skip_signature(anonymous)
            .with_endpoint(endpoint.as_str().trim_end_matches('/'))
            .with_region(region)
            .with_bucket_name(bucket)
            .with_retry(RetryConfig {
                max_retries: 3,
                ..RetryConfig::default()
            });
        let encrypted = endpoint.scheme() == "https";
        let store = connect(&egress, &builder, encrypted, HeaderMap::new())?;
        let is_prefix = key.is_empty() || key.ends_with('/');
        Ok(Self {
            runtime,
            egress,
            builder,
            encrypted,
            store,
            key: Key::parse(key).map_err(io::Error::other)?,
            is_prefix,
        })
    }

    fn wait<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        let response = self
            .runtime
            .block_on(async { tokio::time::timeout(REQUEST_MAX, request).await });
        response
            .map_err(|_| io::Error::other("the server is too slow"))?
            .map_err(text)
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
    pub(crate) fn below(&self, path: &str) -> io::Result<Key> {
        Key::parse(format!("{}/{path}", self.key)).map_err(io::Error::other)
    }

    /// Fails if the bucket or the credentials do not work.
    pub(crate) fn check(&self) -> io::Result<()> {
        self.wait(async { self.store.list(Some(&self.key)).try_next().await.map(drop) })
    }

    /// The names of the objects directly below this prefix.
    pub(crate) fn list(&self) -> io::Result<Vec<String>> {
        let objects = self.wait(self.store.list_with_delimiter(Some(&self.key)))?.objects;
        let names = objects.iter().filter_map(|object| object.location.filename());
        Ok(names.map(str::to_owned).collect())
    }

    /// Reads an object into memory.
    pub(crate) fn get(&self, key: &Key) -> io::Result<Vec<u8>> {
        self.wait(async { Ok(self.store.get(key).await?.bytes().await?.into()) })
    }

    /// Deletes an object, if it exists.
    pub(crate) fn remove(&self, key: &Key) -> io::Result<()> {
        self.wait(self.store.delete(key))
    }

    /// Downloads the object, or else everything below the prefix, to `path`.
    pub(crate) fn download(&self, preparation: &Preparation<'_>, into: &Dir, path: &str) -> io::Result<()> {
        let one = if self.is_prefix { None } else { self.head(&self.key)? };
        let mut objects: Vec<ObjectMeta> = match &one {
            Some(object) if object.size > 0 => Vec::new(),
            _ => self.wait(self.store.list(Some(&self.key)).take(OBJECTS_MAX + 1).try_collect())?,
        };
        // Directory markers, which the listing shows without their trailing slash.
        let parents: BTreeSet<String> = objects
            .iter()
            .flat_map(|object| parents(object.location.as_ref()))
            .collect();
        objects.retain(|object| {
            object.size > 0 || !(parents.contains(object.location.as_ref()) || object.location == self.key)
        });
        objects.extend(one.filter(|_| objects.is_empty()));
        match objects.len() {
            0 => return Err(io::Error::other("no such object or prefix")),
            1..=OBJECTS_MAX => {}
            _ => return Err(io::Error::other(format!("more than {OBJECTS_MAX} objects"))),
        }
        let total: u64 = objects.iter().fold(0, |sum, object| sum.saturating_add(object.size));
        preparation.check(total)?;
        let is_directory = path.ends_with('/') || into.descend(path.as_ref()).is_ok();
        let done = std::cell::Cell::new(0);
        let fetch = |object: ObjectMeta| {
            let rest = object
                .location
                .as_ref()
                .strip_prefix(self.key.as_ref())
                .unwrap_or_default()
                .trim_start_matches('/');
            let rest = if rest.is_empty() && is_directory {
                self.key.filename().unwrap_or_default()
            } else {
                rest
            };
            let (target, done) = (
                Path::new(path).join(rest).components().collect::<std::path::PathBuf>(),
                &done,
            );
            async move {
                let mut body = match self.store.get(&object.location).await {
                    // The marker of an empty directory.
                    Err(Error::NotFound { .. }) if object.size == 0 => return Ok(()),
                    response => response.map_err(text)?.into_stream(),
                };
                let mut file = into.overwrite(&target)?;
                while let Some(piece) = body.try_next().await.map_err(text)? {
                    preparation.check(piece.len() as u64)?;
                    file.write_all(&piece)?;
                    done.set(done.get() + piece.len() as u64);
                }
                io::Result::Ok(())
            }
        };
        let mut all = Box::pin(
            stream::iter(objects)
                .map(fetch)
                .buffer_unordered(DOWNLOADS_AT_ONCE)
                .try_collect::<()>(),
        );
        loop {
            preparation.check(0)?;
            preparation.progress(|| format!("Downloading {path}: {} of {}", size(done.get()), size(total)));
            if let Ok(result) = self
                .runtime
                .block_on(async { tokio::time::timeout(Duration::from_secs(1), &mut all).await })
            {
                return result;
            }
        }
    }

    /// Writes an object unless `permit` fails, or someone else writes it first.
    ///
    /// The object's version is read before `permit` is asked, and the write is conditional on that version. So if `permit` proves
    /// that no newer attempt has started, this cannot overwrite what one writes, however long it stalls in between.
    pub(crate) fn put(
        &self,
        key: &Key,
        content: &mut dyn Read,
        bytes: u64,
        permit: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<()> {
        let version = self.head(key)?.map(|object| object.e_tag.unwrap_or_default());
        let part_bytes = PART_BYTES.max(bytes.div_ceil(PARTS_MAX));
        let mut next_part = |offset: u64| {
            let mut part = vec![0; part_bytes.min(bytes - offset) as usize];
            content.read_exact(&mut part).and_then(|()| permit()).map(|()| part)
        };
        if bytes <= part_bytes {
            let mode = version.map_or(PutMode::Create, |tag| {
                PutMode::Update(UpdateVersion {
                    e_tag: Some(tag),
                    version: None,
                })
            });
            return self
                .wait(self.store.put_opts(key, next_part(0)?.into(), mode.into()))
                .map(drop);
        }
        // The library has no conditional completion, so a client of its own adds the header.
        let (name, value) = version.map_or((IF_NONE_MATCH, "*".to_owned()), |tag| (IF_MATCH, tag));
        let condition = HeaderMap::from_iter([(name, value.parse().map_err(|error| failed("invalid ETag", &error))?)]);
        let conditional = connect(&self.egress, &self.builder, self.encrypted, condition)?;
        let id = self.wait(self.store.create_multipart(key))?;
        let offsets = (0..bytes).step_by(part_bytes as usize).enumerate();
        let sent =
            offsets.map(|(index, offset)| self.wait(self.store.put_part(key, &id, index, next_part(offset)?.into())));
        let completed = sent.collect::<io::Result<_>>().and_then(|sent| {
            permit()?;
            self.wait(conditional.complete_multipart(key, &id, sent))
        });
        if completed.is_err() {
            // If this fails too, the bucket's lifecycle rules must remove the parts.
            let _ = self.wait(self.store.abort_multipart(key, &id));
        }
        completed.map(drop)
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
