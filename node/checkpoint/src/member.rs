//! This node's part in one attempt of a lease: it lists and captures its files at the coordinator's request.

mod ahead;
mod direct;
mod recall;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use futures_util::future::BoxFuture;
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::supervisor::open_files::OpenFiles;
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::frame;
use holdfast_proto::id::{Digest, Fence, LeaseId, NodeId, TenantId};
use holdfast_proto::placement::Exit;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::{self, Lease, Run};
use holdfast_transfer::manifest::digest_of;
use tokio::sync::Notify;

use self::ahead::Ahead;
use crate::capture::Files;
use crate::context::{Context, is_current, is_ready};
use crate::error::{Error, Result};
use crate::platform::End;
use crate::record::Record;
use crate::scan::{Entry, Listing, Saved, Scanner};
use crate::store::claim::Claim;
use crate::store::total;
use crate::wire::{Captured, MemberRequest, Reply, Request, Round};
use crate::{lock, metadata, placeholder, replicate};

pub(crate) struct Member {
    pub(crate) context: Arc<Context>,
    pub(crate) lease: LeaseId,
    pub(crate) fence: Fence,
    pub(crate) rank: u32,
    /// The gang, by rank.
    pub(crate) nodes: Vec<NodeId>,
    tenant: TenantId,
    pub(crate) run: PathBuf,
    started_ms: u64,
    /// How the workload ended, and when this daemon learnt of it.
    end: OnceLock<(End, u64)>,
    /// The engine has discarded this member. Stopping a lease can make an ended attempt current again, but that creates
    /// a new member.
    pub(crate) is_dropped: AtomicBool,
    scanner: Mutex<Option<Scanner>>,
    captured: Mutex<Arc<Files>>,
    ahead: Arc<tokio::sync::Mutex<Ahead>>,
    /// The stamps of the last capture's entries, by path.
    stamps: Mutex<Option<(Round, BTreeMap<String, u64>)>>,
    /// On rank 0, wakes the coordinator.
    pub(crate) wake: Notify,
    // On rank 0, the exited ranks whose last checkpoint the coordinator has handled.
    flushed: Mutex<BTreeSet<u32>>,
    /// A `watch` would wake its waiters in random order, which the simulator cannot replay.
    flushed_changed: Notify,
}

impl Member {
    pub(crate) fn new(context: Arc<Context>, lease: &Lease, fence: Fence, rank: u32, run: PathBuf) -> Self {
        Self {
            started_ms: context.clock.boot_ms(),
            context,
            lease: lease.id(),
            fence,
            rank,
            nodes: lease.nodes().collect(),
            tenant: lease.requested.tenant.clone(),
            run,
            end: OnceLock::new(),
            is_dropped: AtomicBool::new(false),
            scanner: Mutex::default(),
            captured: Mutex::default(),
            ahead: Arc::default(),
            stamps: Mutex::default(),
            wake: Notify::new(),
            flushed: Mutex::default(),
            flushed_changed: Notify::new(),
        }
    }

    pub(crate) fn mark_flushed(&self, ranks: impl Iterator<Item = u32>) {
        lock(&self.flushed).extend(ranks);
        self.flushed_changed.notify_waiters();
    }

    pub(crate) fn is_current(&self, state: &State) -> bool {
        !self.is_dropped.load(Ordering::Relaxed) && is_current(state, self.lease, self.fence)
    }

