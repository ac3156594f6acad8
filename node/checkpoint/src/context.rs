//! The engine's shared state on one node, and its access to other nodes and the Raft log.

mod fills;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::{Arc, Mutex, OnceLock, Weak};

use bytes::Bytes;
use holdfast_base::env::Clock;
use holdfast_base::share::Pool;
use holdfast_consensus::{Outcome, Propose};
use holdfast_executor::assignment::RunKey;
use holdfast_net::{Class, NetError, Transport};
use holdfast_proto::checkpoint::{CheckpointChange, Chunk, Transfer};
use holdfast_proto::command::{Command, by_node};
use holdfast_proto::host::RdmaPort;
use holdfast_proto::id::{Fence, Incarnation, LeaseId, NodeId, TenantId};
use holdfast_proto::node::NodeStatus;
use holdfast_storage::disk::Disk;
use holdfast_storage::machine::State;
use holdfast_storage::source::ReadState;
use tokio::sync::Semaphore;

use self::fills::Fills;
use crate::error::{Error, Result};
use crate::holds::Holds;
use crate::lock;
use crate::pacing::Pacer;
use crate::platform::Platform;
use crate::rdma::Verbs;
use crate::runtime::Runtime;
use crate::store::Store;
use crate::window::READS_MAX;
use crate::wire::{Reply, Request};

/// How often a waiting task looks at the replicated state.
pub(crate) const CHECK_MS: u64 = 200;
/// Timeout of a control request. A longer operation responds with `Pending` first.
pub(crate) const CALL_MS: u64 = 4_000;
/// Maximum attempts per request after connection errors or timeouts.
const CALL_ATTEMPTS_MAX: u32 = 3;

/// Maximum share of the disk that replication leaves free for workloads.
const HEADROOM_PERCENT: u64 = 20;
/// Maximum share of the disk that captures leave free. Together with the disk reserve, it exceeds the free-space
/// threshold at which workloads are stopped.
const CAPTURE_HEADROOM_PERCENT: u64 = 5;
const CAPTURE_HEADROOM_BYTES_MAX: u64 = 4 << 30;

/// An engine's dependencies.
pub struct Setup {
    /// This node.
    pub node: NodeId,
    /// Identifies the current daemon process.
    pub incarnation: Incarnation,
    /// The applied state.
    pub state: ReadState,
    /// Proposes commands to the Raft log.
    pub propose: Arc<dyn Propose>,
    /// The other nodes.
    pub transport: Arc<dyn Transport>,
    /// The clocks.
    pub clock: Arc<dyn Clock>,
    /// Holds the stores and the runs.
    pub disk: Arc<dyn Disk>,
    /// File metadata.
    pub platform: Arc<dyn Platform>,
    /// RDMA, if this build has it.
    pub verbs: Option<Arc<dyn Verbs>>,
    /// Where tasks run.
    pub runtime: Runtime,
    /// The directory of the tenants' chunk stores.
    pub stores: PathBuf,
    /// The executor's directory.
    pub runs: PathBuf,
}

pub(crate) struct Context {
    setup: Setup,
    open: Mutex<BTreeMap<TenantId, Arc<Store>>>,
    /// The stores of cached downloads.
    pub(crate) caches: Mutex<Vec<(TenantId, Weak<Store>)>>,
    pub(crate) pacer: Arc<Pacer>,
    /// Protects chunks that the log does not reference yet from garbage collection.
    pub(crate) holds: Holds,
    pub(crate) fills: Fills,
    /// Held until the daemon has offered what it found on its disk.
    pub(crate) attaching: tokio::sync::Mutex<()>,
    /// The lowest round-trip time observed to each node, in milliseconds.
    pub(crate) round_trips: Mutex<BTreeMap<NodeId, u64>>,
    /// Reads in flight in each direction. Each holds up to 2 MiB, so these bound memory.
    pub(crate) receiving: Semaphore,
    pub(crate) sending: Arc<Semaphore>,
    /// The threads that list checkpoint directories, and those that read them, which takes longer.
    pub(crate) scans: Pool,
    pub(crate) cuts: Pool,
    /// Running and recent transfers, oldest first.
    pub(crate) transfers: Mutex<Vec<Arc<Mutex<Transfer>>>>,
    pub(crate) free_space: OnceLock<Box<FreeSpace>>,
    pub(crate) evict_caches: OnceLock<Box<EvictCaches>>,
    pub(crate) is_disk_to_blame: OnceLock<Box<DiskFailureCheck>>,
}

/// Tries to free the given number of bytes for a tenant. Blocks.
pub(crate) type FreeSpace = dyn Fn(&TenantId, u64) + Send + Sync;
/// Evicts caches. The predicate returns whether freeing a given number of additional bytes would be enough. Blocks.
pub(crate) type EvictCaches = dyn Fn(&dyn Fn(u64) -> bool) + Send + Sync;
/// Returns whether a run failed because the disk was full. Blocks.
pub(crate) type DiskFailureCheck = dyn Fn(RunKey) -> bool + Send + Sync;

