//! Keeps a copy of each mirrored volume's current snapshot in its bucket. One ready holder of that snapshot uploads it.

mod format;
mod plan;
mod push;
mod remote;
pub(crate) mod restore;

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use holdfast_consensus::poll::aligned;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::setting::Setting;
use holdfast_proto::volume::VolumeAction;
use holdfast_storage::machine::State;
use holdfast_storage::machine::volume::VolumeRef;
use tokio::task::JoinHandle;

pub(crate) use self::push::check;
use self::remote::Tables;
use crate::admission::Work;
use crate::context::{JobContext, printable};

const POLL: Duration = Duration::from_secs(1);
/// The minimum and maximum of the exponential backoff after a failure.
const RETRY_MS: (u64, u64) = (2_000, 300_000);
/// An idle volume's pack tables stay in memory this long.
const CACHE_MS: u64 = 15 * 60_000;
/// Copies that run at once on a node, and for one tenant.
const RUNNING_MAX: (usize, usize) = (8, 2);

/// State kept between two copies of a volume.
#[derive(Default)]
struct CopyState {
    tables: Tables,
    backoff_ms: u64,
    ended_ms: u64,
}

fn is_due(context: &JobContext, state: &State, volume: VolumeRef<'_>) -> bool {
    let status = volume.status.mirrored.as_ref();
    let is_failing = status.is_some_and(|status| status.error.is_some());
    if volume.record.mirror.is_none()
        || (!is_failing && status.is_some_and(|status| status.snapshot == volume.status.head))
    {
        return false;
    }
    let holders = volume.head().into_iter().flat_map(|head| &head.holders);
    let ready: Vec<_> = holders
        .filter(|node| state.status_of(**node) == NodeStatus::Ready)
        .collect();
    // After a failure the holders take turns, because the fault may be one node's.
    let rotation = if is_failing {
        context.clock.wall_ms() / RETRY_MS.1
    } else {
        0
    };
    (rotation as usize)
        .checked_rem(ready.len())
        .is_some_and(|at| *ready[at] == context.node)
}

/// Starts the copies that are due, until the node shuts down.
pub(crate) async fn run(context: Weak<JobContext>) {
    let mut running = BTreeMap::<LeaseId, (TenantId, JoinHandle<CopyState>)>::new();
    let mut idle = BTreeMap::<LeaseId, CopyState>::new();
    loop {
        tokio::time::sleep(aligned(POLL)).await;
        let Some(context) = context.upgrade() else { return };
        let finished: Vec<_> = running
            .iter()
            .filter(|(_, (_, task))| task.is_finished())
            .map(|(id, _)| *id)
            .collect();
        for id in finished {
            let Some((_, task)) = running.remove(&id) else { continue };
            idle.insert(id, task.await.unwrap_or_default());
        }
        let (state, now_ms) = ((context.state)(), context.clock.boot_ms());
        idle.retain(|_, copy_state| now_ms < copy_state.ended_ms + CACHE_MS);
        let mut due: Vec<_> = state
            .volumes()
            .filter(|volume| is_due(&context, &state, *volume) && (context.permitted)())
            .collect();
        due.sort_by_key(|volume| idle.get(&volume.id()).map(|copy_state| copy_state.ended_ms));
        for volume in due {
            let (id, tenant) = (volume.id(), &volume.name.tenant);
            // Setting the URL clears the status, which resets the backoff.
            if volume.status.mirrored.is_none() {
                idle.remove(&id);
            }
            let has_room = running.len() < RUNNING_MAX.0
                && running.values().filter(|(other, _)| other == tenant).count() < RUNNING_MAX.1;
            if has_room
                && !running.contains_key(&id)
                && idle
                    .get(&id)
                    .is_none_or(|last| now_ms >= last.ended_ms + last.backoff_ms)
            {
                let copy_state = idle.remove(&id).unwrap_or_default();
                running.insert(
                    id,
                    (
                        tenant.clone(),
                        context.spawn(Work::Transfer(context.party_of(id)), move |context| {
                            attempt(context, id, copy_state)
                        }),
                    ),
                );
            }
        }
    }
}

/// Copies the current snapshot and reports the outcome. Blocks.
fn attempt(context: &JobContext, id: LeaseId, mut copy_state: CopyState) -> CopyState {
    let state = (context.state)();
    let Some(volume) = state.volume_by_id(id) else {
        return copy_state;
    };
    let (Some(url), Some(head)) = (&volume.record.mirror, volume.status.head) else {
        return copy_state;
    };
    let outcome = push::run(context, &state, volume, url, &mut copy_state.tables);
    let outcome = outcome.map(|()| head).map_err(|error| printable(&error.to_string()));
    copy_state.backoff_ms = if outcome.is_ok() {
        0
    } else {
        (2 * copy_state.backoff_ms).clamp(RETRY_MS.0, RETRY_MS.1)
    };
    let reported = volume.status.mirrored.as_ref().and_then(|status| status.error.as_ref());
    if (outcome.is_ok() || outcome.as_ref().err() != reported) && (context.permitted)() {
        let report = VolumeAction::ReportMirror(context.node, url.clone(), outcome);
        context.set(Setting::Volume(volume.name.clone(), Box::new(report)));
    }
    copy_state.ended_ms = context.clock.boot_ms();
    copy_state
}
