//! Stops workloads for the disk's sake: at their own limits, and under pressure those of the tenant that is furthest over its share.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};

use holdfast_executor::assignment::RunKey;
use holdfast_executor::enter;
use holdfast_executor::supervisor::setup::SETUP_FILE;
use holdfast_proto::id::TenantId;
use holdfast_storage::machine::State;

use super::{BUSY_TICK, Disk, IDLE_TICK, children, storage};
use crate::context::{Parts, USED_LINKS, size};
use crate::lock;

/// The longest time between two measurements of the runs.
const MEASURE_EVERY_MS: u64 = 60_000;
/// Time for eviction to free a full disk before another tenant's workload is killed, or one without evidence against it.
const EVICTION_MS: u64 = 15_000;
/// How long a request for room waits for a killed workload to end.
const END_WAIT_MS: u64 = 5_000;
/// A share of a node's GPUs is counted in this many parts.
const WHOLE: u64 = 1_000_000;

/// The tenant whose workload was last killed for being over its allowance, and when.
static STOPPED: Mutex<Option<(TenantId, u64)>> = Mutex::new(None);

/// What one tenant's running workloads have on this node.
#[derive(Debug, Default)]
struct Usage {
    /// Each run's own files.
    runs: BTreeMap<RunKey, u64>,
    cache: u64,
    images: u64,
    /// Its part of the node's GPUs, of [`WHOLE`].
    share: u64,
}

