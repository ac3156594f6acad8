//! Stops workloads that exceed their disk limits and, under disk pressure, those of the tenant that is furthest over
//! its share.

mod cache;
mod procfs;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};

use holdfast_executor::assignment::RunKey;
use holdfast_executor::enter;
use holdfast_executor::supervisor::setup::SETUP_FILE;
use holdfast_proto::id::TenantId;
use holdfast_storage::machine::State;

use self::cache::{empty_cache, evict_cache};
use self::procfs::{unlinked, written};
use super::volumes::{self, MountUsage};
use super::{BUSY_TICK, Disk, IDLE_TICK, storage};
use crate::admission::Work;
use crate::context::{CACHE_LINK, IMAGE_LINK, JobContext, size};
use crate::lock;

/// The longest time between two measurements of the runs.
const MEASURE_EVERY_MS: u64 = 60_000;
/// Grace period for eviction to free a full disk, before killing a second tenant's workload or one not seen writing.
const EVICTION_GRACE_MS: u64 = 15_000;
/// How long a request for room waits for a killed workload to end.
const END_WAIT_MS: u64 = 5_000;
/// How far a tenant's unsaved changes to its volumes may exceed its quota.
const OVER_QUOTA_BYTES: u64 = 128 << 20;
/// The denominator of GPU shares, which are in parts per million.
const FULL_SHARE: u64 = 1_000_000;

/// The tenant whose workload was last killed for being over its allowance, and when.
static LAST_KILL: Mutex<Option<(TenantId, u64)>> = Mutex::new(None);

/// The disk usage of one tenant's running workloads on this node.
#[derive(Debug, Default)]
struct Usage {
    /// Each run's own files, with its volumes.
    runs: BTreeMap<RunKey, u64>,
    volumes: BTreeMap<RunKey, MountUsage>,
    cache: u64,
    images: u64,
    /// The tenant's share of the node's GPUs, out of [`FULL_SHARE`].
    share: u64,
}

impl Usage {
    fn total(&self) -> u64 {
        self.runs.values().sum::<u64>() + self.cache + self.images
    }

    fn allowance(&self, space: u64) -> u64 {
        (u128::from(space) * u128::from(self.share) / u128::from(FULL_SHARE))
            .try_into()
            .unwrap_or(u64::MAX)
    }

    /// Whether the tenant uses too little to be blamed for a full disk.
    fn is_small(&self, disk: Disk) -> bool {
        self.total() <= self.allowance(disk.total / 2).max(disk.hard_threshold())
    }

    /// Whether its usage is small, and other data takes more than half of the disk.
    fn is_displaced(&self, disk: Disk) -> bool {
        self.is_small(disk) && disk.free.saturating_add(self.total()) < disk.total / 2
    }

    /// Whether its usage is small, and the node last evicted an old file so recently that more space may follow.
    fn awaits_eviction(&self, disk: Disk, evicted_ago_ms: Option<u64>) -> bool {
        self.is_small(disk) && evicted_ago_ms.is_some_and(|ago_ms| ago_ms < EVICTION_GRACE_MS)
    }

    fn largest_run(&self) -> Option<RunKey> {
        self.runs
            .iter()
            .map(|(run, bytes)| (bytes, *run))
            .max()
            .map(|(_, run)| run)
    }
}

type Tenants = BTreeMap<TenantId, Usage>;

fn share_of(state: &State, context: &JobContext, run: RunKey) -> Option<u64> {
    let member = state.leases.get(&run.lease)?.placement.as_ref()?.member(context.node)?;
    if member.allocation.devices.is_empty() {
        // A CPU-only lease's share is its fraction of the node's memory.
        let all_mib = state.nodes.get(&context.node)?.inventory.as_ref()?.memory_mib;
        return (u64::from(member.allocation.memory_mib) * FULL_SHARE).checked_div(all_mib.into());
    }
    let milli = member.allocation.devices.len() as u64 * u64::from(state.milli_of(run.lease));
    (milli * FULL_SHARE / 1_000).checked_div(state.nodes.get(&context.node)?.devices.len() as u64)
}

