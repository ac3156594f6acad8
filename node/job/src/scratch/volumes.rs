//! Disk accounting for volume directories: which can be evicted, and how much space their next snapshots need.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use holdfast_checkpoint::volume::VOLUMES_DIR;
use holdfast_executor::assignment::RunKey;
use holdfast_proto::id::LeaseId;
use holdfast_storage::machine::State;
use holdfast_storage::machine::volume::VolumeRef;

use super::{Disk, children, discard, discard_unused, oldest_first, pins, storage};
use crate::context::{JobContext, MOUNTS_DIR};
use crate::lock;

/// Records the id mapping of a directory's files, and marks it complete: a restore writes it last, and a deletion
/// removes it first.
pub(crate) const OWNERS_FILE: &str = "owners.json";

const STANDBY_EXTENSION: &str = "standby";
/// A volume that has not been written for this long gets no standby copy.
const STANDBY_MS: u64 = 3 * 86_400_000;

/// How much of each working copy the chunk store has.
static STORED: Mutex<BTreeMap<PathBuf, u64>> = Mutex::new(BTreeMap::new());

/// Each working copy's usage at its last measurement, and whether a capture has found it unchanged since.
static MEASURED: Mutex<BTreeMap<PathBuf, (Option<u64>, bool)>> = Mutex::new(BTreeMap::new());

/// Records whether a working copy has changed between its last two captures.
pub(crate) fn set_unchanged(directory: &Path, is_unchanged: bool) {
    let mut measured = lock(&MEASURED);
    match measured.get_mut(directory) {
        Some((_, is_confirmed)) if is_unchanged => *is_confirmed = true,
        _ => drop(measured.remove(directory)),
    }
}

/// Measures a working copy. A routine measurement relies on a capture that has just listed it.
fn working_usage(disk: Disk, directory: &Path, is_routine: bool) -> u64 {
    let known = lock(&MEASURED).insert(directory.to_owned(), (None, false));
    let known = known.and_then(|(bytes, is_confirmed)| bytes.filter(|_| is_confirmed && is_routine));
    let bytes = known.unwrap_or_else(|| disk.usage(directory));
    // The entry is gone if a capture has found changes meanwhile.
    if let Some(entry) = lock(&MEASURED).get_mut(directory) {
        *entry = (Some(bytes), false);
    }
    bytes
}

pub(crate) fn set_stored(directory: &Path, bytes: u64) {
    lock(&STORED).insert(directory.to_owned(), bytes);
    storage::invalidate_size(directory);
}

/// Where the read-only copy of a snapshot is.
pub(crate) fn shared_directory(context: &JobContext, volume: VolumeRef<'_>, snapshot: Option<u64>) -> PathBuf {
    let uid = (context.state)().sandbox_uid(&volume.name.tenant).unwrap_or(0);
    let root = snapshot
        .and_then(|id| volume.shard(id))
        .map(|shard| shard.root.digest)
        .unwrap_or_default();
    context
        .volumes()
        .directory(volume.id())
        .with_extension(format!("{uid}-{root}"))
}

/// Where a volume's standby copy is.
pub(crate) fn standby_directory(context: &JobContext, volume: LeaseId) -> PathBuf {
    context.volumes().directory(volume).with_extension(STANDBY_EXTENSION)
}

fn is_standby(directory: &Path) -> bool {
    directory.extension().is_some_and(|name| name == STANDBY_EXTENSION)
}

pub(crate) fn standby_directories(context: &JobContext) -> Vec<PathBuf> {
    let mut all = children(&context.runs.join(VOLUMES_DIR));
    all.retain(|directory| is_standby(directory));
    all
}

fn is_written_here(context: &JobContext, state: &State, volume: VolumeRef<'_>) -> bool {
    state
        .writer_of(volume)
        .is_some_and(|lease| lease.nodes().any(|node| node == context.node))
}

/// Whether this node has a replica of an active volume, and another node has its working copy.
pub(crate) fn is_standby_for(context: &JobContext, state: &State, volume: VolumeRef<'_>) -> bool {
    let (status, node) = (volume.status, context.node);
    volume.head().is_some_and(|head| head.holders.contains(&node))
        && status.writer.is_some()
        && context.clock.wall_ms() < status.saved.0 + STANDBY_MS
        && status.dirty.map(|copy| copy.node).or(status.clean_on) != Some(node)
        && state.is_in_service(node)
        && !is_written_here(context, state, volume)
}

