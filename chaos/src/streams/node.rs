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

use super::ProofError;
use crate::workload::setup;

/// Frames that a channel buffers before it applies backpressure.
pub(super) const CHANNEL_FRAMES: usize = 4;

/// Replicas, all of which vote.
const NODES: u64 = 3;
/// Timeout for elections, membership changes, and a killed node's files to be released.
const PATIENCE_MS: u64 = 60_000;
const LOOK: Duration = Duration::from_millis(5);
/// Small, so that a run crosses many segment boundaries and compaction has segments to delete.
const SEGMENT_BYTES: u32 = 1 << 20;

type RealReplica = Replica<TokioRuntime, Adapter<TokioRuntime>>;

/// A node between its start and its kill.
struct Life {
    runtime: Runtime,
    parts: LifeParts,
}

struct LifeParts {
    log: LogThread,
    replica: Arc<RealReplica>,
    door: Arc<dyn ClientService>,
    events: EventLog,
    source: Arc<dyn CommittedSource>,
}

type Lives = Arc<Mutex<BTreeMap<NodeId, Life>>>;

fn held(lives: &Lives) -> MutexGuard<'_, BTreeMap<NodeId, Life>> {
    lives.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Gives writers and subscribers access to the running nodes.
#[derive(Clone)]
pub(super) struct Doors {
    lives: Lives,
    bearer: BearerToken,
}

impl Doors {
    /// A subscriber token that can read all events.
    pub(super) fn token(&self) -> String {
        self.bearer.reveal().expose().clone()
    }

    /// The subscription service of the running node that the random number `draw` selects.
    pub(super) fn any(&self, draw: u64) -> Option<Arc<dyn ClientService>> {
        let lives = held(&self.lives);
        let place = usize::try_from(draw % lives.len().max(1) as u64).ok()?;
        lives.values().nth(place).map(|life| life.parts.door.clone())
    }

    /// The leader or, if none is known, another node, which forwards proposals.
    pub(super) fn leader(&self, try_number: usize) -> Option<(NodeId, Arc<dyn Propose>)> {
        let lives = held(&self.lives);
        let leads = lives.iter().find(|(_, life)| life.parts.replica.leadership().is_self);
        let found = leads.or_else(|| lives.iter().nth(try_number % lives.len().max(1)));
        found.map(|(node, life)| (*node, life.parts.replica.clone() as Arc<dyn Propose>))
    }
}

/// Three nodes and their data directories.
pub(super) struct Cluster {
    scratch: TempDir,
    network: Network,
    doors: Doors,
}

impl Cluster {
    /// Starts the nodes and waits until all of them are voters.
    pub(super) fn found() -> Result<Self, ProofError> {
        let doors = Doors {
            lives: Lives::default(),
            bearer: BearerToken::generate(&OsEntropy),
        };
        let cluster = Self {
            scratch: tempfile::tempdir().map_err(ProofError::of)?,
            network: Network::with_capacity(CHANNEL_FRAMES),
            doors,
        };
        let nodes: Vec<NodeId> = (1..=NODES).map(NodeId).collect();
        for node in &nodes {
            cluster.start(*node)?;
        }
        let first = nodes[0];
        let (handle, replica) = cluster
            .running(first)
            .ok_or(ProofError("the first node is not running".to_owned()))?;
        let peer = Peer {
            address: setup::address(first).to_string(),
        };
        let alone = BTreeMap::from([(first.0, peer)]);
        handle
            .block_on(replica.raft().initialize(alone))
            .map_err(ProofError::of)?;
        let mut commands = setup::commands(&nodes);
        commands.push(setup::of_operator(first, cluster.token()));
        for envelope in commands {
            cluster.insist(&handle, &replica, &envelope)?;
        }
        let vote = |cluster: &Self| cluster.state_of(first).is_some_and(|voters| voters == nodes.len());
        cluster.wait("three voters", vote)?;
        Ok(cluster)
    }

    pub(super) fn doors(&self) -> Doors {
        self.doors.clone()
    }

    fn token(&self) -> Command {
        Command::CreateAccessToken(AccessToken {
            token: self.doors.bearer.id,
            secret: self.doors.bearer.digest(),
            role: Role::Subscriber,
            tenant: None,
            project: None,
            note: "subscribers".to_owned(),
            expires: None,
        })
    }

