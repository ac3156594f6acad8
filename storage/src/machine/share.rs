//! Tracks which leases hold each device, exclusively or as a fraction.
//!
//! A lease holds the same fraction of each of its devices, so the fraction is stored once in its conditions rather than
//! in every placement. A device's fractions add up to at most one, and an exclusively held device has none.

use std::sync::Arc;

use holdfast_proto::condition::{self, Condition};
use holdfast_proto::device::Grade;
use holdfast_proto::id::{DeviceId, LeaseId};
use holdfast_proto::limits::DEVICE_MILLI;

use super::state::{Holder, Index, Lease, Sharer, Slot, State};

impl Sharer {
    /// Returns the lease and epoch that hold this fraction.
    #[must_use]
    pub fn holder(&self) -> Holder {
        Holder {
            lease: self.lease,
            epoch: self.epoch,
        }
    }
}

impl State {
    /// Returns the conditions that a lease was requested with.
    #[must_use]
    pub fn conditions_of(&self, lease: LeaseId) -> &[Condition] {
        self.conditions.get(&lease).map_or(&[], |conditions| conditions)
    }

    /// Returns how much of each of its devices a lease holds, in thousandths.
    #[must_use]
    pub fn milli_of(&self, lease: LeaseId) -> u16 {
        condition::milli(self.conditions_of(lease))
    }

    /// Returns the leases that hold fractions of a device, in ID order.
    #[must_use]
    pub fn sharers(&self, device: DeviceId) -> &[Sharer] {
        self.index.sharers.get(&device).map_or(&[], |sharers| sharers)
    }

    /// Returns all holders of a device, exclusive or fractional.
    #[must_use]
    pub fn holders(&self, device: DeviceId) -> Vec<Holder> {
        let whole = self.devices.get(&device).and_then(|slot| slot.holder);
        let fractions = self.sharers(device).iter().map(Sharer::holder);
        whole.into_iter().chain(fractions).collect()
    }

    /// Returns the thousandths of a device that are not held by leases other than `lease`.
    #[must_use]
    pub fn milli_free(&self, slot: &Slot, lease: LeaseId) -> u16 {
        if slot.holder.is_some_and(|holder| holder.lease != lease) {
            return 0;
        }
        let others = self
            .sharers(slot.device.id)
            .iter()
            .filter(|sharer| sharer.lease != lease);
        others.fold(DEVICE_MILLI, |free, sharer| free.saturating_sub(sharer.milli))
    }

    /// Whether any lease holds the device or a fraction of it.
    #[must_use]
    pub fn is_held(&self, slot: &Slot) -> bool {
        slot.holder.is_some() || !self.sharers(slot.device.id).is_empty()
    }

    /// Whether the device is healthy and entirely unallocated. Its node's status and reservations are not considered.
    #[must_use]
    pub fn is_free(&self, slot: &Slot) -> bool {
        slot.grade == Grade::Healthy && !self.is_held(slot)
    }

    /// Whether this epoch of a lease holds the device or a fraction of it.
    pub(super) fn holds(&self, device: DeviceId, holder: Holder) -> bool {
        let is_sharer = |sharer: &Sharer| sharer.holder() == holder;
        let whole = self
            .devices
            .get(&device)
            .is_some_and(|slot| slot.holder == Some(holder));
        whole || self.sharers(device).iter().any(is_sharer)
    }

    /// Sets which epoch of `lease` holds the device or its fraction. `None` releases it.
    pub(super) fn set_holder(&mut self, device: DeviceId, lease: LeaseId, holder: Option<Holder>) {
        let milli = self.milli_of(lease);
        if milli < DEVICE_MILLI {
            self.index.set_fraction(device, milli, lease, holder);
        } else if let Some(slot) = self.devices.get_mut(&device) {
            Arc::make_mut(slot).holder = holder;
        }
    }
}

impl Index {
    /// Indexes a fractional lease's devices. A later epoch overrides an earlier one.
    pub(super) fn share(&mut self, milli: u16, lease: &Lease) {
        if milli == DEVICE_MILLI {
            return;
        }
        for placement in lease.placements() {
            let members = placement.members.iter().filter(|member| !member.released);
            let holder = Holder {
                lease: lease.id(),
                epoch: placement.epoch,
            };
            for device in members.flat_map(|member| &member.allocation.devices) {
                self.set_fraction(*device, milli, holder.lease, Some(holder));
            }
        }
    }

    fn set_fraction(&mut self, device: DeviceId, milli: u16, lease: LeaseId, holder: Option<Holder>) {
        let mut fractions = self
            .sharers
            .get(&device)
            .map_or_else(Vec::new, |fractions| (**fractions).clone());
        fractions.retain(|sharer| sharer.lease != lease);
        fractions.extend(holder.map(|Holder { lease, epoch }| Sharer { lease, epoch, milli }));
        fractions.sort_unstable();
        match fractions.is_empty() {
            true => drop(self.sharers.remove(&device)),
            false => drop(self.sharers.insert(device, Arc::new(fractions))),
        }
    }
}
