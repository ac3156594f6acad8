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

use crate::manifest::ReadManifest;
use crate::push::{Ask, Body, FILES_IN_FLIGHT, Push, PushError};
use crate::store::{Held, Store, StoreError};
use crate::threads::Threads;
use crate::wire::{CheckpointName, Reply, Request, WireError};

/// Timeout for requests that cost the peer at most one write.
const ANSWER_WAIT: Duration = Duration::from_secs(10);
/// Timeout for a commit, in which the peer verifies and fsyncs every file.
const COMMIT_WAIT: Duration = Duration::from_secs(300);
/// Timeout for fencing a store. It is short so that a dead node does not hold up the workload.
const FENCE_WAIT: Duration = Duration::from_millis(1000);
/// Maximum consecutive retries against one store.
const LOSSES_MAX: u32 = 5;
/// The limit before a store's first response. It is probably dead, and another may be available.
const LOSSES_MAX_UNHEARD: u32 = 1;
/// The step of the linear backoff between retries.
const LOSS_WAIT: Duration = Duration::from_millis(100);

/// Why a transfer to or from one peer failed.
#[derive(Debug, thiserror::Error)]
pub enum CarryError {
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
pub enum CourierError {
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
    Nobody(#[source] Option<Box<CarryError>>),
}

/// The result of fencing the stores.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shown {
    /// Stores that did not acknowledge the token in time. This is safe: a stale attempt pushes to its own directory,
    /// and the state machine rejects its commit.
    pub silent: Vec<NodeId>,
}

/// Pushes and fetches checkpoints for one node. Cheap to clone.
pub struct Courier<RT = TokioRuntime> {
    own: NodeId,
    store: Arc<Store>,
    transport: Arc<dyn Transport>,
    clock: Arc<dyn Clock>,
    budget: Arc<Mutex<RateLimiter>>,
    runtime: PhantomData<fn() -> RT>,
}

// A derived impl would require `RT: Clone`.
impl<RT> Clone for Courier<RT> {
    fn clone(&self) -> Self {
        Self {
            own: self.own,
            store: self.store.clone(),
            transport: self.transport.clone(),
            clock: self.clock.clone(),
            budget: self.budget.clone(),
            runtime: PhantomData,
        }
    }
}

impl<RT: Threads> Courier<RT> {
    /// Creates the replicator of node `own`. Pushes are limited to `max_bytes_per_s`.
    pub fn new(
        own: NodeId,
        store: Arc<Store>,
        transport: Arc<dyn Transport>,
        clock: Arc<dyn Clock>,
        max_bytes_per_s: u64,
    ) -> Self {
        let budget = Arc::new(Mutex::new(RateLimiter::new(max_bytes_per_s)));
        Self {
            own,
            store,
            transport,
            clock,
            budget,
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
        self.budget
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .observe_round_trip(now_ms, round_trip_us);
    }

    /// Records an attempt's fencing token in the local store and on the given nodes. Must precede the attempt's start.
    ///
    /// # Errors
    /// [`CourierError::Stale`] if a store has seen a newer token, or a store error if the local disk fails.
    pub async fn fence(&self, lease: LeaseId, fence: Fence, gates: &[NodeId]) -> Result<Shown, CourierError> {
        let store = self.store.clone();
        blocking::<RT, _>(move || store.show(lease, fence))
            .await
            .map_err(stale)?;
        let others = gates.iter().copied().filter(|gate| *gate != self.own);
        let asks: FuturesUnordered<_> = others
            .map(|gate| async move {
                let request = Request::Fence { lease, fence };
                let answer = self.ask(gate, &request, &[], FENCE_WAIT).await;
                (gate, answer)
            })
            .collect();
        let answers: Vec<_> = asks.collect().await;
        let mut silent = Vec::new();
        for (gate, answer) in answers {
            match answer {
                Ok((Reply::Fenced { .. }, _)) => {}
                Ok((Reply::Stale { shown }, _)) => return Err(CourierError::Stale { shown }),
                _ => silent.push(gate),
            }
        }
        Ok(Shown { silent })
    }

    /// Copies a workload's checkpoint into the local store, then pushes it to the first target that accepts it. Without
    /// targets, as in a single-node cluster, the local copy suffices.
    ///
    /// # Errors
    /// When the checkpoint is incomplete, the attempt is fenced or every target fails.
    pub async fn save(
        &self,
        name: CheckpointName,
        folder: PathBuf,
        targets: &[NodeId],
    ) -> Result<Checkpoint, CourierError> {
        let store = self.store.clone();
        let read = blocking::<RT, _>(move || store.take_in(name, &folder))
            .await
            .map_err(stale)?;
        let read = Arc::new(read);
        let mut checkpoint = Checkpoint {
            step: name.step,
            rank: name.rank,
            manifest: read.digest,
            bytes: read.manifest.total_bytes(),
            holders: vec![self.own],
        };
        let mut last = None;
        for target in targets {
            match self.push(*target, name, read.clone()).await {
                Ok(()) => {
                    checkpoint.holders.push(*target);
                    checkpoint.holders.sort_unstable();
                    return Ok(checkpoint);
                }
                Err(CarryError::Push(PushError::Stale { shown })) => return Err(CourierError::Stale { shown }),
                Err(error) => last = Some(Box::new(error)),
            }
        }
        if targets.is_empty() {
            Ok(checkpoint)
        } else {
            Err(CourierError::Nobody(last))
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
    ) -> Result<(), CourierError> {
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
        match self.bring(lease, manifest, into).await {
            // Discard the corrupt local copy first, or it would shadow the fetched one.
            Err(StoreError::Manifest(flaw)) => {
                tracing::warn!(%lease, step = name.step, %flaw, "local checkpoint copy is corrupt; fetching it again");
                let store = self.store.clone();
                blocking::<RT, _>(move || store.discard(lease, manifest)).await?;
                self.fetch_from_any(name, checkpoint).await?;
                self.bring(lease, manifest, into).await.map_err(stale)
            }
            brought => brought.map_err(stale),
        }
    }

    async fn bring(&self, lease: LeaseId, manifest: Digest, into: &Path) -> Result<(), StoreError> {
        let (store, into) = (self.store.clone(), into.to_owned());
        blocking::<RT, _>(move || store.restore(lease, manifest, &into)).await
    }

    async fn fetch_from_any(&self, name: CheckpointName, checkpoint: &Checkpoint) -> Result<(), CourierError> {
        let mut last = None;
        for holder in checkpoint.holders.iter().filter(|holder| **holder != self.own) {
            match self.fetch(*holder, name, checkpoint.manifest).await {
                Ok(()) => return Ok(()),
                Err(CarryError::Store(error)) => return Err(stale(error)),
                Err(error) => last = Some(Box::new(error)),
            }
        }
        Err(CourierError::Nobody(last))
    }

    /// Pushes a checkpoint from the local store to one peer.
    async fn push(&self, to: NodeId, name: CheckpointName, read: Arc<ReadManifest>) -> Result<(), CarryError> {
        let (store, digest) = (self.store.clone(), read.digest);
        let found = blocking::<RT, _>(move || store.find(name.lease, digest)).await?;
        let held = Arc::new(found.ok_or(StoreError::NotHeld)?);
        let mut push = Push::new(name, read);
        let mut flying = FuturesUnordered::new();
        let mut losses = 0;
        let mut heard = false;
        loop {
            if let Some(outcome) = push.outcome() {
                return outcome.clone().map_err(CarryError::from);
            }
            while flying.len() < FILES_IN_FLIGHT
                && let Some(ask) = push.next_ask()
            {
                let round = push.round();
                let answer = self.carry(to, held.clone(), ask);
                flying.push(async move { (round, answer.await) });
            }
            let Some((round, answer)) = flying.next().await else {
                return Err(CarryError::Push(PushError::NoProgress));
            };
            if round != push.round() {
                continue;
            }
            match answer {
                Ok(reply) => {
                    losses = 0;
                    heard = true;
                    push.reply(&reply);
                }
                Err(error) if losses < losses_max(&error, heard) => {
                    losses += 1;
                    // Cancel the failed round's requests, so that the next round does not wait for them.
                    flying.clear();
                    push.lost();
                    RT::sleep(LOSS_WAIT * losses).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Loads a push request's body, sends it and returns the reply.
    async fn carry(&self, to: NodeId, held: Arc<Held>, ask: Ask) -> Result<Reply, CarryError> {
        let body = match ask.body {
            Body::Empty => Vec::new(),
            Body::Manifest => held.read.bytes.clone(),
            Body::Part { file, offset, bytes } => {
                let store = self.store.clone();
                let part = blocking::<RT, _>(move || store.read(&held, file, offset, bytes)).await?;
                self.pace(u64::from(bytes)).await;
                part
            }
        };
        let wait = if matches!(ask.request, Request::Commit { .. }) {
            COMMIT_WAIT
        } else {
            ANSWER_WAIT
        };
        self.ask(to, &ask.request, &body, wait).await.map(|(reply, _)| reply)
    }

    /// Waits until the rate limit allows `bytes`.
    async fn pace(&self, bytes: u64) {
        let now_ms = self.clock.boot_ms();
        let wait_ms = self
            .budget
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take(now_ms, bytes);
        if wait_ms > 0 {
            RT::sleep(Duration::from_millis(wait_ms)).await;
        }
    }

    async fn ask(
        &self,
        to: NodeId,
        request: &Request,
        body: &[u8],
        wait: Duration,
    ) -> Result<(Reply, Bytes), CarryError> {
        let call = self.transport.call(to, Class::Transfer, request.encode(body));
        let answer = RT::timeout(wait, call).await.map_err(|_| CarryError::Silent(to))?;
        let message = answer.map_err(CarryError::Net)?;
        match Reply::decode(&message) {
            Ok((Reply::NotYet, _)) => Err(CarryError::Behind(to)),
            Ok(answer) => Ok(answer),
            Err(source) => Err(CarryError::Answer {
                node: to,
                source: Some(source),
            }),
        }
    }
}

/// The retry limit for an error; 0 if it is permanent.
fn losses_max(error: &CarryError, heard: bool) -> u32 {
    match error {
        CarryError::Behind(_) => LOSSES_MAX,
        CarryError::Silent(_) | CarryError::Net(NetError::Lost { .. } | NetError::Unreachable { .. }) => {
            if heard {
                LOSSES_MAX
            } else {
                LOSSES_MAX_UNHEARD
            }
        }
        _ => 0,
    }
}

fn stale(error: StoreError) -> CourierError {
    match error {
        StoreError::Stale { shown } => CourierError::Stale { shown },
        error => CourierError::Store(error),
    }
}

/// Runs a store operation on a blocking thread.
async fn blocking<RT: Threads, T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    RT::blocking(work).await.unwrap_or(Err(StoreError::NotHeld))
}

#[cfg(test)]
mod tests;