    fn insist(
        &self,
        handle: &tokio::runtime::Handle,
        replica: &Arc<RealReplica>,
        envelope: &Envelope,
    ) -> Result<(), ProofError> {
        let give_up = OsClock.boot_ms() + PATIENCE_MS;
        while OsClock.boot_ms() < give_up {
            match handle.block_on(replica.propose(envelope.clone())) {
                Outcome::Applied { .. } => return Ok(()),
                Outcome::Refused { rejection, .. } => return Err(ProofError::of(rejection)),
                Outcome::Unknown { .. } => {}
            }
        }
        Err(ProofError("timed out proposing a command".to_owned()))
    }

    fn running(&self, node: NodeId) -> Option<(tokio::runtime::Handle, Arc<RealReplica>)> {
        let lives = held(&self.doors.lives);
        lives
            .get(&node)
            .map(|life| (life.runtime.handle().clone(), life.parts.replica.clone()))
    }

    fn state_of(&self, node: NodeId) -> Option<usize> {
        let lives = held(&self.doors.lives);
        lives
            .get(&node)
            .map(|life| life.parts.source.state().cluster.voters.len())
    }

    fn leader(&self) -> Option<NodeId> {
        let lives = held(&self.doors.lives);
        let leading = lives.iter().filter_map(|(node, life)| {
            let leadership = life.parts.replica.leadership();
            leadership.own_term_applied.then_some((leadership.term, *node))
        });
        leading.max().map(|(_, node)| node)
    }

    fn wait(&self, what: &str, holds: impl Fn(&Self) -> bool) -> Result<(), ProofError> {
        let give_up = OsClock.boot_ms() + PATIENCE_MS;
        while !holds(self) {
            if OsClock.boot_ms() > give_up {
                return Err(ProofError(format!("timed out waiting for {what}")));
            }
            std::thread::sleep(LOOK);
        }
        Ok(())
    }

    /// Kills the leader, waits for a new one, and restarts the killed node.
    pub(super) fn change_leader(&mut self) -> Result<(), ProofError> {
        self.wait("a leader", |cluster| cluster.leader().is_some())?;
        let Some(killed) = self.leader() else { return Ok(()) };
        self.network.partition(killed);
        self.network.remove(killed);
        let life = held(&self.doors.lives).remove(&killed);
        if let Some(Life { runtime, parts }) = life {
            runtime.shutdown_timeout(Duration::from_secs(5));
            let LifeParts {
                log,
                replica,
                door,
                events,
                source,
            } = parts;
            drop((replica, door, events, source));
            log.join();
        }
        self.wait("another leader", |cluster| cluster.leader().is_some())?;
        self.start(killed)
    }

    /// Triggers a snapshot and log compaction on every node, and deletes events before the slowest subscriber's index.
    /// Returns whether every node deleted some events.
    pub(super) fn compact(&self, slowest: u64) -> Result<bool, ProofError> {
        let nodes: Vec<_> = held(&self.doors.lives)
            .values()
            .map(|Life { runtime, parts }| {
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
            let next = source.events(after, 1).map_err(ProofError::of)?;
            let retention = Retention {
                bytes_max: u64::MAX,
                since: next.first().map_or(Timestamp(0), |record| record.at),
            };
            events.retain(retention).map_err(ProofError::of)?;
            all &= events.floor() > before;
        }
        Ok(all)
    }

    fn start(&self, node: NodeId) -> Result<(), ProofError> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(ProofError::of)?;
        let folder = self.scratch.path().join(node.0.to_string());
        let give_up = OsClock.boot_ms() + PATIENCE_MS;
        let (opened, machine) = loop {
            match open(&folder) {
                Ok(found) => break found,
                // A task of the killed node may still hold one of its files.
                Err(_) if OsClock.boot_ms() < give_up => std::thread::sleep(LOOK),
                Err(error) => return Err(error),
            }
        };
        let parts = runtime.block_on(self.live(node, &folder, opened, machine))?;
        held(&self.doors.lives).insert(node, Life { runtime, parts });
        Ok(())
    }