/// Measures the running workloads and, `with_exited`, the exited ones of leases that are still on this node.
fn measure(context: &JobContext, disk: Disk, with_exited: bool) -> Tenants {
    measure_as(context, disk, with_exited, false)
}

/// A measurement `is_routine` if only its time has come.
fn measure_as(context: &JobContext, disk: Disk, with_exited: bool, is_routine: bool) -> Tenants {
    let (state, mut tenants, mut shared) = ((context.state)(), Tenants::new(), Vec::new());
    let mut counted = BTreeSet::<PathBuf>::new();
    for run in context.runs_on_disk() {
        let directory = context.directory(run);
        let counts =
            (with_exited && state.leases_on(context.node).contains(&run.lease)) || enter::is_running(&directory);
        let Some(lease) = state.leases.get(&run.lease).filter(|_| counts) else {
            continue;
        };
        let tenant = &lease.requested.tenant;
        let usage = tenants.entry(tenant.clone()).or_default();
        let mounted = volumes::measure(context, disk, run, is_routine, |path| counted.insert(path.into()));
        usage
            .runs
            .insert(run, disk.usage(&directory) + unlinked(&directory) + mounted.bytes);
        usage.volumes.insert(run, mounted);
        usage.share += share_of(&state, context, run).unwrap_or(0);
        let [image, cache] = [IMAGE_LINK, CACHE_LINK].map(|name| {
            let path = directory
                .join(name)
                .read_link()
                .ok()
                .filter(|path| !shared.contains(&(tenant, path.clone())));
            path.inspect(|path| shared.push((tenant, path.clone())))
        });
        usage.images += image.map_or(0, |image| storage::size_of(context, &image));
        usage.cache += cache.map_or(0, |cache| disk.usage(&cache));
    }
    tenants
}

/// Free space plus all tenants' stored data. The latter counts so that one tenant's uploads shrink no other's
/// allowance.
fn other_space(context: &JobContext, disk: Disk) -> u64 {
    let state = (context.state)();
    let stores = state.tenants.keys().map(|tenant| context.engine.stored_bytes(tenant));
    stores.fold(disk.free, u64::saturating_add)
}

/// Returns the tenant furthest over its allowance, and by how much. The allowance is the tenant's GPU share of all
/// space used by or available to tenants. Tenants using less than `min_bytes` bytes are ignored.
fn furthest_over(tenants: &Tenants, other: u64, min_bytes: u64) -> Option<(&TenantId, u64)> {
    let space = tenants.values().map(Usage::total).fold(other, u64::saturating_add);
    let excess = tenants
        .iter()
        .filter(|(_, usage)| usage.total() >= min_bytes)
        .filter_map(|(tenant, usage)| Some((usage.total().checked_sub(usage.allowance(space))?, tenant)));
    excess
        .max()
        .filter(|(excess, _)| *excess > 0)
        .map(|(excess, tenant)| (tenant, excess))
}

/// Whether eviction may still be freeing the files of a killed workload whose tenant is not `except`.
fn is_evicting(context: &JobContext, except: Option<&TenantId>) -> bool {
    let recent = |(tenant, at_ms): &(TenantId, u64)| {
        Some(tenant) != except && context.clock.boot_ms() < at_ms + EVICTION_GRACE_MS
    };
    lock(&LAST_KILL).as_ref().is_some_and(recent)
}

/// Whether a run lacks space only because eviction has not caught up.
fn awaits_eviction(context: &JobContext, disk: Disk, tenants: &Tenants, run: RunKey) -> bool {
    let ago_ms = lock(&super::LAST_EVICTED_MS).map(|at_ms| context.clock.boot_ms().saturating_sub(at_ms));
    let usage = tenants.values().find(|usage| usage.runs.contains_key(&run));
    usage.is_some_and(|usage| usage.awaits_eviction(disk, ago_ms))
}

