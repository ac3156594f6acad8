//! Fenced writes, in the dialect of S3 that a server speaks.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3, Checksum};
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path as Key;
use object_store::{
    Attribute, Attributes, Error, GetOptions, MultipartId, ObjectStore, PutMode, PutOptions, PutPayload, UpdateVersion,
};
use reqwest::header::{HeaderMap, IF_MATCH, IF_NONE_MATCH};
use ring::rand::{SystemRandom, generate};
use tokio::task::JoinHandle;

use super::{Bucket, Endpoint, PROBE, TRANSFER_TRIES, to_io_error};
use crate::{failed, lock};

/// Larger files are uploaded in parts. S3 allows 10,000 of them, so the parts of very large files are larger.
pub(crate) const PART_BYTES: u64 = 8 << 20;
pub(super) const PARTS_MAX: u64 = 10_000;
/// Most bytes of one file in memory, unless a single part is larger.
const WINDOW_BYTES: u64 = 64 << 20;

/// The mechanism that fences a superseded attempt's delayed write.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Fencing {
    /// Conditional writes: `If-Match` with a quoted ETag, and `If-None-Match`.
    #[default]
    Quoted,
    /// Ceph compares `If-Match` without removing its quotes.
    Unquoted,
    /// The server rejects or ignores those headers; see [`super::abort`].
    Abort,
    Unsupported,
}

/// How to write to a bucket.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Dialect {
    fencing: Fencing,
    /// Object Lock requires a checksum header, which some other servers reject.
    checksum: bool,
}

impl Dialect {
    pub(crate) fn is_fenced(self) -> bool {
        self.fencing != Fencing::Unsupported
    }
}

/// Writes objects to a bucket.
pub(crate) struct Writer<'a> {
    bucket: &'a Bucket,
    endpoint: Endpoint,
    store: AmazonS3,
    fencing: Fencing,
}

/// A write that has read the state of its object.
pub(crate) struct PendingWrite<'a> {
    key: &'a Key,
    attributes: Attributes,
    pub(crate) version: Option<String>,
    pub(crate) last_author: Option<String>,
    last_bytes: Option<u64>,
}

/// Returns the part size of an upload, or `None` for a single request.
///
/// S3 derives an ETag from the content and the number of parts. Rewriting an object with equal content would keep its
/// ETag, so another writer's pending `If-Match` would still pass. The number of parts therefore differs from that of
/// `replaced`, the ETag of an object of the same size.
fn part_size(bytes: u64, replaced: Option<&str>) -> Option<u64> {
    let usual = PART_BYTES.max(bytes.div_ceil(PARTS_MAX));
    let replaced_parts = replaced.map(|tag| tag.trim_matches('"').rsplit_once('-')?.1.parse::<u64>().ok());
    match (bytes.div_ceil(usual), replaced_parts) {
        (0 | 1, Some(None)) => Some(usual),
        (0 | 1, _) => None,
        (parts, Some(Some(before))) if parts == before => Some(bytes.div_ceil(parts - 1)),
        _ => Some(usual),
    }
}

/// A path as part of a key, with control characters and invalid UTF-8 percent-encoded.
pub(crate) fn key_name(path: &Path) -> String {
    let (mut name, escape) = (String::new(), |byte: u8| format!("%{byte:02X}"));
    for chunk in path.as_os_str().as_bytes().utf8_chunks() {
        for character in chunk.valid().chars() {
            match character.is_ascii_control() {
                true => name.push_str(&escape(character as u8)),
                false => name.push(character),
            }
        }
        name.extend(chunk.invalid().iter().copied().map(escape));
    }
    name
}

