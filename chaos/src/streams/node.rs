//! In-process production nodes. Each has its own runtime, and shutting that down stands in for killing the process.
//!
//! Only the killed node's data directory survives [`Cluster::change_leader`].

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_api::backend::{Admit, AdmitError, Footprint, LogChunk, LogError, LogRequest, Logs, Signing};
use holdfast_api::delivery::{Message, SigningSecret, WebhookSender};
use holdfast_api::lane::LaneService;
use holdfast_api::source::IndexedSource;
use holdfast_api::{Api, Limits, Parts as ApiParts, forward};
use holdfast_base::bearer::BearerToken;
use holdfast_base::env::{Clock, OsClock, OsEntropy};
use holdfast_base::join::{JoinRequest, JoinResponse};
use holdfast_client::wire::cluster::Disk as DiskView;
use holdfast_consensus::agreement::AppliedHashes;
use holdfast_consensus::compaction::RaftStorage;
use holdfast_consensus::config::{Profile, config};
use holdfast_consensus::leadership::Lead;
use holdfast_consensus::network::files::StoredSnapshots;
use holdfast_consensus::replica::Replica;
use holdfast_consensus::start::{Parts, RunningReplica, start};
use holdfast_consensus::wire::kind;
use holdfast_consensus::{Outcome, Propose};
use holdfast_control::view::membership;
use holdfast_net::Class;
use holdfast_net::memory::Network;
use holdfast_net::router::{ClientService, KindRouter, Router};
use holdfast_net::tls::joining_client;
use holdfast_proto::command::{Command, Envelope};
use holdfast_proto::id::{ClusterId, Cursor, Digest, NodeId};
use holdfast_proto::tenant::{AccessToken, Role};
use holdfast_proto::time::Timestamp;
use holdfast_storage::CommittedSource;
use holdfast_storage::adapter::{Adapter, StateDirs};
use holdfast_storage::disk::{Disk, RealDisk};
use holdfast_storage::event_log::{self, EventLog, Retention};
use holdfast_storage::index::Index;
use holdfast_storage::promise::PromiseFile;
use holdfast_storage::raft_log::{self, LogThread, OpenedLog};
use holdfast_storage::types::Peer;
use openraft::{Config, SnapshotPolicy};
use openraft_rt_tokio::TokioRuntime;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

use super::StressError;
use crate::workload::setup;

/// Frames that a channel buffers before it applies backpressure.
pub(super) const CHANNEL_FRAMES: usize = 4;

/// Replicas, all of which vote.
const NODES: u64 = 3;
/// Timeout for elections, membership changes, and a killed node's files to be released.
const TIMEOUT_MS: u64 = 60_000;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Small, so that a run crosses many segment boundaries and compaction has segments to delete.
const SEGMENT_BYTES: u32 = 1 << 20;

type RealReplica = Replica<TokioRuntime, Adapter<TokioRuntime>>;

/// A node between its start and its kill.
struct RunningNode {
    runtime: Runtime,
    parts: NodeParts,
}

struct NodeParts {
    log: LogThread,
    replica: Arc<RealReplica>,
    service: Arc<dyn ClientService>,
    events: EventLog,
    source: Arc<dyn CommittedSource>,
}

type RunningNodes = Arc<Mutex<BTreeMap<NodeId, RunningNode>>>;

fn lock(running: &RunningNodes) -> MutexGuard<'_, BTreeMap<NodeId, RunningNode>> {
    running.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Gives writers and subscribers access to the running nodes.
#[derive(Clone)]
pub(super) struct ClusterHandle {
    running: RunningNodes,
    bearer: BearerToken,
}

impl ClusterHandle {
    /// A subscriber token that can read all events.
    pub(super) fn token(&self) -> String {
        self.bearer.reveal().expose().clone()
    }

    /// The subscription service of the running node that the random number `random` selects.
    pub(super) fn any(&self, random: u64) -> Option<Arc<dyn ClientService>> {
        let running = lock(&self.running);
        let index = usize::try_from(random % running.len().max(1) as u64).ok()?;
        running
            .values()
            .nth(index)
            .map(|instance| instance.parts.service.clone())
    }

