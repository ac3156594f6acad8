//! A request's body, received whole before an instance is chosen.
//!
//! So a slow client occupies no instance, a request can be sent again, and `model` is found even at the end of a long prompt.
//! Large bodies go to an unnamed file.

pub(crate) mod multipart;

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufReader, Seek};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use holdfast_base::env::{Clock, OsClock};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Body as _, Frame};
use serde::Deserialize;
use tokio::sync::Semaphore;

use crate::balance::Prefixes;
use crate::config::Config;
use crate::error::Error;
use crate::lock;
use crate::upload::Upload;
use crate::upstream::{Body, blocking};

/// A body stays in memory up to this size, and is written and read in such pieces beyond it.
const MEMORY_BYTES: usize = 128 << 10;
/// A client may pause this long, and fall this far behind the minimum rate.
const READ_TIMEOUT_MS: u64 = 10_000;
/// The minimum rate: 16 KB/s.
const BYTES_PER_MS_MIN: u64 = 16;
/// Large bodies that are parsed at once. The parser buffers a whole key, which a client can make as long as the body.
const PARSES_MAX: usize = 2;
/// No service has a longer name or alias.
const MODEL_CHARS_MAX: usize = holdfast_proto::limits::TEXT_BYTES_MAX;

/// A tenant, and whether the requests are anonymous.
type Account = (String, bool);

/// The disk space for large bodies.
pub(crate) struct Spool {
    directory: PathBuf,
    body_max: u64,
    bytes_max: u64,
    by_tenant: Mutex<HashMap<Account, u64>>,
    parses: Semaphore,
}

/// One body's file and its share of the spool.
struct SpoolFile {
    spool: Arc<Spool>,
    account: Account,
    file: Arc<File>,
    bytes: u64,
}

impl Spool {
    pub(crate) fn new(directory: PathBuf, config: &Config) -> Self {
        Self {
            directory,
            body_max: u64::from(config.body_mib_max) << 20,
            bytes_max: u64::from(config.spool_mib_max) << 20,
            by_tenant: Mutex::default(),
            parses: Semaphore::new(PARSES_MAX),
        }
    }

    pub(crate) async fn receive(
        self: &Arc<Self>,
        mut body: Upload,
        tenant: &str,
        is_anonymous: bool,
    ) -> Result<Payload, Error> {
        let (began_ms, too_large) = (OsClock.boot_ms(), Error::TooLarge(self.body_max >> 20));
        if body.size_hint().lower() > self.body_max {
            return Err(too_large);
        }
        let (mut buffer, mut spooled, mut payload) = (BytesMut::new(), None, Payload::default());
        while !body.is_end_stream() {
            let left_ms =
                (began_ms + READ_TIMEOUT_MS + payload.bytes / BYTES_PER_MS_MIN).saturating_sub(OsClock.boot_ms());
            let frame = tokio::time::timeout(Duration::from_millis(left_ms.min(READ_TIMEOUT_MS)), body.frame()).await;
            let Some(frame) = frame.map_err(|_| Error::SlowBody)? else {
                break;
            };
            let Ok(data) = frame.map_err(|_| Error::BrokenBody)?.into_data() else {
                continue;
            };
            payload.bytes += data.len() as u64;
            if payload.bytes > self.body_max {
                return Err(too_large);
            }
            buffer.extend_from_slice(&data);
            if buffer.len() > MEMORY_BYTES {
                let file = match &mut spooled {
                    Some(file) => file,
                    None => {
                        payload.prefixes = Prefixes::of(&buffer);
                        spooled.insert(self.create((tenant.to_owned(), is_anonymous)).await?)
                    }
                };
                file.append(buffer.split().freeze()).await?;
            }
        }
        match spooled {
            Some(mut file) => {
                file.append(buffer.freeze()).await?;
                payload.spooled = Some(Arc::new(file));
            }
            None => (payload.prefixes, payload.memory) = (Prefixes::of(&buffer), buffer.freeze()),
        }
        Ok(payload)
    }

