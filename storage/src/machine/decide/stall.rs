//! Decides when a job has stalled, and whether it is warned, restarted or ended.

use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::fleet::{HealthWarning, WarningKind};
use holdfast_proto::id::NodeId;
use holdfast_proto::lease::{EndReason, LeaseKind, LeaseStatus};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::stall::{QuietRanks, Stall};
use holdfast_proto::time::Timestamp;
use holdfast_proto::version;

use super::super::draft::Draft;
use super::super::state::{Lease, State};
use super::node::check_incarnation;
use super::settle::{abandon, end, end_attempt, leave_faulty_gpu, settle};
use super::{fields, validate};

/// Handles a node's report of its ranks that make no progress (`QuietRanks`).
pub(super) fn report(draft: &mut Draft, node: NodeId, stalled: &QuietRanks) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), version::ACCOUNTING, "stall detection")?;
    check_incarnation(&*draft.node(node)?, stalled.incarnation)?;
    let (leases, mut current, mut changed) = (draft.state().leases_on(node), stalled.clone(), Fields::default());
    current.since.retain(|lease, _| leases.contains(lease));
    changed.quiet_ranks = Some(Box::new(current));
    fields::set(draft, Entity::Node(node), changed);
    for id in leases {
        let lease = draft.lease(id)?;
        let runs_here = lease.awaits(node) && lease.placement.as_ref().is_some_and(|placed| placed.attempt_runs());
        if !runs_here || lease.end_reason().is_some() || lease.requested.kind != LeaseKind::Job {
            continue;
        }
        match draft.state().stalled_since(&lease) {
            Some(_) if !stalled.since.contains_key(&id) => store(draft, &lease, None),
            None if let Some(since) = all_stalled_since(draft.state(), &lease) => {
                handle_stall(draft, &lease, node, since)
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns the time of a job's last progress, if every running rank is reported as making none.
fn all_stalled_since(state: &State, lease: &Lease) -> Option<Timestamp> {
    let of_rank = |id| {
        let (node, stalled) = (state.nodes.get(&id)?, state.quiet_ranks(id)?);
        // A daemon that is down cannot withdraw its report.
        let is_watching = node.status == NodeStatus::Ready
            && !state.is_restarting(id)
            && node.incarnation == Some(stalled.incarnation);
        // An earlier time belongs to another attempt, or includes a freeze.
        let since = *stalled.since.get(&lease.id())?;
        (is_watching && since >= lease.since).then_some(since)
    };
    let mut ranks = lease.nodes().filter(|node| lease.awaits(*node));
    let since = ranks.try_fold(lease.since, |latest, node| Some(latest.max(of_rank(node)?)));
    since.filter(|_| lease.status == LeaseStatus::Active && lease.keeps_placement())
}

fn handle_stall(draft: &mut Draft, lease: &Lease, node: NodeId, since: Timestamp) {
    let id = lease.id();
    let (options, timeout) = (draft.state().lease_fields(id), draft.state().stall_timeout(id));
    let should_stop = options.stall_ms.is_some();
    let suspect = draft.state().suspect_gpus(lease).next().map(|slot| slot.device.id);
    let cause = suspect.map(|gpu| format!("; {gpu} is suspect")).unwrap_or_default();
    let outcome = match (
        should_stop,
        options.retries_used.unwrap_or(0) < options.retries.unwrap_or(0),
    ) {
        (false, _) => "it keeps running and is still billed",
        (true, _) if suspect.is_some() => "it will be moved, and the stall is credited",
        (true, true) => "it will be restarted",
        (true, false) => "it has no retries left",
    };
    store(draft, lease, Some(since.min(draft.at())));
    draft.emit(Event::HealthWarned(Box::new(HealthWarning {
        kind: WarningKind::StalledJob,
        node,
        device: suspect,
        lease: Some(id),
        text: format!(
            "the job has stalled: no output, no checkpoint and flat, low GPU power for {timeout}{cause}; {outcome}"
        ),
    })));
    if !should_stop || leave_faulty_gpu(draft, lease) {
        return;
    }
    if !fields::take_retry(draft, id) {
        end(draft, id, EndReason::Failed);
    } else if lease.requested.workload.checkpoints
        || draft.state().checkpoints_of(id).is_some_and(|set| !set.list.is_empty())
    {
        abandon(draft, lease, "it stalled");
    } else if end_attempt(draft, id) {
        settle(draft, id);
    }
}

fn store(draft: &mut Draft, lease: &Lease, since: Option<Timestamp>) {
    let (placement, mut changed) = (lease.placement.as_ref(), Fields::default());
    changed.stall = placement.map(|placement| Box::new(Stall::new(placement.epoch, placement.attempt, since)));
    fields::set(draft, Entity::Lease(lease.id()), changed);
}
