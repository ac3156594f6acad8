//! Sends a shard's packs to its likely holder while the rest is still captured.
//!
//! This only saves time: replication then finds the chunks in place, or fetches them as usual.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_proto::id::{LeaseId, NodeId};
use tokio::sync::{mpsc, oneshot};

use crate::context::{Context, is_ready};
use crate::error::{Error, Result};
use crate::fetch::Fetcher;
use crate::store::source::Source;
use crate::store::{PACK_BYTES, PACK_CONCURRENCY, Pin, Store, total};
use crate::tree::{Extent, chunks_of};
use crate::wire::{Request, Staging};
use crate::{lock, replicate};

/// How long chunks wait for the next pack or for their shard.
const IDLE_MS: u64 = 10 * 60_000;

/// The new chunks of one pack.
pub(crate) struct Pack {
    pub(crate) extents: Vec<Extent>,
    pub(crate) source: Option<Arc<Source>>,
    /// The size of the changed files in its capture.
    pub(crate) fresh_bytes: u64,
}

/// Unbounded, because a slow link must not widen the window in which a write invalidates the capture.
pub(crate) type Sender = mpsc::UnboundedSender<Pack>;

/// The sending side. Dropping it stops the transfer.
pub(crate) struct Stage {
    pub(crate) sender: Sender,
    done: oneshot::Receiver<()>,
}

impl Stage {
    pub(crate) fn start(context: Arc<Context>, store: Arc<Store>, target: NodeId, staging: Staging) -> Self {
        let ((sender, mut packs), (running, done)) = (mpsc::unbounded_channel(), oneshot::channel());
        context.runtime.clone().spawn(async move {
            let (context, store, staging, running) = (&context, &store, &staging, &running);
            let send = |pack: Pack| async move {
                if running.is_closed() {
                    return Err(Error::Fenced);
                }
                pack.source.iter().for_each(|source| store.offer(source));
                let staging = Staging {
                    bytes: pack.fresh_bytes,
                    ..staging.clone()
                };
                context
                    .call(target, Request::Stage(staging, pack.extents))
                    .await
                    .map(drop)
            };
            let sent = stream::poll_fn(|task| packs.poll_recv(task))
                .map(send)
                .buffer_unordered(PACK_CONCURRENCY);
            if let Err(error) = sent.try_collect::<()>().await {
                tracing::debug!(%error, "cannot send a shard during its capture");
            }
        });
        Self { sender, done }
    }

    /// Waits until every pack has been sent, or one has failed.
    pub(crate) async fn finish(self) {
        drop(self.sender);
        let _ = self.done.await;
    }
}

/// A partially received shard.
pub(crate) struct Arrival {
    pub(crate) fetcher: Arc<Fetcher>,
    pin: Pin,
    began_ms: u64,
    used_ms: u64,
}

/// By lease and sender.
#[derive(Default)]
pub(crate) struct Arrivals {
    all: Mutex<BTreeMap<(LeaseId, NodeId), Arrival>>,
    /// Serializes [`Self::open`], because the first packs arrive concurrently.
    opening: tokio::sync::Mutex<()>,
}

impl Arrivals {
    pub(crate) fn take(&self, lease: LeaseId, from: NodeId) -> Option<Arrival> {
        lock(&self.all).remove(&(lease, from))
    }

    pub(crate) fn prune(&self, context: &Context) {
        let (state, now_ms) = (context.state(), context.clock.boot_ms());
        lock(&self.all).retain(|(lease, from), arrival| {
            let lease = state
                .leases
                .get(lease)
                .filter(|lease| lease.checkpoint_fence().is_some());
            let is_placed = lease.is_some_and(|lease| lease.nodes().any(|node| node == *from));
            is_placed && is_ready(&state, *from) && now_ms < arrival.used_ms + IDLE_MS
        });
    }

    async fn open(&self, context: &Arc<Context>, from: NodeId, staging: Staging) -> Result<(Arc<Fetcher>, Pin, bool)> {
        let Staging {
            lease,
            tenant,
            began_ms,
            bytes,
        } = staging;
        let (_opening, used_ms) = (self.opening.lock().await, context.clock.boot_ms());
        if let Some(known) = lock(&self.all)
            .get_mut(&(lease, from))
            .filter(|known| known.began_ms == began_ms)
        {
            known.used_ms = used_ms;
            return Ok((known.fetcher.clone(), known.pin.clone(), false));
        }
        let store = context.store(&tenant).await?;
        let pin = store.pin();
        context
            .blocking(move |context| context.check_budget(&store, bytes))
            .await?;
        let fetcher = Arc::new(Fetcher::new(context, lease, &tenant, "replicate").await?);
        fetcher.report(|transfer| transfer.total_bytes = bytes);
        let arrival = Arrival {
            fetcher: fetcher.clone(),
            pin: pin.clone(),
            began_ms,
            used_ms,
        };
        lock(&self.all).insert((lease, from), arrival);
        Ok((fetcher, pin, true))
    }
}

pub(crate) async fn receive(
    arrivals: &Arrivals,
    context: &Arc<Context>,
    from: NodeId,
    staging: Staging,
    mut extents: Vec<Extent>,
) -> Result<()> {
    if total(&chunks_of(&extents)) > PACK_BYTES {
        return Err(Error::Tree("an oversized pack".to_owned()));
    }
    let (fetcher, pin, is_first) = arrivals.open(context, from, staging).await?;
    if is_first {
        fetcher.probe(from).await?;
    }
    extents.retain(|extent| fetcher.store.needs(&pin, extent.chunk));
    replicate::pull_pack(&fetcher, &[from], extents).await
}
