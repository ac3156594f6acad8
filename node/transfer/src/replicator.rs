//! Replicates checkpoints between the local store and other nodes.
//!
//! Drives the sans-io [`Push`] over the transport with rate limiting, timeouts and retries. A node counts as a holder
//! only after it has verified and fsynced the checkpoint.

mod fetch;

use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use holdfast_base::env::Clock;
use holdfast_net::rate_limit::RateLimiter;
use holdfast_net::{Class, NetError, Transport};
use holdfast_proto::id::{Digest, Fence, LeaseId, NodeId};
use holdfast_proto::workload::Checkpoint;
use openraft_rt_tokio::TokioRuntime;

use crate::manifest::LoadedManifest;
use crate::push::{Body, FILES_IN_FLIGHT, Push, PushError, PushRequest};
use crate::store::{Store, StoreError, StoredCheckpoint};
use crate::threads::Threads;
use crate::wire::{CheckpointName, Reply, Request, WireError};

/// Timeout for requests that cost the peer at most one write.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a commit, in which the peer verifies and fsyncs every file.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for fencing a store. It is short so that a dead node does not hold up the workload.
const FENCE_TIMEOUT: Duration = Duration::from_millis(1000);
/// Maximum consecutive retries against one store.
const RETRIES_MAX: u32 = 5;
/// The limit before a store's first response. It is probably dead, and another may be available.
const FIRST_CONTACT_RETRIES_MAX: u32 = 1;
/// The step of the linear backoff between retries.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Why a transfer to or from one peer failed.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The transport failed, or the peer rejected a request.
    #[error("cannot transfer the checkpoint")]
    Net(#[source] NetError),
    /// A request timed out.
    #[error("timed out waiting for node {0}")]
    Silent(NodeId),
    /// The peer's replica is lagging.
    #[error("node {0} has not seen this attempt yet")]
    Behind(NodeId),
    /// The peer sent an invalid response.
    #[error("invalid response from node {node}")]
    Answer {
        /// The node.
        node: NodeId,
        /// The decoding error, if the response was malformed.
        #[source]
        source: Option<WireError>,
    },
    /// The push protocol failed.
    #[error(transparent)]
    Push(#[from] PushError),
    /// The local store failed.
    #[error("local checkpoint store failed")]
    Store(#[from] StoreError),
    /// The peer does not have the checkpoint.
    #[error("checkpoint not found on node {0}")]
    NotHeld(NodeId),
}

/// Why saving, restoring or fencing failed.
#[derive(Debug, thiserror::Error)]
pub enum ReplicatorError {
    /// A newer attempt of the lease exists, so this one must neither run nor save checkpoints.
    #[error("fenced by a newer attempt of the lease")]
    Stale {
        /// The newer token.
        shown: Fence,
    },
    /// The local store failed, or the workload's directory is not a valid checkpoint.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The transfer failed with every peer. Holds the last error.
    #[error("no other node accepted or had the checkpoint")]
    Nobody(#[source] Option<Box<TransferError>>),
}

/// The result of fencing the stores.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FenceOutcome {
    /// Stores that did not acknowledge the token in time. This is safe: a stale attempt pushes to its own directory,
    /// and the state machine rejects its commit.
    pub silent: Vec<NodeId>,
}

/// Pushes and fetches checkpoints for one node. Cheap to clone.
pub struct Replicator<RT = TokioRuntime> {
    own: NodeId,
    store: Arc<Store>,
    transport: Arc<dyn Transport>,
    clock: Arc<dyn Clock>,
    limiter: Arc<Mutex<RateLimiter>>,
    runtime: PhantomData<fn() -> RT>,
}

// A derived impl would require `RT: Clone`.
impl<RT> Clone for Replicator<RT> {
    fn clone(&self) -> Self {
        Self {
            own: self.own,
            store: self.store.clone(),
            transport: self.transport.clone(),
            clock: self.clock.clone(),
            limiter: self.limiter.clone(),
            runtime: PhantomData,
        }
    }
}

impl<RT: Threads> Replicator<RT> {
    /// Creates the replicator of node `own`. Pushes are limited to `max_bytes_per_s`.
    pub fn new(
        own: NodeId,
        store: Arc<Store>,
        transport: Arc<dyn Transport>,
        clock: Arc<dyn Clock>,
        max_bytes_per_s: u64,
    ) -> Self {
        let limiter = Arc::new(Mutex::new(RateLimiter::new(max_bytes_per_s)));
        Self {
            own,
            store,
            transport,
            clock,
            limiter,
            runtime: PhantomData,
        }
    }

    /// The local store.
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Feeds a sample of Raft's round-trip time to the rate limiter, which backs off when it rises.
    pub fn observe_round_trip(&self, round_trip_us: u64) {
        let now_ms = self.clock.boot_ms();
        self.limiter
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .observe_round_trip(now_ms, round_trip_us);
    }

    /// Records an attempt's fencing token in the local store and on the given nodes. Must precede the attempt's start.
    ///
    /// # Errors
    /// [`ReplicatorError::Stale`] if a store has seen a newer token, or a store error if the local disk fails.
    pub async fn fence(&self, lease: LeaseId, fence: Fence, nodes: &[NodeId]) -> Result<FenceOutcome, ReplicatorError> {
        let store = self.store.clone();
        blocking::<RT, _>(move || store.advance_fence(lease, fence))
            .await
            .map_err(from_store_error)?;
        let others = nodes.iter().copied().filter(|node| *node != self.own);
        let calls: FuturesUnordered<_> = others
            .map(|node| async move {
                let request = Request::Fence { lease, fence };
                let response = self.call(node, &request, &[], FENCE_TIMEOUT).await;
                (node, response)
            })
            .collect();
        let responses: Vec<_> = calls.collect().await;
        let mut unresponsive = Vec::new();
        for (node, response) in responses {
            match response {
                Ok((Reply::Fenced { .. }, _)) => {}
                Ok((Reply::Stale { shown }, _)) => return Err(ReplicatorError::Stale { shown }),
                _ => unresponsive.push(node),
            }
        }
        Ok(FenceOutcome { silent: unresponsive })
    }

    /// Copies a workload's checkpoint into the local store, then pushes it to the first target that accepts it. Without
    /// targets, as in a single-node cluster, the local copy suffices.
    ///
    /// # Errors
    /// When the checkpoint is incomplete, the attempt is fenced or every target fails.
    pub async fn save(
        &self,
        name: CheckpointName,
        directory: PathBuf,
        targets: &[NodeId],
    ) -> Result<Checkpoint, ReplicatorError> {
        let store = self.store.clone();
        let loaded = blocking::<RT, _>(move || store.import(name, &directory))
            .await
            .map_err(from_store_error)?;
        let loaded = Arc::new(loaded);
        let mut checkpoint = Checkpoint {
            step: name.step,
            rank: name.rank,
            manifest: loaded.digest,
            bytes: loaded.manifest.total_bytes(),
            holders: vec![self.own],
        };
        let mut last_error = None;
        for target in targets {
            match self.push(*target, name, loaded.clone()).await {
                Ok(()) => {
                    checkpoint.holders.push(*target);
                    checkpoint.holders.sort_unstable();
                    return Ok(checkpoint);
                }
                Err(TransferError::Push(PushError::Stale { shown })) => return Err(ReplicatorError::Stale { shown }),
                Err(error) => last_error = Some(Box::new(error)),
            }
        }
        if targets.is_empty() {
            Ok(checkpoint)
        } else {
            Err(ReplicatorError::Nobody(last_error))
        }
    }

    /// Atomically restores a checkpoint into a workload's directory. If the local store lacks it, fetches it from a
    /// holder first, under the token `fence`.
    ///
    /// # Errors
    /// When every holder fails, the attempt is fenced or the local disk fails.
    pub async fn restore(
        &self,
        lease: LeaseId,
        fence: Fence,
        checkpoint: &Checkpoint,
        into: &Path,
    ) -> Result<(), ReplicatorError> {
        let manifest = checkpoint.manifest;
        let name = CheckpointName {
            lease,
            fence,
            rank: checkpoint.rank,
            step: checkpoint.step,
        };
        let store = self.store.clone();
        if blocking::<RT, _>(move || store.find(lease, manifest)).await?.is_none() {
            self.fetch_from_any(name, checkpoint).await?;
        }
        match self.restore_local(lease, manifest, into).await {
            // Discard the corrupt local copy first, or it would shadow the fetched one.
            Err(StoreError::Manifest(flaw)) => {
                tracing::warn!(%lease, step = name.step, %flaw, "local checkpoint copy is corrupt; fetching it again");
                let store = self.store.clone();
                blocking::<RT, _>(move || store.discard(lease, manifest)).await?;
                self.fetch_from_any(name, checkpoint).await?;
                self.restore_local(lease, manifest, into)
                    .await
                    .map_err(from_store_error)
            }
            result => result.map_err(from_store_error),
        }
    }

    async fn restore_local(&self, lease: LeaseId, manifest: Digest, into: &Path) -> Result<(), StoreError> {
        let (store, into) = (self.store.clone(), into.to_owned());
        blocking::<RT, _>(move || store.restore(lease, manifest, &into)).await
    }

    async fn fetch_from_any(&self, name: CheckpointName, checkpoint: &Checkpoint) -> Result<(), ReplicatorError> {
        let mut last_error = None;
        for holder in checkpoint.holders.iter().filter(|holder| **holder != self.own) {
            match self.fetch(*holder, name, checkpoint.manifest).await {
                Ok(()) => return Ok(()),
                Err(TransferError::Store(error)) => return Err(from_store_error(error)),
                Err(error) => last_error = Some(Box::new(error)),
            }
        }
        Err(ReplicatorError::Nobody(last_error))
    }

    /// Pushes a checkpoint from the local store to one peer.
    async fn push(&self, to: NodeId, name: CheckpointName, loaded: Arc<LoadedManifest>) -> Result<(), TransferError> {
        let (store, digest) = (self.store.clone(), loaded.digest);
        let found = blocking::<RT, _>(move || store.find(name.lease, digest)).await?;
        let stored = Arc::new(found.ok_or(StoreError::NotHeld)?);
        let mut push = Push::new(name, loaded);
        let mut in_flight = FuturesUnordered::new();
        let mut retries = 0;
        let mut has_responded = false;
        loop {
            if let Some(outcome) = push.outcome() {
                return outcome.clone().map_err(TransferError::from);
            }
            while in_flight.len() < FILES_IN_FLIGHT
                && let Some(outgoing) = push.next_request()
            {
                let round = push.round();
                let response = self.send(to, stored.clone(), outgoing);
                in_flight.push(async move { (round, response.await) });
            }
            let Some((round, response)) = in_flight.next().await else {
                return Err(TransferError::Push(PushError::NoProgress));
            };
            if round != push.round() {
                continue;
            }
            match response {
                Ok(reply) => {
                    retries = 0;
                    has_responded = true;
                    push.reply(&reply);
                }
                Err(error) if retries < retries_max(&error, has_responded) => {
                    retries += 1;
                    // Cancel the failed round's requests, so that the next round does not wait for them.
                    in_flight.clear();
                    push.lost();
                    RT::sleep(RETRY_BACKOFF * retries).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Loads a push request's body, sends it and returns the reply.
    async fn send(
        &self,
        to: NodeId,
        stored: Arc<StoredCheckpoint>,
        outgoing: PushRequest,
    ) -> Result<Reply, TransferError> {
        let body = match outgoing.body {
            Body::Empty => Vec::new(),
            Body::Manifest => stored.read.bytes.clone(),
            Body::Part { file, offset, bytes } => {
                let store = self.store.clone();
                let part = blocking::<RT, _>(move || store.read(&stored, file, offset, bytes)).await?;
                self.throttle(u64::from(bytes)).await;
                part
            }
        };
        let timeout = if matches!(outgoing.request, Request::Commit { .. }) {
            COMMIT_TIMEOUT
        } else {
            REQUEST_TIMEOUT
        };
        self.call(to, &outgoing.request, &body, timeout)
            .await
            .map(|(reply, _)| reply)
    }

    /// Waits until the rate limit allows `bytes`.
    async fn throttle(&self, bytes: u64) {
        let now_ms = self.clock.boot_ms();
        let wait_ms = self
            .limiter
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take(now_ms, bytes);
        if wait_ms > 0 {
            RT::sleep(Duration::from_millis(wait_ms)).await;
        }
    }

    async fn call(
        &self,
        to: NodeId,
        request: &Request,
        body: &[u8],
        timeout: Duration,
    ) -> Result<(Reply, Bytes), TransferError> {
        let call = self.transport.call(to, Class::Transfer, request.encode(body));
        let response = RT::timeout(timeout, call)
            .await
            .map_err(|_| TransferError::Silent(to))?;
        let message = response.map_err(TransferError::Net)?;
        match Reply::decode(&message) {
            Ok((Reply::NotYet, _)) => Err(TransferError::Behind(to)),
            Ok(response) => Ok(response),
            Err(source) => Err(TransferError::Answer {
                node: to,
                source: Some(source),
            }),
        }
    }
}

/// The retry limit for an error; 0 if it is permanent.
fn retries_max(error: &TransferError, has_responded: bool) -> u32 {
    match error {
        TransferError::Behind(_) => RETRIES_MAX,
        TransferError::Silent(_) | TransferError::Net(NetError::Lost { .. } | NetError::Unreachable { .. }) => {
            if has_responded {
                RETRIES_MAX
            } else {
                FIRST_CONTACT_RETRIES_MAX
            }
        }
        _ => 0,
    }
}

fn from_store_error(error: StoreError) -> ReplicatorError {
    match error {
        StoreError::Stale { shown } => ReplicatorError::Stale { shown },
        error => ReplicatorError::Store(error),
    }
}

/// Runs a store operation on a blocking thread.
async fn blocking<RT: Threads, T: Send + 'static>(
    operation: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    RT::blocking(operation).await.unwrap_or(Err(StoreError::NotHeld))
}

released_names!(replicator);

#[cfg(test)]
mod tests;
