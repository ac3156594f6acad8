//! This node's part in one attempt of a lease: it lists and captures its files at the coordinator's request.

mod ahead;
mod cut;
mod direct;
mod durable;
mod recall;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use futures_util::future::BoxFuture;
use holdfast_base::share::Party;
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::supervisor::checkpoint_path;
use holdfast_executor::supervisor::open_files::OpenFiles;
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::id::{Digest, Fence, LeaseId, NodeId, TenantId};
use holdfast_proto::placement::Exit;
use holdfast_proto::{frame, version};
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::{self, Lease, Run};
use holdfast_transfer::manifest::digest_of;
use tokio::sync::Notify;

use self::ahead::Ahead;
use self::cut::Cuts;
use crate::capture::Files;
use crate::context::{Context, is_current, is_ready};
use crate::error::{Error, Result};
use crate::platform::End;
use crate::platform::flusher::{self, journal};
use crate::scan::{Entry, Listing, Live, Saved, Scanner};
use crate::store::Pin;
use crate::store::claim::Claim;
use crate::wire::{Captured, MemberRequest, Reply, Request, Round, Savings};
use crate::{lock, placeholder, replicate};

/// Of the last capture: its round, its entries' stamps by path, the paths that it carried, and its root.
type Stamps = (Round, BTreeMap<String, u64>, Vec<String>, Digest);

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
    /// Locked for the whole of a cut, so only on blocking threads.
    cuts: Mutex<Cuts>,
    /// The files that the last cut has stored, pinned until its capture.
    cut_files: Mutex<Option<(Round, Files, Savings, Pin)>>,
    /// How often each file has failed a capture by changing, since the last one that succeeded.
    changed: Mutex<BTreeMap<String, u32>>,
    stamps: Mutex<Option<Stamps>>,
    /// Held while the directory is synced. Whether the last sync has succeeded.
    syncing: tokio::sync::Mutex<bool>,
    /// The first sync has begun, or the lease needs none.
    has_synced: AtomicBool,
    flusher: OnceLock<flusher::Handle>,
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
            cuts: Mutex::default(),
            cut_files: Mutex::default(),
            changed: Mutex::default(),
            stamps: Mutex::default(),
            syncing: tokio::sync::Mutex::new(true),
            has_synced: AtomicBool::new(!lease.requested.workload.checkpoints),
            flusher: OnceLock::new(),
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
            MemberRequest::Scan(_, known) => {
                let _thread = self.context.scans.wait(&Party::Tenant(self.tenant.clone()), 1).await;
                runtime.blocking(move || this.scan(known)).await
            }
            MemberRequest::Cut(round, unfinished, has_save) => {
                let _thread = self.context.cuts.wait(&Party::Tenant(self.tenant.clone()), 1).await;
                runtime.blocking(move || this.cut(round, unfinished, has_save)).await
            }
            MemberRequest::Capture(round, entries) => {
                let captured = Box::pin(self.capture(round, entries)).await;
                if captured.is_ok() && self.end().is_none() {
                    self.sync_capture().await;
                }
                let changed = &mut *lock(&self.changed);
                match captured {
                    Err(Error::Invalid(directory, reason)) => Ok(Reply::Invalid(directory, reason)),
                    Err(Error::Changed(path)) => {
                        *changed.entry(path.clone()).or_default() += 1;
                        Ok(Reply::Changed(path))
                    }
                    captured => captured.inspect(|_| changed.clear()),
                }
            }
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
        work(lock(&self.scanner).get_or_insert_with(|| Scanner::new(self.load_record(), self.started_ms)))
    }

    /// Scans the directory as it is now. Blocks.
    fn list(self: &Arc<Self>) -> Result<Listing> {
        let (context, root) = (&self.context, &self.run.join(CHECKPOINTS_DIR));
        let (disk, platform, state) = (&*context.disk, &*context.platform, context.state());
        self.take_end_from(&state);
        let end = self.end().map(|(end, _)| end);
        // A power loss may have left it older than the newest checkpoint: list nothing.
        if end == Some(End::Vanished) && !self.is_synced() {
            let entries = Vec::new();
            return Ok(Listing { entries, end });
        }
        let is_alive = || !platform.is_native() || holdfast_executor::enter::is_running(&self.run);
        if !self.has_synced.load(Ordering::Relaxed) && end.is_none() && is_alive() {
            self.has_synced.store(true, Ordering::Relaxed);
            self.begin_syncing();
        }
        if platform.is_native() {
            checkpoint_path::reclaim(&self.run).map_err(Error::at(root))?;
        }
        self.with_scanner(|scanner| {
            scanner.record.lacks_older |= platform.is_native() && placeholder::has_lost_steps(&self.run);
            scanner.stopping = self.is_stopping(&state);
            scanner.open_files = end
                .filter(|_| platform.is_native())
                .and_then(|_| OpenFiles::load(&self.run));
            let (now_ms, found) = (context.clock.boot_ms(), platform.list(root).map_err(Error::at(root))?);
            if end == Some(End::Vanished) && scanner.end != end && platform.is_native() {
                scanner.flushed = journal::verdicts(&self.run, found.iter());
                scanner.safe_deletions = journal::Deletions::load(&self.run);
            }
            let mut listing = scanner.scan(found, &Live { disk, platform, root }, now_ms, end);
            // An empty directory has lost nothing, and must not pass for one that cannot be trusted.
            if listing.entries.is_empty() && end == Some(End::Vanished) {
                listing.end = Some(End::Killed);
            }
            Ok(listing)
        })
    }

    fn scan(self: &Arc<Self>, known: Option<Digest>) -> Result<Reply> {
        let listing = self.list()?;
        self.work_ahead(&listing);
        self.flush_changed(&listing);
        // Rank 0's own listing does not cross the network.
        if self.rank == 0 {
            return Ok(Reply::Listing(listing, Digest([0; 32])));
        }
        match digest_of(&frame::encode(0, &listing)) {
            digest if known == Some(digest) => Ok(Reply::Done),
            digest => Ok(Reply::Listing(listing, digest)),
        }
    }

    async fn capture(&self, round: Round, entries: Vec<Entry>) -> Result<Reply> {
        // With older steps, the coordinator first retries without them.
        let has_older = entries
            .iter()
            .any(|entry| entry.saved == Saved::Superseded && entry.stat.bytes > 0);
        match Box::pin(self.capture_stored(round, entries.clone())).await {
            Err(error) if error.is_full() && !has_older => Box::pin(self.capture_direct(round, entries, error)).await,
            captured => captured,
        }
    }

    async fn capture_stored(&self, round: Round, entries: Vec<Entry>) -> Result<Reply> {
        let (context, lease, rank) = (&self.context, self.lease, self.rank);
        let store = context.store(&self.tenant).await?;
        let cut = lock(&self.cut_files).take().filter(|(of, ..)| *of == round);
        let holes = |entry: &Entry| {
            cut.as_ref()
                .map_or(0, |(_, _, savings, _)| savings.hole_bytes(&entry.stat.path))
        };
        let older = entries.iter().filter(|entry| entry.saved == Saved::Superseded);
        // The state machine does not know the size of older steps, so each node enforces the quota on them.
        let older_bytes = older
            .map(|entry| entry.stat.bytes - holes(entry))
            .fold(0, u64::saturating_add);
        let quota = context.state().storage_quota(&self.tenant).filter(|_| older_bytes > 0);
        if quota.is_some_and(|quota| older_bytes.max(store.bytes()) > quota) {
            return Err(Error::Quota);
        }
        let mut capture = self.plan_capture(&store, entries);
        Box::pin(self.recall(round, &mut capture)).await?;
        let _cut_pin = cut.map(|(_, files, _, pin)| {
            capture.is_cut = true;
            Arc::make_mut(&mut capture.previous).extend(files);
            pin
        });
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
        *lock(&self.captured) = Arc::new(stored.files);
        *lock(&self.stamps) = Some((round, stored.stamps, stored.carried, root.digest));
        let mut shard = Shard {
            rank,
            root,
            bytes: stored.bytes,
            holders: vec![context.node],
        };
        let targets = replicate::targets(&context.state(), lease, rank, &shard.holders);
        // If all targets are down, commit with one replica. The second is added when a node returns.
        if !targets.is_empty() && !replicate::are_down(&context.state(), &targets) {
            let request = Request::Replicate {
                lease,
                tenant: self.tenant.clone(),
                shard: shard.clone(),
                round: Some((self.fence, round)),
            };
            shard.holders.push(replicate::to_any(context, targets, request).await?);
            shard.holders.sort_unstable();
        }
        let manifest = stored.manifest;
        self.reply(Captured { shard, manifest }, stored.holes, stored.attributes)
    }

    fn reply(
        &self,
        captured: Captured,
        holes: BTreeMap<String, u64>,
        attributes: BTreeMap<String, u64>,
    ) -> Result<Reply> {
        let is_understood = self.rank == 0 || self.context.state().cluster.level >= version::RELEASE_0_4;
        // After a reboot, a scan can come before the executor has reported the loss.
        match self.end() {
            Some((End::Vanished, _)) if self.with_scanner(|scanner| scanner.end != Some(End::Vanished)) => {
                Err(Error::Fenced)
            }
            _ if is_understood && holes.len() + attributes.len() > 0 => {
                Ok(Reply::Sparse(captured.into(), holes, attributes))
            }
            _ => Ok(Reply::Captured(captured)),
        }
    }

    fn committed(self: &Arc<Self>, round: Round) -> Result<()> {
        let (stamps, carried) = match lock(&self.stamps).clone() {
            Some((last, ..)) if last > round => return Err(Error::Fenced),
            Some((last, stamps, carried, _)) if last == round => (stamps, carried),
            // This rank has no shard in the committed round.
            _ => {
                self.sync(Some(Vec::new()), Some(Default::default()));
                Default::default()
            }
        };
        self.with_scanner(|scanner| {
            scanner.commit(stamps, &carried);
            match scanner.record.save(&*self.context.disk, &self.run) {
                // The checkpoint is committed. The record stays stale, as after a crash at this point.
                Err(error) if error.is_full() => Ok(()),
                saved => saved,
            }
        })
    }
}
