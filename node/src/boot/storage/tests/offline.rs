//! Runs a node's read paths on a stored state, with a frozen clock and no reachable peers.
//!
//! A daemon cannot do this: it would expire the certificates, sessions and checkpoints of an archive as that ages.

use std::io;
use std::net::TcpListener;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, pending, ready};
use holdfast_api::backend::{self, Admit, AdmitError, CommittedState, ConsensusStatus, Footprint};
use holdfast_api::delivery::sender::HttpSender;
use holdfast_api::{Api, Limits, forward, server};
use holdfast_base::env::{Clock, OsClock, OsEntropy};
use holdfast_base::identity::Identity;
use holdfast_base::identity::data_dir::DataDir;
use holdfast_base::join::{JoinRequest, JoinResponse};
use holdfast_checkpoint::platform::Linux;
use holdfast_checkpoint::runtime::Runtime;
use holdfast_checkpoint::{Engine, Setup};
use holdfast_client::wire::cluster::Disk;
use holdfast_consensus::leadership::{ConfirmedLeadership, Lead, Leadership};
use holdfast_consensus::{Linearize, Outcome, Propose, ReadError};
use holdfast_gateway::Gateway;
use holdfast_job::{JobContext, Jobs};
use holdfast_net::egress::EgressPolicy;
use holdfast_net::tls::{https_client, https_server};
use holdfast_net::{Channel, Class, NetError, Transport};
use holdfast_proto::command::Envelope;
use holdfast_proto::id::{Incarnation, NodeId};
use holdfast_proto::time::Timestamp;
use holdfast_storage::disk::PrivateDisk;
use holdfast_storage::machine::State;
use holdfast_storage::source::{CommittedSource, ReadState};
use openraft_rt_tokio::TokioRuntime;
use rustls::ServerConfig;
use tokio::sync::watch;

use crate::boot::api::{LocalCa, LocalLogs};

pub(super) struct OfflineNode {
    pub(super) data: DataDir,
    pub(super) identity: Arc<Identity>,
    pub(super) state: Arc<State>,
}

/// An HTTPS server on loopback.
pub(super) struct Server {
    url: String,
    client: reqwest::Client,
}

impl Server {
    /// Uses a new certificate, because TLS checks its dates against the real clock.
    fn start(serve: impl FnOnce(TcpListener, ServerConfig)) -> Self {
        let scratch = tempfile::tempdir().unwrap();
        let data = DataDir::create(&scratch.path().join("data"), None).unwrap();
        let hosts = ["127.0.0.1".to_owned()];
        let (identity, _) = Identity::bootstrap(&data, "n0", &hosts, OsClock.wall_ms(), &OsEntropy).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        serve(listener, https_server(&identity).unwrap());
        let client = forward::peers(https_client(identity.ca_certificate(), identity.cluster).unwrap()).unwrap();
        Self { url, client }
    }

    /// Returns the status and the body.
    pub(super) async fn get(&self, path: &str, token: &str) -> (u16, String) {
        let request = self.client.get(format!("{}{path}", self.url)).bearer_auth(token);
        let response = request.send().await.unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    }
}

impl OfflineNode {
    fn read_state(&self) -> ReadState {
        let state = self.state.clone();
        Arc::new(move || state.clone())
    }

    pub(super) fn ca(&self) -> LocalCa {
        LocalCa::new(&self.data, self.identity.clone())
    }

    pub(super) fn api(self: &Arc<Self>, committed: Arc<dyn CommittedState>) -> Server {
        let identity = &self.identity;
        let api = Api::new(holdfast_api::Parts {
            node: identity.node,
            authority: identity.ca_fingerprint().unwrap(),
            propose: self.clone(),
            linearize: self.clone(),
            committed,
            // Raft leadership and cluster time.
            standing: self.clone(),
            footprint: self.clone(),
            logs: Arc::new(LocalLogs::new(&self.data, identity.node, self.read_state())),
            admit: self.clone(),
            signing: Arc::new(self.ca()),
            outlet: Arc::new(HttpSender::new(EgressPolicy { networks: Vec::new() })),
            metrics: Vec::new(),
            kill: None,
            peers: forward::peers(https_client(identity.ca_certificate(), identity.cluster).unwrap()).unwrap(),
            clock: self.clone(),
            entropy: Arc::new(OsEntropy),
            limits: Limits::default(),
        });
        Server::start(|listener, tls| {
            tokio::spawn(async move { server::serve(&api, listener, tls, pending()).await });
        })
    }