impl Bucket {
    pub(crate) fn writer(&self, dialect: Dialect) -> io::Result<Writer<'_>> {
        let (mut endpoint, mut store) = (self.endpoint.clone(), self.store.clone());
        if dialect.checksum {
            endpoint.builder = endpoint.builder.with_checksum_algorithm(Checksum::SHA256);
            store = endpoint.connect(self.connector.clone())?;
        }
        Ok(Writer {
            bucket: self,
            endpoint,
            store,
            fencing: dialect.fencing,
        })
    }

    /// Writes an object that needs no fencing.
    ///
    /// # Errors
    /// When the request fails.
    pub fn overwrite(&self, key: &Key, content: &[u8]) -> io::Result<()> {
        let put = |fencing, checksum| {
            self.writer(Dialect { fencing, checksum })?
                .put(key, &mut &*content, content.len() as u64, &|| Ok(()))
        };
        // Object Lock requires a checksum, and a bucket policy can require a condition.
        let others = || put(Fencing::Unsupported, true).or_else(|_| put(Fencing::Quoted, false));
        put(Fencing::Unsupported, false)
            .or_else(|error| others().or(Err(error)))
            .map(drop)
    }

    /// Whether the server rejected the last request as unsupported, as opposed to failing in an outage.
    fn was_unsupported(&self) -> bool {
        matches!(lock(&self.endpoint.observations).status, Some(400 | 412 | 501))
    }

    /// Whether the last request was denied. R2 responds with 409 for a bucket lock.
    fn was_denied(&self) -> bool {
        matches!(lock(&self.endpoint.observations).status, Some(403 | 409))
    }

    /// Detects the server's dialect by creating, overwriting and deleting a small object.
    pub(crate) fn dialect(&self) -> io::Result<Dialect> {
        let random = generate::<[u8; 8]>(&SystemRandom::new()).map_err(|_| io::Error::other("no random numbers"))?;
        let name = format!("{PROBE}{}", hex::encode(random.expose()));
        if self.is_prefix {
            return self.probe(&self.below(&name)?);
        }
        // Beside the key first: a server that stores files cannot have both `KEY` and `KEY/NAME`.
        let beside = Key::parse(format!("{}{name}", self.key)).map_err(io::Error::other)?;
        let probed = match self.probe(&beside) {
            Err(_) if self.was_denied() => self.probe(&self.below(&name)?),
            probed => probed,
        };
        if probed.is_ok() || !self.was_denied() {
            return probed;
        }
        // The credentials may cover this one key. Starting an upload tests that without changing the object.
        let Ok(id) = self.wait(self.store.create_multipart(&self.key)) else {
            return probed;
        };
        let _ = self.wait(self.store.abort_multipart(&self.key, &id));
        Ok(Dialect::default())
    }

    fn probe(&self, key: &Key) -> io::Result<Dialect> {
        let mut rejection = io::ErrorKind::Unsupported.into();
        for fencing in [Fencing::Quoted, Fencing::Unsupported] {
            for checksum in [false, true] {
                let writer = self.writer(Dialect { fencing, checksum })?;
                match writer.put_whole(key, PROBE.into(), None) {
                    Ok(version) => {
                        let fencing = writer.probe_conditions(key, &version).and_then(|found| match found {
                            Fencing::Unsupported if self.can_abort(key)? => Ok(Fencing::Abort),
                            found => Ok(found),
                        });
                        // Outputs need no permission to delete.
                        let _ = self.remove(key);
                        return fencing.map(|fencing| Dialect { fencing, checksum });
                    }
                    Err(error) if self.was_unsupported() => rejection = error,
                    Err(error) => return Err(error),
                }
            }
        }
        Err(rejection)
    }
}

