//! One node's checkpoint engine, as the executor and the API use it.

mod bundle;
mod serve;
mod shed;
mod snapshot;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::future::{AbortHandle, BoxFuture, abortable};
use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use holdfast_base::error::chain;
use holdfast_executor::assignment::RunKey;
use holdfast_executor::core::PrepareRequest;
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::supervisor::{checkpoint_path, pause};
use holdfast_proto::checkpoint::{ShardedCheckpoint, Transfer};
use holdfast_proto::command::Command;
use holdfast_proto::id::{LeaseId, NodeId, TenantId};
use holdfast_proto::version;
use holdfast_storage::disk::Open;
use holdfast_storage::machine::State;
use holdfast_transfer::runs::{RunPreparer, RunTransfers};
use holdfast_transfer::threads::Threads;

use crate::context::{Context, Setup, is_ready};
use crate::coordinator::Coordinator;
use crate::error::{Error, Result};
use crate::jobs::Jobs;
use crate::maintenance::{self, Maintenance};
use crate::member::Member;
use crate::placeholder::{Placeholder, fill, upkeep};
use crate::pressure::Pressure;
use crate::rdma::Links;
use crate::record::Record;
use crate::restore::prefetch::Prefetches;
use crate::stage::Arrivals;
use crate::wire::{Reply, Request};
use crate::{attach, exit, lock, restore};

/// Concurrency and per-node timeout for listing transfers.
const LIST_CONCURRENCY: usize = 64;
const LIST_MS: u64 = 1_500;

struct Running {
    member: Arc<Member>,
    coordinator: Option<AbortHandle>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.member.is_dropped.store(true, std::sync::atomic::Ordering::Relaxed);
        self.coordinator.iter().for_each(AbortHandle::abort);
    }
}

/// Protects and restores the checkpoints of the workloads on this node, and holds replicas for others.
pub struct Engine {
    pub(crate) context: Arc<Context>,
    running: Mutex<BTreeMap<RunKey, Running>>,
    jobs: Jobs,
    links: Links,
    arrivals: Arrivals,
    prefetches: Prefetches,
    pub(crate) maintenance: Maintenance,
}

impl Engine {
    pub(crate) fn new(setup: Setup) -> Arc<Self> {
        Arc::new(Self {
            context: Context::new(setup),
            running: Mutex::default(),
            jobs: Jobs::default(),
            arrivals: Arrivals::default(),
            prefetches: Prefetches::default(),
            links: Links::default(),
            maintenance: Maintenance::default(),
        })
    }

    /// Starts the engine. Its tasks end with the runtime.
    pub fn start(setup: Setup) -> Arc<Self> {
        let engine = Self::new(setup);
        engine.context.runtime.spawn(attach::run(engine.context.clone()));
        // Separate loops, so that a long copy delays none of the others.
        engine.repeat(|engine| {
            let runtime = engine.context.runtime.clone();
            let cleanup = move || {
                upkeep::reconcile_all(&engine.context);
                engine.jobs.prune();
                engine.arrivals.prune(&engine.context);
                engine.context.holds.prune(engine.context.clock.boot_ms());
                engine.links.prune(engine.context.clock.boot_ms());
                engine.maintenance.collect(&engine.context);
            };
            async move { runtime.blocking(cleanup).await }.boxed()
        });
        engine.repeat(|engine| async move { engine.maintenance.heal(&engine.context).await }.boxed());
        engine.repeat(|engine| async move { maintenance::rebuild(&engine.context).await }.boxed());
        engine.repeat(|engine| async move { engine.shed(Pressure::Move).await }.boxed());
        engine.repeat(|engine| engine.release_replicas().boxed());
        engine
    }

    fn repeat(self: &Arc<Self>, task: fn(Arc<Self>) -> BoxFuture<'static, ()>) {
        let engine = self.clone();
        self.context.runtime.spawn(async move {
            loop {
                engine.context.runtime.sleep(maintenance::EVERY_MS).await;
                task(engine.clone()).await;
            }
        });
    }

