//! Keeps the current snapshot of each active volume unpacked on the node that holds its other replica, so that this node can
//! take over at once.
//!
//! A standby copy is a cache. Only files whose stamps are still as indexed are reused, and it is dropped after a reboot and
//! at the age at which the scrubber would have verified a replica again.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use holdfast_base::share::Party;
use holdfast_checkpoint::listing::Listing;
use holdfast_checkpoint::snapshot::capture::Tree;
use holdfast_checkpoint::snapshot::fill::{self, Fill};
use holdfast_checkpoint::snapshot::{Snapshot, cost_of};
use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::lease::LeaseStatus;
use holdfast_storage::machine::State;
use holdfast_storage::machine::volume::VolumeRef;

use super::owners::Owners;
use super::{
    DEFERRED_BYTES_MIN, VOLATILE_FILE, capture, create_directory, index, into_io, is_complete, owners_of, restore,
    reuse,
};
use crate::context::{EVICTION, JobContext};
use crate::lock;
use crate::scratch::volumes::{OWNERS_FILE, is_standby_for, standby_directories, standby_directory};
use crate::scratch::{self, Disk, storage};

/// The root of the snapshot in a copy. It is absent during an update.
const SNAPSHOT_FILE: &str = "snapshot";
const AGE_MAX: Duration = Duration::from_secs(7 * 86_400);
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// A pass begins no further update after this long.
const PASS_MS: u64 = 2_000;
/// While a volume is written, its updates take a tenth of the time, or else are this far apart.
const REST_PER_UPDATE: u64 = 10;
const REST_MS_MAX: u64 = 10 * 60_000;
/// An update fails at once while the node's earlier working copy still takes the space.
const FAILED_REST_MS_MIN: u64 = 10_000;
/// A start and its fill read from this node's disk. A new copy waits for as long as they should take.
const START_MS: u64 = 15_000;
const FILL_BYTES_PER_MS: u64 = 100_000;

/// Orders the start of an update and a takeover.
static CLAIM: Mutex<()> = Mutex::new(());

/// The unpacked size of each volume's current snapshot, so that the file list of one that does not fit is read only once.
type Sizes = BTreeMap<(LeaseId, Chunk), u64>;

/// Returns the root of the snapshot in a copy that may be reused.
fn root_of(directory: &Path, owners: Owners) -> Option<String> {
    let age = directory
        .join(VOLATILE_FILE)
        .metadata()
        .ok()?
        .modified()
        .ok()?
        .elapsed();
    let is_usable = age.unwrap_or_default() < AGE_MAX && is_complete(directory) && owners_of(directory).ok()? == owners;
    is_usable.then(|| fs::read_to_string(directory.join(SNAPSHOT_FILE)).ok())?
}

/// Moves a volume's standby copy to `target`, or else that of a volume with the same snapshot, such as a fork's original.
/// Returns whether there was one.
pub(super) fn take(context: &JobContext, tenant: &TenantId, id: LeaseId, snapshot: &Snapshot, target: &Path) -> bool {
    let (state, owners) = ((context.state)(), Owners::of(context, tenant));
    let related = state.volumes().filter(|volume| {
        volume.name.tenant == *tenant && volume.files.shards().any(|shard| shard.root == snapshot.shard.root)
    });
    let mut copies = std::iter::once(id)
        .chain(related.map(VolumeRef::id))
        .map(|id| standby_directory(context, id));
    let (_claim, _eviction) = (lock(&CLAIM), lock(&EVICTION));
    copies.find(|copy| root_of(copy, owners).is_some()).is_some_and(|copy| {
        storage::invalidate_size(&copy);
        // It is not complete until it has been brought up to date.
        [OWNERS_FILE, SNAPSHOT_FILE]
            .iter()
            .all(|name| fs::remove_file(copy.join(name)).is_ok())
            && fs::rename(copy, target).is_ok()
    })
}

/// Whether a volume's writer has started so recently that it may still be fetching its files.
fn may_be_filling(context: &JobContext, state: &State, volume: VolumeRef<'_>) -> bool {
    let fill_ms = START_MS + volume.head().map_or(0, |head| head.bytes) / FILL_BYTES_PER_MS;
    let writer = state.writer_of(volume);
    writer.is_some_and(|lease| context.clock.wall_ms() < lease.since.0 + fill_ms)
}

/// Whether a lease on this node is waiting for its own files, which come first.
fn is_restoring(context: &JobContext, state: &State) -> bool {
    let is_preparing = |id: &LeaseId| {
        let lease = state.leases.get(id).filter(|_| !state.mounts_of(*id).is_empty());
        // A longer start waits for something else, such as its image.
        let recent = lease.filter(|lease| context.clock.wall_ms() < lease.since.0 + START_MS);
        recent.is_some_and(|lease| matches!(lease.status, LeaseStatus::Placed | LeaseStatus::Starting))
    };
    let is_filling = |fill: &Arc<Fill>| fill.is_in_use() && fill.progress().is_some_and(|left| left.error.is_none());
    state.leases_on(context.node).iter().any(is_preparing) || fill::all().iter().any(is_filling)
}

