//! How urgently replicas must leave a disk.

use crate::context::Context;

/// Below this percentage of free space, replicas move to other nodes. It is lower than the headroom needed to accept a
/// replica, which prevents flapping.
const MOVE_PERCENT: u64 = 15;
/// Below this percentage of free space, replicas are released without waiting for a copy. Caches are evicted first.
const RELEASE_PERCENT: u64 = 10;
const RELEASE_BYTES_MAX: u64 = 16 << 30;
/// Stores smaller than both this and 1 % of the disk are not considered the cause of a full disk.
const NEGLIGIBLE_BYTES: u64 = 256 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pressure {
    None,
    Move,
    Release,
}

impl Pressure {
    fn of(capacity: u64, free: u64, stored: impl FnOnce() -> u64) -> Self {
        let percent = capacity / 100;
        if free >= percent * MOVE_PERCENT || stored() <= free.max(percent.min(NEGLIGIBLE_BYTES)) {
            Self::None
        } else if free >= (percent * RELEASE_PERCENT).min(RELEASE_BYTES_MAX) {
            Self::Move
        } else {
            Self::Release
        }
    }

    /// The pressure on this node's disk if its stores grew by `added` bytes and other files shrank by `freed`. Blocks.
    pub(crate) fn measure(context: &Context, added: u64, freed: u64) -> Self {
        let (platform, stores) = (&context.platform, &context.stores);
        Self::of(
            platform.capacity(stores),
            platform.room(stores).saturating_add(freed).saturating_sub(added),
            || context.stored_bytes() + added,
        )
    }

    /// The pressure once the stores have grown by `added` bytes. Evicts caches if that averts it. Blocks.
    pub(crate) fn after(context: &Context, added: u64) -> Self {
        let is_enough = |freed| Self::measure(context, added, freed) == Self::None;
        if let Some(evict_caches) = context.evict_caches.get().filter(|_| !is_enough(0)) {
            evict_caches(&is_enough);
        }
        Self::measure(context, added, 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_are_evicted_only_if_that_helps() {
        // In GiB.
        for (capacity, free, stored, expected) in [
            (1_000, 200, 700, Pressure::None),
            (1_000, 140, 700, Pressure::Move),
            (1_000, 140, 100, Pressure::None),
            (1_000, 17, 100, Pressure::Move),
            (1_000, 15, 100, Pressure::Release),
            (1_000, 0, 0, Pressure::None),
            (100, 12, 50, Pressure::Move),
        ] {
            assert_eq!(
                Pressure::of(capacity << 30, free << 30, || stored << 30),
                expected,
                "{free} {stored}"
            );
        }
    }
}
