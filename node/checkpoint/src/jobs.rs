//! Long requests as polled jobs, so that no timeout limits the size of a checkpoint and a broken connection loses no progress.

use std::collections::BTreeMap;
use std::sync::Mutex;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _, Shared};
use holdfast_net::Refusal;
use holdfast_proto::id::Digest;
use holdfast_transfer::manifest::digest_of;
use tokio::sync::oneshot;

use crate::lock;
use crate::runtime::Runtime;
use crate::wire::Reply;

/// How long one request waits for its job.
const POLL_MS: u64 = 1_000;

pub(crate) type Response = Result<Bytes, Refusal>;

/// Jobs by the digest of their request.
#[derive(Default)]
pub(crate) struct Jobs(Mutex<BTreeMap<Digest, Shared<oneshot::Receiver<Response>>>>);

impl Jobs {
    /// Starts `work` unless the same request is running already, and waits a while for it.
    pub(crate) async fn poll(&self, runtime: &Runtime, request: &[u8], work: BoxFuture<'static, Response>) -> Response {
        let key = digest_of(request);
        let start = || {
            let (done, job) = oneshot::channel();
            runtime.spawn(async move { drop(done.send(work.await)) });
            job.shared()
        };
        let job = lock(&self.0).entry(key).or_insert_with(start).clone();
        let Some(response) = runtime.timeout(POLL_MS, job).await else {
            return Ok(Reply::Pending.encode());
        };
        lock(&self.0).remove(&key);
        response.unwrap_or_else(|_| Err(Refusal("the node is shutting down".to_owned())))
    }

    /// Forgets results that nobody has collected.
    pub(crate) fn prune(&self) {
        lock(&self.0).retain(|_, job| job.clone().now_or_never().is_none());
    }
}
