//! Two engines in one process: a sender on the real disk, and a receiver on a disk that can fail and lose power.

use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use futures_util::future::BoxFuture;
use holdfast_base::env::OsClock;
use holdfast_consensus::{Outcome, Propose};
use holdfast_net::{Channel, Class, NetError, Transport};
use holdfast_proto::command::Envelope;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::fields::Entity;
use holdfast_proto::host::RdmaPort;
use holdfast_proto::id::{Digest, Incarnation};
use holdfast_proto::node::{NodeAddress, NodeRole, NodeSpec, NodeStatus};
use holdfast_storage::machine::State;
use openraft_rt_tokio::TokioRuntime;
use serde_json::json;

use super::*;
use crate::rdma::{Address, QueuePair, Verbs};

pub(super) const LEASE: LeaseId = LeaseId { cell: 0, index: 7 };
pub(super) type Tamper = Box<dyn FnMut(Bytes) -> Bytes + Send>;

pub(super) fn tenant() -> TenantId {
    "blue".parse().unwrap()
}

fn runtime() -> Runtime {
    Runtime::new::<TokioRuntime>(Arc::new(|task| drop(tokio::spawn(task))))
}

#[derive(Default)]
pub(super) struct Wire {
    sender: Mutex<Option<Arc<Engine>>>,
    /// Changes responses that carry file data.
    pub(super) tamper: Mutex<Option<Tamper>>,
}

struct ToSender(Arc<Wire>);

impl Transport for ToSender {
    fn call(&self, node: NodeId, _: Class, request: Bytes) -> BoxFuture<'static, Result<Bytes, NetError>> {
        let (wire, sender) = (self.0.clone(), lock(&self.0.sender).clone().unwrap());
        Box::pin(async move {
            let response = sender
                .handle(NodeId(2), request)
                .await
                .map_err(|why| NetError::Refused { node, why: why.0 })?;
            Ok(match &mut *lock(&wire.tamper) {
                Some(tamper) if response.len() > 100_000 => tamper(response),
                _ => response,
            })
        })
    }

    fn open(&self, _: NodeId, _: Class) -> BoxFuture<'static, Result<Channel, NetError>> {
        unreachable!("transfers open no channels")
    }
}

impl Propose for ToSender {
    fn propose(&self, envelope: Envelope) -> BoxFuture<'_, Outcome> {
        panic!("unexpected {envelope:?}")
    }
}

/// An RDMA fabric that fails after a number of writes.
#[derive(Clone, Default)]
pub(super) struct Fabric {
    buffers: Arc<Mutex<Vec<Vec<u8>>>>,
    pub(super) writes_left: Arc<AtomicU64>,
    own: Address,
    peer: Address,
}

impl Verbs for Fabric {
    fn open(&self, _: &RdmaPort) -> io::Result<Box<dyn QueuePair>> {
        let (mut buffers, mut pair) = (lock(&self.buffers), self.clone());
        pair.own.queue_pair = buffers.len() as u32;
        buffers.push(Vec::new());
        Ok(Box::new(pair))
    }
}

impl QueuePair for Fabric {
    fn address(&self) -> Address {
        self.own
    }

    fn connect(&mut self, peer: Address) -> io::Result<()> {
        self.peer = peer;
        Ok(())
    }

    fn write(&mut self, data: &[u8]) -> io::Result<()> {
        self.writes_left
            .try_update(SeqCst, SeqCst, |left| left.checked_sub(1))
            .map_err(|_| io::Error::other("link down"))?;
        lock(&self.buffers)[self.peer.queue_pair as usize] = data.to_vec();
        Ok(())
    }

    fn received(&self, bytes: usize) -> Vec<u8> {
        lock(&self.buffers)[self.own.queue_pair as usize][..bytes].to_vec()
    }
}

pub(super) struct Rig {
    pub(super) root: tempfile::TempDir,
    pub(super) disk: MemoryDisk,
    pub(super) wire: Arc<Wire>,
    pub(super) fabric: Fabric,
    state: Arc<Mutex<State>>,
}

impl Rig {
    pub(super) fn new() -> Self {
        let mut state = State::default();
        for node in [NodeId(1), NodeId(2)] {
            let address = NodeAddress {
                host: "localhost".into(),
                main_port: 1,
                lease_port: 2,
                bulk_port: 3,
            };
            let spec = NodeSpec {
                node,
                label: format!("n{}", node.0).parse().unwrap(),
                zone: tenant(),
                role: NodeRole::Replica,
                address,
                key: Digest::default(),
            };
            state.fold(&EventRecord {
                cursor: Default::default(),
                at: Timestamp(0),
                request: None,
                event: Event::NodeJoined { spec, token: None },
            });
            let joined = Arc::make_mut(state.nodes.get_mut(&node).unwrap());
            (joined.status, joined.incarnation) = (NodeStatus::Ready, Some(Incarnation(1)));
        }
        let rig = Self {
            root: tempfile::tempdir().unwrap(),
            disk: MemoryDisk::new(1),
            wire: Arc::default(),
            fabric: Fabric::default(),
            state: Arc::new(Mutex::new(state)),
        };
        *lock(&rig.wire.sender) = Some(rig.engine(1, Arc::new(RealDisk), "data"));
        rig
    }