    async fn live(
        &self,
        me: NodeId,
        folder: &Path,
        opened: OpenedLog,
        machine: Adapter<TokioRuntime>,
    ) -> Result<LifeParts, ProofError> {
        let (log, thread) = opened.start_thread::<TokioRuntime>(None).map_err(ProofError::of)?;
        let (source, events, snapshots) = (machine.source(), machine.event_log(), machine.snapshots());
        let (router, stamps, members) = (Arc::new(Router::new()), source.clone(), source.clone());
        let RunningReplica { replica, questions, .. } = start(Parts {
            me,
            config: settings()?,
            kept: Arc::new(RaftStorage {
                snapshots: snapshots.clone(),
                log: log.clone(),
            }),
            promises: PromiseFile::in_data(Arc::new(RealDisk), folder),
            log,
            machine,
            events: events.clone(),
            files: Arc::new(StoredSnapshots::new(snapshots)),
            transport: self.network.transport(me),
            router: router.clone(),
            clock: Arc::new(OsClock),
            applied_stamp: Arc::new(move || stamps.state().applied.stamp),
            trims: Arc::new(|| true),
            picture: Arc::new(move || membership(&members.state())),
            may_vote: Arc::new(|_| true),
            authority_key: Arc::new(|| None),
            hashes: Arc::new(AppliedHashes(source.clone())),
            on_diverged: Arc::new(|reason| panic!("{reason}")),
            on_forgot: Arc::new(|by| panic!("{by} detected that this disk lost acknowledged writes")),
        })
        .await
        .map_err(ProofError::of)?;
        router.register(
            Class::Control,
            Arc::new(KindRouter::default().with(kind::CONTROL_REQUEST, questions)),
        );
        self.network.add(me, router);
        self.network.heal(me);
        let api = interface(
            me,
            &replica,
            source.clone(),
            Index::new(&folder.join("index"), events.clone()),
        )?;
        Ok(LifeParts {
            log: thread,
            replica,
            door: Arc::new(LaneService::new(&api)),
            events,
            source,
        })
    }
}

/// Opens a node's Raft log and state machine.
fn open(folder: &Path) -> Result<(OpenedLog, Adapter<TokioRuntime>), ProofError> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let options = raft_log::Options {
        segment_bytes: 4 * SEGMENT_BYTES,
        ..raft_log::Options::default()
    };
    std::fs::create_dir_all(folder).map_err(ProofError::of)?;
    let opened = OpenedLog::open(disk.clone(), &folder.join("raft"), options).map_err(ProofError::of)?;
    let options = event_log::Options {
        segment_bytes: SEGMENT_BYTES,
        ..event_log::Options::default()
    };
    let machine = Adapter::open(&disk, &StateDirs::in_data(folder), options);
    Ok((opened, machine.map_err(ProofError::of)?.0))
}

/// The production Raft config, with an automatic snapshot every 20,000 entries besides those that the run triggers.
fn settings() -> Result<Arc<Config>, ProofError> {
    let product = config(ClusterId([9; 16]), Profile::Metro).map_err(ProofError::of)?;
    let config = Config {
        snapshot_policy: SnapshotPolicy::LogsSinceLast(20_000),
        ..(*product).clone()
    };
    config.validate().map(Arc::new).map_err(ProofError::of)
}

fn interface(
    me: NodeId,
    replica: &Arc<RealReplica>,
    source: Arc<dyn CommittedSource>,
    index: Index,
) -> Result<Api, ProofError> {
    let tls = joining_client([0; 32]).map_err(ProofError::of)?;
    let absent = Arc::new(Absent);
    Ok(Api::new(ApiParts {
        node: me,
        authority: [0; 32],
        propose: replica.clone(),
        linearize: replica.clone(),
        committed: IndexedSource::start(source, index),
        standing: replica.clone(),
        footprint: absent.clone(),
        logs: absent.clone(),
        admit: absent.clone(),
        signing: absent.clone(),
        outlet: absent,
        metrics: Vec::new(),
        kill: None,
        peers: forward::peers(tls).map_err(ProofError::of)?,
        clock: Arc::new(OsClock),
        entropy: Arc::new(OsEntropy),
        limits: Limits::default(),
    }))
}

/// Stands in for the API backends that subscribers never use.
struct Absent;

impl Footprint for Absent {
    fn measure(&self) -> DiskView {
        DiskView::default()
    }
}

impl Logs for Absent {
    fn read(&self, request: LogRequest) -> BoxFuture<'_, Result<LogChunk, LogError>> {
        Box::pin(std::future::ready(Err(LogError::Absent { lease: request.lease })))
    }
}

impl Admit for Absent {
    fn admit(&self, _: JoinRequest) -> BoxFuture<'_, Result<JoinResponse, AdmitError>> {
        Box::pin(std::future::ready(Err(AdmitError::NotHere)))
    }
}

impl Signing for Absent {
    fn secret(&self, _: &Digest) -> Option<SigningSecret> {
        None
    }
}

impl WebhookSender for Absent {
    fn check(&self, _: &str) -> Result<(), String> {
        Err("webhooks are disabled in this test".to_owned())
    }

    fn post(&self, url: String, _: Message) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(std::future::ready(self.check(&url)))
    }
}