    /// The leader or, if none is known, another node, which forwards proposals.
    pub(super) fn leader(&self, try_number: usize) -> Option<(NodeId, Arc<dyn Propose>)> {
        let running = lock(&self.running);
        let leads = running
            .iter()
            .find(|(_, instance)| instance.parts.replica.leadership().is_self);
        let found = leads.or_else(|| running.iter().nth(try_number % running.len().max(1)));
        found.map(|(node, instance)| (*node, instance.parts.replica.clone() as Arc<dyn Propose>))
    }
}

/// Three nodes and their data directories.
pub(super) struct Cluster {
    scratch: TempDir,
    network: Network,
    shared: ClusterHandle,
}

impl Cluster {
    /// Starts the nodes and waits until all of them are voters.
    pub(super) fn bootstrap() -> Result<Self, StressError> {
        let shared = ClusterHandle {
            running: RunningNodes::default(),
            bearer: BearerToken::generate(&OsEntropy),
        };
        let cluster = Self {
            scratch: tempfile::tempdir().map_err(StressError::of)?,
            network: Network::with_capacity(CHANNEL_FRAMES),
            shared,
        };
        let nodes: Vec<NodeId> = (1..=NODES).map(NodeId).collect();
        for node in &nodes {
            cluster.start(*node)?;
        }
        let first = nodes[0];
        let (handle, replica) = cluster
            .running(first)
            .ok_or(StressError("the first node is not running".to_owned()))?;
        let peer = Peer {
            address: setup::address(first).to_string(),
        };
        let initial_members = BTreeMap::from([(first.0, peer)]);
        handle
            .block_on(replica.raft().initialize(initial_members))
            .map_err(StressError::of)?;
        let mut commands = setup::commands(&nodes);
        commands.push(setup::of_operator(first, cluster.token()));
        for envelope in commands {
            cluster.propose_with_retry(&handle, &replica, &envelope)?;
        }
        let all_vote = |cluster: &Self| cluster.voter_count(first).is_some_and(|voters| voters == nodes.len());
        cluster.wait("three voters", all_vote)?;
        Ok(cluster)
    }

    pub(super) fn handle(&self) -> ClusterHandle {
        self.shared.clone()
    }

    fn token(&self) -> Command {
        Command::CreateAccessToken(AccessToken {
            token: self.shared.bearer.id,
            secret: self.shared.bearer.digest(),
            role: Role::Subscriber,
            tenant: None,
            project: None,
            note: "subscribers".to_owned(),
            expires: None,
        })
    }

    fn propose_with_retry(
        &self,
        handle: &tokio::runtime::Handle,
        replica: &Arc<RealReplica>,
        envelope: &Envelope,
    ) -> Result<(), StressError> {
        let deadline_ms = OsClock.boot_ms() + TIMEOUT_MS;
        while OsClock.boot_ms() < deadline_ms {
            match handle.block_on(replica.propose(envelope.clone())) {
                Outcome::Applied { .. } => return Ok(()),
                Outcome::Refused { rejection, .. } => return Err(StressError::of(rejection)),
                Outcome::Unknown { .. } => {}
            }
        }
        Err(StressError("timed out proposing a command".to_owned()))
    }

    fn running(&self, node: NodeId) -> Option<(tokio::runtime::Handle, Arc<RealReplica>)> {
        let running = lock(&self.shared.running);
        running
            .get(&node)
            .map(|instance| (instance.runtime.handle().clone(), instance.parts.replica.clone()))
    }

    fn voter_count(&self, node: NodeId) -> Option<usize> {
        let running = lock(&self.shared.running);
        running
            .get(&node)
            .map(|instance| instance.parts.source.state().cluster.voters.len())
    }

    fn leader(&self) -> Option<NodeId> {
        let running = lock(&self.shared.running);
        let leading = running.iter().filter_map(|(node, instance)| {
            let leadership = instance.parts.replica.leadership();
            leadership.own_term_applied.then_some((leadership.term, *node))
        });
        leading.max().map(|(_, node)| node)
    }