    fn engine(&self, node: u64, disk: Arc<dyn Disk>, data: &str) -> Arc<Engine> {
        let (state, wire) = (self.state.clone(), Arc::new(ToSender(self.wire.clone())));
        Engine::new(Setup {
            node: NodeId(node),
            incarnation: Incarnation(1),
            state: Arc::new(move || Arc::new(lock(&state).clone())),
            propose: wire.clone(),
            transport: wire,
            clock: Arc::new(OsClock),
            disk,
            platform: Arc::new(Linux),
            verbs: Some(Arc::new(self.fabric.clone())),
            runtime: runtime(),
            stores: self.path(data).join("checkpoints/chunks"),
            runs: self.path("runs"),
        })
    }

    pub(super) fn sender(&self) -> Arc<Engine> {
        lock(&self.wire.sender).clone().unwrap()
    }

    /// A newly started daemon.
    pub(super) fn receiver(&self) -> Arc<Engine> {
        self.engine(2, Arc::new(self.disk.clone()), "data")
    }

    pub(super) fn real_receiver(&self) -> Arc<Engine> {
        self.engine(2, Arc::new(RealDisk), "receiver")
    }

    pub(super) fn path(&self, path: &str) -> PathBuf {
        self.root.path().join(path)
    }

    fn set(&self, entity: Entity, fields: serde_json::Value) {
        lock(&self.state)
            .fields
            .insert(entity, Arc::new(serde_json::from_value(fields).unwrap()));
    }

    pub(super) fn set_fabric(&self, node: u64, name: &str, trusted: bool) {
        let port = json!({ "device": "mlx5_0", "port": 1, "link_layer": "InfiniBand", "rate_mbps": 1, "gpus": [] });
        self.set(
            Entity::Node(NodeId(node)),
            json!({ "host": { "fabric": { "name": name, "trusted": trusted, "ports": [port] } } }),
        );
    }

    /// Makes these shards the only ones that the log knows.
    pub(super) fn commit(&self, shards: &[&Shard]) -> ShardedCheckpoint {
        let shards = shards.iter().copied().cloned().collect();
        let checkpoint = ShardedCheckpoint {
            id: 1,
            step: 1,
            name: String::new(),
            taken: Timestamp(0),
            manifest: Digest::default(),
            bytes: 0,
            shards,
            contents: None,
        };
        self.set(
            Entity::Checkpoints(LEASE),
            json!({ "checkpoints": { "tenant": "blue", "committed": 0, "list": [checkpoint] } }),
        );
        checkpoint
    }

    pub(super) fn write(&self, path: &str, data: &[u8]) {
        let path = self.path("work").join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, data).unwrap();
    }

    /// Plans all written files.
    pub(super) fn plan(&self) -> Capture {
        let (context, directory) = (self.sender().context.clone(), self.path("work"));
        let mut entries = Scanner::default().scan_directory(&directory, 0, None).entries;
        entries.retain(|entry| entry.stat.kind == Kind::File);
        let store = context.open_store(&tenant()).unwrap();
        Capture {
            context,
            pin: store.pin(),
            store,
            directory,
            entries,
            carried: Vec::new(),
            is_cut: false,
            previous: Arc::default(),
            stage: None,
            direct: None,
        }
    }

    pub(super) async fn shard(&self, path: &str, data: &[u8]) -> Shard {
        self.write(path, data);
        let root = self.plan().run().await.unwrap().root;
        Shard {
            rank: 0,
            root,
            bytes: data.len() as u64,
            holders: vec![NodeId(1)],
        }
    }

    pub(super) async fn replicate(&self, shard: &Shard) -> Transfer {
        let receiver = self.receiver();
        self.commit(&[shard]);
        let result = replicate::receive(&receiver.context, LEASE, &tenant(), shard, None).await;
        let transfer = receiver.local_transfers().remove(0);
        assert_eq!(transfer.status == "done", result.is_ok());
        transfer
    }

    /// Whether the receiver would hold the shard after a power loss.
    pub(super) fn holds(&self, shard: &Shard) -> bool {
        let stores = self.path("data/checkpoints/chunks");
        verify_shard(
            Arc::new(self.disk.durable_below(&stores)),
            &stores,
            &tenant(),
            shard.root,
        )
        .is_ok()
    }
}