    /// Slows transfers when they delay Raft. The voters must serve [`crate::pacing::Echo`].
    pub fn protect_raft(&self) {
        let context = self.context.clone();
        self.context.runtime.spawn(async move {
            let voters = || {
                let state = context.state();
                state
                    .cluster
                    .voters
                    .iter()
                    .copied()
                    .filter(|voter| *voter != context.node && is_ready(&state, *voter))
                    .collect()
            };
            context.pacer.watch(&*context.transport, voters).await;
        });
    }

    fn directory(&self, run: RunKey) -> PathBuf {
        self.context.runs.join(format!("lease-{run}"))
    }

    /// Watches the runs on this node. Until the cluster version (`level`) has shards, delegates to the `legacy` engine.
    pub fn follow<RT: Threads>(&self, state: &State, runs: &[RunKey], legacy: &mut RunTransfers<RT>) {
        let upgraded = state.cluster.level >= version::SHARDS;
        legacy.follow(state, if upgraded { &[] } else { runs }, |run| {
            self.directory(run).join(CHECKPOINTS_DIR)
        });
        self.prefetches.follow(&self.context, state);
        lock(&self.running).retain(|_, running| running.member.is_current(state));
        for run in runs {
            self.member(state, *run);
        }
    }

    /// This node's member of an attempt that may commit checkpoints, started on first use.
    fn member(&self, state: &State, run: RunKey) -> Option<Arc<Member>> {
        let lease = state
            .leases
            .get(&run.lease)
            .filter(|_| state.cluster.level >= version::SHARDS)?;
        let fence = lease
            .checkpoint_fence()
            .filter(|fence| (fence.epoch, fence.attempt) == (run.epoch, run.attempt))?;
        let placed = lease.placement.as_ref()?.member(self.context.node)?;
        let start = || {
            let member = Arc::new(Member::new(
                self.context.clone(),
                lease,
                fence,
                placed.allocation.rank,
                self.directory(run),
            ));
            member.take_end_from(state);
            let coordinator = (member.rank == 0).then(|| {
                let (task, handle) = abortable(Coordinator::new(member.clone(), lease).run());
                self.context.runtime.spawn(task.map(drop));
                handle
            });
            Running { member, coordinator }
        };
        Some(lock(&self.running).entry(run).or_insert_with(start).member.clone())
    }

