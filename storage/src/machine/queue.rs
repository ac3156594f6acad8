//! Fair-share ordering of the lease queue, so that one tenant's backlog does not starve the others.
//!
//! Leases within their guarantee come first and spot leases last, and priority is strict. Within one priority, the order is:
//!
//! 1. Requeued leases, which have lost a placement.
//! 2. Leases that have waited for [`AGED_MS`], oldest first.
//! 3. The rest, starting with the tenant that has the lowest recent usage.
//!
//! Usage decays with a half-life of [`HALF_LIFE_MS`]. Each device that a tenant holds, or requests further ahead in the
//! queue, adds one device-hour. All arithmetic is in integers, so every replica computes the same order from the same
//! state and time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;

use holdfast_proto::condition::LEVEL;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::lease::Plan;
use holdfast_proto::time::Timestamp;

use super::state::{Lease, State, Usage, queue_class};

/// Half-life of fair-share usage: 6 hours.
pub const HALF_LIFE_MS: u64 = 6 * 3_600_000;

/// After waiting this long, a lease precedes all newer leases of its priority: 1 hour.
pub const AGED_MS: u64 = 3_600_000;

/// Usage added for each device that a tenant currently holds: 1 hour.
const HELD_PENALTY_MS: u128 = 3_600_000;

/// The half-life divided by ln 2. The usage of a device that is held forever converges to this.
const MEAN_LIFE_MS: u128 = 31_162_212;

/// 1.0 in fixed point, with 48 fractional bits.
const ONE: u128 = 1 << 48;

/// ln 2 in fixed point.
const LN_2: u128 = 195_103_586_505_167;

/// Returns the fraction of usage that remains after `ms`, scaled by [`ONE`].
fn decay_factor(ms: u64) -> u128 {
    let halves = ms / HALF_LIFE_MS;
    if halves >= 48 {
        return 0;
    }
    // For the fractional half-life x, 2^-x = e^-y with y = x ln 2. Sixteen terms of the Taylor series are accurate to a
    // few units.
    let y = u128::from(ms % HALF_LIFE_MS) * LN_2 / u128::from(HALF_LIFE_MS);
    let (mut plus, mut minus, mut term) = (ONE, 0, ONE);
    for n in 1..=16 {
        term = term * y / ONE / n;
        match n % 2 {
            1 => minus += term,
            _ => plus += term,
        }
    }
    plus.saturating_sub(minus).min(ONE) >> halves
}

impl Usage {
    /// Returns the decayed usage at `now`, in device-milliseconds.
    #[must_use]
    pub fn decayed(&self, now: Timestamp) -> u128 {
        let factor = decay_factor(now.since(self.at).0);
        // `had` is the decayed usage as of `at`.
        let before = u128::from(self.had) * factor / ONE;
        before + u128::from(self.devices) * MEAN_LIFE_MS * (ONE - factor) / ONE
    }

    /// Records that a device count changed from `before` to `now`.
    pub(super) fn change(&mut self, before: u32, now: u32, at: Timestamp) {
        self.had = u64::try_from(self.decayed(at)).unwrap_or(u64::MAX);
        self.at = self.at.max(at);
        self.devices = self.devices.saturating_sub(before).saturating_add(now);
    }

    /// Returns the fair-share weight at `now`. The lowest weight goes first.
    fn weight(&self, now: Timestamp) -> u128 {
        self.decayed(now) + u128::from(self.devices) * HELD_PENALTY_MS
    }
}

/// A min-heap entry: a tenant's weight, its next lease and its ID.
type Candidate<'a> = Reverse<(u128, LeaseId, &'a TenantId)>;

/// The queue order under construction.
struct Order {
    leases: Vec<LeaseId>,
    limit: usize,
    /// The position of the hypothetical lease [`NEXT`], once it is reached.
    position: Option<usize>,
}

impl Order {
    fn push(&mut self, lease: LeaseId) -> bool {
        self.leases.push(lease);
        self.leases.len() < self.limit
    }
}

/// A placeholder ID for a lease that has not been requested yet. It sorts after all real IDs.
const NEXT: LeaseId = LeaseId {
    cell: u32::MAX,
    index: u64::MAX,
};