/// Returns the size of a volume's current snapshot if this node has no replica of it. The next save stores all of it.
pub(crate) fn bytes_without_local_replica(context: &JobContext, volume: VolumeRef<'_>) -> u64 {
    volume
        .head()
        .filter(|head| !head.holders.contains(&context.node))
        .map_or(0, |head| head.bytes)
}

/// The disk usage of a run's volumes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MountUsage {
    pub(super) bytes: u64,
    /// Bytes that their next snapshots will add to the store.
    pub(super) unstored: u64,
}

pub(super) fn measure(
    context: &JobContext,
    disk: Disk,
    run: RunKey,
    is_routine: bool,
    mut is_first: impl FnMut(&Path) -> bool,
) -> MountUsage {
    let (links, mut mounted) = (
        children(&context.directory(run).join(MOUNTS_DIR)),
        MountUsage::default(),
    );
    for directory in links
        .iter()
        .filter_map(|link| link.read_link().ok())
        .filter(|directory| is_first(directory))
    {
        // Only read-only copies have an extension. Their size does not change, so it is cached.
        let bytes = if directory.extension().is_some() {
            storage::size_of(context, &directory)
        } else {
            working_usage(disk, &directory, is_routine)
        };
        mounted.bytes += bytes;
        // Without a replica here, the store may have collected what the last capture added.
        let state = (context.state)();
        let volume = volume_of(&directory).and_then(|id| state.volume_by_id(id));
        let stored_bytes_max = volume
            .filter(|volume| bytes_without_local_replica(context, *volume) > 0)
            .map_or(u64::MAX, |volume| context.engine.stored_bytes(&volume.name.tenant));
        mounted.unstored += lock(&STORED)
            .get(&directory)
            .map_or(0, |stored| bytes.saturating_sub(stored_bytes_max.min(*stored)));
    }
    mounted
}

/// Oldest first.
pub(super) fn directories(context: &JobContext) -> Vec<PathBuf> {
    oldest_first(children(&context.runs.join(VOLUMES_DIR)))
}

pub(crate) fn volume_of(directory: &Path) -> Option<LeaseId> {
    Some(LeaseId::from_index(directory.file_stem()?.to_str()?.parse().ok()?))
}

/// Discards a directory of any kind, unless it is in use or has unsaved changes.
pub(super) fn discard_saved(context: &JobContext, path: &Path) -> bool {
    if !path.starts_with(context.runs.join(VOLUMES_DIR)) || path.extension().is_some() {
        return discard_unused(context, path);
    }
    let exclusive = volume_of(path).and_then(|id| context.volumes().lock_unused(id));
    exclusive.is_some_and(|_held| {
        discard(context, path);
        lock(&STORED).remove(path);
        lock(&MEASURED).remove(path);
        true
    })
}

/// Discards this node's working copy of a volume. Returns false, and keeps it, if it has unsaved changes or `run` is
/// not the next run.
pub(crate) fn discard_working_copy(context: &JobContext, volume: LeaseId, run: RunKey) -> bool {
    let exclusive = context.runtime.block_on(context.volumes().lock_saved(volume, run));
    exclusive
        .map(|_held| discard(context, &context.volumes().directory(volume)))
        .is_some()
}

/// Discards the directories that no start can use any more, and returns the others that may be evicted.
pub(super) fn prune(context: &JobContext) -> Vec<PathBuf> {
    let mut unused = directories(context);
    let Some(pins) = unused.first().and_then(|_| pins(context)) else {
        return Vec::new();
    };
    let state = (context.state)();
    let is_current = |directory: &PathBuf| {
        let id = volume_of(directory).filter(|_| pins.iter().all(|(_, pinned)| pinned != directory))?;
        if directory.extension().is_none() {
            return Some(context.volumes().lock_unused(id)?.1);
        }
        Some(
            state
                .volume_by_id(id)
                .is_some_and(|volume| match is_standby(directory) {
                    // A start that has been placed here is about to take it.
                    true => {
                        is_standby_for(context, &state, volume)
                            || (is_written_here(context, &state, volume) && volume.unsaved_on(context.node).is_none())
                    }
                    false => shared_directory(context, volume, volume.status.head) == *directory,
                }),
        )
    };
    unused.retain(|directory| {
        is_current(directory).is_some_and(|is_current| is_current || !discard_saved(context, directory))
    });
    unused
}
