//! Watches this node's ranks for progress, and reports those that show none. The state machine decides about whole jobs.

mod window;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_consensus::poll::aligned;
use holdfast_device::telemetry::task::SharedTelemetry;
use holdfast_executor::activity::{Counters, Files};
use holdfast_executor::assignment::RunKey;
use holdfast_proto::catalog;
use holdfast_proto::command::by_node;
use holdfast_proto::fleet::FleetAction;
use holdfast_proto::id::DeviceId;
use holdfast_proto::lease::{LeaseKind, LeaseStatus};
use holdfast_proto::limits::DEVICE_MILLI;
use holdfast_proto::stall::QuietRanks;
use holdfast_proto::time::Timestamp;
use holdfast_proto::version;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;

use self::window::{GAP_MS, Gpu, Sign, Window};
use crate::context::Shared;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many times per stall timeout the files of a rank without progress are scanned. Scans are at most a minute apart,
/// or small writes could add up and look like a save.
const WALKS: u64 = 20;
const WALK_INTERVAL_MS_MAX: u64 = 60_000;
/// A walk is followed by a pause of this many times its duration, so that one large tree cannot occupy the daemon.
const WALK_PAUSE_FACTOR: u64 = 20;

/// Runs until it is dropped. `runs` is the executor's directory.
pub async fn report(shared: Shared, telemetry: SharedTelemetry, runs: PathBuf) {
    let mut ranks: BTreeMap<RunKey, Rank> = BTreeMap::new();
    loop {
        tokio::time::sleep(aligned(POLL_INTERVAL)).await;
        let (state, mut earlier) = ((shared.state)(), std::mem::take(&mut ranks));
        if state.cluster.level < version::ACCOUNTING {
            continue;
        }
        for assigned in state.assignments(shared.me) {
            let (lease, placement) = (assigned.lease, assigned.placement);
            let runs_here = placement.epoch == lease.epoch && placement.attempt_runs() && assigned.member.may_run();
            if !runs_here || lease.requested.kind != LeaseKind::Job || lease.requested.request.is_cpu_only() {
                continue;
            }
            let run = RunKey {
                lease: lease.id(),
                epoch: placement.epoch,
                attempt: placement.attempt,
            };
            let (directory, stalled) = (runs.join(format!("lease-{run}")), state.stalled_since(lease));
            let (timeout, now_ms) = (state.stall_timeout(run.lease), telemetry.now_ms());
            let mut rank = earlier.remove(&run).unwrap_or_else(|| Rank::new(now_ms, stalled));
            let mut sign = rank.gpus(&state, lease, &assigned.member.allocation.devices, &telemetry);
            let may_walk = now_ms >= rank.rested_ms;
            if sign == Sign::Quiet && may_walk && (now_ms >= rank.walk_ms || rank.window.is_due(now_ms, timeout)) {
                rank.walk_ms = now_ms + (timeout.0 / WALKS).min(WALK_INTERVAL_MS_MAX);
                sign = rank.files(&directory).await;
                rank.rested_ms = now_ms + (telemetry.now_ms() - now_ms) * WALK_PAUSE_FACTOR;
            }
            sign = sign.max(rank.counters(&state, lease, read(&directory, Counters::read).await.flatten(), now_ms));
            rank.window.observe(sign, now_ms, stalled.is_some());
            if may_walk {
                rank.window
                    .evaluate((shared.replica.clock().time(), now_ms), timeout, lease.since);
            }
            ranks.insert(run, rank);
        }
        let quiet = ranks
            .iter()
            .filter_map(|(run, rank)| Some((run.lease, rank.window.quiet_since?)));
        let quiet = QuietRanks::new(shared.incarnation, quiet);
        let is_new = match state.quiet_ranks(shared.me).filter(|known| !known.since.is_empty()) {
            Some(known) => *known != quiet,
            None => !quiet.since.is_empty(),
        };
        drop(state);
        if is_new {
            let report = by_node(shared.me, FleetAction::ReportQuiet(shared.me, quiet).into());
            let outcome = shared.propose.propose(report).await;
            tracing::debug!(?outcome, "report of quiet ranks");
        }
    }
}

async fn read<T: Send + 'static>(directory: &Path, reader: fn(&Path) -> T) -> Option<T> {
    let directory = directory.to_owned();
    tokio::task::spawn_blocking(move || reader(&directory)).await.ok()
}

/// The latest readings of one rank.
struct Rank {
    window: Window,
    /// Bytes of output, the last commit of a checkpoint, and the number of ranks that have not finished.
    progress: Option<(u64, u64, usize)>,
    /// The start of the lease's status, and the frozen time. Without a quorum, only the latter reveals a freeze.
    pauses: Option<(Timestamp, u64)>,
    files: Option<Files>,
    walk_ms: u64,
    rested_ms: u64,
}

impl Rank {
    fn new(now_ms: u64, stalled: Option<Timestamp>) -> Self {
        Self {
            window: Window::new(now_ms, stalled),
            progress: None,
            pauses: None,
            files: None,
            walk_ms: 0,
            rested_ms: 0,
        }
    }

    fn gpus(&mut self, state: &State, lease: &Lease, devices: &[DeviceId], telemetry: &SharedTelemetry) -> Sign {
        let (now_ms, telemetry) = (telemetry.now_ms(), telemetry.lock());
        let signs = devices.iter().map(|&id| {
            let listed = || {
                Some(
                    catalog::find(state.devices.get(&id)?.device.model.as_str())
                        .ok()?
                        .power_limit_mw,
                )
            };
            let details = state.gpu_details(id);
            match details.and_then(|gpu| gpu.power_limit_mw).or_else(listed) {
                Some(limit_mw) if details.is_none_or(|gpu| gpu.mig_parent.is_none()) => {
                    let is_fraction = state.milli_of(lease.id()) < DEVICE_MILLI;
                    self.window.read(
                        Gpu {
                            id,
                            limit_mw,
                            is_fraction,
                        },
                        telemetry.recent(id),
                        now_ms,
                    )
                }
                _ => Sign::Unknown,
            }
        });
        signs.max().unwrap_or(Sign::Unknown)
    }

    async fn files(&mut self, directory: &Path) -> Sign {
        match read(directory, Files::read).await {
            Some(files) if self.files.replace(files).is_some_and(|earlier| files.differ(earlier)) => Sign::Progress,
            Some(_) => Sign::Quiet,
            None => Sign::Unknown,
        }
    }

    fn counters(&mut self, state: &State, lease: &Lease, counters: Option<Counters>, now_ms: u64) -> Sign {
        let Some(counters) = counters.filter(|counters| counters.at_ms + GAP_MS >= now_ms) else {
            return Sign::Unknown;
        };
        let committed = state.checkpoints_of(lease.id()).map_or(0, |set| set.committed);
        let members = lease.placement.iter().flat_map(|placement| &placement.members);
        let progress = (
            counters.output_bytes,
            committed,
            members.filter(|member| member.may_run()).count(),
        );
        let pauses = (lease.since, counters.frozen_ms);
        let was_paused = self.pauses.replace(pauses) != Some(pauses) || lease.status != LeaseStatus::Active;
        match self.progress.replace(progress) {
            Some(earlier) if earlier != progress => Sign::Progress,
            _ if was_paused => Sign::Unknown,
            _ => Sign::Quiet,
        }
    }
}
