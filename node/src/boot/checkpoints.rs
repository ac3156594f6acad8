//! Connects the checkpoint engine with the transport, the RDMA fabric and the API.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _};
use holdfast_api::backend::{Archive, Checkpoints};
use holdfast_base::identity::data_dir::DataDir;
use holdfast_checkpoint::platform::Linux;
use holdfast_checkpoint::runtime::Runtime;
use holdfast_checkpoint::{Engine, Setup, rdma};
use holdfast_control::context::Shared;
use holdfast_control::fabric;
use holdfast_net::Class;
use holdfast_net::router::Router;
use holdfast_proto::checkpoint::{ShardedCheckpoint, Transfer};
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_storage::disk::PrivateDisk;
use holdfast_transfer::receive::Receiver;
use holdfast_transfer::replica::Replica;
use holdfast_transfer::replicator::Replicator;
use holdfast_transfer::runs::{RunTransfers, Spawn};
use holdfast_transfer::store::{Store, StoreError};
use openraft_rt_tokio::TokioRuntime;

use super::bootstrap::NodeSetup;

/// Bandwidth limit for the transfer protocol used before cluster version 10, which has no backoff.
const LEGACY_BYTES_PER_S: u64 = 1 << 30;

/// The directory of the tenants' chunk stores.
pub(super) fn chunk_stores(data: &DataDir) -> PathBuf {
    data.part("checkpoints").join("chunks")
}

/// Starts the engine, and the older protocol for upgrades.
pub(super) fn start(
    shared: &Shared,
    setup: &NodeSetup,
    runs: &Path,
    router: &Router,
) -> Result<(Arc<Engine>, RunTransfers), StoreError> {
    let directory = setup.data_dir.part("checkpoints");
    let store = Arc::new(Store::open(Arc::new(PrivateDisk), directory)?);
    let (transport, clock) = (shared.transport.clone(), shared.clock.clone());
    let replicator = Replicator::<TokioRuntime>::new(
        shared.me,
        store.clone(),
        transport.clone(),
        clock.clone(),
        LEGACY_BYTES_PER_S,
    );
    let replica = Arc::new(Replica::new(shared.me, shared.state.clone(), shared.propose.clone()));
    tokio::spawn(RunTransfers::collect_garbage(replicator.clone(), replica.clone()));
    let runtime = tokio::runtime::Handle::current();
    let spawn: Spawn = Arc::new(move |task| drop(runtime.spawn(task)));

    let (config, verbs) = (setup.config.rdma.clone(), rdma::system());
    if config.trusted && verbs.is_none() {
        tracing::warn!("rdma.trusted is set, but this build lacks `--features rdma`; checkpoints use QUIC");
    }
    fabric::watch(
        shared,
        config.fabric.map(|name| name.to_string()),
        config.trusted && verbs.is_some(),
        config.devices,
    );
    let engine = Engine::start(Setup {
        node: shared.me,
        incarnation: shared.incarnation,
        state: shared.state.clone(),
        propose: shared.propose.clone(),
        transport,
        clock,
        disk: Arc::new(PrivateDisk),
        platform: Arc::new(Linux),
        verbs,
        runtime: Runtime::new::<TokioRuntime>(spawn.clone()),
        stores: chunk_stores(&setup.data_dir),
        runs: runs.to_owned(),
    });
    engine.protect_raft();
    router.register(
        Class::Transfer,
        engine.service(Arc::new(Receiver::<TokioRuntime>::new(store, replica.clone()))),
    );
    Ok((engine, RunTransfers::new(replicator, replica, spawn)))
}

pub(super) struct CheckpointBackend(pub(super) Arc<Engine>);

impl Checkpoints for CheckpointBackend {
    fn archive(
        &self,
        lease: LeaseId,
        tenant: TenantId,
        checkpoint: ShardedCheckpoint,
        rank: u32,
        all_steps: bool,
    ) -> BoxFuture<'_, io::Result<(Archive, Vec<String>)>> {
        Box::pin(async move {
            let contents = self.0.contents(lease, tenant, checkpoint, rank, None).await;
            let mut contents = contents.map_err(io::Error::other)?;
            if !all_steps {
                contents.omit_older_steps();
            }
            let differing = contents.differing();
            Ok((
                contents.into_archive(|_| true).map_err(io::Error::other).boxed(),
                differing,
            ))
        })
    }

    fn transfers(&self) -> BoxFuture<'_, Vec<Transfer>> {
        self.0.transfers()
    }
}