impl State {
    /// Returns up to `most` waiting leases in queue order at `now`. Some may not be placeable yet; see
    /// [`Lease::is_placeable`].
    #[must_use]
    pub fn queue(&self, now: Timestamp, most: usize) -> Vec<&Arc<Lease>> {
        // Older cluster versions do not use fair share.
        if self.cluster.level < LEVEL {
            return self.waiting().take(most).collect();
        }
        let order = self.ordered(now, most, None);
        let mut queue = self.guaranteed_waiters();
        let first = BTreeSet::from_iter(queue.iter().map(|lease| lease.id()));
        let rest = order.leases.iter().filter(|lease| !first.contains(*lease));
        queue.extend(rest.filter_map(|lease| self.leases.get(lease)));
        queue.truncate(most.max(order.leases.len()));
        queue
    }

    /// Returns how many leases would be ahead of one that the tenant requested now.
    #[must_use]
    pub fn queue_before(&self, now: Timestamp, tenant: &TenantId, plan: Plan, priority: u8) -> usize {
        if self.cluster.level < LEVEL {
            let class = queue_class(plan, priority, false);
            let before = self.waiting().filter_map(|lease| lease.queue_key());
            return before.filter(|key| key.0 <= class).count();
        }
        let next = (queue_class(plan, priority, false), tenant);
        let order = self.ordered(now, usize::MAX, Some(next));
        order.position.unwrap_or(order.leases.len())
    }

    /// Reports whether at least `count` of a tenant's leases wait. Takes constant time while the whole queue is shorter.
    #[must_use]
    pub fn has_queued(&self, tenant: &TenantId, count: usize) -> bool {
        let own = |class: u16| {
            let from = (class, tenant.clone(), LeaseId { cell: 0, index: 0 });
            let keys = self.index.queues.iter_from(&from);
            keys.take_while(|(key, ())| key.0 == class && key.1 == *tenant).count()
        };
        self.index.queues.len() >= count && self.classes(None).into_keys().map(own).sum::<usize>() >= count
    }

    /// Returns a tenant's fair-share usage.
    #[must_use]
    pub fn usage_of(&self, tenant: &TenantId) -> Usage {
        self.usage.get(tenant).copied().unwrap_or_default()
    }

    /// Moves a replacement instance to the class of requeued leases, by clearing the lowest bit; see [`queue_class`].
    pub(super) fn inherited_key(&self, (class, lease): (u16, LeaseId)) -> (u16, LeaseId) {
        (class & !u16::from(self.lease_fields(lease).replaces.is_some()), lease)
    }

    fn ordered(&self, now: Timestamp, most: usize, next: Option<(u16, &TenantId)>) -> Order {
        let mut order = Order {
            leases: Vec::new(),
            limit: most,
            position: None,
        };
        for (class, tenants) in self.classes(next) {
            let (first_unaged, more) = self.push_aged(class, now, &mut order);
            if !more || !self.push_by_fair_share(class, &tenants, first_unaged, now, next, &mut order) {
                break;
            }
        }
        order
    }