/// Returns the run to kill of a tenant that is over its allowance, and why.
fn choose_victim(
    context: &JobContext,
    tenants: &Tenants,
    (tenant, excess): (&TenantId, u64),
) -> Option<(RunKey, String)> {
    let run = tenants
        .get(tenant)?
        .largest_run()
        .filter(|_| !is_evicting(context, Some(tenant)))?;
    Some((run, record_kill(context, tenant, excess)))
}

/// Records a kill against a tenant, and returns the reason to report.
fn record_kill(context: &JobContext, tenant: &TenantId, excess: u64) -> String {
    *lock(&LAST_KILL) = Some((tenant.clone(), context.clock.boot_ms()));
    format!(
        "this workload was filling it: its tenant's files and cache were {} over their share",
        size(excess)
    )
}

/// Whether a full disk is due to `stored` data rather than this tenant, which uses less than that or is within its
/// allowance.
fn is_crowded_out(tenants: &Tenants, usage: &Usage, stored: u64, disk: Disk) -> bool {
    let space = tenants
        .values()
        .map(Usage::total)
        .fold(stored.saturating_add(disk.free), u64::saturating_add);
    stored >= disk.hard_threshold()
        && usage.total() <= stored.max(usage.allowance(space).saturating_sub(disk.soft_threshold()))
}

/// Returns the reason for killing a run. If stored data or old files filled the disk, also makes the lease fail over.
fn assign_blame(context: &JobContext, disk: Disk, tenants: &Tenants, run: RunKey, why: &str) -> String {
    let stored = other_space(context, disk) - disk.free;
    let usage = tenants.values().find(|usage| usage.runs.contains_key(&run));
    if usage.is_some_and(|usage| is_crowded_out(tenants, usage, stored, disk)) {
        context.engine.evict(run);
        return format!(
            "evicted: the node's disk is nearly full, and {} of stored data could not be moved",
            size(stored)
        );
    }
    if awaits_eviction(context, disk, tenants, run) {
        context.engine.evict(run);
        return "evicted: the node's disk is nearly full, and old files could not be deleted in time".to_owned();
    }
    format!("killed: the node's disk is nearly full, and {why}")
}

/// Whether the node is to blame for a failed run: the disk is full, and its tenant has used little of it. Blocks.
///
/// This follows the exit, when files that the workload hid from measurement are gone.
pub(crate) fn is_disk_to_blame(context: &JobContext, run: RunKey) -> bool {
    let disk = Disk::of(context);
    if disk.free >= disk.hard_threshold() || !has_other_nodes(context) {
        return false;
    }
    let tenants = measure(context, disk, true);
    let usage = tenants.values().find(|usage| usage.runs.contains_key(&run));
    // The tenant's cache may have been emptied during the measurement.
    usage.is_some_and(|usage| usage.is_small(disk)) && Disk::of(context).free < disk.hard_threshold()
}

/// Whether a preparation that ran out of room should move to another node. Blocks.
pub(crate) fn is_filled_by_others(context: &JobContext, run: RunKey) -> bool {
    if !has_other_nodes(context) {
        return false;
    }
    // The run's own abandoned pull must not count as other data.
    super::empty_trash(context);
    let disk = Disk::of(context);
    let is_victim = |usage: &Usage| usage.runs.contains_key(&run) && usage.is_displaced(disk);
    measure(context, disk, true).values().any(is_victim)
}

/// Returns what each tenant's running workloads take of the disk. Blocks.
pub(super) fn running_usage(context: &JobContext) -> BTreeMap<TenantId, u64> {
    let tenants = measure(context, Disk::of(context), false).into_iter();
    tenants
        .map(|(tenant, usage)| (tenant, usage.runs.values().sum()))
        .collect()
}

fn has_other_nodes(context: &JobContext) -> bool {
    let state = (context.state)();
    state
        .nodes
        .keys()
        .any(|node| *node != context.node && state.is_in_service(*node))
}

