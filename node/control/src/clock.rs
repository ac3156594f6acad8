//! Carries cluster time across a restart of the daemon, and logs when it differs from the wall clock.
//!
//! Within one boot, the boot clock measures how long the daemon was stopped. The anchor file stores the boot ID and
//! the anchor: cluster time minus the boot clock.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use holdfast_base::identity::data_dir::write_durably;
use holdfast_consensus::Linearize;
use holdfast_consensus::clock::{ClusterClock, SKEW_MS_MAX, skew_warning};
use holdfast_consensus::poll::aligned;
use holdfast_consensus::stamp::TRUST_MS;
use holdfast_executor::procfs::boot_id;
use holdfast_proto::time::Timestamp;

use crate::context::NodeReplica;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Time between two warnings about the same difference.
const WARN_INTERVAL_MS: u64 = 600_000;

/// Loads and maintains the anchor at `path`. `is_bootstrap` means that this node bootstraps the cluster, possibly from
/// a backup, and so trusts its own wall clock.
pub fn start(replica: &Arc<NodeReplica>, path: PathBuf, is_bootstrap: bool) {
    let (clock, boot) = (replica.clock(), boot_id());
    let by_wall = is_bootstrap.then(|| clock.wall_ms().saturating_sub(clock.boot_ms()));
    if let Some(anchor_ms) = by_wall.or_else(|| parse_anchor(&std::fs::read_to_string(&path).ok()?, &boot)) {
        clock.anchor(anchor_ms);
    }
    tokio::spawn(save_anchors(clock.clone(), path, boot));
    tokio::spawn(log_skew(Arc::downgrade(replica)));
}

fn parse_anchor(text: &str, boot: &str) -> Option<u64> {
    let (saved_in, anchor_ms) = text.trim().split_once(' ')?;
    anchor_ms.parse().ok().filter(|_| saved_in == boot)
}

async fn save_anchors(clock: Arc<ClusterClock>, path: PathBuf, boot: String) {
    let mut saved_ms = 0;
    loop {
        tokio::time::sleep(aligned(CHECK_INTERVAL)).await;
        let anchor_ms = clock.live_time().map(|time| time.0.saturating_sub(clock.boot_ms()));
        let Some(anchor_ms) = anchor_ms.filter(|anchor_ms| anchor_ms.abs_diff(saved_ms) > TRUST_MS) else {
            continue;
        };
        let (path, text) = (path.clone(), format!("{boot} {anchor_ms}\n"));
        // A failed write is retried. Without the file, a restart counts as a reboot.
        if let Ok(Ok(())) = tokio::task::spawn_blocking(move || write_durably(&path, text.as_bytes(), 0o600)).await {
            saved_ms = anchor_ms;
        }
    }
}

async fn log_skew(replica: Weak<NodeReplica>) {
    let mut warned_ms = None;
    loop {
        tokio::time::sleep(aligned(CHECK_INTERVAL)).await;
        let Some(replica) = replica.upgrade() else { return };
        let clock = replica.clock();
        let Some(time) = clock.live_time() else { continue };
        let own = Timestamp(clock.wall_ms());
        if time.0.abs_diff(own.0) <= SKEW_MS_MAX {
            if warned_ms.take().is_some() {
                tracing::info!("cluster time agrees with this node's clock again");
            }
        } else if warned_ms.is_none_or(|at| clock.boot_ms() >= at + WARN_INTERVAL_MS)
            // A replica that is catching up knows only an old time.
            && replica.linearize().await.is_ok()
            && let Some(wall) = replica.wall_time().await
        {
            match skew_warning(clock.time(), wall) {
                Some((_, message)) => tracing::warn!("{message}"),
                None if wall.0.abs_diff(own.0) <= SKEW_MS_MAX => continue,
                None => tracing::warn!("this node's clock shows {own}, but the voters' show {wall}; correct it"),
            }
            warned_ms = Some(clock.boot_ms());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_anchor_from_another_boot_is_ignored() {
        for (text, anchor_ms) in [
            ("this 17\n", Some(17)),
            ("other 17\n", None),
            ("this", None),
            ("", None),
        ] {
            assert_eq!(parse_anchor(text, "this"), anchor_ms, "{text}");
        }
    }
}
