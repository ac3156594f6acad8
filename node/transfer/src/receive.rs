//! The server side of the transfer protocol.
//!
//! Requests are authorized by the peer's transport identity. Only nodes that run the lease may push, with a fencing
//! token that is not stale. Only those nodes and the holders of its checkpoints may read.

use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_net::{Refusal, Service};
use holdfast_proto::id::{Fence, LeaseId, NodeId};
use openraft_rt_tokio::TokioRuntime;

use crate::store::{CommitOutcome, OfferOutcome, Store, StoreError, WriteOutcome};
use crate::threads::Threads;
use crate::wire::{Reply, Request};

/// Authorizes access to a lease's checkpoints, based on the local replica.
pub trait Access: Send + Sync + 'static {
    /// Whether `from` may push checkpoints and advance the store's fence with this token.
    fn may_push(&self, from: NodeId, lease: LeaseId, fence: Fence) -> Permission;

    /// Whether `from` may read the lease's checkpoints.
    fn may_read(&self, from: NodeId, lease: LeaseId) -> Permission;
}

/// An authorization decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    /// The request is allowed.
    Granted,
    /// This replica may be lagging, so the caller should retry.
    NotYet,
    /// The log has a newer attempt of the lease, with this fence.
    Stale(Fence),
    /// The request is forbidden.
    Denied,
}

/// Serves this node's store to others.
pub struct Receiver<RT = TokioRuntime> {
    store: Arc<Store>,
    access: Arc<dyn Access>,
    runtime: PhantomData<fn() -> RT>,
}

impl<RT: Threads> Receiver<RT> {
    /// Serves a store.
    pub fn new(store: Arc<Store>, access: Arc<dyn Access>) -> Self {
        Self {
            store,
            access,
            runtime: PhantomData,
        }
    }

    /// Handles a request from node `from`. Blocks on disk I/O.
    ///
    /// # Errors
    /// When the request is invalid or forbidden, or the disk fails.
    pub fn handle(&self, from: NodeId, message: &Bytes) -> Result<Bytes, Refusal> {
        let (request, body) = Request::decode(message).map_err(|error| Refusal(error.to_string()))?;
        if let Some(reply) = self.authorize(from, &request)? {
            return Ok(reply.encode(&[]));
        }
        let result = match request {
            Request::Fence { lease, fence } => self
                .store
                .advance_fence(lease, fence)
                .map(|()| Reply::Fenced { shown: fence }),
            Request::Offer { name } => self.store.offer(name, &body).map(|outcome| match outcome {
                OfferOutcome::Held => Reply::Held,
                OfferOutcome::Needed(files) => Reply::Needed { files },
            }),
            Request::Piece { name, file, offset } => {
                self.store
                    .write_piece(name, file, offset, &body)
                    .map(|outcome| match outcome {
                        WriteOutcome::Took(offset) => Reply::Took { file, offset },
                        WriteOutcome::At(offset) => Reply::At { file, offset },
                    })
            }
            Request::Commit { name, manifest } => self.store.commit(name, manifest).map(|outcome| match outcome {
                CommitOutcome::Held => Reply::Held,
                CommitOutcome::Corrupt(files) => Reply::Corrupt { files },
            }),
            Request::Manifest { .. } | Request::Read { .. } => return self.read(&request),
        };
        reply_or_reject(result).map(|reply| reply.encode(&[]))
    }

    fn read(&self, request: &Request) -> Result<Bytes, Refusal> {
        let (lease, manifest) = match request {
            Request::Manifest { lease, manifest } | Request::Read { lease, manifest, .. } => (*lease, *manifest),
            _ => return Err(Refusal("not a read request".to_owned())),
        };
        let found = self.store.find(lease, manifest).map_err(|error| to_rejection(&error))?;
        let Some(stored) = found else {
            return Ok(Reply::NotHeld.encode(&[]));
        };
        let Request::Read {
            file, offset, bytes, ..
        } = *request
        else {
            return Ok(Reply::Manifest.encode(&stored.read.bytes));
        };
        let part = self
            .store
            .read(&stored, file, offset, bytes)
            .map_err(|error| to_rejection(&error))?;
        Ok(Reply::Bytes { file, offset }.encode(&part))
    }

    /// Returns `None` if the request may proceed, or else the reply to send.
    fn authorize(&self, from: NodeId, request: &Request) -> Result<Option<Reply>, Refusal> {
        let permission = match request {
            Request::Fence { lease, fence } => self.access.may_push(from, *lease, *fence),
            Request::Offer { name } | Request::Piece { name, .. } | Request::Commit { name, .. } => {
                self.access.may_push(from, name.lease, name.fence)
            }
            Request::Manifest { lease, .. } | Request::Read { lease, .. } => self.access.may_read(from, *lease),
        };
        match permission {
            Permission::Granted => Ok(None),
            Permission::NotYet => Ok(Some(Reply::NotYet)),
            Permission::Stale(shown) => Ok(Some(Reply::Stale { shown })),
            Permission::Denied => Err(Refusal(format!("node {from} is not involved in this lease"))),
        }
    }
}

/// Converts store errors to replies where the protocol has one, and to rejections otherwise.
fn reply_or_reject(result: Result<Reply, StoreError>) -> Result<Reply, Refusal> {
    match result {
        Err(StoreError::Stale { shown }) => Ok(Reply::Stale { shown }),
        Err(StoreError::NotOffered) => Ok(Reply::NotOffered),
        Err(error) => Err(to_rejection(&error)),
        Ok(reply) => Ok(reply),
    }
}

fn to_rejection(error: &StoreError) -> Refusal {
    let mut text = error.to_string();
    let mut cause = std::error::Error::source(error);
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    Refusal(text)
}

impl<RT: Threads> Service for Receiver<RT> {
    fn call(self: Arc<Self>, from: NodeId, request: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        Box::pin(async move {
            let result = RT::blocking(move || self.handle(from, &request)).await;
            result.unwrap_or_else(|| Err(Refusal("node is shutting down".to_owned())))
        })
    }
}

released_names!(receive);
