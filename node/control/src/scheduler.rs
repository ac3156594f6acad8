//! The leader's loop: runs the scheduler, and records state hashes so that replicas can detect divergence.
//!
//! The daemon and the simulator run the same loop. It never waits for a proposal: successes appear in the applied
//! state, and failures are reported back to the scheduler.

use std::sync::Arc;
use std::time::Duration;

use holdfast_consensus::clock::ClusterClock;
use holdfast_consensus::leadership::Lead;
use holdfast_consensus::{Outcome, Propose};
use holdfast_proto::command::{Command, by_node};
use holdfast_proto::id::{Cursor, DeviceId, LeaseId, NodeId};
use holdfast_proto::placement::Allocation;
use holdfast_proto::silence::{self, KEEP_TIME_MS};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_scheduler::Scheduler;
use holdfast_storage::machine::State;
use holdfast_storage::source::CommittedSource;
use openraft::AsyncRuntime;
use openraft_rt::Select2;
use openraft_rt_tokio::TokioRuntime;
use tokio::sync::mpsc;

use crate::bill_import;
use crate::context::Shared;
use crate::view::MODELLED_HOST;

/// Maximum time between scheduling passes. Leases expire with time, even when no entry is applied.
const PASS_INTERVAL: Duration = Duration::from_millis(100);
/// The interval while the cluster is idle.
const IDLE_PASS_INTERVAL: Duration = Duration::from_secs(1);
/// After a pass, the scheduler pauses for this multiple of its duration, which limits it to 25 % of a core.
const PAUSE_FACTOR: u64 = 3;
/// Caps that pause.
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// Approximate encoded sizes of a command without allocations, and of an allocation without devices.
const COMMAND_BYTES: usize = 128;
const ALLOCATION_BYTES: usize = 32;
/// Time between two state hashes in the log, on the boot clock.
const HASH_INTERVAL_MS: u64 = 60_000;

/// Time between two attempts to import old charges.
const IMPORT_RETRY_MS: u64 = 10_000;

/// The leader's control loop.
pub struct LeaderLoop {
    /// This node.
    pub me: NodeId,
    /// The applied state and its change notifications.
    pub source: Arc<dyn CommittedSource>,
    /// Reports the current leadership.
    pub lead: Arc<dyn Lead>,
    /// Proposes commands.
    pub propose: Arc<dyn Propose>,
    /// The cluster's time, and the boot clock.
    pub clock: Arc<ClusterClock>,
    /// Time between two state hashes in the log, on the boot clock.
    pub hash_every_ms: u64,
}

/// Spawns the leader's control loop.
pub fn start(shared: &Shared) {
    start_with(shared, |_| false);
}

/// As [`start`]. A node's drain does not finish while it `awaits_logs`.
#[doc(hidden)]
pub fn start_with(shared: &Shared, awaits_logs: impl Fn(NodeId) -> bool + Send + 'static) {
    let leader_loop = LeaderLoop {
        me: shared.me,
        source: shared.source.clone(),
        lead: shared.replica.clone(),
        propose: shared.propose.clone(),
        clock: shared.replica.clock().clone(),
        hash_every_ms: HASH_INTERVAL_MS,
    };
    tokio::spawn(leader_loop.run_with::<TokioRuntime>(awaits_logs));
}

/// Whether a node has a daemon, unlike a host that a benchmark only models.
fn has_daemon(state: &State, node: NodeId) -> bool {
    let known = state.nodes.get(&node);
    known.is_some_and(|node| node.spec.address.host != MODELLED_HOST)
}

impl LeaderLoop {
    /// Runs until the replica stops. Active only while it is the leader and has applied an entry of its own term.
    pub async fn run<RT: AsyncRuntime>(self) {
        self.run_with::<RT>(|_| false).await;
    }

