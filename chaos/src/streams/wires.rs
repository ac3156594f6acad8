//! Wires between nodes of one process, in real time: ordered, unbounded in speed, and gone with the node at their end.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_net::router::Router;
use holdfast_net::{Channel, Class, FrameSink, FrameSource, NetError, Service, Transport};
use holdfast_proto::id::NodeId;
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// Frames that are on a wire before its sender waits.
const FRAMES_MAX: usize = 4;

/// Who is there.
#[derive(Default)]
pub(super) struct Wires(Mutex<BTreeMap<NodeId, Arc<Router>>>);

impl Wires {
    fn held(&self) -> MutexGuard<'_, BTreeMap<NodeId, Arc<Router>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn plug(&self, node: NodeId, router: Arc<Router>) {
        self.held().insert(node, router);
    }

    pub(super) fn unplug(&self, node: NodeId) {
        self.held().remove(&node);
    }

    fn service(&self, from: NodeId, to: NodeId, class: Class) -> Result<Arc<dyn Service>, NetError> {
        let nodes = self.held();
        let gone = || NetError::Unreachable {
            node: to,
            why: "it is down".to_owned(),
        };
        let router = nodes.get(&to).filter(|_| nodes.contains_key(&from)).ok_or_else(gone)?;
        router.service(class).map_err(|refusal| NetError::Refused {
            node: to,
            why: refusal.0,
        })
    }
}

/// One node's end of all wires.
pub(super) struct Wire {
    pub(super) wires: Arc<Wires>,
    pub(super) me: NodeId,
}

impl Transport for Wire {
    fn call(&self, to: NodeId, class: Class, request: Bytes) -> BoxFuture<'static, Result<Bytes, NetError>> {
        let (service, me) = (self.wires.service(self.me, to, class), self.me);
        Box::pin(async move {
            let answer = service?.call(me, request).await;
            answer.map_err(|refusal| NetError::Refused {
                node: to,
                why: refusal.0,
            })
        })
    }

    fn open(&self, to: NodeId, class: Class) -> BoxFuture<'static, Result<Channel, NetError>> {
        let (service, me) = (self.wires.service(self.me, to, class), self.me);
        Box::pin(async move {
            let service = service?;
            let (ours, theirs) = pair();
            tokio::spawn(service.channel(me, theirs));
            Ok(ours)
        })
    }
}

/// The two ends of a channel.
pub(super) fn pair() -> (Channel, Channel) {
    let ((to_theirs, from_ours), (to_ours, from_theirs)) = (channel(FRAMES_MAX), channel(FRAMES_MAX));
    let end = |to, from| Channel {
        sink: Box::new(Sink(Some(to))),
        source: Box::new(Source(from)),
    };
    (end(to_theirs, from_theirs), end(to_ours, from_ours))
}

struct Sink(Option<Sender<Bytes>>);

impl FrameSink for Sink {
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(async move {
            let lost = || NetError::Lost {
                node: NodeId(0),
                why: "the other end is gone".to_owned(),
            };
            self.0.as_ref().ok_or_else(lost)?.send(frame).await.map_err(|_| lost())
        })
    }

    fn finish(&mut self) -> BoxFuture<'_, Result<(), NetError>> {
        self.0 = None;
        Box::pin(std::future::ready(Ok(())))
    }
}

struct Source(Receiver<Bytes>);

impl FrameSource for Source {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, NetError>> {
        Box::pin(async move { Ok(self.0.recv().await) })
    }
}
