//! Migrates leases with checkpoints or volumes off a host that is shutting down, while the daemon can still replicate
//! their final writes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_base::tool::Tool;
use holdfast_consensus::Outcome;
use holdfast_control::context::Shared;
use holdfast_proto::checkpoint::CheckpointChange;
use holdfast_proto::command::{Command, by_node};
use holdfast_proto::id::{Fence, LeaseId};
use holdfast_proto::version;
use tokio::time::{sleep, timeout};

/// systemd kills the daemon after the unit's `TimeoutStopSec`, 90 s.
const SAVE_TIMEOUT: Duration = Duration::from_secs(70);
/// Timeout for systemd's response, and for each proposal.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
const POLL: Duration = Duration::from_millis(50);

static IS_EVACUATING: AtomicBool = AtomicBool::new(false);

/// Never returns once the evacuation has begun, so that no run starts and is billed only to die with the host.
///
/// Failing the launch instead would count towards a cordon that outlasts the reboot.
pub(super) async fn hold_launch() {
    if IS_EVACUATING.load(Ordering::Relaxed) {
        std::future::pending::<()>().await;
    }
}

/// Migrates this node's leases that have checkpoints or writable volumes. Returns at once if only the daemon is
/// stopping, not the host.
pub(super) async fn evacuate(shared: &Shared) {
    let state = (shared.state)();
    let attempts: Vec<_> = state
        .live_leases()
        .filter(|lease| {
            lease.requested.workload.checkpoints
                || !lease.checkpoints.is_empty()
                || state.mounts_of(lease.id()).iter().any(|mount| mount.writable)
        })
        .filter(|lease| lease.nodes().any(|node| node == shared.me))
        .filter_map(|lease| Some((lease.id(), lease.checkpoint_fence()?)))
        .collect();
    // `level` is the cluster version.
    if state.cluster.level >= version::ACCOUNTING && is_host_stopping().await {
        IS_EVACUATING.store(true, Ordering::Relaxed);
        tracing::info!(
            leases = attempts.len(),
            "the host is shutting down; waiting for checkpoints"
        );
        join_all(attempts.into_iter().map(|(lease, fence)| stop(shared, lease, fence))).await;
    }
}

async fn is_host_stopping() -> bool {
    let mut command = tokio::process::Command::from(Tool::Systemctl.command());
    let output = timeout(
        RESPONSE_TIMEOUT,
        command.arg("is-system-running").kill_on_drop(true).output(),
    )
    .await;
    matches!(output, Ok(Ok(output)) if output.stdout.trim_ascii() == b"stopping")
}

async fn stop(shared: &Shared, lease: LeaseId, fence: Fence) {
    if !propose(shared, lease, CheckpointChange::Evacuate { fence }).await {
        tracing::warn!(%lease, "cannot migrate the lease; it will resume from its last committed checkpoint");
        return;
    }
    // Ranks report their exits only once the last checkpoint is replicated.
    let is_running = || {
        let state = (shared.state)();
        let current = state
            .leases
            .get(&lease)
            .filter(|lease| lease.checkpoint_fence() == Some(fence));
        let placement = current.and_then(|lease| lease.placement.as_ref());
        placement.is_some_and(|placement| placement.members.iter().any(|member| !member.released))
    };
    let ended = async {
        while is_running() {
            sleep(POLL).await;
        }
    };
    if timeout(SAVE_TIMEOUT, ended).await.is_err() {
        let text = "the node shut down before the last checkpoint was replicated".to_owned();
        propose(shared, lease, CheckpointChange::Warn { fence, step: 0, text }).await;
    }
}

async fn propose(shared: &Shared, lease: LeaseId, change: CheckpointChange) -> bool {
    let change = Box::new(change);
    let outcome = shared
        .propose
        .propose(by_node(shared.me, Command::ChangeCheckpoints { lease, change }));
    matches!(timeout(RESPONSE_TIMEOUT, outcome).await, Ok(Outcome::Applied { .. }))
}
