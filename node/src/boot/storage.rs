//! Opens the replica's Raft log, snapshots and event log.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use holdfast_api::backup::Backups;
use holdfast_api::metrics::timings::Timings;
use holdfast_base::identity::data_dir::{DataDir, write_durably};
use holdfast_storage::adapter::{Adapter, StateDirs};
use holdfast_storage::disk::{Disk, RealDisk};
use holdfast_storage::raft_log::{LogThread, RaftLog};
use holdfast_storage::snapshot::SnapshotStore;
use holdfast_storage::source::{CommittedSource, ReadState};
use holdfast_storage::{event_log, raft_log};
use openraft_rt_tokio::TokioRuntime;

use super::bootstrap::NodeSetup;
use super::disk::create_reserve;
use crate::cli::daemon::DaemonError;

/// Rate limit for snapshot writes, which leaves disk bandwidth for the Raft log. A state of 100,000 leases takes about
/// two seconds.
const SNAPSHOT_BYTES_PER_SECOND: u64 = 64 << 20;

/// The replica's Raft log, state machine and event log.
pub(super) struct Storage {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) log: RaftLog<TokioRuntime>,
    pub(super) log_thread: LogThread,
    pub(super) snapshots: SnapshotStore,
    pub(super) events: event_log::EventLog,
    pub(super) source: Arc<dyn CommittedSource>,
    pub(super) state: ReadState,
    pub(super) backups: Arc<Backups>,
    pub(super) timings: Timings,
    machine: Option<Adapter<TokioRuntime>>,
}

impl Storage {
    /// Opens the stores, repairing and logging any torn writes.
    pub(super) fn open(setup: &NodeSetup) -> Result<Self, DaemonError> {
        let failed = |error: &dyn std::error::Error| DaemonError::failed(error);
        check_not_diverged(&setup.data_dir)?;
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let raft = setup.data_dir.part("raft");
        let dirs = StateDirs::in_data(setup.data_dir.root());
        let sizes = &setup.config.storage;
        let segment_bytes = sizes.segment_mib << 20;
        let raft_options = raft_log::Options {
            segment_bytes,
            ..Default::default()
        };
        // Both scan all their files, so open them in parallel.
        let (opened, adapter) = std::thread::scope(|scope| {
            let log = scope.spawn(|| raft_log::OpenedLog::open(disk.clone(), &raft, raft_options));
            let adapter = Adapter::open(
                &disk,
                &dirs,
                event_log::Options {
                    segment_bytes,
                    ..Default::default()
                },
            );
            (log.join().expect("opening the Raft log does not panic"), adapter)
        });
        let opened = opened.map_err(|error| failed(&error))?;
        if let Some(repair) = &opened.repair {
            tracing::warn!(?repair, "truncated a torn write at the end of the Raft log");
        }
        let timings = Timings::default();
        let (log, log_thread) = opened
            .start_thread::<TokioRuntime>(Some(Box::new(timings.clone())))
            .map_err(|error| failed(&error))?;
        let (mut machine, opening) = adapter.map_err(|error| failed(&error))?;
        for damaged in &opening.damaged {
            tracing::warn!(%damaged, "skipped a corrupt snapshot");
        }
        machine.pace_snapshots(Arc::new(|bytes| {
            std::thread::sleep(Duration::from_micros(
                bytes as u64 * 1_000_000 / SNAPSHOT_BYTES_PER_SECOND,
            ));
        }));
        let source = machine.source();
        let reads = source.clone();
        create_reserve(
            setup.data_dir.root(),
            u64::from(sizes.reserve_mib.unwrap_or(3 * sizes.segment_mib)) << 20,
        );
        Ok(Self {
            disk,
            log,
            log_thread,
            snapshots: machine.snapshots(),
            events: machine.event_log(),
            state: Arc::new(move || reads.state()),
            source,
            backups: Arc::default(),
            timings,
            machine: Some(machine),
        })
    }

    /// Takes the state machine to pass it to Raft. Fails on a second call.
    pub(super) fn take_machine(&mut self) -> Result<Adapter<TokioRuntime>, DaemonError> {
        self.machine.take().ok_or_else(|| DaemonError {
            reason: "consensus was started twice".to_owned(),
            exit_code: 70,
        })
    }
}

/// Records how this replica diverged. The node does not start while the file exists.
pub(super) const DIVERGED_FILE: &str = "diverged";

/// Persists the reason for a divergence.
pub(super) fn record_divergence(file: &Path, reason: &str) {
    if let Err(error) = write_durably(file, reason.as_bytes(), 0o600) {
        tracing::error!(%error, "cannot record why this node was stopped; do not restart it");
    }
}

fn check_not_diverged(data_dir: &DataDir) -> Result<(), DaemonError> {
    match std::fs::read_to_string(data_dir.part(DIVERGED_FILE)) {
        Ok(reason) => Err(DaemonError { reason, exit_code: 70 }),
        Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests;
