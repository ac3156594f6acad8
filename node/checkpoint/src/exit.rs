//! Delays a workload's exit report until it is safe to reschedule or end the lease.

use std::sync::Arc;

use futures_util::future::join_all;
use holdfast_executor::assignment::RunKey;
use holdfast_proto::checkpoint::CheckpointChange;
use holdfast_proto::limits::NODE_TTL_MS;
use holdfast_proto::node_lease::LeaseTiming;
use holdfast_proto::placement::Exit;
use holdfast_proto::version;
use holdfast_storage::machine::State;

use crate::context::{CHECK_MS, Context, is_ready};
use crate::member::Member;
use crate::platform::End;
use crate::wire::{MemberRequest, Reply};

/// Longest wait for the last checkpoint, beyond the other ranks' grace period. The lease keeps its GPUs meanwhile.
const FLUSH_MS: u64 = 15 * 60_000;
/// The same after a node fault, while the meter runs. The next attempt recovers the rest if it has one node.
const BILLED_FLUSH_MS: u64 = 3_000;
/// How long another rank's daemon may be unreachable while its node is still marked ready. Covers a leader election.
const PEER_TIMEOUT_MS: u64 = 10_000;

/// Elections and failure detection take longer in proportion to the node lease.
fn peer_timeout_ms(timing: LeaseTiming) -> u64 {
    PEER_TIMEOUT_MS * timing.ttl_ms() / NODE_TTL_MS
}

/// Returns when the exit may be reported.
pub(crate) async fn hold(member: Arc<Member>, exit: Exit, is_evicted: bool) {
    let may_be_disk = matches!(exit, Exit::Code(_) | Exit::Signal(_));
    let is_disk_failure = !exit.is_success() && (is_evicted || (may_be_disk && failed_on_full_disk(&member).await));
    // Record a disk failure as an eviction, if the cluster version (`level`) supports it.
    if is_disk_failure && member.context.state().cluster.level >= version::ACCOUNTING {
        let fence = member.fence;
        member
            .context
            .change(member.lease, CheckpointChange::Evict { fence })
            .await;
    }
    let context = &member.context;
    let has_all_ranks = |state: &State| member.has_all_ranks(state);
    if !matches!(member.end(), Some((End::Clean | End::Interrupted | End::Killed, _))) {
        // The files on the disk may be newer than the checkpoint.
        let this = member.clone();
        let is_free = |state: &State| state.leases.get(&member.lease).is_some_and(|lease| !lease.meter.runs());
        if context.runtime.blocking(move || this.is_synced()).await {
            let mut flushing = Box::pin(context.runtime.timeout(FLUSH_MS, flush_after_fault(&member)));
            let mut billed_ms = 0;
            while billed_ms < BILLED_FLUSH_MS && context.runtime.timeout(CHECK_MS, &mut flushing).await.is_none() {
                billed_ms += if is_free(&context.state()) { 0 } else { CHECK_MS };
            }
        }
        return;
    }
    if context.platform.is_native()
        && let Err(error) = Box::pin(crate::placeholder::upkeep::fill_moved(context, &member.run)).await
    {
        let text = format!(
            "a restored file that the job moved has no data: {}",
            holdfast_base::error::chain(&error)
        );
        context
            .change(
                member.lease,
                CheckpointChange::Warn {
                    fence: member.fence,
                    step: 0,
                    text,
                },
            )
            .await;
    }
    // Stop waiting if a peer is lost: no step can be complete without it, and the state machine attributes any failure
    // to that node.
    if context.run_while(has_all_ranks, flush(&member)).await.is_some() {
        let this = member.clone();
        context.blocking(move |_| this.close()).await;
    }
    if exit.implies_started() && !exit.is_success() && member.nodes.len() > 1 {
        context
            .run_while(
                |state| has_all_ranks(state) && !member.is_stopping(state),
                await_peers(&member),
            )
            .await;
    }
}

