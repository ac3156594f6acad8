//! An in-memory [`Transport`] for tests, with fault injection. It runs on tokio in real time, and channels preserve order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_proto::frame;
use holdfast_proto::id::NodeId;
use tokio::sync::mpsc;

use crate::router::Router;
use crate::{Channel, Class, FrameSink, FrameSource, NetError, Refusal, Service, Transport};

/// Frames that a channel buffers in each direction by default.
const CAPACITY: usize = 64;
const PAUSE_POLL: Duration = Duration::from_millis(5);

/// Connects the nodes of one process. Clones share their state.
#[derive(Clone, Default)]
pub struct Network(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    capacity: Option<usize>,
    allowed_class: Option<Class>,
    routers: BTreeMap<NodeId, Arc<Router>>,
    partitioned: BTreeSet<NodeId>,
    paused: BTreeSet<Class>,
    drop_every: Option<usize>,
    calls: BTreeMap<(NodeId, Class), usize>,
    calls_by_kind: BTreeMap<u16, usize>,
    opened: BTreeMap<Class, usize>,
}

impl Network {
    /// A network whose channels buffer `frames` in each direction.
    pub fn with_capacity(frames: usize) -> Self {
        let network = Self::default();
        network.state().capacity = Some(frames);
        network
    }

    /// A network that panics on a call of any other class.
    pub fn only(class: Class) -> Self {
        let network = Self::default();
        network.state().allowed_class = Some(class);
        network
    }

    /// The transport of `node`, which can send without having been added.
    pub fn transport(&self, node: NodeId) -> Arc<dyn Transport> {
        let network = self.clone();
        Arc::new(Endpoint { network, node })
    }

    /// Delivers requests for `node` to `router`.
    pub fn add(&self, node: NodeId, router: Arc<Router>) {
        self.state().routers.insert(node, router);
    }

    /// Adds a node that serves one class.
    pub fn add_service(&self, node: NodeId, class: Class, service: Arc<dyn Service>) {
        let router = Router::new();
        router.register(class, service);
        self.add(node, Arc::new(router));
    }

    /// Makes `node` unreachable for new calls and channels.
    pub fn remove(&self, node: NodeId) {
        self.state().routers.remove(&node);
    }

    /// Fails all traffic to and from `node`, including what is in flight.
    pub fn partition(&self, node: NodeId) {
        self.state().partitioned.insert(node);
    }

    /// Undoes [`Self::partition`].
    pub fn heal(&self, node: NodeId) {
        self.state().partitioned.remove(&node);
    }

    /// Holds back the frames on all channels of `class`.
    pub fn pause(&self, class: Class) {
        self.state().paused.insert(class);
    }

    /// Undoes [`Self::pause`].
    pub fn resume(&self, class: Class) {
        self.state().paused.remove(&class);
    }

    /// Drops the response to every `n`th call, after executing it.
    pub fn drop_response_every(&self, n: usize) {
        self.state().drop_every = Some(n);
    }

    /// Counts a node's calls, including failed ones.
    pub fn calls(&self, from: NodeId, class: Class) -> usize {
        self.state().calls.get(&(from, class)).copied().unwrap_or(0)
    }

    /// Counts all nodes' calls with one frame kind, including failed ones.
    pub fn calls_of_kind(&self, kind: u16) -> usize {
        self.state().calls_by_kind.get(&kind).copied().unwrap_or(0)
    }

    /// Counts the channels opened successfully.
    pub fn opened(&self, class: Class) -> usize {
        self.state().opened.get(&class).copied().unwrap_or(0)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Clone)]
struct Endpoint {
    network: Network,
    node: NodeId,
}

impl Endpoint {
    fn is_connected(&self, peer: NodeId) -> bool {
        let state = self.network.state();
        !state.partitioned.contains(&self.node) && !state.partitioned.contains(&peer)
    }

    fn service(&self, node: NodeId, class: Class) -> Result<Arc<dyn Service>, NetError> {
        let router = self.network.state().routers.get(&node).cloned();
        let Some(router) = router.filter(|_| self.is_connected(node)) else {
            let why = "down or partitioned".to_owned();
            return Err(NetError::Unreachable { node, why });
        };
        router
            .service(class)
            .map_err(|Refusal(why)| NetError::Refused { node, why })
    }