/// Updates the copies. Ends with the node.
pub(crate) fn keep(context: &Weak<JobContext>) {
    let (mut due_ms, mut sizes) = (BTreeMap::new(), Sizes::new());
    while let Some(context) = context.upgrade() {
        let (state, now_ms) = ((context.state)(), context.clock.boot_ms());
        due_ms.retain(|_, (due_ms, _)| now_ms < *due_ms);
        sizes.retain(|(id, root), _| {
            state
                .volume_by_id(*id)
                .and_then(|volume| volume.head())
                .is_some_and(|head| head.root == *root)
        });
        let is_due = |volume: &VolumeRef<'_>| {
            let directory = standby_directory(&context, volume.id());
            let is_resting = due_ms
                .get(&volume.id())
                .is_some_and(|(_, has_failed)| *has_failed || (directory.exists() && volume.status.dirty.is_some()));
            let is_starting = !directory.exists() && may_be_filling(&context, &state, *volume);
            let head = volume
                .head()
                .filter(|head| head.bytes >= DEFERRED_BYTES_MIN && !is_resting && !is_starting);
            head.is_some_and(|head| {
                root_of(&directory, Owners::of(&context, &volume.name.tenant)) != Some(head.root.digest.to_string())
            })
        };
        let is_idle = rustix::process::geteuid().is_root() && !is_restoring(&context, &state);
        let own = state
            .volumes()
            .filter(|volume| is_idle && is_standby_for(&context, &state, *volume));
        // A pass goes on after a quick failure, so that volumes that do not fit hold back no other.
        let is_state_recent = |_: &VolumeRef<'_>| context.clock.boot_ms() < now_ms + PASS_MS;
        for volume in Vec::from_iter(own.filter(is_due))
            .into_iter()
            .take_while(is_state_recent)
        {
            let updated = update(&context, volume, &mut sizes);
            let mut rest_ms = REST_MS_MAX.min(REST_PER_UPDATE * (context.clock.boot_ms() - now_ms));
            if let Err(error) = &updated {
                tracing::debug!(volume = %volume.name, %error, "no standby copy");
                scratch::discard(&context, &standby_directory(&context, volume.id()));
                rest_ms = rest_ms.max(FAILED_REST_MS_MIN);
            }
            due_ms.insert(volume.id(), (context.clock.boot_ms() + rest_ms, updated.is_err()));
        }
        drop((state, context));
        std::thread::sleep(CHECK_EVERY);
    }
}

/// Fails unless the copies take at most half of the space that would be free without them, and cause no disk pressure.
fn check_room(context: &JobContext, directory: &Path, bytes: u64) -> io::Result<()> {
    let size = |path: &Path| {
        if path.exists() {
            storage::size_of(context, path)
        } else {
            0
        }
    };
    let taken: u64 = standby_directories(context).iter().map(|path| size(path)).sum();
    let (added, disk) = (bytes.saturating_sub(size(directory)), Disk::of(context));
    match disk.can_cache(added) && taken + 2 * added <= disk.free {
        true => Ok(()),
        false => Err(io::ErrorKind::StorageFull.into()),
    }
}

fn update(context: &JobContext, volume: VolumeRef<'_>, sizes: &mut Sizes) -> io::Result<()> {
    let (tenant, directory) = (&volume.name.tenant, &standby_directory(context, volume.id()));
    let owners = Owners::of(context, tenant);
    let head = volume.head().ok_or(io::ErrorKind::NotFound)?;
    let bytes = sizes.entry((volume.id(), head.root)).or_insert(head.bytes);
    check_room(context, directory, *bytes)?;
    let snapshot = context
        .runtime
        .block_on(context.volumes().read(volume.id(), volume, volume.status.head));
    let snapshot = snapshot.map_err(into_io)?.ok_or(io::ErrorKind::NotFound)?;
    *bytes = Disk::of(context).needed_for(cost_of(&snapshot.rows));
    check_room(context, directory, *bytes)?;
    let is_reused = {
        let _claim = lock(&CLAIM);
        root_of(directory, owners).is_some() && fs::remove_file(directory.join(SNAPSHOT_FILE)).is_ok()
    };
    let kept = match is_reused {
        true => reuse::prune(directory, tenant, owners, &snapshot.rows)?,
        false => {
            scratch::discard(context, directory);
            create_directory(context, directory).map(|()| Vec::new())?
        }
    };
    let check = |_| match directory.exists() && !Disk::of(context).is_under_pressure() {
        true => Ok(()),
        false => Err(io::ErrorKind::StorageFull.into()),
    };
    let steps = restore::plan(&snapshot.rows, &kept, false);
    restore::run(&context.runtime, &snapshot, directory, owners, steps, &check)?;
    restore::complete(directory, owners)?;
    let listing = Listing::of(&File::open(directory)?, &capture::TOPS, &Party::Tenant(tenant.clone()))?;
    index::save(directory, Tree::restored(&listing, &snapshot.rows))?;
    holdfast_executor::supervisor::record::write_atomic(directory, OWNERS_FILE, &owners)?;
    storage::invalidate_size(directory);
    fs::write(directory.join(SNAPSHOT_FILE), snapshot.shard.root.digest.to_string())
}
