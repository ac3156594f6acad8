//! Keeps the GPUs' histories on the node's disk, so that they outlive the daemon.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use holdfast_base::identity::data_dir::write_durably;
use holdfast_proto::id::DeviceId;

use super::GpuTracker;

/// Returns the time of the last save, on the histories' clock, and the trackers. A damaged file counts as none.
pub(super) fn load(path: &Path) -> (u64, BTreeMap<DeviceId, GpuTracker>) {
    let loaded = std::fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    loaded.unwrap_or_else(|error| {
        if error.kind() != ErrorKind::NotFound {
            tracing::warn!(%error, path = %path.display(), "cannot read the GPUs' error history; starting a new one");
        }
        Default::default()
    })
}

pub(super) async fn save(path: PathBuf, now_ms: u64, trackers: &BTreeMap<DeviceId, GpuTracker>) {
    let bytes = serde_json::to_vec(&(now_ms, trackers));
    let write = move || write_durably(&path, &bytes?, 0o600);
    if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
        tracing::warn!(%error, "cannot save the GPUs' error history");
    }
}
