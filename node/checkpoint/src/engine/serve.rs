//! Serves other nodes' requests.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_base::error::chain;
use holdfast_executor::assignment::RunKey;
use holdfast_net::{Refusal, Service};
use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::id::{Fence, LeaseId, NodeId, TenantId};
use tokio::sync::OwnedSemaphorePermit;

use super::Engine;
use crate::error::{Error, Result};
use crate::jobs::Response;
use crate::rdma::{Address, READ_BYTES};
use crate::store::total;
use crate::wire::{MemberRequest, PREFIX, Reply, Request};
use crate::{replicate, stage};

fn reject(error: impl std::error::Error) -> Refusal {
    Refusal(chain(&error))
}

/// Response data that holds a send permit until the transport has sent it.
struct Outgoing {
    data: Vec<u8>,
    _slot: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Outgoing {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

struct Server {
    engine: Arc<Engine>,
    legacy: Arc<dyn Service>,
}

impl Service for Server {
    fn call(self: Arc<Self>, from: NodeId, message: Bytes) -> BoxFuture<'static, Response> {
        match message.starts_with(PREFIX) {
            true => Box::pin(self.engine.clone().handle(from, message)),
            false => self.legacy.clone().call(from, message),
        }
    }
}

impl Engine {
    /// Returns the service for the transfer class. Legacy protocol requests are forwarded to `legacy`.
    pub fn service(self: &Arc<Self>, legacy: Arc<dyn Service>) -> Arc<dyn Service> {
        Arc::new(Server {
            engine: self.clone(),
            legacy,
        })
    }

    pub(crate) async fn handle(self: Arc<Self>, from: NodeId, message: Bytes) -> Response {
        let (context, engine) = (&self.context, self.clone());
        let job: BoxFuture<'static, Result<Reply>> = match Request::decode(&message).map_err(reject)? {
            Request::Read { chunks, .. } | Request::Verify { chunks, .. } if total(&chunks) > READ_BYTES => {
                return Err(Refusal(format!("more than {READ_BYTES} bytes requested")));
            }
            Request::Read { tenant, chunks, link } => return engine.read(from, tenant, chunks, link).await,
            Request::Verify { tenant, chunks } => {
                let verified = context.blocking(move |context| context.open_store(&tenant)?.read_verified(&chunks));
                return verified.await.map(|_| Reply::Done.encode()).map_err(reject);
            }
            Request::Connect(address) => return context.runtime.blocking(move || engine.connect(from, address)).await,
            Request::Transfers => return Ok(Reply::Transfers(self.local_transfers()).encode()),
            Request::Replicate {
                lease,
                tenant,
                shard,
                round,
            } => Box::pin(async move {
                // `arrival` keeps the staged chunks pinned until this transfer has pinned them too.
                let arrival = round.and_then(|_| engine.arrivals.take(lease, from));
                let staged = arrival.as_ref().map(|arrival| arrival.fetcher.clone());
                replicate::receive_rest(&engine.context, lease, &tenant, &shard, round, staged)
                    .await
                    .map(|()| Reply::Done)
            }),
            Request::Hold { lease, tenant, shard } => Box::pin(async move {
                replicate::hold(&engine.context, lease, &tenant, &shard)
                    .await
                    .map(|()| Reply::Done)
            }),
            Request::Stage(staging, extents) => Box::pin(async move {
                stage::receive(&engine.arrivals, &engine.context, from, staging, extents)
                    .await
                    .map(|()| Reply::Done)
            }),
            Request::Member(lease, fence, request) => Box::pin(engine.for_member(from, lease, fence, request)),
        };
        let job = Box::pin(async { job.await.map(|reply| reply.encode()).map_err(reject) });
        self.jobs
            .poll(&context.runtime, &[&from.0.to_le_bytes(), &message[..]].concat(), job)
            .await
    }

    async fn for_member(
        self: Arc<Self>,
        from: NodeId,
        lease: LeaseId,
        fence: Fence,
        request: MemberRequest,
    ) -> Result<Reply> {
        let run = RunKey {
            lease,
            epoch: fence.epoch,
            attempt: fence.attempt,
        };
        let member = self.context.caught_up().and_then(|state| self.member(&state, run));
        let member = member
            .filter(|member| member.fence == fence && member.nodes.contains(&from))
            .ok_or(Error::Fenced)?;
        self.context
            .run_while(|state| member.is_current(state), member.handle(request))
            .await
            .unwrap_or(Err(Error::Fenced))
    }

    async fn read(self: Arc<Self>, from: NodeId, tenant: TenantId, chunks: Vec<Chunk>, link: Option<u64>) -> Response {
        let context = self.context.clone();
        let slot = context.sending.clone().acquire_owned().await.map_err(reject)?;
        context.pacer.admit(total(&chunks)).await;
        let read = context.blocking(move |context| {
            let data = context
                .store_with(&tenant, &chunks)
                .and_then(|store| store.read_to_send(&chunks))
                .map_err(reject)?;
            match link {
                Some(link) => self
                    .links
                    .write(from, link, &data, context.clock.boot_ms())
                    .map(|()| Bytes::new())
                    .map_err(reject),
                None => Ok(Bytes::from_owner(Outgoing { data, _slot: slot })),
            }
        });
        read.await
    }

    fn connect(&self, from: NodeId, peer: Address) -> Response {
        let (verbs, port) = self
            .context
            .rdma_with(from)
            .ok_or_else(|| Refusal("no trusted RDMA fabric in common".to_owned()))?;
        let mut pair = verbs.open(&port).map_err(reject)?;
        pair.connect(peer).map_err(reject)?;
        let address = pair.address();
        let link = u64::from(address.queue_pair) << 32 | u64::from(peer.queue_pair);
        self.links.put(from, link, pair, self.context.clock.boot_ms());
        Ok(Reply::Connected(link, address).encode())
    }
}