    /// Counts a call, and returns whether to drop its response.
    fn record(&self, class: Class, request: &[u8]) -> bool {
        let (header, mut state) = (frame::open(request), self.network.state());
        assert_eq!(class, state.allowed_class.unwrap_or(class));
        assert!(request.len() <= class.frame_bytes_max());
        *state.calls.entry((self.node, class)).or_default() += 1;
        if let Ok((kind, _)) = header {
            *state.calls_by_kind.entry(kind).or_default() += 1;
        }
        let calls: usize = state.calls.values().sum();
        state.drop_every.is_some_and(|n| calls.is_multiple_of(n))
    }

    /// Returns this node's end of a new channel, and the peer's.
    fn connect(&self, peer: NodeId, class: Class) -> (Channel, Channel) {
        let capacity = self.network.state().capacity.unwrap_or(CAPACITY);
        let (outbound, inbound) = (mpsc::channel(capacity), mpsc::channel(capacity));
        let end = |node, peer, sender, receiver| {
            let network = self.network.clone();
            let local = Self { network, node };
            Channel {
                sink: Box::new(Sink {
                    local: local.clone(),
                    peer,
                    sender: Some(sender),
                }),
                source: Box::new(Source {
                    local,
                    peer,
                    class,
                    receiver,
                }),
            }
        };
        (
            end(self.node, peer, outbound.0, inbound.1),
            end(peer, self.node, inbound.0, outbound.1),
        )
    }
}

impl Transport for Endpoint {
    fn call(&self, to: NodeId, class: Class, request: Bytes) -> BoxFuture<'static, Result<Bytes, NetError>> {
        let local = self.clone();
        Box::pin(async move {
            let is_dropped = local.record(class, &request);
            let response = local.service(to, class)?.call(local.node, request).await;
            if is_dropped || !local.is_connected(to) {
                return Err(lost(to));
            }
            response.map_err(|Refusal(why)| NetError::Refused { node: to, why })
        })
    }

    fn open(&self, to: NodeId, class: Class) -> BoxFuture<'static, Result<Channel, NetError>> {
        let local = self.clone();
        Box::pin(async move {
            let service = local.service(to, class)?;
            *local.network.state().opened.entry(class).or_default() += 1;
            let (ours, theirs) = local.connect(to, class);
            tokio::spawn(service.channel(local.node, theirs));
            Ok(ours)
        })
    }
}

/// Both ends of a fault-free channel that buffers `frames` in each direction.
pub fn duplex(frames: usize) -> (Channel, Channel) {
    let (network, node) = (Network::with_capacity(frames), NodeId(0));
    Endpoint { network, node }.connect(node, Class::Control)
}

fn lost(node: NodeId) -> NetError {
    let why = "closed or partitioned".to_owned();
    NetError::Lost { node, why }
}

struct Sink {
    local: Endpoint,
    peer: NodeId,
    sender: Option<mpsc::Sender<Bytes>>,
}

impl FrameSink for Sink {
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(async move {
            match self.sender.as_ref().filter(|_| self.local.is_connected(self.peer)) {
                Some(sender) => sender.send(frame).await.map_err(|_| lost(self.peer)),
                None => Err(lost(self.peer)),
            }
        })
    }

    fn finish(&mut self) -> BoxFuture<'_, Result<(), NetError>> {
        self.sender = None;
        Box::pin(std::future::ready(Ok(())))
    }
}

struct Source {
    local: Endpoint,
    peer: NodeId,
    class: Class,
    receiver: mpsc::Receiver<Bytes>,
}

impl FrameSource for Source {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, NetError>> {
        Box::pin(async move {
            let frame = self.receiver.recv().await;
            while frame.is_some() && self.local.network.state().paused.contains(&self.class) {
                tokio::time::sleep(PAUSE_POLL).await;
            }
            if !self.local.is_connected(self.peer) {
                return Err(lost(self.peer));
            }
            Ok(frame)
        })
    }
}