impl Usage {
    fn total(&self) -> u64 {
        self.runs.values().sum::<u64>() + self.cache + self.images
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

fn share_of(state: &State, parts: &Parts, run: RunKey) -> Option<u64> {
    let member = state.leases.get(&run.lease)?.placement.as_ref()?.member(parts.node)?;
    let milli = member.allocation.devices.len() as u64 * u64::from(state.milli_of(run.lease));
    (milli * WHOLE / 1_000).checked_div(state.nodes.get(&parts.node)?.devices.len() as u64)
}

fn measure(parts: &Parts, disk: Disk) -> Tenants {
    let (state, mut tenants, mut shared) = ((parts.state)(), Tenants::new(), Vec::new());
    for run in parts.runs_on_disk() {
        let directory = parts.directory(run);
        let Some(lease) = state.leases.get(&run.lease).filter(|_| enter::is_running(&directory)) else {
            continue;
        };
        let tenant = &lease.requested.tenant;
        let usage = tenants.entry(tenant.clone()).or_default();
        usage.runs.insert(run, disk.usage(&directory) + unlinked(&directory));
        usage.share += share_of(&state, parts, run).unwrap_or(0);
        let [image, cache] = USED_LINKS.map(|name| {
            let path = directory
                .join(name)
                .read_link()
                .ok()
                .filter(|path| !shared.contains(&(tenant, path.clone())));
            path.inspect(|path| shared.push((tenant, path.clone())))
        });
        usage.images += image.map_or(0, |image| storage::size_of(parts, &image));
        usage.cache += cache.map_or(0, |cache| disk.usage(&cache));
    }
    tenants
}

/// The disk space of files that a run has deleted but keeps open or mapped.
fn unlinked(directory: &Path) -> u64 {
    let device = directory.metadata().map_or(0, |found| found.dev());
    let open = enter::pids(directory)
        .into_iter()
        .flat_map(|pid| ["fd", "map_files"].map(|list| children(format!("/proc/{pid}/{list}").as_ref())))
        .flatten();
    let files = open
        .filter_map(|fd| fd.metadata().ok())
        .filter(|file| file.nlink() == 0 && file.dev() == device);
    files
        .map(|file| (file.ino(), file.blocks() * 512))
        .collect::<BTreeMap<_, _>>()
        .values()
        .sum()
}

/// The tenants' space that no running workload has. It includes their stores, so that one's uploads shrink nobody's allowance.
fn other_space(parts: &Parts, disk: Disk) -> u64 {
    let state = (parts.state)();
    let stores = state.tenants.keys().map(|tenant| parts.engine.stored_bytes(tenant));
    stores.fold(disk.free, u64::saturating_add)
}

/// Returns the tenant that is furthest over its allowance, and by how much. The allowance is its GPUs' share of the space that
/// tenants have or could get. One that has less than `least` is never the cause.
fn furthest_over(tenants: &Tenants, other: u64, least: u64) -> Option<(&TenantId, u64)> {
    let space = tenants.values().map(Usage::total).fold(other, u64::saturating_add);
    let excess = tenants
        .iter()
        .filter(|(_, usage)| usage.total() >= least)
        .filter_map(|(tenant, usage)| {
            let allowance = u128::from(space) * u128::from(usage.share) / u128::from(WHOLE);
            Some((usage.total().checked_sub(allowance.try_into().ok()?)?, tenant))
        });
    excess
        .max()
        .filter(|(excess, _)| *excess > 0)
        .map(|(excess, tenant)| (tenant, excess))
}

/// Whether eviction may still be freeing what a killed workload of another tenant had.
fn is_evicting(parts: &Parts, except: Option<&TenantId>) -> bool {
    let recent =
        |(tenant, at_ms): &(TenantId, u64)| Some(tenant) != except && parts.clock.boot_ms() < at_ms + EVICTION_MS;
    lock(&STOPPED).as_ref().is_some_and(recent)
}

/// Records that a tenant is stopped. Returns the run to kill, and why.
fn choose_victim(parts: &Parts, tenants: &Tenants, (tenant, excess): (&TenantId, u64)) -> Option<(RunKey, String)> {
    let run = tenants
        .get(tenant)?
        .largest_run()
        .filter(|_| !is_evicting(parts, Some(tenant)))?;
    *lock(&STOPPED) = Some((tenant.clone(), parts.clock.boot_ms()));
    let why = format!(
        "this workload was filling it: its tenant's files and cache were {} over their share",
        size(excess)
    );
    Some((run, why))
}

fn nearly_full(why: &str) -> String {
    format!("killed: the node's disk is nearly full, and {why}")
}

/// Kills another tenant's workload if that is over its allowance by what `tenant` lacks, and waits for its end. Blocks.
pub(super) fn relieve(parts: &Parts, tenant: &TenantId, bytes: u64) -> bool {
    let disk = Disk::of(parts);
    let tenants = measure(parts, disk);
    let over = furthest_over(&tenants, other_space(parts, disk), disk.floor());
    let over = over.filter(|(other, excess)| *other != tenant && *excess >= bytes);
    let Some((run, why)) = over.and_then(|over| choose_victim(parts, &tenants, over)) else {
        return false;
    };
    let reason = nearly_full(&why);
    kill(run, &parts.directory(run), &reason);
    parts.report(run, &format!("The workload was {reason}"));
    let deadline_ms = parts.clock.boot_ms() + END_WAIT_MS;
    while super::runs(parts).is_some_and(|(live, _)| live.contains(&run)) && parts.clock.boot_ms() < deadline_ms {
        std::thread::sleep(BUSY_TICK);
    }
    true
}

/// Kills workloads that exceed their scratch limit or endanger the Raft log. Ends with the node.
pub(crate) fn watch(parts: &Weak<Parts>) {
    let mut meter = Meter::default();
    while let Some(parts) = parts.upgrade() {
        let busy = !(parts.state)().assignments(parts.node).is_empty();
        match busy {
            true => meter.look(&parts),
            false => meter = Meter::default(),
        }
        drop(parts);
        std::thread::sleep(if busy { BUSY_TICK } else { IDLE_TICK / 2 });
    }
}

#[derive(Default)]
struct Meter {
    /// Each run's usage, with its tenant's cache, when the disk was last above the floor.
    baseline: BTreeMap<RunKey, u64>,
    /// What could still be written before any limit, at the last measurement.
    headroom: u64,
    /// No run can be over its limit while more than this is free.
    safe_above: u64,
    next_ms: u64,
    /// Since when the disk has been far below the floor, without a kill.
    critical_since_ms: Option<u64>,
}

/// Kills the workloads that are over their scratch limit or whose cache is over its tenant's quota. Returns the least that is left
/// of any limit.
fn enforce_limits(parts: &Parts, tenants: &Tenants, limit: u64) -> u64 {
    let (state, mut headroom) = ((parts.state)(), limit);
    for (tenant, usage) in tenants {
        let quota = state.storage_quota(tenant).unwrap_or(u64::MAX);
        for (run, own) in &usage.runs {
            let directory = parts.directory(*run);
            let limits = [
                ("its files use", *own, "the scratch limit", limit),
                ("its cache uses", usage.cache, "the tenant's storage quota", quota),
            ];
            for (what, used, name, most) in limits.into_iter().filter(|_| directory.join(SETUP_FILE).exists()) {
                match most.checked_sub(used) {
                    Some(left) => headroom = headroom.min(left),
                    None => kill(
                        *run,
                        &directory,
                        &format!("killed: {what} {}, and {name} is {}", size(used), size(most)),
                    ),
                }
            }
        }
    }
    headroom
}

impl Meter {
    fn look(&mut self, parts: &Arc<Parts>) {
        let (disk, now_ms) = (Disk::of(parts), parts.clock.boot_ms());
        // Space that a deletion frees is there for a run to take.
        self.safe_above = self.safe_above.max(disk.free.saturating_sub(self.headroom));
        self.critical_since_ms.take_if(|_| disk.free >= disk.floor() / 4);
        let is_known = |run: &RunKey| self.baseline.keys().any(|known| known.lease == run.lease);
        if disk.free > self.safe_above && now_ms < self.next_ms && !has_newcomer(parts, is_known) {
            return;
        }
        let (limit, tenants) = (disk.limit(parts), measure(parts, disk));
        let headroom = enforce_limits(parts, &tenants, limit);
        if disk.free < disk.floor() / 4 {
            self.critical_since_ms.get_or_insert(now_ms);
        }
        let with_cache = |usage: &Usage| Vec::from_iter(usage.runs.iter().map(|(run, own)| (*run, own + usage.cache)));
        let measured: BTreeMap<_, _> = tenants.values().flat_map(with_cache).collect();
        let culprit = (disk.free < disk.floor())
            .then(|| self.culprit(parts, disk, &tenants, &measured))
            .flatten();
        if let Some((run, why)) = &culprit {
            let (run, reason) = (*run, nearly_full(why));
            // Also through the log, because the disk may have no room for the workload's output. The kill must not wait for it.
            let (reporter, text) = (parts.clone(), format!("The workload was {reason}"));
            parts.runtime.spawn_blocking(move || reporter.report(run, &text));
            kill(run, &parts.directory(run), &reason);
            let has_large_cache = |usage: &Usage| usage.runs.contains_key(&run) && usage.cache >= disk.floor();
            if tenants.values().any(has_large_cache) {
                evict_cache(parts, run);
            }
            self.critical_since_ms = None;
        }
        if culprit.is_some() || disk.free >= disk.floor() {
            self.baseline = measured;
        }
        // In steps, so that a run just below its limit or a disk just above the floor is not measured without pause.
        self.headroom = headroom
            .min(disk.free.saturating_sub(disk.floor()))
            .max(disk.floor().min(limit) / 32);
        (self.safe_above, self.next_ms) = (disk.free.saturating_sub(self.headroom), now_ms + MEASURE_EVERY_MS);
    }

    /// The run to kill for the sake of the Raft log, and why.
    fn culprit(
        &self,
        parts: &Parts,
        disk: Disk,
        tenants: &Tenants,
        measured: &BTreeMap<RunKey, u64>,
    ) -> Option<(RunKey, String)> {
        let growth =
            |(run, now): (&RunKey, &u64)| (now.saturating_sub(self.baseline.get(run).copied().unwrap_or(0)), *run);
        let growing = measured
            .iter()
            .map(growth)
            .max()
            .filter(|(grown, _)| *grown > disk.floor() / 32);
        let growing = growing.map(|(_, run)| run);
        // Other data may have filled the disk. Nobody is stopped for that while no workload writes.
        let over = furthest_over(tenants, other_space(parts, disk), disk.floor()).filter(|_| growing.is_some());
        // Among a tenant's own workloads, the one that writes is killed.
        let other = over.filter(|(tenant, _)| growing.is_none_or(|run| !tenants[*tenant].runs.contains_key(&run)));
        if let Some(culprit) = other.and_then(|over| choose_victim(parts, tenants, over)) {
            return Some(culprit);
        }
        let state = (parts.state)();
        let tenant_of = |run: &RunKey| state.leases.get(&run.lease).map(|lease| &lease.requested.tenant);
        if let Some(run) = growing.filter(|run| self.critical_since_ms.is_some() || !is_evicting(parts, tenant_of(run)))
        {
            return Some((run, "this workload was filling it".to_owned()));
        }
        // Files can be hidden from every measurement, so the last resort is the newest sandbox.
        self.critical_since_ms
            .filter(|since_ms| parts.clock.boot_ms() > since_ms + EVICTION_MS)?;
        let is_sandboxed = |run: &RunKey| tenant_of(run).is_some_and(|tenant| state.sandbox_uid(tenant).is_some());
        let newest = measured.keys().copied().rfind(is_sandboxed)?;
        Some((newest, "this was its newest sandbox".to_owned()))
    }
}

/// Deletes a killed run's cache unless another run uses it. Ordinary eviction waits for the run's end to be committed, and a
/// neighbour that writes meanwhile would be killed too.
fn evict_cache(parts: &Arc<Parts>, run: RunKey) {
    let [_, link] = USED_LINKS;
    let cache = parts.directory(run).join(link).read_link();
    if cache.is_ok_and(|cache| super::discard_unclaimed(parts, &cache, Some(run))) {
        let owner = parts.clone();
        parts.runtime.spawn_blocking(move || super::empty_trash(&owner));
        // The next look would find the disk as full as before. The last of its space is not risked for that.
        let (deadline_ms, floor) = (parts.clock.boot_ms() + END_WAIT_MS, Disk::of(parts).floor());
        while (floor / 16..floor).contains(&Disk::of(parts).free) && parts.clock.boot_ms() < deadline_ms {
            std::thread::sleep(BUSY_TICK / 10);
        }
    }
}

/// Whether a workload runs that has not been measured, and whose tenant's quota may be the nearest limit.
fn has_newcomer(parts: &Parts, is_known: impl Fn(&RunKey) -> bool) -> bool {
    let (state, limit) = ((parts.state)(), Disk::of(parts).limit(parts));
    state.assignments(parts.node).iter().any(|assigned| {
        let (lease, epoch, attempt) = (
            assigned.lease.id(),
            assigned.placement.epoch,
            assigned.placement.attempt,
        );
        let (run, quota) = (
            RunKey { lease, epoch, attempt },
            state.storage_quota(&assigned.lease.requested.tenant),
        );
        quota.is_some_and(|quota| quota < limit) && !is_known(&run) && enter::is_running(&parts.directory(run))
    })
}

fn kill(run: RunKey, directory: &Path, reason: &str) {
    let killed = enter::kill(directory, reason);
    tracing::warn!(%run, ?killed, "{reason}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_is_furthest_over_its_share_of_the_space_is_stopped() {
        // Each tenant's GPUs of eight, and what it has.
        for (blue, red, free, expected) in [
            ((1, 60), (1, 880), 60, Some(("red", 755))),
            ((7, 800), (1, 200), 0, Some(("red", 75))),
            ((7, 875), (1, 125), 0, None),
            ((1, 9), (1, 5), 0, None),
            ((4, 900), (1, 100), 0, Some(("blue", 400))),
        ] {
            let usage = |(gpus, cache): (u64, u64)| Usage {
                cache,
                share: gpus * WHOLE / 8,
                ..Usage::default()
            };
            let tenants = Tenants::from([
                ("blue".parse().unwrap(), usage(blue)),
                ("red".parse().unwrap(), usage(red)),
            ]);
            let over = furthest_over(&tenants, free, 40).map(|(tenant, excess)| (tenant.as_str(), excess));
            assert_eq!(over, expected, "{blue:?} {red:?}");
        }
    }
}