impl Deref for Context {
    type Target = Setup;

    fn deref(&self) -> &Setup {
        &self.setup
    }
}

pub(crate) fn is_ready(state: &State, node: NodeId) -> bool {
    state.status_of(node) == NodeStatus::Ready
}

/// Whether an attempt may still commit checkpoints.
pub(crate) fn is_current(state: &State, lease: LeaseId, fence: Fence) -> bool {
    let running = state.leases.get(&lease).and_then(|lease| lease.checkpoint_fence());
    running.or(state.recovery_fence(lease)) == Some(fence)
}

impl Context {
    pub(crate) fn new(setup: Setup) -> Arc<Self> {
        Arc::new(Self {
            pacer: Arc::new(Pacer::new(setup.runtime.clone(), setup.clock.clone())),
            setup,
            open: Mutex::default(),
            caches: Mutex::default(),
            holds: Holds::default(),
            free_space: OnceLock::new(),
            evict_caches: OnceLock::new(),
            is_disk_to_blame: OnceLock::new(),
            fills: Fills::default(),
            attaching: tokio::sync::Mutex::default(),
            round_trips: Mutex::default(),
            receiving: Semaphore::new(READS_MAX),
            sending: Arc::new(Semaphore::new(READS_MAX)),
            scans: Pool::new("threads for scans", 48, 16),
            cuts: Pool::new("threads for checkpoints", 96, 32),
            transfers: Mutex::default(),
        })
    }

    pub(crate) fn state(&self) -> Arc<State> {
        (self.setup.state)()
    }

