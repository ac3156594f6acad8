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

use self::window::{Evidence, GAP_MS, Gpu, Window};
use crate::context::Shared;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many times per stall timeout the files of a rank without progress are scanned. Scans are at most a minute apart,
/// or small writes could add up and look like a save.
const SCANS_PER_TIMEOUT: u64 = 20;
const SCAN_INTERVAL_MS_MAX: u64 = 60_000;
/// A scan is followed by a pause of this many times its duration, so that one large tree cannot occupy the daemon.
const SCAN_PAUSE_FACTOR: u64 = 20;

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
            let mut evidence = rank.gpus(&state, lease, &assigned.member.allocation.devices, &telemetry);
            let may_scan = now_ms >= rank.pause_end_ms;
            if evidence == Evidence::NoProgress
                && may_scan
                && (now_ms >= rank.next_scan_ms || rank.window.is_due(now_ms, timeout))
            {
                rank.next_scan_ms = now_ms + (timeout.0 / SCANS_PER_TIMEOUT).min(SCAN_INTERVAL_MS_MAX);
                evidence = rank.files(&directory).await;
                rank.pause_end_ms = now_ms + (telemetry.now_ms() - now_ms) * SCAN_PAUSE_FACTOR;
            }
            evidence =
                evidence.max(rank.counters(&state, lease, read(&directory, Counters::read).await.flatten(), now_ms));
            rank.window.observe(evidence, now_ms, stalled.is_some());
            if may_scan {
                rank.window
                    .evaluate((shared.replica.clock().time(), now_ms), timeout, lease.since);
            }
            ranks.insert(run, rank);
        }
        // A quiet rank is one that has shown no progress for the stall timeout.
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
    next_scan_ms: u64,
    pause_end_ms: u64,
}

impl Rank {
    fn new(now_ms: u64, stalled: Option<Timestamp>) -> Self {
        Self {
            window: Window::new(now_ms, stalled),
            progress: None,
            pauses: None,
            files: None,
            next_scan_ms: 0,
            pause_end_ms: 0,
        }
    }

    fn gpus(&mut self, state: &State, lease: &Lease, devices: &[DeviceId], telemetry: &SharedTelemetry) -> Evidence {
        let (now_ms, telemetry) = (telemetry.now_ms(), telemetry.lock());
        let per_gpu = devices.iter().map(|&id| {
            let catalog_limit_mw = || {
                Some(
                    catalog::find(state.devices.get(&id)?.device.model.as_str())
                        .ok()?
                        .power_limit_mw,
                )
            };
            let details = state.gpu_details(id);
            match details.and_then(|gpu| gpu.power_limit_mw).or_else(catalog_limit_mw) {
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
                _ => Evidence::Unknown,
            }
        });
        per_gpu.max().unwrap_or(Evidence::Unknown)
    }

    async fn files(&mut self, directory: &Path) -> Evidence {
        match read(directory, Files::read).await {
            Some(files) if self.files.replace(files).is_some_and(|earlier| files.differ(earlier)) => Evidence::Progress,
            Some(_) => Evidence::NoProgress,
            None => Evidence::Unknown,
        }
    }

    fn counters(&mut self, state: &State, lease: &Lease, counters: Option<Counters>, now_ms: u64) -> Evidence {
        let Some(counters) = counters.filter(|counters| counters.at_ms + GAP_MS >= now_ms) else {
            return Evidence::Unknown;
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
            Some(earlier) if earlier != progress => Evidence::Progress,
            _ if was_paused => Evidence::Unknown,
            _ => Evidence::NoProgress,
        }
    }
}