/// Kills a workload of another tenant that is at least `bytes` over its allowance, and waits for it to exit. Blocks.
pub(super) fn relieve(context: &JobContext, tenant: &TenantId, bytes: u64) -> bool {
    let disk = Disk::of(context);
    let tenants = measure(context, disk, false);
    let over = furthest_over(&tenants, other_space(context, disk), disk.hard_threshold());
    let over = over.filter(|(other, excess)| *other != tenant && *excess >= bytes);
    let Some((run, why)) = over.and_then(|over| choose_victim(context, &tenants, over)) else {
        return false;
    };
    let reason = assign_blame(context, disk, &tenants, run, &why);
    kill(run, &context.directory(run), &reason);
    context.report(run, &format!("The workload was {reason}"));
    if let Some(cache) = large_cache(context, disk, &tenants, run) {
        empty_cache(&cache);
    }
    let deadline_ms = context.clock.boot_ms() + END_WAIT_MS;
    while super::runs(context).is_some_and(|(live, _)| live.contains(&run)) && context.clock.boot_ms() < deadline_ms {
        std::thread::sleep(BUSY_TICK);
    }
    true
}

/// Kills workloads that exceed their scratch limit or endanger the Raft log. Ends with the node.
pub(crate) fn watch(context: &Weak<JobContext>) {
    let mut meter = Meter::default();
    while let Some(context) = context.upgrade() {
        let busy = !(context.state)().assignments(context.node).is_empty();
        match busy {
            true => meter.poll(&context),
            false => meter = Meter::default(),
        }
        drop(context);
        std::thread::sleep(if busy { BUSY_TICK } else { IDLE_TICK / 2 });
    }
}

#[derive(Default)]
struct Meter {
    /// Each run's usage, with its tenant's cache, when free space was last above the soft threshold.
    baseline: BTreeMap<RunKey, u64>,
    /// The smallest size seen for each run's volumes, from which growth is measured.
    volume_bytes: BTreeMap<RunKey, u64>,
    /// Bytes that could still be written before any limit, at the last measurement.
    headroom: u64,
    /// No run can be over its limit while more than this is free.
    safe_above: u64,
    next_ms: u64,
    /// Since when free space has been below a quarter of the hard threshold, without a kill.
    critical_since_ms: Option<u64>,
}

/// Kills workloads over the scratch limit, or whose cache exceeds the tenant's quota. Returns the smallest remaining
/// headroom.
fn enforce_limits(context: &JobContext, tenants: &Tenants, limit: u64) -> u64 {
    let (state, mut headroom) = ((context.state)(), limit);
    for (tenant, usage) in tenants {
        for (run, own) in &usage.runs {
            let directory = context.directory(*run);
            let shares_cache = directory.join(CACHE_LINK).is_symlink();
            let quota = state.storage_quota(tenant).filter(|_| shares_cache).unwrap_or(u64::MAX);
            // The quota may have been lowered to nothing since the start.
            let cache = if usage.cache < storage::CACHE_BYTES_MIN {
                0
            } else {
                usage.cache
            };
            let limits = [
                (
                    "its files use",
                    own - usage.volumes[run].bytes,
                    "the scratch limit",
                    limit,
                ),
                ("its cache uses", cache, "the tenant's storage quota", quota),
            ];
            for (what, used, name, maximum) in limits.into_iter().filter(|_| directory.join(SETUP_FILE).exists()) {
                match maximum.checked_sub(used) {
                    Some(left) => headroom = headroom.min(left),
                    None => kill(
                        *run,
                        &directory,
                        &format!("killed: {what} {}, and {name} is {}", size(used), size(maximum)),
                    ),
                }
            }
        }
    }
    headroom
}