    async fn run_with<RT: AsyncRuntime>(self, awaits_logs: impl Fn(NodeId) -> bool) {
        let (mut workload_changes, clock) = (self.source.arranged(), self.clock.clone());
        let mut scheduler = Scheduler::new();
        let (mut term, mut hashed_ms, mut hashed_at) = (None, clock.boot_ms(), Cursor::default());
        let (mut heartbeat_ms, mut import) = (0, (0, Arc::new(())));
        let (mut last_stamp, mut term_start_index) = (Timestamp(0), 0);
        let (failed_tx, mut failed_rx) = mpsc::unbounded_channel();
        loop {
            let leadership = self.lead.leadership();
            clock.defer_jump(self.source.state().restarting_with_workloads(clock.time()).is_some());
            if !leadership.own_term_applied {
                term = None;
                // Sleep until leadership or the state changes.
                match RT::select2(self.lead.changed(leadership), workload_changes.changed()).await {
                    Select2::Second(None) => return,
                    Select2::First(_) | Select2::Second(Some(_)) => continue,
                }
            }
            if term != Some(leadership.term) {
                // Scheduler state does not carry over between terms.
                scheduler = Scheduler::new();
                (term, term_start_index) = (Some(leadership.term), self.source.state().applied.index);
            }
            while let Ok(lease) = failed_rx.try_recv() {
                scheduler.proposal_failed(lease);
            }
            let state = self.source.state();
            // A gap in the log counts as an outage for every reservation that it overlaps, so heartbeats start before a
            // reservation's window does.
            let lookahead = clock.time().plus(Span(silence::SILENCE_MS_MIN));
            if state.applied.stamp < std::mem::replace(&mut last_stamp, state.applied.stamp) {
                // Cluster time was rewound, which invalidates the times in the scheduler's plans.
                scheduler = Scheduler::new();
            }
            let idle = state.leases.len() == state.ended.len()
                && !state.meters_reservations(state.applied.stamp, lookahead)
                && !state.nodes.keys().any(|node| state.is_leaving(*node))
                && !state.awaits_deletion();
            let began_ms = clock.boot_ms();
            let mut commands = scheduler.step(began_ms, clock.time(), &state);
            let is_holding_drains =
                scheduler.hold_drains(&mut commands, &|node| has_daemon(&state, node) && awaits_logs(node));
            commands
                .retain(|one| !matches!(one, Command::FinishDrain { node } if state.awaits_handover(*node, self.me)));
            if clock.awaits_jump() {
                commands.retain_mut(|command| defer_first_placement(command, &state, term_start_index));
            }
            if !idle && needs_heartbeat(&state, clock.time()) && began_ms >= heartbeat_ms + KEEP_TIME_MS {
                heartbeat_ms = began_ms;
                commands.push(Command::KeepTime);
            }
            if !commands.is_empty() {
                self.propose::<RT>(commands, failed_tx.clone());
            }
            // `books` is the billing state.
            if state.books.is_importing() {
                self.import::<RT>(began_ms, &mut import);
            }
            if clock.boot_ms().saturating_sub(hashed_ms) >= self.hash_every_ms && state.cluster.cursor > hashed_at {
                (hashed_ms, hashed_at) = (clock.boot_ms(), state.cluster.cursor);
                self.record_hash::<RT>(state, failed_tx.clone());
            }
            // A pass over a large cluster is slow. Pausing batches new requests, and leaves CPU for replication and
            // clients.
            let pass_ms = clock.boot_ms().saturating_sub(began_ms);
            if pass_ms > 0 {
                RT::sleep(Duration::from_millis(pass_ms * PAUSE_FACTOR).min(PAUSE_MAX)).await;
            }
            let wait = if idle && !is_holding_drains {
                IDLE_PASS_INTERVAL
            } else {
                PASS_INTERVAL
            };
            if let Ok(None) = RT::timeout(wait, workload_changes.changed()).await {
                return;
            }
        }
    }

    /// Starts importing old charges into the ledger, unless an import is in progress (it holds a clone of `running`) or
    /// it is not yet `retry_ms`.
    fn import<RT: AsyncRuntime>(&self, now_ms: u64, (retry_ms, running): &mut (u64, Arc<()>)) {
        if Arc::strong_count(running) == 1 && now_ms >= *retry_ms {
            *retry_ms = now_ms + IMPORT_RETRY_MS;
            let (import, running) = (
                bill_import::run::<RT>(self.me, self.source.clone(), self.propose.clone()),
                running.clone(),
            );
            drop(RT::spawn(async move {
                import.await;
                drop(running);
            }));
        }
    }

