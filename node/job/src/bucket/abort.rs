//! Fencing for servers without conditional writes.
//!
//! Every write is a multipart upload. A writer lists the key's unfinished uploads, passes the fencing check (`permit`),
//! aborts them, starts its own, and passes the check again. So a superseded attempt's upload predates the next attempt,
//! which aborts it before it writes, and a delayed completion fails.

use std::io;

use object_store::multipart::MultipartStore;
use object_store::path::Path as Key;
use object_store::{Error, MultipartId};
use reqwest::header::HeaderMap;
use reqwest::{Method, Url};

use super::Bucket;
use super::connector::element;
use crate::{failed, lock};

/// `&amp;` is last, so that nothing is unescaped twice.
const ENTITIES: [(&str, &str); 7] = [
    ("&lt;", "<"),
    ("&gt;", ">"),
    ("&quot;", "\""),
    ("&#34;", "\""),
    ("&apos;", "'"),
    ("&#39;", "'"),
    ("&amp;", "&"),
];

pub(super) fn unescape(text: &str) -> String {
    ENTITIES.iter().fold(text.to_owned(), |text, (entity, character)| {
        text.replace(entity, character)
    })
}

impl Bucket {
    /// Calls `ListMultipartUploads`, which the S3 client lacks. The key sorts before longer ones, so one page is enough.
    fn unfinished_uploads(&self, key: &Key) -> io::Result<Vec<MultipartId>> {
        let url = Url::parse_with_params(&self.endpoint.url, [("prefix", key.as_ref()), ("uploads", "")]);
        let listed = self.call(Method::GET, url.map_err(io::Error::other)?, HeaderMap::new());
        let body = listed.map_err(|error| failed(format!("cannot list the uploads of {key}"), &error))?;
        let uploads = body.split("<Upload>").skip(1);
        let ours = uploads.filter(|upload| element(upload, "Key").is_some_and(|found| unescape(found) == key.as_ref()));
        Ok(ours
            .filter_map(|upload| element(upload, "UploadId"))
            .map(unescape)
            .collect())
    }

    /// Aborts the unfinished uploads of a key.
    pub(super) fn abort_uploads(&self, key: &Key, permit: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
        self.unfinished_uploads(key)?.iter().try_for_each(|id| {
            permit()?;
            self.wait(async {
                match self.store.abort_multipart(key, id).await {
                    Err(Error::NotFound { .. }) => Ok(()),
                    aborted => aborted,
                }
            })
        })
    }

    /// Whether the server and the credentials allow this kind of fencing.
    pub(super) fn can_abort(&self, key: &Key) -> io::Result<bool> {
        // A success, a client error up to 405 or "not implemented" is a definite response; anything else is an outage.
        let unless_outage = |error: io::Error| match lock(&self.endpoint.observations).status {
            Some(200..=405 | 501) => Ok(false),
            _ => Err(error),
        };
        let id = match self.wait(self.store.create_multipart(key)) {
            Ok(id) => id,
            Err(error) => return unless_outage(error),
        };
        let listed = self
            .unfinished_uploads(key)
            .map(|ids| ids.contains(&id))
            .or_else(unless_outage);
        self.wait(self.store.abort_multipart(key, &id))
            .map_or_else(unless_outage, |()| listed)
    }
}