impl Meter {
    fn poll(&mut self, context: &Arc<JobContext>) {
        let (disk, now_ms) = (Disk::of(context), context.clock.boot_ms());
        // Raise the threshold when a deletion frees space, because a run could consume that space unnoticed.
        self.safe_above = self.safe_above.max(disk.free.saturating_sub(self.headroom));
        self.critical_since_ms
            .take_if(|_| disk.free >= disk.hard_threshold() / 4);
        let is_known = |run: &RunKey| self.baseline.keys().any(|known| known.lease == run.lease);
        let is_routine = disk.free > self.safe_above && !any_unmeasured(context, is_known, &self.volume_bytes);
        if is_routine && now_ms < self.next_ms {
            return;
        }
        // An earlier size must not renew much of the headroom.
        let is_routine = is_routine && disk.free - self.safe_above > self.headroom / 8 * 7;
        let (limit, tenants) = (disk.limit(context), measure_as(context, disk, false, is_routine));
        let headroom = enforce_limits(context, &tenants, limit).min(self.reserve_snapshots(context, disk, &tenants));
        if disk.free < disk.hard_threshold() / 4 {
            self.critical_since_ms.get_or_insert(now_ms);
        }
        let with_cache = |usage: &Usage| Vec::from_iter(usage.runs.iter().map(|(run, own)| (*run, own + usage.cache)));
        let measured: BTreeMap<_, _> = tenants.values().flat_map(with_cache).collect();
        self.seed_baseline(&measured);
        // Extrapolate from the space used during the measurement: a fast writer may hit the hard threshold before
        // the next check.
        let free = Disk::of(context).free;
        let may_hit_hard_threshold = free.saturating_sub(2 * disk.free.saturating_sub(free)) < disk.hard_threshold();
        let mut victims = match free < disk.soft_threshold() || may_hit_hard_threshold {
            true => self.over_share_writers(context, disk, &tenants, &measured, may_hit_hard_threshold),
            false => Vec::new(),
        };
        if victims.is_empty() && disk.free < disk.hard_threshold() {
            victims.extend(self.choose_run_to_kill(context, disk, &tenants, &measured));
        }
        for (run, why) in &victims {
            kill_and_report(context, *run, &assign_blame(context, disk, &tenants, *run, why));
            self.critical_since_ms = None;
        }
        if let Some(cache) = victims
            .first()
            .and_then(|(run, _)| large_cache(context, disk, &tenants, *run))
        {
            evict_cache(context, cache);
        }
        if !victims.is_empty() || disk.free >= disk.soft_threshold() {
            self.baseline = measured;
        }
        // Keep a minimum step, so that a run just below its limit or a disk near its soft threshold is not
        // measured continuously.
        self.headroom = headroom
            .min(disk.free.saturating_sub(disk.soft_threshold()) / 2)
            .max(disk.hard_threshold().min(limit) / 32);
        (self.safe_above, self.next_ms) = (disk.free.saturating_sub(self.headroom), self.due_ms(now_ms));
    }

    /// When to measure again. Free space cannot fall on a full disk, so the end of the grace period needs a timer.
    fn due_ms(&self, now_ms: u64) -> u64 {
        self.critical_since_ms
            .map(|since_ms| since_ms + EVICTION_GRACE_MS + 1)
            .filter(|due_ms| *due_ms > now_ms)
            .unwrap_or(now_ms + MEASURE_EVERY_MS)
    }

    /// Takes the first measurement as the baseline, so that files from before a daemon restart do not count as growth.
    fn seed_baseline(&mut self, measured: &BTreeMap<RunKey, u64>) {
        if self.next_ms == 0 {
            self.baseline.clone_from(measured);
        }
    }

