//! Commits the files that a lease's previous attempt left on this node, so that they win over an older checkpoint.

use std::path::PathBuf;
use std::sync::Arc;

use holdfast_executor::assignment::RunKey;
use holdfast_proto::id::{Fence, LeaseId};
use holdfast_proto::placement::Exit;

use crate::context::{CHECK_MS, Context};
use crate::coordinator::Coordinator;
use crate::member::Member;

/// The directory of the attempt before this one, if it ran here. Blocks.
fn previous_run(context: &Context, lease: LeaseId, fence: Fence) -> Option<PathBuf> {
    let runs = context.disk.list(&context.runs).ok()?.into_iter().filter_map(|name| {
        let key: RunKey = name.strip_prefix("lease-")?.parse().ok()?;
        let precedes = match fence.attempt.0 {
            1 => key.epoch.0 + 1 == fence.epoch.0,
            _ => (key.epoch, key.attempt.next()) == (fence.epoch, fence.attempt),
        };
        (key.lease == lease && precedes).then(|| (key, context.runs.join(name)))
    });
    runs.max().map(|(_, run)| run)
}

/// If there is nothing newer, or it cannot be committed, the attempt starts from the checkpoint that the lease has.
pub(super) async fn recover(context: &Arc<Context>, lease: LeaseId, fence: Fence) {
    let state = context.state();
    let Some(found) = state
        .leases
        .get(&lease)
        .filter(|found| found.requested.workload.checkpoints)
    else {
        return;
    };
    if state.recovery_fence(lease) != Some(fence) {
        return;
    }
    let Some(run) = context
        .blocking(move |context| previous_run(context, lease, fence))
        .await
    else {
        return;
    };
    let member = Arc::new(Member::new(context.clone(), found, fence, 0, run.clone()));
    let this = member.clone();
    if !context.runtime.blocking(move || this.is_synced()).await {
        return;
    }
    // The executor is about to kill a workload that was frozen while its node was cut off.
    let is_running = || {
        let run = run.clone();
        context.blocking(move |context| context.platform.is_native() && holdfast_executor::enter::is_running(&run))
    };
    while is_running().await {
        context.runtime.sleep(CHECK_MS).await;
    }
    member.set_end(&Exit::Vanished);
    Coordinator::new(member, found).run_once().await;
}