    /// The log's view of the gang; empty once the attempt is over.
    fn placed<'a>(&self, state: &'a State) -> &'a [state::Member] {
        let lease = state.leases.get(&self.lease).filter(|_| self.is_current(state));
        lease
            .and_then(|lease| lease.placement.as_ref())
            .map_or(&[], |placement| &placement.members)
    }

    /// Whether every rank can still take part in a checkpoint. A lost one cannot, even if its node is back.
    pub(crate) fn has_all_ranks(&self, state: &State) -> bool {
        self.is_current(state)
            && self.placed(state).iter().all(|placed| placed.lost.is_none())
            && self
                .nodes
                .iter()
                .all(|node| *node == self.context.node || is_ready(state, *node))
    }

    /// Takes the exit from the replicated state, because the executor reports none for a rank that the log has already
    /// ended.
    pub(crate) fn take_end_from(&self, state: &State) {
        let own = self
            .placed(state)
            .iter()
            .find(|placed| placed.allocation.rank == self.rank);
        match own.map(|placed| (&placed.run, placed.released)) {
            Some((Run::Exited(exit), _)) => self.set_end(exit),
            Some((Run::Idle, _) | (_, true)) => self.set_end(&Exit::NotStarted),
            _ => {}
        }
    }

    /// Whether the lease is ending or its placement has been abandoned (`given_up`), so that all ranks must stop.
    pub(crate) fn is_stopping(&self, state: &State) -> bool {
        let lease = state.leases.get(&self.lease);
        lease.is_none_or(|lease| {
            lease.end_reason().is_some() || lease.placement.as_ref().is_none_or(|placement| placement.given_up)
        })
    }

    pub(crate) fn set_end(&self, exit: &Exit) {
        self.end
            .get_or_init(|| (self.context.platform.end(&self.run, exit), self.context.clock.boot_ms()));
    }

    /// How the workload ended, and how many milliseconds ago.
    pub(crate) fn end(&self) -> Option<(End, u64)> {
        self.end
            .get()
            .map(|(end, at_ms)| (*end, self.context.clock.boot_ms() - at_ms))
    }

    /// Sends a request to any rank of the gang, this one included.
    pub(crate) fn call(self: &Arc<Self>, rank: u32, request: MemberRequest) -> BoxFuture<'_, Result<Reply>> {
        match rank == self.rank {
            true => Box::pin(self.handle(request)),
            false => Box::pin(self.context.call(
                self.nodes[rank as usize],
                Request::Member(self.lease, self.fence, request),
            )),
        }
    }

    pub(crate) async fn handle(self: &Arc<Self>, request: MemberRequest) -> Result<Reply> {
        let (runtime, this) = (&self.context.runtime, self.clone());
        match request {
            MemberRequest::Scan(_, known) => runtime.blocking(move || this.scan(known)).await,
            MemberRequest::Capture(round, entries) => match Box::pin(self.capture(round, entries)).await {
                Err(Error::Invalid(directory, reason)) => Ok(Reply::Invalid(directory, reason)),
                Err(Error::Changed(path)) => Ok(Reply::Changed(path)),
                captured => captured.map(Reply::Captured),
            },
            MemberRequest::Committed(round) => runtime
                .blocking(move || this.committed(round))
                .await
                .map(|()| Reply::Done),
            MemberRequest::Flush(rank) => {
                self.wake.notify_one();
                loop {
                    let changed = self.flushed_changed.notified();
                    if lock(&self.flushed).contains(&rank) {
                        return Ok(Reply::Done);
                    }
                    changed.await;
                }
            }
            MemberRequest::Status => Ok(Reply::Status(self.end())),
        }
    }

    fn with_scanner<T>(&self, work: impl FnOnce(&mut Scanner) -> T) -> T {
        work(
            lock(&self.scanner)
                .get_or_insert_with(|| Scanner::new(Record::load(&*self.context.disk, &self.run), self.started_ms)),
        )
    }

    fn scan(self: &Arc<Self>, known: Option<Digest>) -> Result<Reply> {
        let (context, directory) = (&self.context, self.run.join(CHECKPOINTS_DIR));
        self.take_end_from(&context.state());
        // Scan the whole tree once the cluster version (`level`) supports checkpoint metadata.
        self.with_scanner(|scanner| scanner.whole_tree = context.state().cluster.level >= metadata::VERSION);
        if context.platform.is_native() && placeholder::has_lost_steps(&self.run) {
            self.with_scanner(|scanner| scanner.record.lacks_older = true);
        }
        self.with_scanner(|scanner| scanner.stopping = self.is_stopping(&context.state()));
        let listing = self.with_scanner(|scanner| match self.end().map(|(end, _)| end) {
            // The node ended the workload or rebooted, so unsynced data may be gone: list nothing.
            end @ Some(End::Vanished) => Ok(Listing {
                entries: Vec::new(),
                end,
            }),
            end => {
                scanner.open_files = end
                    .filter(|_| context.platform.is_native())
                    .and_then(|_| OpenFiles::load(&self.run));
                scanner.scan(
                    &*context.disk,
                    &*context.platform,
                    &directory,
                    context.clock.boot_ms(),
                    end,
                )
            }
        });
        let listing = listing.map_err(Error::at(&directory))?;
        self.work_ahead(&listing);
        // Rank 0's own listing does not cross the network.
        if self.rank == 0 {
            return Ok(Reply::Listing(listing, Digest([0; 32])));
        }
        match digest_of(&frame::encode(0, &listing)) {
            digest if known == Some(digest) => Ok(Reply::Done),
            digest => Ok(Reply::Listing(listing, digest)),
        }
    }

    async fn capture(&self, round: Round, entries: Vec<Entry>) -> Result<Captured> {
        // With older steps, the coordinator first retries without them.
        let has_older = entries
            .iter()
            .any(|entry| entry.saved == Saved::Superseded && entry.stat.bytes > 0);
        match Box::pin(self.capture_stored(round, entries.clone())).await {
            Err(error) if error.is_full() && !has_older => Box::pin(self.capture_direct(round, entries, error)).await,
            captured => captured,
        }
    }

    async fn capture_stored(&self, round: Round, entries: Vec<Entry>) -> Result<Captured> {
        let (context, lease, rank) = (&self.context, self.lease, self.rank);
        let store = context.store(&self.tenant).await?;
        let older = entries.iter().filter(|entry| entry.saved == Saved::Superseded);
        // The state machine does not know the size of older steps, so each node enforces the quota on them.
        let older_bytes = older.clone().map(|entry| entry.stat.bytes).fold(0, u64::saturating_add);
        let quota = context.state().storage_quota(&self.tenant).filter(|_| older_bytes > 0);
        if quota.is_some_and(|quota| older_bytes.max(store.bytes()) > quota) {
            return Err(Error::Quota);
        }
        let older: BTreeSet<_> = older.map(|entry| entry.stat.path.clone()).collect();
        let _recalled = Box::pin(self.recall(&entries)).await?;
        let capture = self.plan_capture(&store, entries);
        let pin = capture.pin.clone();
        let stored = self.complete(capture).await?;
        let root = stored.root;
        context
            .runtime
            .blocking(move || {
                store.claim(Claim {
                    lease,
                    rank,
                    round,
                    root,
                })
            })
            .await?;
        drop(pin);
        // Exclude older steps from the billed size, or every checkpoint would count them again.
        let newest = stored.files.values().filter(|(_, file)| !older.contains(&file.path));
        let bytes = newest.map(|(_, file)| total(&file.chunks)).sum();
        *lock(&self.captured) = Arc::new(stored.files);
        *lock(&self.stamps) = Some((round, stored.stamps));
        let mut shard = Shard {
            rank,
            root,
            bytes,
            holders: vec![context.node],
        };
        let targets = replicate::targets(&context.state(), lease, rank, &shard.holders);
        // If all targets are down, commit the final checkpoint with one replica. The second is added when a node
        // returns.
        if !targets.is_empty() && (self.end().is_none() || !replicate::are_down(&context.state(), &targets)) {
            let request = Request::Replicate {
                lease,
                tenant: self.tenant.clone(),
                shard: shard.clone(),
                round: Some((self.fence, round)),
            };
            shard.holders.push(replicate::to_any(context, targets, request).await?);
            shard.holders.sort_unstable();
        }
        self.unless_vanished(Captured {
            shard,
            manifest: stored.manifest,
        })
    }

    fn unless_vanished(&self, captured: Captured) -> Result<Captured> {
        // After a reboot, a scan can come before the executor has reported the loss.
        match self.end() {
            Some((End::Vanished, _)) => Err(Error::Fenced),
            _ => Ok(captured),
        }
    }

    fn committed(&self, round: Round) -> Result<()> {
        let stamps = match lock(&self.stamps).clone() {
            Some((last, _)) if last > round => return Err(Error::Fenced),
            Some((last, stamps)) if last == round => stamps,
            // This rank has no shard in the committed round.
            _ => BTreeMap::new(),
        };
        self.with_scanner(|scanner| {
            scanner.commit(stamps);
            match scanner.record.save(&*self.context.disk, &self.run) {
                // The checkpoint is committed. The record stays stale, as after a crash at this point.
                Err(error) if error.is_full() => Ok(()),
                saved => saved,
            }
        })
    }
}