    /// Stops a writer while its volumes can still be saved: an unsaved one can be neither moved nor evicted. Returns how much
    /// may be written before the next check.
    fn reserve_snapshots(&mut self, context: &Arc<JobContext>, disk: Disk, tenants: &Tenants) -> u64 {
        let all = tenants.values().flat_map(|usage| &usage.volumes);
        let smallest = |(run, now): (&RunKey, &MountUsage)| {
            (*run, now.bytes.min(*self.volume_bytes.get(run).unwrap_or(&u64::MAX)))
        };
        self.volume_bytes = all.clone().map(smallest).collect();
        if all.clone().all(|(_, now)| now.bytes == 0) {
            return u64::MAX;
        }
        let needed = all.clone().map(|(_, now)| now.unstored).sum::<u64>() + 2 * disk.soft_threshold();
        let available = disk.free.saturating_add(super::EVICTABLE.load(Ordering::Relaxed));
        // A run that only deletes files is left alone.
        let growth = |(run, now): (&RunKey, &MountUsage)| (now.unstored.min(now.bytes - self.volume_bytes[run]), *run);
        if let Some((_, run)) = all
            .map(growth)
            .max()
            .filter(|(bytes, _)| needed > available && *bytes > disk.hard_threshold() / 2)
        {
            // Only once, so that a runaway writer does not fill one node after another.
            if has_other_nodes(context) && (context.state)().lease_fields(run.lease).disk_evictions.is_none() {
                context.engine.evict(run);
            }
            kill_and_report(
                context,
                run,
                "killed: the node's disk has no room to save more of its workspace or volumes; the files are kept, so delete some or ask the operator for space",
            );
        }
        let (state, mut headroom) = ((context.state)(), available.saturating_sub(needed) / 4);
        // The state machine would notice only at the next snapshot.
        for (tenant, usage) in tenants {
            let (Some(quota), Some((_, run))) = (state.storage_quota(tenant), usage.volumes.iter().map(growth).max())
            else {
                continue;
            };
            // Copies of what is stored already add nothing to the quota, so all of it is allowed.
            let allowed = quota.saturating_add(OVER_QUOTA_BYTES);
            match allowed.checked_sub(usage.volumes.iter().map(|mounted| growth(mounted).0).sum()) {
                Some(left) => headroom = headroom.min(left),
                None => kill_and_report(
                    context,
                    run,
                    "killed: the unsaved changes to its volumes exceed the storage quota; the files are kept",
                ),
            }
        }
        headroom
    }

    /// The runs that have grown since the baseline, the one that has grown most first.
    fn growing(&self, context: &JobContext, disk: Disk, measured: &BTreeMap<RunKey, u64>) -> Vec<RunKey> {
        let growth =
            |(run, now): (&RunKey, &u64)| (now.saturating_sub(self.baseline.get(run).copied().unwrap_or(0)), *run);
        let mut grown: Vec<_> = measured
            .iter()
            .map(growth)
            .filter(|(grown, _)| *grown > disk.hard_threshold() / 32)
            .collect();
        // A cache grows for all of its tenant's runs alike.
        grown.sort_by_cached_key(|(grown, run)| Reverse((*grown, written(&context.directory(*run)), *run)));
        grown.into_iter().map(|(_, run)| run).collect()
    }

    /// Selects runs to kill if the tenant furthest over its allowance is sandboxed: its fastest-growing run or, with
    /// `all`, every likely writer.
    fn over_share_writers(
        &self,
        context: &JobContext,
        disk: Disk,
        tenants: &Tenants,
        measured: &BTreeMap<RunKey, u64>,
        all: bool,
    ) -> Vec<(RunKey, String)> {
        // Evictable space counts as free.
        let evictable = super::EVICTABLE.load(Ordering::Relaxed);
        let over = furthest_over(tenants, other_space(context, disk), disk.hard_threshold());
        let over = over.filter(|_| disk.free < disk.hard_threshold() || evictable < disk.soft_threshold());
        let Some((tenant, excess)) = over.filter(|(tenant, _)| (context.state)().sandbox_uid(tenant).is_some()) else {
            return Vec::new();
        };
        let mut own = self.growing(context, disk, measured);
        own.retain(|run| tenants[tenant].runs.contains_key(run));
        // A run that has written less than `disk.hard_threshold()` bytes did not fill the disk.
        let mut others = own.split_off(own.len().min(1));
        others.retain(|run| all && written(&context.directory(*run)) >= disk.hard_threshold());
        own.into_iter()
            .chain(others)
            .map(|run| (run, record_kill(context, tenant, excess)))
            .collect()
    }

