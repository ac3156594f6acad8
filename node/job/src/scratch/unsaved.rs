//! Working copies that no lease writes any more and that could not be saved. They count towards the storage quota.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use holdfast_proto::id::TenantId;
use holdfast_storage::machine::State;
use holdfast_storage::machine::volume::VolumeRef;

use super::{Disk, discard, empty_trash, storage};
use crate::context::{JobContext, size};

/// A tenant that is over a limit may keep such copies on this much of a nearly full disk.
const KEPT_DIVISOR: u64 = 4;
/// Evicting files, moving replicas and stopping writers get this long to make room first.
const FULL_MS: u64 = 15_000;

/// Returns them with what they take beyond their current snapshots, largest first. Blocks.
pub(super) fn copies<'a>(
    context: &JobContext,
    state: &'a State,
    tenant: Option<&TenantId>,
) -> Vec<(VolumeRef<'a>, u64)> {
    let failed = state.volumes().filter(|volume| {
        let is_stopped = || {
            state
                .writer_of(*volume)
                .is_none_or(|lease| lease.nodes().all(|node| node != context.node))
        };
        volume.status.failure.is_some()
            && tenant.is_none_or(|tenant| volume.name.tenant == *tenant)
            && volume.unsaved_on(context.node).is_some()
            && is_stopped()
    });
    let mut copies = Vec::from_iter(failed.map(|volume| {
        let bytes = storage::size_of(context, &context.volumes().directory(volume.id()));
        (volume, bytes.saturating_sub(volume.head().map_or(0, |head| head.bytes)))
    }));
    copies.sort_by_key(|(_, bytes)| Reverse(*bytes));
    copies
}

/// The last resort on a disk that stays nearly full: discards the copies that take more than a quarter of it although their
/// tenant has no right to the space. Their volumes return to their current snapshots.
pub(super) fn evict(context: &JobContext, had_room_ms: &mut Option<u64>) {
    let (state, disk, now_ms) = ((context.state)(), Disk::of(context), context.clock.boot_ms());
    had_room_ms.take_if(|_| disk.free >= disk.soft_threshold());
    if now_ms < *had_room_ms.get_or_insert(now_ms) + FULL_MS {
        return;
    }
    let mut copies = copies(context, &state, None);
    let totals = |copies: &[(VolumeRef<'_>, u64)]| {
        let mut totals = BTreeMap::<TenantId, u64>::new();
        for (volume, bytes) in copies {
            *totals.entry(volume.name.tenant.clone()).or_default() += bytes;
        }
        totals
    };
    let unsaved = totals(&copies);
    copies.retain(|(volume, _)| {
        let tenant = &volume.name.tenant;
        let is_over_quota = |quota: u64| state.stored_by(tenant).total().saturating_add(unsaved[tenant]) > quota;
        // Without a quota, a stranger has a right only to what can be saved and billed.
        let is_unbillable = volume.status.over_limit && state.sandbox_uid(tenant).is_some();
        volume.status.dirty.is_some_and(|copy| copy.node == context.node)
            && state.storage_quota(tenant).map_or(is_unbillable, is_over_quota)
    });
    let totals = totals(&copies);
    // One at a time, because the next round may find room.
    let too_large = |(volume, _): &&(VolumeRef<'_>, u64)| totals[&volume.name.tenant] > disk.total / KEPT_DIVISOR;
    if let Some((volume, bytes)) = copies.iter().find(too_large)
        && let Some(_held) = context.volumes().lock_unwritten(volume.id())
    {
        tracing::warn!(volume = %volume.name, "discarded {} that could not be saved, to free the disk", size(*bytes));
        discard(context, &context.volumes().directory(volume.id()));
        empty_trash(context);
    }
}