impl Writer<'_> {
    /// Finds the form of condition with which the right version passes and a wrong one fails.
    fn probe_conditions(mut self, key: &Key, version: &str) -> io::Result<Fencing> {
        if !self.is_fenced() {
            return Ok(self.fencing);
        }
        for fencing in [Fencing::Quoted, Fencing::Unquoted] {
            self.fencing = fencing;
            let put = |version: &str| self.put_whole(key, PROBE.into(), Some(version));
            match put(version) {
                // The server also accepts a wrong ETag, so it ignores the condition.
                Ok(_) if put(&format!("\"{:032}\"", 0)).is_ok() => break,
                Err(_) if self.bucket.was_unsupported() => {}
                // A write-once bucket denies this, and still takes new files.
                Err(error) if !self.bucket.was_denied() => return Err(error),
                _ => return Ok(fencing),
            }
        }
        Ok(Fencing::Unsupported)
    }

    /// Whether the server stops a superseded attempt's delayed write.
    pub(crate) fn is_fenced(&self) -> bool {
        self.fencing != Fencing::Unsupported
    }

    /// Whether an object still has the version that `put` returned.
    pub(crate) fn has_version(&self, key: &Key, version: &str) -> io::Result<bool> {
        let found = self.bucket.head(key)?.and_then(|object| object.e_tag);
        Ok(found.is_some_and(|found| found.trim_matches('"') == version.trim_matches('"')))
    }

    fn mode(&self, version: Option<&str>) -> PutMode {
        let tag = match (self.fencing, version) {
            (Fencing::Abort | Fencing::Unsupported, _) => return PutMode::Overwrite,
            (_, None) => return PutMode::Create,
            (Fencing::Quoted, Some(tag)) => tag,
            (Fencing::Unquoted, Some(tag)) => tag.trim_matches('"'),
        };
        PutMode::Update(UpdateVersion {
            e_tag: Some(tag.to_owned()),
            version: None,
        })
    }

    fn put_whole(&self, key: &Key, content: PutPayload, version: Option<&str>) -> io::Result<String> {
        self.put_with(key, content, version, Attributes::new())
    }

    fn put_with(
        &self,
        key: &Key,
        content: PutPayload,
        version: Option<&str>,
        attributes: Attributes,
    ) -> io::Result<String> {
        let put = self.store.put_opts(
            key,
            content,
            PutOptions {
                attributes,
                ..self.mode(version).into()
            },
        );
        Ok(self.bucket.wait(put)?.e_tag.unwrap_or_default())
    }

    /// Writes an object unless `permit` fails, or someone else writes it first. Returns its version.
    ///
    /// The object's version is read before `permit` is called, and the write is conditional on that version. So if
    /// `permit` proves that no newer attempt has started, this write cannot overwrite a newer attempt's data, however
    /// long it stalls, unless later writes restore that version by restoring its content (the ABA problem).
    pub(crate) fn put(
        &self,
        key: &Key,
        content: &mut dyn Read,
        bytes: u64,
        permit: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<String> {
        self.complete(self.begin(key, None, permit)?, content, bytes, permit)
    }

    /// The first half of [`Self::put`]. Given an `author` for the object's metadata, it also reads the previous author.
    pub(crate) fn begin<'a>(
        &self,
        key: &'a Key,
        author: Option<String>,
        permit: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<PendingWrite<'a>> {
        permit()?;
        if self.fencing == Fencing::Abort {
            self.bucket.abort_uploads(key, permit)?;
        }
        let head = async {
            match self
                .store
                .get_opts(
                    key,
                    GetOptions {
                        head: true,
                        ..GetOptions::default()
                    },
                )
                .await
            {
                Err(Error::NotFound { .. }) => Ok(None),
                found => found.map(Some),
            }
        };
        let reads = author.is_some() || matches!(self.fencing, Fencing::Quoted | Fencing::Unquoted);
        let existing = if reads { self.bucket.wait(head)? } else { None };
        let name = Attribute::Metadata("holdfast-author".into());
        Ok(PendingWrite {
            key,
            last_author: existing
                .as_ref()
                .and_then(|object| object.attributes.get(&name))
                .map(|text| text.to_string()),
            last_bytes: existing.as_ref().map(|object| object.meta.size),
            version: existing.map(|object| object.meta.e_tag.unwrap_or_default()),
            attributes: author.map(|author| (name, author)).into_iter().collect(),
        })
    }

    /// The second half of [`Self::put`].
    pub(crate) fn complete(
        &self,
        write: PendingWrite<'_>,
        content: &mut dyn Read,
        bytes: u64,
        permit: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<String> {
        let PendingWrite {
            key,
            attributes,
            version,
            last_bytes,
            ..
        } = write;
        let bucket = self.bucket;
        let may_keep_tag = last_bytes == Some(bytes) && matches!(self.fencing, Fencing::Quoted | Fencing::Unquoted);
        let multipart = part_size(bytes, version.as_deref().filter(|_| may_keep_tag));
        let part_bytes = multipart.unwrap_or(PART_BYTES);
        let mut next_part = |offset: u64| {
            let mut part = vec![0; part_bytes.min(bytes - offset) as usize];
            content
                .read_exact(&mut part)
                .and_then(|()| permit())
                .map(|()| PutPayload::from(part))
        };
        if multipart.is_none() && self.fencing != Fencing::Abort {
            return self.put_with(key, next_part(0)?, version.as_deref(), attributes);
        }
        let upload = self.isolated()?;
        let completer = upload.completer(version.as_deref())?;
        let id = bucket.wait(self.store.create_multipart_opts(key, attributes.clone().into()))?;
        let parts = (0..bytes).step_by(part_bytes as usize).map(next_part);
        let sent = match bytes {
            // The library would add this part itself, but with the completer's condition.
            0 => bucket
                .wait(upload.store.put_part(key, &id, 0, PutPayload::new()))
                .map(|part| vec![part]),
            _ => upload.put_parts(key, &id, parts, (WINDOW_BYTES / part_bytes).max(1) as usize),
        };
        let completed = sent.and_then(|sent| {
            permit()?;
            bucket.wait(completer.complete_multipart(key, &id, sent))
        });
        let is_rejected = lock(&upload.endpoint.observations).is_permanent_rejection();
        if completed.is_err() {
            // If this fails too, the bucket's lifecycle rules must remove the parts.
            let _ = bucket.wait(self.store.abort_multipart(key, &id));
        }
        match completed {
            // Not every server takes an empty part. A single request is fenced less well, so an outage must not cause one.
            Err(_) if bytes == 0 && is_rejected => {
                permit().and_then(|()| self.put_with(key, PutPayload::new(), version.as_deref(), attributes))
            }
            completed => Ok(completed?.e_tag.unwrap_or_default()),
        }
    }

    /// A writer that shares this one's connections, but whose observations are unaffected by parallel uploads.
    fn isolated(&self) -> io::Result<Self> {
        let (mut endpoint, mut connector) = (self.endpoint.clone(), self.bucket.connector.clone());
        endpoint.observations = Arc::default();
        connector.observations = endpoint.observations.clone();
        Ok(Self {
            bucket: self.bucket,
            store: endpoint.connect(connector)?,
            endpoint,
            fencing: self.fencing,
        })
    }

    /// A client that adds the condition on `version` as a header, because the library has no conditional completion.
    fn completer(&self, version: Option<&str>) -> io::Result<AmazonS3> {
        let header = |value: &str| value.parse().map_err(|error| failed("invalid ETag", &error));
        let condition = match self.mode(version) {
            PutMode::Overwrite => return Ok(self.store.clone()),
            PutMode::Create => (IF_NONE_MATCH, header("*")?),
            PutMode::Update(old) => (IF_MATCH, header(&old.e_tag.unwrap_or_default())?),
        };
        self.endpoint
            .connect(self.endpoint.connector(HeaderMap::from_iter([condition]))?)
    }

    fn put_parts(
        &self,
        key: &Key,
        id: &MultipartId,
        parts: impl Iterator<Item = io::Result<PutPayload>>,
        window: usize,
    ) -> io::Result<Vec<PartId>> {
        let (mut parts, mut running, mut sent) = (parts.enumerate(), VecDeque::new(), Vec::new());
        let mut send = || loop {
            for (index, part) in parts.by_ref().take(window - running.len()) {
                let upload = put_part(self.store.clone(), key.clone(), id.clone(), index, part?);
                running.push_back(self.bucket.runtime.spawn(upload));
            }
            let Some(oldest) = running.front_mut() else {
                return io::Result::Ok(());
            };
            let joined = self.bucket.wait(async { Ok(oldest.await) })?;
            sent.push(joined.map_err(io::Error::other)??);
            running.pop_front();
        };
        let result = send();
        running.iter().for_each(JoinHandle::abort);
        result.map(|()| sent)
    }
}