    /// The run to kill to keep space for the Raft log, and why.
    fn choose_run_to_kill(
        &self,
        context: &JobContext,
        disk: Disk,
        tenants: &Tenants,
        measured: &BTreeMap<RunKey, u64>,
    ) -> Option<(RunKey, String)> {
        let growing = self.growing(context, disk, measured).first().copied();
        // Other data may have filled the disk. Nobody is stopped for that while no workload writes.
        let over =
            furthest_over(tenants, other_space(context, disk), disk.hard_threshold()).filter(|_| growing.is_some());
        // Among a tenant's own workloads, the one that writes is killed.
        let other = over.filter(|(tenant, _)| growing.is_none_or(|run| !tenants[*tenant].runs.contains_key(&run)));
        if let Some(victim) = other.and_then(|over| choose_victim(context, tenants, over)) {
            return Some(victim);
        }
        let state = (context.state)();
        let tenant_of = |run: &RunKey| state.leases.get(&run.lease).map(|lease| &lease.requested.tenant);
        let can_wait =
            |run: &RunKey| is_evicting(context, tenant_of(run)) || awaits_eviction(context, disk, tenants, *run);
        if let Some(run) = growing.filter(|run| self.critical_since_ms.is_some() || !can_wait(run)) {
            let is_small = measured[&run] < disk.hard_threshold();
            let verb = if is_small { "writing to" } else { "filling" };
            return Some((run, format!("this workload was {verb} it")));
        }
        // Files can be hidden from every measurement, so the last resort is the newest sandbox.
        self.critical_since_ms
            .filter(|since_ms| context.clock.boot_ms() > since_ms + EVICTION_GRACE_MS)?;
        let is_sandboxed = |run: &RunKey| tenant_of(run).is_some_and(|tenant| state.sandbox_uid(tenant).is_some());
        let newest = measured.keys().copied().rfind(is_sandboxed)?;
        Some((newest, "this was its newest sandbox".to_owned()))
    }
}

/// The cache of a killed run, if deleting it would relieve the disk and its tenant is to blame.
fn large_cache(context: &JobContext, disk: Disk, tenants: &Tenants, run: RunKey) -> Option<PathBuf> {
    let stored = other_space(context, disk) - disk.free;
    let usage = tenants.values().find(|usage| usage.runs.contains_key(&run))?;
    let cache = context.directory(run).join(CACHE_LINK).read_link().ok();
    cache.filter(|_| usage.cache >= disk.hard_threshold() && !is_crowded_out(tenants, usage, stored, disk))
}

/// Whether a workload runs that has not been measured, and whose volumes or tenant's quota may be the nearest limit.
fn any_unmeasured(context: &JobContext, is_known: impl Fn(&RunKey) -> bool, volumes: &BTreeMap<RunKey, u64>) -> bool {
    let (state, limit) = ((context.state)(), Disk::of(context).limit(context));
    state.assignments(context.node).iter().any(|assigned| {
        let (lease, epoch, attempt) = (
            assigned.lease.id(),
            assigned.placement.epoch,
            assigned.placement.attempt,
        );
        let (run, quota) = (
            RunKey { lease, epoch, attempt },
            state.storage_quota(&assigned.lease.requested.tenant),
        );
        let has_volumes = !state.mounts_of(lease).is_empty() && !volumes.contains_key(&run);
        (has_volumes || (quota.is_some_and(|quota| quota < limit) && !is_known(&run)))
            && enter::is_running(&context.directory(run))
    })
}

/// Kills a run and reports why asynchronously through the Raft log, because the disk may have no room for its output.
fn kill_and_report(context: &Arc<JobContext>, run: RunKey, reason: &str) {
    let text = format!("The workload was {reason}");
    context.spawn(Work::Own, move |context| context.report(run, &text));
    kill(run, &context.directory(run), reason);
}

fn kill(run: RunKey, directory: &Path, reason: &str) {
    let killed = enter::kill(directory, reason);
    tracing::warn!(%run, ?killed, "{reason}");
}

#[cfg(test)]
mod tests;