    /// Proposes the state hash at a point that all replicas retain, or of the current state if there is no new such
    /// point.
    fn record_hash<RT: AsyncRuntime>(&self, state: Arc<State>, failed_tx: mpsc::UnboundedSender<LeaseId>) {
        let (me, propose, source) = (self.me, self.propose.clone(), self.source.clone());
        drop(RT::spawn(async move {
            let hashed = RT::spawn_blocking(move || {
                let recorded = state.cluster.hashed.map(|recorded| recorded.at);
                let point = source.hash_point().filter(|point| Some(*point) > recorded);
                let at_point = point.and_then(|at| Some((at, source.hash_at(at)?)));
                at_point.unwrap_or_else(|| (state.cluster.cursor, state.hash()))
            });
            if let Ok((at, hash)) = hashed.await {
                propose_batch(me, &*propose, vec![Command::RecordStateHash { at, hash }], &failed_tx).await;
            }
        }));
    }

    /// Proposes the commands of one pass as a batch, without waiting.
    fn propose<RT: AsyncRuntime>(&self, commands: Vec<Command>, failed_tx: mpsc::UnboundedSender<LeaseId>) {
        let (me, propose) = (self.me, self.propose.clone());
        drop(RT::spawn(async move {
            propose_batch(me, &*propose, commands, &failed_tx).await;
        }));
    }
}

/// Defers the first placement of a lease that was queued up to `term_start_index`: the pending forward jump of cluster
/// time would expire it at once. Later requests come from clients whose clocks agree with cluster time. Returns whether
/// anything is left to propose.
fn defer_first_placement(command: &mut Command, state: &State, term_start_index: u64) -> bool {
    const REASON: &str = "cluster time is not confirmed yet; see `holdfast cluster status`";
    let &mut Command::CommitPlacement { lease, .. } = command else {
        return true;
    };
    let found = state
        .leases
        .get(&lease)
        .filter(|found| found.expires.is_none() && lease.index <= term_start_index);
    found.is_none_or(|found| {
        *command = Command::DeferPlacement {
            lease,
            reason: REASON.to_owned(),
        };
        found.reason.as_deref() != Some(REASON)
    })
}

/// Whether the log needs a heartbeat entry, so that the gap is not mistaken for a quorum outage.
fn needs_heartbeat(state: &State, now: Timestamp) -> bool {
    // Heartbeats need a recent enough cluster version (`level`).
    state.cluster.level >= silence::LEVEL && now.since(state.applied.stamp) >= Span(KEEP_TIME_MS)
}

/// Proposes commands, and notifies the scheduler of each lease whose proposal did not take effect.
async fn propose_batch(
    me: NodeId,
    propose: &dyn Propose,
    commands: Vec<Command>,
    failed_tx: &mpsc::UnboundedSender<LeaseId>,
) {
    let lease = |command: &Command| match command {
        Command::CommitPlacement { lease, .. } | Command::EndLease { lease, .. } => Some(*lease),
        _ => None,
    };
    let leases: Vec<Option<LeaseId>> = commands.iter().map(lease).collect();
    let bytes = commands.iter().map(estimated_bytes).sum();
    let envelopes = commands.into_iter().map(|command| by_node(me, command)).collect();
    for (outcome, lease) in propose
        .propose_many(envelopes, bytes, false)
        .await
        .into_iter()
        .zip(leases)
    {
        match outcome {
            Outcome::Applied { .. } => continue,
            Outcome::Refused { .. } => tracing::info!(?outcome, "scheduler proposal did not take effect"),
            // Without a quorum every retry ends here, and `incident` logs the outage once.
            Outcome::Unknown { .. } => tracing::debug!(?outcome, "scheduler proposal was not confirmed"),
        }
        if let Some(lease) = lease {
            // The receiver is dropped during shutdown.
            let _ = failed_tx.send(lease);
        }
    }
}

/// Estimates a command's encoded size.
fn estimated_bytes(command: &Command) -> usize {
    let ranks = match command {
        Command::CommitPlacement { allocations, .. } => allocations.as_slice(),
        _ => &[],
    };
    let rank_bytes = |part: &Allocation| ALLOCATION_BYTES + part.devices.len() * size_of::<DeviceId>();
    COMMAND_BYTES + ranks.iter().map(rank_bytes).sum::<usize>()
}

released_names!(scheduler);