/// Uploads a part with retries, so that a short outage does not waste the earlier parts.
async fn put_part(store: AmazonS3, key: Key, id: MultipartId, index: usize, part: PutPayload) -> io::Result<PartId> {
    let mut tries = 0;
    loop {
        tries += 1;
        match store.put_part(&key, &id, index, part.clone()).await {
            Err(Error::Generic { .. }) if tries < TRANSFER_TRIES => {
                tokio::time::sleep(Duration::from_secs(tries)).await
            }
            result => return result.map_err(to_io_error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rewrite_of_the_same_size_changes_the_number_of_parts() {
        let parts = |bytes: u64, replaced| part_size(bytes, replaced).map(|size| bytes.div_ceil(size));
        assert_eq!(part_size(0, None), None);
        assert_eq!(part_size(0, Some("ab")), Some(PART_BYTES));
        assert_eq!(part_size(0, Some("ab-1")), None);
        assert_eq!(parts(5, None), None);
        assert_eq!(parts(5, Some("\"ab\"")), Some(1));
        assert_eq!(parts(5, Some("\"ab-1\"")), None);
        assert_eq!(parts(3 * PART_BYTES, None), Some(3));
        assert_eq!(parts(3 * PART_BYTES, Some("ab-3")), Some(2));
        assert_eq!(parts(3 * PART_BYTES, Some("ab-2")), Some(3));
    }
}