    /// Returns the tenants with waiting leases in each queue class.
    fn classes<'a>(&'a self, next: Option<(u16, &'a TenantId)>) -> BTreeMap<u16, Vec<&'a TenantId>> {
        let mut classes: BTreeMap<u16, Vec<&TenantId>> = BTreeMap::new();
        let mut key = self.index.queues.first().map(|(key, ())| key);
        while let Some((class, tenant, _)) = key {
            classes.entry(*class).or_default().push(tenant);
            let beyond = self.index.queues.iter_from(&(*class, tenant.clone(), NEXT)).next();
            key = beyond.map(|(key, ())| key);
        }
        if let Some((class, tenant)) = next {
            let class_tenants = classes.entry(class).or_default();
            if !class_tenants.contains(&tenant) {
                class_tenants.push(tenant);
            }
        }
        classes
    }

    /// Appends a class's aged and requeued leases, oldest first. Returns the first remaining ID, and whether `order`
    /// has room for more.
    fn push_aged(&self, class: u16, now: Timestamp, order: &mut Order) -> (LeaseId, bool) {
        let first = LeaseId { cell: 0, index: 0 };
        for ((other, id), ()) in self.index.waiting.iter_from(&(class, first)) {
            let aged = |lease: &Arc<Lease>| self.was_placed_before(lease) || now.since(lease.requested_at).0 >= AGED_MS;
            if *other != class || !self.leases.get(id).is_some_and(aged) {
                return (if *other == class { *id } else { NEXT }, true);
            }
            if !order.push(*id) {
                return (NEXT, false);
            }
        }
        (NEXT, true)
    }

    /// Orders a tenant's leases of one class by fair share among its users. `None` if it has only administrators.
    fn order_by_user(&self, class: u16, tenant: &TenantId, from: LeaseId, now: Timestamp) -> Option<Vec<LeaseId>> {
        self.members_of(tenant).find(|(_, member)| !member.is_admin)?;
        let weight_of = |user: &str| {
            self.books
                .user_usage
                .get(&(tenant.clone(), user.to_owned()))
                .map_or(0, |usage| usage.weight(now))
        };
        // Leases without an owner count as those of one more user.
        let owned: u128 = self.members_of(tenant).map(|(user, _)| weight_of(user)).sum();
        let mut weights = BTreeMap::from([(None, self.usage_of(tenant).weight(now).saturating_sub(owned))]);
        let queued = self.index.queues.iter_from(&(class, tenant.clone(), from));
        let mut weighted = Vec::new();
        for ((.., id), ()) in queued.take_while(|(key, ())| key.0 == class && key.1 == *tenant) {
            let user = self.owner_of(id.index);
            let weight = weights.entry(user).or_insert_with(|| user.map_or(0, weight_of));
            weighted.push((*weight, *id));
            *weight += u128::from(self.leases.get(id).map_or(0, |lease| lease.devices)) * HELD_PENALTY_MS;
        }
        weighted.sort_unstable();
        Some(weighted.into_iter().map(|(_, id)| id).collect())
    }

    /// Appends the rest of a class, always taking the next lease of the tenant with the lowest weight. Returns whether
    /// to continue with the next class.
    fn push_by_fair_share<'a>(
        &'a self,
        class: u16,
        tenants: &[&'a TenantId],
        first_unaged: LeaseId,
        now: Timestamp,
        next: Option<(u16, &TenantId)>,
        order: &mut Order,
    ) -> bool {
        let is_requester =
            |tenant: &TenantId| next.is_some_and(|(next_class, requester)| next_class == class && requester == tenant);
        let mut user_orders: BTreeMap<_, _> = tenants
            .iter()
            .filter_map(|tenant| {
                Some((
                    *tenant,
                    self.order_by_user(class, tenant, first_unaged, now)?.into_iter(),
                ))
            })
            .collect();
        let mut candidate = |weight: u128, tenant: &'a TenantId, from: LeaseId| -> Option<Candidate<'a>> {
            let mut from = self.index.queues.iter_from(&(class, tenant.clone(), from));
            let own = from
                .next()
                .map(|(key, ())| key)
                .filter(|key| key.0 == class && key.1 == *tenant);
            let id = user_orders
                .get_mut(tenant)
                .map_or(own.map(|key| key.2), Iterator::next)
                .or_else(|| is_requester(tenant).then_some(NEXT))?;
            Some(Reverse((weight, id, tenant)))
        };
        let mut candidates: BinaryHeap<Candidate<'a>> = tenants
            .iter()
            .filter_map(|tenant| candidate(self.usage_of(tenant).weight(now), tenant, first_unaged))
            .collect();
        while let Some(Reverse((weight, id, tenant))) = candidates.pop() {
            if id == NEXT {
                order.position = Some(order.leases.len());
                return false;
            }
            if !order.push(id) {
                return false;
            }
            let devices = self.leases.get(&id).map_or(0, |lease| lease.devices);
            let after = LeaseId {
                index: id.index.saturating_add(1),
                ..id
            };
            candidates.extend(candidate(weight + u128::from(devices) * HELD_PENALTY_MS, tenant, after));
        }
        true
    }
}

released_names!(machine::queue);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_halves_every_half_life() {
        assert_eq!(decay_factor(0), ONE);
        for (halves, left) in [(1, ONE / 2), (2, ONE / 4), (10, ONE >> 10)] {
            let exact = decay_factor(halves * HALF_LIFE_MS);
            assert!(exact.abs_diff(left) < 16, "{halves}: {exact}");
        }
        let root = decay_factor(HALF_LIFE_MS / 2);
        assert!((root * root / ONE).abs_diff(ONE / 2) < 64, "{root}");
        assert_eq!(decay_factor(u64::MAX), 0);
    }

    #[test]
    fn usage_is_independent_of_update_frequency() {
        let mut often = Usage::default();
        often.change(0, 8, Timestamp(1_000));
        let once = often;
        for at in (2_000..50_000_000).step_by(500_000) {
            often.change(8, 8, Timestamp(at));
        }
        let end = Timestamp(50_000_000);
        let (often, once) = (often.decayed(end), once.decayed(end));
        assert!(once.abs_diff(often) <= 200, "{once} {often}");
        // Usage stays below its asymptote.
        assert!(once < 8 * MEAN_LIFE_MS);
    }
}