    fn wait(&self, what: &str, condition: impl Fn(&Self) -> bool) -> Result<(), StressError> {
        let deadline_ms = OsClock.boot_ms() + TIMEOUT_MS;
        while !condition(self) {
            if OsClock.boot_ms() > deadline_ms {
                return Err(StressError(format!("timed out waiting for {what}")));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Kills the leader, waits for a new one, and restarts the killed node.
    pub(super) fn change_leader(&mut self) -> Result<(), StressError> {
        self.wait("a leader", |cluster| cluster.leader().is_some())?;
        let Some(killed) = self.leader() else { return Ok(()) };
        self.network.partition(killed);
        self.network.remove(killed);
        let instance = lock(&self.shared.running).remove(&killed);
        if let Some(RunningNode { runtime, parts }) = instance {
            runtime.shutdown_timeout(Duration::from_secs(5));
            let NodeParts {
                log,
                replica,
                service,
                events,
                source,
            } = parts;
            drop((replica, service, events, source));
            log.join();
        }
        self.wait("another leader", |cluster| cluster.leader().is_some())?;
        self.start(killed)
    }

    /// Triggers a snapshot and log compaction on every node, and deletes events before the slowest subscriber's index.
    /// Returns whether every node deleted some events.
    pub(super) fn compact(&self, slowest: u64) -> Result<bool, StressError> {
        let nodes: Vec<_> = lock(&self.shared.running)
            .values()
            .map(|RunningNode { runtime, parts }| {
                let (replica, events) = (parts.replica.clone(), parts.events.clone());
                (runtime.handle().clone(), replica, events, parts.source.clone())
            })
            .collect();
        let mut all = true;
        for (handle, replica, events, source) in nodes {
            // A node that is already taking a snapshot ignores the trigger, which is fine.
            let _ = handle.block_on(replica.raft().trigger().snapshot());
            let before = events.floor();
            let after = Cursor { index: slowest, sub: 0 };
            let next = source.events(after, 1).map_err(StressError::of)?;
            let retention = Retention {
                bytes_max: u64::MAX,
                since: next.first().map_or(Timestamp(0), |record| record.at),
            };
            events.retain(retention).map_err(StressError::of)?;
            all &= events.floor() > before;
        }
        Ok(all)
    }

    fn start(&self, node: NodeId) -> Result<(), StressError> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(StressError::of)?;
        let dir = self.scratch.path().join(node.0.to_string());
        let deadline_ms = OsClock.boot_ms() + TIMEOUT_MS;
        let (opened, machine) = loop {
            match open(&dir) {
                Ok(found) => break found,
                // A task of the killed node may still hold one of its files.
                Err(_) if OsClock.boot_ms() < deadline_ms => std::thread::sleep(POLL_INTERVAL),
                Err(error) => return Err(error),
            }
        };
        let parts = runtime.block_on(self.start_services(node, &dir, opened, machine))?;
        lock(&self.shared.running).insert(node, RunningNode { runtime, parts });
        Ok(())
    }

    async fn start_services(
        &self,
        me: NodeId,
        dir: &Path,
        opened: OpenedLog,
        machine: Adapter<TokioRuntime>,
    ) -> Result<NodeParts, StressError> {
        let (log, thread) = opened.start_thread::<TokioRuntime>(None).map_err(StressError::of)?;
        let (source, events, snapshots) = (machine.source(), machine.event_log(), machine.snapshots());
        let (router, stamp_source, membership_source) = (Arc::new(Router::new()), source.clone(), source.clone());
        let RunningReplica {
            replica,
            questions: control_service,
            ..
        } = start(Parts {
            me,
            config: raft_config()?,
            // Reports log size and snapshot coverage, for compaction.
            kept: Arc::new(RaftStorage {
                snapshots: snapshots.clone(),
                log: log.clone(),
            }),
            // Persists the log index that each replica has acknowledged.
            promises: PromiseFile::in_data(Arc::new(RealDisk), dir),
            log,
            machine,
            events: events.clone(),
            files: Arc::new(StoredSnapshots::new(snapshots)),
            transport: self.network.transport(me),
            router: router.clone(),
            clock: Arc::new(OsClock),
            applied_stamp: Arc::new(move || stamp_source.state().applied.stamp),
            // Allow trimming a frame's trailing zeros.
            trims: Arc::new(|| true),
            picture: Arc::new(move || membership(&membership_source.state())),
            may_vote: Arc::new(|_| true),
            // These nodes have no CA key.
            authority_key: Arc::new(|| None),
            hashes: Arc::new(AppliedHashes(source.clone())),
            on_diverged: Arc::new(|reason| panic!("{reason}")),
            on_forgot: Arc::new(|by| panic!("{by} detected that this disk lost acknowledged writes")),
        })
        .await
        .map_err(StressError::of)?;
        router.register(
            Class::Control,
            Arc::new(KindRouter::default().with(kind::CONTROL_REQUEST, control_service)),
        );
        self.network.add(me, router);
        self.network.heal(me);
        let api = build_api(
            me,
            &replica,
            source.clone(),
            Index::new(&dir.join("index"), events.clone()),
        )?;
        Ok(NodeParts {
            log: thread,
            replica,
            service: Arc::new(LaneService::new(&api)),
            events,
            source,
        })
    }
}

/// Opens a node's Raft log and state machine.
fn open(dir: &Path) -> Result<(OpenedLog, Adapter<TokioRuntime>), StressError> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let options = raft_log::Options {
        segment_bytes: 4 * SEGMENT_BYTES,
        ..raft_log::Options::default()
    };
    std::fs::create_dir_all(dir).map_err(StressError::of)?;
    let opened = OpenedLog::open(disk.clone(), &dir.join("raft"), options).map_err(StressError::of)?;
    let options = event_log::Options {
        segment_bytes: SEGMENT_BYTES,
        ..event_log::Options::default()
    };
    let machine = Adapter::open(&disk, &StateDirs::in_data(dir), options);
    Ok((opened, machine.map_err(StressError::of)?.0))
}

/// The production Raft config, with an automatic snapshot every 20,000 entries besides those that the run triggers.
fn raft_config() -> Result<Arc<Config>, StressError> {
    let production = config(ClusterId([9; 16]), Profile::Metro).map_err(StressError::of)?;
    let config = Config {
        snapshot_policy: SnapshotPolicy::LogsSinceLast(20_000),
        ..(*production).clone()
    };
    config.validate().map(Arc::new).map_err(StressError::of)
}

fn build_api(
    me: NodeId,
    replica: &Arc<RealReplica>,
    source: Arc<dyn CommittedSource>,
    index: Index,
) -> Result<Api, StressError> {
    let tls = joining_client([0; 32]).map_err(StressError::of)?;
    let stub = Arc::new(Stub);
    Ok(Api::new(ApiParts {
        node: me,
        // The CA's fingerprint.
        authority: [0; 32],
        propose: replica.clone(),
        linearize: replica.clone(),
        committed: IndexedSource::start(source, index),
        // Reports Raft leadership and cluster time.
        standing: replica.clone(),
        footprint: stub.clone(),
        logs: stub.clone(),
        admit: stub.clone(),
        signing: stub.clone(),
        // Sends webhook requests.
        outlet: stub,
        metrics: Vec::new(),
        kill: None,
        peers: forward::peers(tls).map_err(StressError::of)?,
        clock: Arc::new(OsClock),
        entropy: Arc::new(OsEntropy),
        limits: Limits::default(),
    }))
}

/// Stands in for the API backends that subscribers never use.
struct Stub;

impl Footprint for Stub {
    fn measure(&self) -> DiskView {
        DiskView::default()
    }
}

impl Logs for Stub {
    fn read(&self, request: LogRequest) -> BoxFuture<'_, Result<LogChunk, LogError>> {
        Box::pin(std::future::ready(Err(LogError::Absent { lease: request.lease })))
    }
}

impl Admit for Stub {
    fn admit(&self, _: JoinRequest) -> BoxFuture<'_, Result<JoinResponse, AdmitError>> {
        Box::pin(std::future::ready(Err(AdmitError::NotHere)))
    }
}

impl Signing for Stub {
    fn secret(&self, _: &Digest) -> Option<SigningSecret> {
        None
    }
}

impl WebhookSender for Stub {
    fn check(&self, _: &str) -> Result<(), String> {
        Err("webhooks are disabled in this test".to_owned())
    }

    fn post(&self, url: String, _: Message) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(std::future::ready(self.check(&url)))
    }
}
