//! Drives the executor from the log.

use std::sync::Arc;
use std::time::Duration;

use holdfast_consensus::poll::aligned;
use holdfast_executor::worker::Worker;

use crate::context::Shared;

/// Wakes the executor on each entry that may affect it, and stops the node if the executor fails.
pub fn watch_executor(shared: &Shared, worker: &Arc<Worker>) {
    // `arranged` is the watch for log entries that may affect the executor.
    let (waker, mut workload_changes) = (worker.waker(), shared.source.arranged());
    let (worker, stopper) = (Arc::downgrade(worker), shared.stopper.clone());
    tokio::spawn(async move {
        loop {
            let advanced = tokio::time::timeout(aligned(Duration::from_secs(1)), workload_changes.changed()).await;
            if advanced.is_ok() {
                waker.wake();
            }
            let Some(worker) = worker.upgrade() else { return };
            if worker.has_failed() {
                stopper.stop("cannot write the executor journal; free space or repair the disk, then restart the node");
            }
            if matches!(advanced, Ok(None)) {
                return;
            }
        }
    });
}
