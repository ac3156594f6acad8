//! Reconstructs the intervals during which a lease held each GPU.

use std::sync::Arc;

use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::{Cursor, DeviceId, Epoch, LeaseId, NodeId};
use holdfast_proto::placement::Allocation;
use holdfast_storage::machine::state::{Holder, Lease, State as Machine};

use crate::backend::{CommittedState, HistoryError};

/// Events of a lease that are read at once.
const PAGE_EVENTS: usize = 10_000;

/// One GPU in one placement.
#[derive(Debug, Clone)]
pub(super) struct Holding {
    pub(super) gpu: DeviceId,
    pub(super) node: NodeId,
    pub(super) epoch: Epoch,
    /// The GPU's index within the placement.
    pub(super) position: usize,
    pub(super) from_ms: u64,
    /// Absent while the lease holds it.
    pub(super) until_ms: Option<u64>,
}

fn granted<'a>(allocations: impl Iterator<Item = &'a Allocation>, epoch: Epoch, from_ms: u64) -> Vec<Holding> {
    let gpus = allocations.flat_map(|allocation| allocation.devices.iter().map(|gpu| (*gpu, allocation.node)));
    let holding = |(position, (gpu, node))| Holding {
        gpu,
        node,
        epoch,
        position,
        from_ms,
        until_ms: None,
    };
    gpus.enumerate().map(holding).collect()
}

/// The GPUs that a lease holds now.
pub(super) fn current(lease: &Lease) -> Vec<Holding> {
    let held = lease.placements().flat_map(|placement| {
        let members = placement.members.iter().filter(|member| !member.released);
        let allocations = members.map(|member| &member.allocation);
        granted(allocations, placement.epoch, placement.granted.0)
    });
    held.collect()
}

/// Every holding of a lease as of `state`. Only current ones remain once the lease's first events have expired.
pub(super) async fn all(
    log: &dyn CommittedState,
    state: &Machine,
    lease: LeaseId,
) -> Result<Vec<Holding>, HistoryError> {
    let known = state.leases.get(&lease);
    let is_first_placement = known.is_some_and(|lease| {
        let mut members = lease.placements().flat_map(|placement| &placement.members);
        lease.epoch <= Epoch(1) && !lease.status.is_ended() && members.all(|member| !member.released)
    });
    let mut holdings = known.map(|lease| current(lease)).unwrap_or_default();
    if !is_first_placement {
        match replay(log, lease, state.cluster.cursor).await {
            Ok(replayed) => holdings = replayed,
            Err(HistoryError::Compacted { .. } | HistoryError::Reset { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    // A holding without an end must not extend into another lease's time.
    holdings.retain(
        |Holding {
             gpu, epoch, until_ms, ..
         }| { until_ms.is_some() || state.holders(*gpu).contains(&Holder { lease, epoch: *epoch }) },
    );
    Ok(holdings)
}

async fn replay(log: &dyn CommittedState, lease: LeaseId, through: Cursor) -> Result<Vec<Holding>, HistoryError> {
    let (mut holdings, mut after) = (Vec::new(), Cursor::default());
    loop {
        let page = log.lease_events(lease, after, PAGE_EVENTS).await?;
        for record in page.iter().filter(|record| record.cursor <= through) {
            apply(&mut holdings, record);
        }
        match page.get(PAGE_EVENTS - 1) {
            Some(last) => after = last.cursor,
            None => return Ok(holdings),
        }
    }
}

fn apply(holdings: &mut Vec<Holding>, record: &Arc<EventRecord>) {
    let ended = match &record.event {
        Event::PlacementCommitted { epoch, allocations, .. } => {
            return holdings.extend(granted(allocations.iter(), *epoch, record.at.0));
        }
        Event::AllocationEnded { epoch, node, .. } => Some((*epoch, *node)),
        Event::LeaseEnded { .. } => None,
        _ => return,
    };
    for holding in holdings {
        if ended.is_none_or(|ended| ended == (holding.epoch, holding.node)) {
            holding.until_ms.get_or_insert(record.at.0);
        }
    }
}