    /// For an exit report, returns a future that must complete before the report is proposed. The future flushes the
    /// last checkpoint and checks the other ranks.
    pub fn hold(&self, report: &Command) -> Option<BoxFuture<'static, ()>> {
        let &Command::ReportExited {
            lease,
            epoch,
            attempt,
            ref exit,
            ..
        } = report.split().0
        else {
            return None;
        };
        let member = self.member(&self.context.state(), RunKey { lease, epoch, attempt })?;
        member.set_end(exit);
        let is_evicted = lock(&self.maintenance.evicted).contains(&RunKey { lease, epoch, attempt });
        Some(exit::hold(member, exit.clone(), is_evicted).boxed())
    }

    /// Restores the checkpoint that a run resumes from. `legacy` restores one that was committed before the upgrade.
    ///
    /// # Errors
    /// The reason, for the tenant.
    pub async fn prepare<RT: Threads>(&self, request: &PrepareRequest, legacy: &RunPreparer<RT>) -> Result<(), String> {
        // Both engines restore into the run's directory, `request.folder`.
        let prepared = match self.restore(request) {
            Some(restore) => restore.await.map_err(|error| chain(&error)),
            None => legacy
                .prepare(request.run.lease, request.fence, &request.folder.join(CHECKPOINTS_DIR))
                .await
                .map_err(|error| chain(&error)),
        };
        prepared.map_err(|error| format!("cannot restore the checkpoint: {error}"))
    }

    /// Whether the lease's checkpoints all predate the chunk store.
    fn has_older_format(&self, lease: LeaseId) -> bool {
        let state = self.context.state();
        state.checkpoints_of(lease).is_none()
            && state
                .leases
                .get(&lease)
                .is_some_and(|lease| !lease.checkpoints.is_empty())
    }

    fn restore<'a>(&'a self, request: &'a PrepareRequest) -> Option<BoxFuture<'a, Result<()>>> {
        let lease = request.run.lease;
        (self.context.state().cluster.level >= version::SHARDS && !self.has_older_format(lease))
            .then(|| restore::restore(&self.context, lease, request.fence, &request.folder).boxed())
    }

    /// Records a prepared run's checkpoint directory again, because files may have been added or changed owner since
    /// the restore. Also lets checkpoints pause the run, and gives it fixed paths.
    ///
    /// # Errors
    /// When the record cannot be written.
    pub async fn record_start(&self, request: &PrepareRequest) -> Result<()> {
        // Unrecorded files count as new, which moves them into the chunk store.
        if self.has_older_format(request.run.lease) {
            return Ok(());
        }
        let (run, is_protected) = (request.folder.clone(), request.work.requested.workload.checkpoints);
        let state = self.context.state();
        let member = state.leases.get(&request.run.lease).and_then(|lease| {
            let rank = lease.placement.as_ref()?.member(self.context.node)?.allocation.rank;
            is_protected.then(|| Member::new(self.context.clone(), lease, request.fence, rank, run.clone()))
        });
        drop(state);
        let record = move |context: &Context| {
            for marker in [checkpoint_path::MARKER_FILE, pause::MARKER_FILE]
                .iter()
                .filter(|_| is_protected)
            {
                context
                    .disk
                    .open(&run.join(marker), Open::Ensure)
                    .map_err(Error::at(&run))?;
            }
            let Record {
                restored,
                open,
                lacks_older,
                ..
            } = Record::load(&*context.disk, &run);
            restore::record(
                context,
                &run,
                restored
                    .iter()
                    .map(|(path, (_, origin))| (path.clone(), *origin))
                    .collect(),
                |path| open.contains(path),
                lacks_older,
            )?;
            let is_empty = || (context.disk.list(&run.join(CHECKPOINTS_DIR))).is_ok_and(|names| names.is_empty());
            let empty = member.filter(|_| is_empty());
            empty.map_or(Ok(()), |member| member.mark_empty().map_err(Error::at(&run)))
        };
        self.context.blocking(record).await
    }

    /// Fetches a file's data if the file was restored as a placeholder. The daemon must call this before reading any
    /// file of a run.
    ///
    /// # Errors
    /// When the data cannot be fetched.
    pub async fn fill_placeholder(&self, run: RunKey, file: &std::fs::Metadata) -> Result<()> {
        match Placeholder::of(&self.directory(run), file) {
            Some(placeholder) => placeholder.fill(&self.context, fill::DAEMON_TIMEOUT_MS).await,
            None => Ok(()),
        }
    }

    /// Streams a checkpoint as a tar archive, with the files that `rank` would be given, but without a framework's older steps.
    pub fn archive(
        &self,
        lease: LeaseId,
        tenant: TenantId,
        checkpoint: ShardedCheckpoint,
        rank: u32,
    ) -> BoxFuture<'_, Result<BoxStream<'static, Result<Bytes>>>> {
        Box::pin(async move {
            let mut contents = self.contents(lease, tenant, checkpoint, rank, None).await?;
            contents.omit_older_steps();
            Ok(contents.into_archive(|_| true))
        })
    }

    pub(crate) fn local_transfers(&self) -> Vec<Transfer> {
        lock(&self.context.transfers)
            .iter()
            .map(|transfer| lock(transfer).clone())
            .collect()
    }

    /// Lists the running and recent transfers of every node that responds.
    pub fn transfers(&self) -> BoxFuture<'_, Vec<Transfer>> {
        let context = &self.context;
        let list = move |node: NodeId| async move {
            if node == context.node {
                return self.local_transfers();
            }
            match context
                .runtime
                .timeout(LIST_MS, context.call(node, Request::Transfers))
                .await
            {
                Some(Ok(Reply::Transfers(transfers))) => transfers,
                _ => Vec::new(),
            }
        };
        let nodes: Vec<_> = context.state().present_nodes().map(|node| node.spec.node).collect();
        stream::iter(nodes)
            .map(list)
            .buffer_unordered(LIST_CONCURRENCY)
            .concat()
            .boxed()
    }
}