    pub(super) fn gateway(self: &Arc<Self>, source: Arc<dyn CommittedSource>) -> Server {
        let gateway = Gateway::start(holdfast_gateway::Parts {
            node: self.identity.node,
            config: holdfast_gateway::Config::default(),
            source,
            lead: self.clone(),
            linearize: self.clone(),
            propose: self.clone(),
            transport: self.clone(),
            connect: Arc::new(|_, _, _| Err(io::ErrorKind::ConnectionRefused.into())),
            spool: self.data.root().to_owned(),
        });
        Server::start(|listener, tls| gateway.listen(listener, tls, 8).unwrap())
    }

    pub(super) fn checkpoints(self: &Arc<Self>) -> Arc<Engine> {
        let runtime = tokio::runtime::Handle::current();
        Engine::start(Setup {
            node: self.identity.node,
            incarnation: Incarnation(0),
            state: self.read_state(),
            propose: self.clone(),
            transport: self.clone(),
            clock: self.clone(),
            disk: Arc::new(PrivateDisk),
            platform: Arc::new(Linux),
            verbs: None,
            runtime: Runtime::new::<TokioRuntime>(Arc::new(move |task| drop(runtime.spawn(task)))),
            stores: crate::boot::checkpoints::chunk_stores(&self.data),
            runs: self.data.part("executor"),
        })
    }

    /// Its tenants may reach buckets on loopback.
    pub(super) fn jobs(self: &Arc<Self>, engine: Arc<Engine>, state: Arc<State>) -> Arc<Jobs> {
        let context = JobContext {
            node: self.identity.node,
            incarnation: Incarnation(0),
            config: holdfast_job::Config::default(),
            boards: Default::default(),
            state: Arc::new(move || state.clone()),
            permitted: Box::new(|| false),
            propose: self.clone(),
            transport: self.clone(),
            engine,
            working_copies: OnceLock::new(),
            egress: Arc::new(EgressPolicy {
                networks: vec!["127.0.0.1/32".parse().unwrap()],
            }),
            clock: self.clone(),
            entropy: Arc::new(OsEntropy),
            runtime: tokio::runtime::Handle::current(),
            program: "/bin/false".into(),
            data: self.data.root().to_owned(),
            runs: self.data.part("executor"),
        };
        Jobs::new(Arc::new(context), watch::channel(Default::default()).1)
    }
}

impl Clock for OfflineNode {
    fn boot_ms(&self) -> u64 {
        OsClock.boot_ms()
    }

    fn wall_ms(&self) -> u64 {
        // Frozen at the timestamp of the last applied entry.
        self.state.applied.stamp.0
    }
}

impl ConsensusStatus for OfflineNode {
    fn leadership(&self) -> backend::Leadership {
        backend::Leadership {
            leader: Some(self.identity.node),
            term: 1,
            heard_ms_ago: Some(0),
        }
    }

    fn time(&self) -> Timestamp {
        self.state.applied.stamp
    }
}

impl Lead for OfflineNode {
    fn leadership(&self) -> Leadership {
        Leadership::default()
    }

    fn changed(&self, _: Leadership) -> BoxFuture<'_, Leadership> {
        pending().boxed()
    }

    fn confirm(&self) -> BoxFuture<'_, Result<ConfirmedLeadership, ReadError>> {
        pending().boxed()
    }
}

impl Linearize for OfflineNode {
    fn linearize(&self) -> BoxFuture<'_, Result<u64, ReadError>> {
        ready(Ok(self.state.applied.index)).boxed()
    }
}

impl Propose for OfflineNode {
    fn propose(&self, _: Envelope) -> BoxFuture<'_, Outcome> {
        pending().boxed()
    }
}

impl Transport for OfflineNode {
    fn call(&self, node: NodeId, _: Class, _: Bytes) -> BoxFuture<'static, Result<Bytes, NetError>> {
        ready(Err(NetError::NoAddress { node })).boxed()
    }

    fn open(&self, node: NodeId, _: Class) -> BoxFuture<'static, Result<Channel, NetError>> {
        ready(Err(NetError::NoAddress { node })).boxed()
    }
}

impl Footprint for OfflineNode {
    fn measure(&self) -> Disk {
        Disk::default()
    }
}

impl Admit for OfflineNode {
    fn admit(&self, _: JoinRequest) -> BoxFuture<'_, Result<JoinResponse, AdmitError>> {
        ready(Err(AdmitError::NotHere)).boxed()
    }
}