/// Nodes that lost power together boot at different times, so this waits for them while the lease keeps its placement.
async fn flush_after_fault(member: &Arc<Member>) {
    let (context, has_all_ranks) = (&member.context, |state: &State| member.has_all_ranks(state));
    let is_awaited = |state: &State| {
        let lease = state.leases.get(&member.lease);
        let mut absent = member.nodes.iter().filter(|node| !is_ready(state, **node));
        let awaits_node = absent.any(|node| lease.is_some_and(|lease| lease.awaits(*node)));
        member.is_current(state) && !member.is_stopping(state) && !has_all_ranks(state) && awaits_node
    };
    while context.run_while(has_all_ranks, flush(member)).await.is_none() && is_awaited(&context.state()) {
        context.run_while(is_awaited, std::future::pending::<()>()).await;
    }
}

async fn failed_on_full_disk(member: &Member) -> bool {
    let (lease, epoch, attempt) = (member.lease, member.fence.epoch, member.fence.attempt);
    let run = RunKey { lease, epoch, attempt };
    let check = move |context: &Context| context.is_disk_to_blame.get().is_some_and(|check| check(run));
    member.context.is_disk_to_blame.get().is_some() && member.context.blocking(check).await
}

async fn flush(member: &Arc<Member>) {
    let context = &member.context;
    let grace_ms = context
        .state()
        .leases
        .get(&member.lease)
        .map_or(0, |lease| lease.requested.terms.grace.0);
    let flushing = async {
        let mut failed_ms = None;
        while member.call(0, MemberRequest::Flush(member.rank)).await.is_err() {
            let now_ms = context.clock.boot_ms();
            if now_ms >= *failed_ms.get_or_insert(now_ms) + peer_timeout_ms(context.state().lease_timing()) {
                return;
            }
            context.runtime.sleep(CHECK_MS).await;
        }
    };
    if context.runtime.timeout(FLUSH_MS + grace_ms, flushing).await.is_none() {
        let text = format!(
            "the last checkpoint was not replicated within {} minutes",
            FLUSH_MS / 60_000
        );
        context
            .change(
                member.lease,
                CheckpointChange::Warn {
                    fence: member.fence,
                    step: 0,
                    text,
                },
            )
            .await;
    }
}

/// Waits until a failure can be attributed to the job: every peer has responded, and none vanished or failed first. A
/// rank fails within milliseconds when a peer's node dies, long before the log records the loss.
async fn await_peers(member: &Arc<Member>) {
    let context = &member.context;
    let mut deadline_ms = context.clock.boot_ms() + peer_timeout_ms(context.state().lease_timing());
    while context.clock.boot_ms() < deadline_ms {
        // A dying node's daemon may outlive its workload by a moment.
        context.runtime.sleep(CHECK_MS).await;
        let ranks = 0..member.nodes.len() as u32;
        let replies = join_all(ranks.map(|rank| member.call(rank, MemberRequest::Status))).await;
        let own_ms = member.end().map_or(0, |(_, ago_ms)| ago_ms);
        let did_not_fail_first = |reply: &Reply| match reply {
            Reply::Status(None | Some((End::Clean, _))) => true,
            Reply::Status(Some((End::Interrupted | End::Killed, ago_ms))) => *ago_ms <= own_ms,
            _ => false,
        };
        if replies.iter().all(|reply| reply.as_ref().is_ok_and(did_not_fail_first)) {
            return;
        }
        // A node that has announced its shutdown stays ready until `quiet_until`, so extend the wait.
        let state = context.state();
        let mut peers = member.nodes.iter().filter_map(|node| state.nodes.get(node));
        if peers.any(|node| node.quiet_until > Some(state.applied.stamp)) {
            deadline_ms = context.clock.boot_ms() + peer_timeout_ms(state.lease_timing());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_for_peers_outlasts_an_election_and_a_node_lease() {
        // `Metro` timing uses short node leases.
        assert_eq!(peer_timeout_ms(LeaseTiming::Metro), 10_000);
        assert!(peer_timeout_ms(LeaseTiming::Wan) >= 2 * LeaseTiming::Wan.ttl_ms());
    }
}
