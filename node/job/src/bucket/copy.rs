//! Server-side copies within a bucket.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Mutex;

use object_store::ObjectStoreExt;
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path as Key;
use reqwest::header::{CONTENT_LENGTH, HeaderMap};
use reqwest::{Method, Url};

use super::abort::unescape;
use super::connector::element;
use super::upload::PARTS_MAX;
use super::{Bucket, in_parallel};
use crate::lock;

/// Larger objects are copied in parts, which is parallel, and which S3 requires above 5 GiB.
const PART_BYTES: u64 = 64 << 20;

/// Percent-encodes a key as Signature Version 4 requires.
fn encode(key: &Key) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"/-._~".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    key.as_ref().bytes().map(encode).collect()
}

impl Bucket {
    /// Copies an object of this size, without fencing.
    pub(crate) fn copy(&self, from: &Key, to: &Key, bytes: u64) -> io::Result<()> {
        // Google Cloud Storage copies only whole objects.
        if bytes <= PART_BYTES || self.copy_in_parts(from, to, bytes).is_err() {
            self.wait(self.store.copy(from, to))?;
        }
        // A copy can fail after its status was sent, and a server without copies writes the empty request body.
        let is_whole = self.head(to)?.is_some_and(|object| object.size == bytes);
        is_whole
            .then_some(())
            .ok_or_else(|| io::Error::other(format!("the copy of {from} is incomplete")))
    }

    fn copy_in_parts(&self, from: &Key, to: &Key, bytes: u64) -> io::Result<()> {
        let (id, parts) = (
            &self.wait(self.store.create_multipart(to))?,
            &Mutex::new(BTreeMap::new()),
        );
        let part_bytes = PART_BYTES.max(bytes.div_ceil(PARTS_MAX));
        let copy = |number: u64| {
            let range = (number - 1) * part_bytes..bytes.min(number * part_bytes);
            self.copy_part(from, to, id, number, range)
                .map(|part| lock(parts).extend([(number, part)]))
        };
        let copied = in_parallel(|pool| {
            (1..=bytes.div_ceil(part_bytes)).try_for_each(|number| pool.spawn(move || copy(number)))
        });
        let parts = lock(parts).values().cloned().collect();
        let completed = copied.and_then(|()| self.wait(self.store.complete_multipart(to, id, parts)));
        if completed.is_err() {
            // If this fails too, the bucket's lifecycle rules must remove the parts.
            let _ = self.wait(self.store.abort_multipart(to, id));
        }
        completed.map(drop)
    }

    /// Calls `UploadPartCopy`.
    fn copy_part(&self, from: &Key, to: &Key, id: &str, number: u64, range: Range<u64>) -> io::Result<PartId> {
        let url = format!("{}/{}", self.endpoint.url.trim_end_matches('/'), encode(to));
        let url = Url::parse_with_params(&url, [("partNumber", number.to_string().as_str()), ("uploadId", id)]);
        let mut headers = HeaderMap::from_iter([(CONTENT_LENGTH, 0.into())]);
        for (name, value) in [
            ("x-amz-copy-source", format!("{}/{}", self.endpoint.name, encode(from))),
            (
                "x-amz-copy-source-range",
                format!("bytes={}-{}", range.start, range.end - 1),
            ),
        ] {
            headers.insert(name, value.parse().map_err(io::Error::other)?);
        }
        let response = self.call(Method::PUT, url.map_err(io::Error::other)?, headers)?;
        let tag = element(&response, "ETag").ok_or_else(|| io::Error::other("the part was not copied"))?;
        Ok(PartId {
            content_id: unescape(tag),
        })
    }
}