    async fn create(self: &Arc<Self>, account: Account) -> Result<SpoolFile, Error> {
        let directory = self.directory.clone();
        let file = blocking(move || tempfile::tempfile_in(directory))
            .await
            .map_err(unwritable)?;
        Ok(SpoolFile {
            spool: self.clone(),
            account,
            file: Arc::new(file),
            bytes: 0,
        })
    }
}

fn unwritable(error: io::Error) -> Error {
    tracing::warn!(%error, "cannot spool a request body");
    Error::SpoolFull
}

impl SpoolFile {
    async fn append(&mut self, data: Bytes) -> Result<(), Error> {
        let (file, offset, more) = (self.file.clone(), self.bytes, data.len() as u64);
        {
            let mut by_tenant = lock(&self.spool.by_tenant);
            let all: u64 = by_tenant.values().sum();
            let is_anonymous = self.account.1;
            let class_bytes = by_tenant.iter().filter(|(account, _)| account.1 == is_anonymous);
            let class_bytes: u64 = class_bytes.map(|(_, bytes)| bytes).sum();
            // Anonymous requests share 25 % of the spool, of which one tenant again gets at most half.
            let share = self.spool.bytes_max / if is_anonymous { 4 } else { 1 };
            let own = by_tenant.entry(self.account.clone()).or_default();
            if all + more > self.spool.bytes_max || class_bytes + more > share || *own + more > share / 2 {
                return Err(Error::SpoolFull);
            }
            *own += more;
        }
        self.bytes += more;
        blocking(move || file.write_all_at(&data, offset))
            .await
            .map_err(unwritable)
    }
}

impl Drop for SpoolFile {
    fn drop(&mut self) {
        if let Some(own) = lock(&self.spool.by_tenant).get_mut(&self.account) {
            *own -= self.bytes;
        }
    }
}

#[derive(Default)]
pub(crate) struct Payload {
    pub(crate) bytes: u64,
    pub(crate) prefixes: Prefixes,
    memory: Bytes,
    spooled: Option<Arc<SpoolFile>>,
}

impl Payload {
    /// Returns the body from its start.
    pub(crate) fn body(&self) -> Body {
        let Some(spooled) = self.spooled.clone() else {
            return Full::new(self.memory.clone())
                .map_err(|never| match never {})
                .boxed_unsync();
        };
        let pieces = stream::try_unfold((spooled, 0), |(spooled, offset)| async move {
            let (file, length) = (spooled.file.clone(), (spooled.bytes - offset).min(MEMORY_BYTES as u64));
            if length == 0 {
                return Ok(None);
            }
            let mut piece = vec![0; length as usize];
            let piece = blocking(move || file.read_exact_at(&mut piece, offset).map(|()| piece)).await?;
            Ok(Some((Frame::data(Bytes::from(piece)), (spooled, offset + length))))
        });
        StreamBody::new(pieces).boxed_unsync()
    }

    /// Returns the `model` of a JSON body, or of a form with this boundary.
    pub(crate) async fn model(&self, boundary: Option<&str>) -> Option<String> {
        #[derive(Deserialize)]
        struct Request {
            model: String,
        }
        let model = match (&self.spooled, boundary.map(str::to_owned)) {
            (None, None) => serde_json::from_slice::<Request>(&self.memory).ok()?.model,
            (None, Some(boundary)) => multipart::model(&self.memory[..], &boundary)?,
            (Some(spooled), boundary) => {
                let (_permit, file) = (spooled.spool.parses.acquire().await, spooled.file.clone());
                let parse = move || {
                    (&*file).rewind()?;
                    let reader = BufReader::with_capacity(MEMORY_BYTES, &*file);
                    Ok(match boundary {
                        Some(boundary) => multipart::model(reader, &boundary),
                        None => Some(serde_json::from_reader::<_, Request>(reader)?.model),
                    })
                };
                blocking(parse).await.ok()??
            }
        };
        Some(model).filter(|model| model.len() <= MODEL_CHARS_MAX)
    }
}