    /// Returns the state once it records this daemon's incarnation. The state is then newer than anything that a
    /// previous incarnation saw or committed.
    pub(crate) fn caught_up(&self) -> Option<Arc<State>> {
        Some(self.state()).filter(|state| {
            state
                .nodes
                .get(&self.node)
                .is_some_and(|node| node.incarnation == Some(self.incarnation))
        })
    }

    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let context = self.clone();
        self.runtime.blocking(move || work(&context)).await
    }

    /// Blocks while the store is opened.
    pub(crate) fn open_store(&self, tenant: &TenantId) -> Result<Arc<Store>> {
        let mut open = lock(&self.open);
        if !open.contains_key(tenant) {
            // Names in a peer's message have not been through the parser, and this one becomes a path.
            let name: TenantId = tenant
                .as_str()
                .parse()
                .map_err(|_| Error::Tree(format!("{tenant:?} is not a tenant name")))?;
            open.insert(
                tenant.clone(),
                Store::open(self.disk.clone(), self.stores.join(name.as_str()))?,
            );
        }
        Ok(open[tenant].clone())
    }

    pub(crate) async fn store(self: &Arc<Self>, tenant: &TenantId) -> Result<Arc<Store>> {
        let tenant = tenant.clone();
        self.blocking(move |context| context.open_store(&tenant)).await
    }

    /// Checks that `directory` has `needed` bytes free, first trying to free space for the store's tenant if necessary.
    /// Blocks.
    pub(crate) fn check_free_space(&self, store: &Store, directory: &Path, needed: u64) -> Result<()> {
        if self.platform.room(directory) < needed
            && let Some(free_space) = self.free_space.get()
            && let Some(Ok(tenant)) = store
                .directory
                .file_name()
                .and_then(|name| name.to_str())
                .map(str::parse)
        {
            free_space(&tenant, needed);
        }
        match self.platform.room(directory) {
            free_bytes if free_bytes < needed => Err(Error::Full(needed, free_bytes)),
            _ => Ok(()),
        }
    }

    /// Fails unless a store can grow by `needed` bytes and still leave headroom for workloads. Blocks.
    ///
    /// The headroom is at most the store's own size, so that a disk full of other data still takes a small tenant's replicas.
    pub(crate) fn check_budget(&self, store: &Store, needed: u64) -> Result<()> {
        self.check_headroom(
            store,
            needed,
            self.platform.capacity(&store.directory) / 100 * HEADROOM_PERCENT,
        )
    }

    /// Like [`Self::check_budget`], for a capture from a run's checkpoint directory. The final capture, after the
    /// workload exits, needs no headroom.
    pub(crate) fn check_capture(&self, store: &Store, directory: &Path, needed: u64) -> Result<()> {
        let headroom_max = self.platform.capacity(&store.directory) / 100 * CAPTURE_HEADROOM_PERCENT;
        match self.check_headroom(store, needed, headroom_max.min(CAPTURE_HEADROOM_BYTES_MAX)) {
            Err(_) if !directory.parent().is_some_and(holdfast_executor::enter::is_running) => {
                self.check_free_space(store, &store.directory, needed)
            }
            result => result,
        }
    }

    /// The size of all tenants' stores.
    pub(crate) fn stored_bytes(&self) -> u64 {
        let stores = Vec::from_iter(lock(&self.open).values().cloned());
        stores.iter().map(|store| store.bytes()).sum()
    }

    fn check_headroom(&self, store: &Store, needed: u64, headroom_max: u64) -> Result<()> {
        self.check_free_space(store, &store.directory, needed)?;
        if needed == 0 || self.platform.room(&store.directory) >= needed + headroom_max {
            return Ok(());
        }
        let headroom = headroom_max.min(store.bytes() + needed);
        match self.check_free_space(store, &store.directory, needed + headroom) {
            Err(Error::Full(_, free_bytes)) => Err(Error::Full(needed, free_bytes.saturating_sub(headroom))),
            result => result,
        }
    }

    /// Protects a shard from garbage collection until the log records this node as its holder for `lease`. Lease index
    /// 0 matches any future lease.
    pub(crate) fn hold_until_committed(&self, lease: LeaseId, tenant: &TenantId, root: Chunk) {
        self.holds
            .add_pending(&self.state(), lease, tenant, root, self.clock.boot_ms());
    }

    /// Runs `task` while the state satisfies `condition`. Otherwise cancels it and returns `None`.
    pub(crate) async fn run_while<T>(
        &self,
        condition: impl Fn(&State) -> bool,
        task: impl Future<Output = T>,
    ) -> Option<T> {
        let mut task = pin!(task);
        while condition(&self.state()) {
            if let Some(done) = self.runtime.timeout(CHECK_MS, &mut task).await {
                return Some(done);
            }
        }
        None
    }

    pub(crate) fn peer_error(&self, node: NodeId, reason: impl Display) -> Error {
        let name = self
            .state()
            .nodes
            .get(&node)
            .map_or_else(|| node.to_string(), |node| node.spec.label.to_string());
        Error::Peer(name, reason.to_string())
    }

    pub(crate) fn unexpected(&self, node: NodeId) -> Error {
        self.peer_error(node, "unexpected response")
    }

    /// Sends a message. Fails as soon as the node is marked unreachable.
    pub(crate) async fn send(&self, to: NodeId, message: &Bytes, timeout_ms: u64) -> Result<Bytes> {
        let mut reason = String::new();
        for _ in 0..CALL_ATTEMPTS_MAX {
            let sent_ms = self.clock.boot_ms();
            let call = self
                .runtime
                .timeout(timeout_ms, self.transport.call(to, Class::Transfer, message.clone()));
            reason = match self.run_while(|state| is_ready(state, to), call).await {
                Some(Some(Ok(response))) => {
                    let ms = self.clock.boot_ms() - sent_ms;
                    lock(&self.round_trips)
                        .entry(to)
                        .and_modify(|least| *least = ms.min(*least))
                        .or_insert(ms);
                    return Ok(response);
                }
                Some(Some(Err(NetError::Refused { why, .. }))) => return Err(self.peer_error(to, why)),
                Some(Some(Err(error))) => error.to_string(),
                Some(None) => "timed out".to_owned(),
                None => return Err(self.peer_error(to, "unreachable")),
            };
        }
        Err(self.peer_error(to, reason))
    }

    /// Repeats a request until it is done, however long that takes.
    pub(crate) async fn call(&self, to: NodeId, request: Request) -> Result<Reply> {
        let message = request.encode();
        loop {
            match Reply::decode(&self.send(to, &message, CALL_MS).await?) {
                Ok(Reply::Pending) => {}
                reply => return reply.map_err(|error| self.peer_error(to, error)),
            }
        }
    }

    /// Proposes a change until its outcome is known and applied here. Returns whether the last try was accepted.
    pub(crate) async fn change(&self, lease: LeaseId, change: CheckpointChange) -> bool {
        let command = Command::ChangeCheckpoints {
            lease,
            change: Box::new(change),
        };
        self.submit(lease, command).await
    }

    /// As [`Self::change`], for any command about a lease or a volume.
    pub(crate) async fn submit(&self, lease: LeaseId, command: Command) -> bool {
        let (index, accepted) = loop {
            match self.propose.propose(by_node(self.node, command.clone())).await {
                Outcome::Applied { index, .. } => break (index, true),
                Outcome::Refused { index, rejection } => {
                    tracing::info!(%lease, %rejection, "checkpoint change rejected");
                    break (index, false);
                }
                Outcome::Unknown { .. } => self.runtime.sleep(CHECK_MS).await,
            }
        };
        let mut wait_ms = 2;
        while self.state().applied.index < index {
            self.runtime.sleep(wait_ms).await;
            wait_ms = (wait_ms * 2).min(CHECK_MS);
        }
        accepted
    }

    /// The local port for RDMA with a peer, if both are on one fabric and both trust it.
    pub(crate) fn rdma_with(&self, peer: NodeId) -> Option<(Arc<dyn Verbs>, RdmaPort)> {
        let (verbs, state) = (self.verbs.clone()?, self.state());
        let (own, other) = (state.fabric_of(self.node)?, state.fabric_of(peer)?);
        let port = own
            .ports
            .first()
            .filter(|_| own.name == other.name && own.trusted && other.trusted)?;
        Some((verbs, port.clone()))
    }
}
