//! The files that one node keeps for a tenant beside its runs: caches, unpacked images and uploads that no lease uses yet.
//!
//! They count towards the tenant's storage quota together with its replicated files.
//! A live run pins its image and cache with a symlink, which protects them from eviction; see [`scratch::pin`].

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use holdfast_client::job_backend::JobError;
use holdfast_client::wire::storage::{NodeFiles, NodeStorage};
use holdfast_executor::supervisor::setup::LAYER_DIR;
use holdfast_proto::billing::account::Status;
use holdfast_proto::id::{LeaseId, TenantId};

use crate::context::{CACHE_LINK, CACHES_DIR, IMAGES_DIR, JobContext, TENANTS_DIR, size};
use crate::lock;
use crate::scratch::{self, children, quota};
use crate::tree::Dir;

/// A cache in use is measured this often.
const REMEASURE_MS: u64 = 60_000;

/// A smaller quota has no room for a shared cache: even empty directories take space.
pub(super) const CACHE_BYTES_MIN: u64 = 1 << 20;

/// The size of each cache and image, and when it was measured if a workload could still change it.
static SIZES: Mutex<BTreeMap<PathBuf, (u64, Option<u64>)>> = Mutex::new(BTreeMap::new());

/// Whether `path` is a cache that a live run pins. While the state may be stale, every cache counts as in use.
fn is_cache_in_use(context: &JobContext, path: &Path) -> bool {
    let is_unused = |pins: Vec<(_, PathBuf)>| pins.iter().all(|(_, pinned)| pinned != path);
    path.starts_with(context.runs.join(CACHES_DIR)) && !scratch::pins(context).is_some_and(is_unused)
}

/// Measures a directory's disk usage in bytes, and records it in `SIZES`. Blocks.
fn measure(context: &JobContext, path: &Path) -> u64 {
    let at_ms = is_cache_in_use(context, path).then(|| context.clock.boot_ms());
    let bytes = scratch::Disk::of(context).usage(path);
    lock(&SIZES).insert(path.to_owned(), (bytes, at_ms));
    bytes
}

/// The size of a cache, an image or an ended run's directory when it was last measured.
pub(crate) fn size_of(context: &JobContext, path: &Path) -> u64 {
    let known = lock(&SIZES).get(path).copied();
    known.map_or_else(|| measure(context, path), |(bytes, _)| bytes)
}

/// The total size of directories of ended runs. Those of unknown size are measured together.
pub(super) fn size_of_ended(context: &JobContext, paths: &[PathBuf]) -> u64 {
    let is_unknown = |path: &&Path| !lock(&SIZES).contains_key(*path);
    let unknown: Vec<&Path> = paths.iter().map(PathBuf::as_path).filter(is_unknown).collect();
    if !unknown.is_empty() {
        let measured = scratch::du_each("-k", &unknown);
        lock(&SIZES).extend(measured.into_iter().map(|(path, kib)| (path, (kib << 10, None))));
    }
    paths.iter().map(|path| size_of(context, path)).sum()
}

/// As [`size_of`], but a cache that nothing writes any more is measured once more.
fn settled_size(context: &JobContext, path: &Path) -> u64 {
    let was_in_use = lock(&SIZES).get(path).is_some_and(|(_, at_ms)| at_ms.is_some());
    match was_in_use && !is_cache_in_use(context, path) {
        true => measure(context, path),
        false => size_of(context, path),
    }
}

/// Invalidates the recorded size of a cache or an image.
pub(crate) fn invalidate_size(path: &Path) {
    lock(&SIZES).remove(path);
}

fn cache_name(tenant: &TenantId, scope: &str, owner: Option<u32>) -> String {
    format!("{tenant}.{}{scope}", owner.unwrap_or(0))
}

/// Creates the cache that [`pin_cache`] will return to a later run. It may be evicted at any time.
pub(crate) fn create_cache(
    context: &JobContext,
    tenant: &TenantId,
    scope: &str,
    owner: Option<u32>,
) -> io::Result<(PathBuf, Dir)> {
    let (caches, name) = (context.runs.join(CACHES_DIR), cache_name(tenant, scope, owner));
    let (directory, path) = (Dir::open(&caches, owner)?.create(name.as_ref())?, caches.join(name));
    quota::limit_cache(&path, (context.state)().storage_quota(tenant))?;
    Ok((path, directory))
}

/// Pins and returns a run's cache, creating it if necessary. There is one per tenant, uid and scope.
pub(crate) fn pin_cache(
    context: &JobContext,
    run: &Path,
    tenant: &TenantId,
    scope: &str,
    owner: Option<u32>,
) -> io::Result<PathBuf> {
    let path = context.runs.join(CACHES_DIR).join(cache_name(tenant, scope, owner));
    let quota = (context.state)().storage_quota(tenant);
    if quota.is_some_and(|quota| quota < CACHE_BYTES_MIN) {
        // Programs write to a cache by default, so the run gets its own, in its scratch space.
        let layer = run.join(LAYER_DIR);
        fs::create_dir_all(&layer)?;
        Dir::open(&layer, owner)?.create(CACHES_DIR.as_ref())?;
        return Ok(layer.join(CACHES_DIR));
    }
    // Drop an over-quota cache, or the new workload would be killed for it too.
    if quota.is_some_and(|quota| quota < scratch::Disk::of(context).total && settled_size(context, &path) >= quota) {
        scratch::discard_unused(context, &path);
    }
    scratch::pin(&path, &run.join(CACHE_LINK))?;
    create_cache(context, tenant, scope, owner)?;
    if let Some((_, at_ms)) = lock(&SIZES).get_mut(&path) {
        at_ms.get_or_insert(context.clock.boot_ms());
    }
    Ok(path)
}

/// Every tenant's caches and images.
fn files_by_tenant(context: &JobContext) -> BTreeMap<TenantId, Vec<(NodeFiles, PathBuf)>> {
    let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let mut add = |tenant: &str, kind, path: &PathBuf| {
        if let Ok(tenant) = tenant.parse() {
            all.entry(tenant).or_default().push((kind, path.clone()));
        }
    };
    for image in children(&context.runs.join(IMAGES_DIR))
        .iter()
        .filter(|path| !scratch::is_staging(path))
    {
        children(&image.join(TENANTS_DIR))
            .iter()
            .for_each(|tenant| add(&name(tenant), NodeFiles::Images, image));
    }
    for cache in children(&context.runs.join(CACHES_DIR)) {
        add(
            name(&cache).rsplit_once('.').unwrap_or_default().0,
            NodeFiles::Cache,
            &cache,
        );
    }
    all
}

/// Returns what this node keeps for a tenant. With `exact`, its caches are measured now. Blocks.
pub(crate) fn tenant_usage(context: &JobContext, tenant: &TenantId, exact: bool) -> NodeStorage {
    let mut storage = NodeStorage::default();
    storage.node = (context.state)()
        .nodes
        .get(&context.node)
        .map(|node| node.spec.label.to_string())
        .unwrap_or_default();
    storage.unused_upload_bytes = context.engine.unused_upload_bytes(tenant);
    let state = (context.state)();
    storage.unsaved_bytes = super::unsaved::copies(context, &state, Some(tenant))
        .iter()
        .map(|(_, bytes)| bytes)
        .sum();
    for (kind, path) in files_by_tenant(context).remove(tenant).unwrap_or_default() {
        match kind {
            NodeFiles::Cache if exact => storage.cache_bytes += measure(context, &path),
            NodeFiles::Cache => storage.cache_bytes += settled_size(context, &path),
            _ => storage.image_bytes += size_of(context, &path),
        }
    }
    storage
}

/// Fails if this much more would exceed a tenant's quota. Blocks.
pub(crate) fn check_quota(context: &JobContext, tenant: &TenantId, what: &str, bytes: u64) -> Result<(), JobError> {
    let state = (context.state)();
    let Some(quota) = state.storage_quota(tenant) else {
        return Ok(());
    };
    let used = state
        .stored_by(tenant)
        .total()
        .saturating_add(tenant_usage(context, tenant, false).total());
    match used.saturating_add(bytes) > quota {
        true => Err(JobError::OverQuota(format!(
            "tenant {tenant} uses {} of its storage quota of {}, and the {what} needs {} more; see `holdfast storage show`",
            size(used),
            size(quota),
            size(bytes.max(1 << 20))
        ))),
        false => Ok(()),
    }
}

/// Fails if an image alone exceeds a tenant's quota. Blocks.
pub(crate) fn check_image(context: &JobContext, tenant: &TenantId, image: &Path) -> io::Result<()> {
    let quota = (context.state)().storage_quota(tenant).unwrap_or(u64::MAX);
    if quota >= scratch::Disk::of(context).image_limit(context) || size_of(context, image) <= quota {
        return Ok(());
    }
    let (bytes, quota) = (size(size_of(context, image)), size(quota));
    Err(io::Error::other(format!(
        "it takes {bytes}, and the tenant's storage quota is {quota}"
    )))
}

/// Deletes a tenant's cache, or its reference to an image and then the image if unreferenced. Returns false if the
/// tenant is using it.
fn release_files(context: &JobContext, tenant: &TenantId, kind: NodeFiles, path: &Path) -> bool {
    if kind == NodeFiles::Cache {
        return scratch::discard_unused(context, path);
    }
    let state = (context.state)();
    let is_own = |lease| {
        state
            .leases
            .get(lease)
            .is_some_and(|lease| lease.requested.tenant == *tenant)
    };
    let Some(pins) = scratch::pins(context) else {
        return false;
    };
    if pins.iter().any(|(run, pinned)| pinned == path && is_own(&run.lease)) {
        return false;
    }
    // It is gone already if the image was evicted.
    let _ = fs::remove_file(path.join(TENANTS_DIR).join(tenant.as_str()));
    if children(&path.join(TENANTS_DIR)).is_empty() {
        scratch::discard_unused(context, path);
    }
    true
}

/// Deletes one kind of a tenant's files. False if some are in use. Blocks.
pub(crate) fn delete(context: &JobContext, tenant: &TenantId, kind: NodeFiles, lease: Option<LeaseId>) -> bool {
    match kind {
        NodeFiles::Uploads => return context.engine.release_uploads(tenant),
        NodeFiles::Scratch => return scratch::discard_ended(context, tenant, lease),
        _ => crate::download_cache::delete_files(context, tenant, kind),
    }
    let own = files_by_tenant(context).remove(tenant).unwrap_or_default();
    let chosen = own.iter().filter(|(other, _)| *other == kind);
    chosen
        .filter(|(_, path)| !release_files(context, tenant, kind, path))
        .count()
        == 0
}

/// Keeps the sizes current, and evicts the unused files of a tenant that is closed or over its quota, oldest first.
pub(crate) fn enforce_quotas(context: &JobContext) {
    let (state, all, now_ms) = ((context.state)(), files_by_tenant(context), context.clock.boot_ms());
    let is_current = |path: &Path, at_ms: u64| now_ms < at_ms + REMEASURE_MS && is_cache_in_use(context, path);
    lock(&SIZES).retain(|path, (_, at_ms)| path.exists() && at_ms.is_none_or(|at_ms| is_current(path, at_ms)));
    let stored = state.stored(&|tenant| all.contains_key(tenant));
    for (tenant, mut own) in all {
        let is_closed = state.books.account(&tenant).status == Status::Closed;
        let Some(quota) = is_closed.then_some(0).or(state.storage_quota(&tenant)) else {
            continue;
        };
        let remaining_quota = quota.saturating_sub(stored.get(&tenant).map_or(0, |stored| stored.total()));
        let mut used: u64 = own.iter().map(|(_, path)| size_of(context, path)).sum();
        own.sort_by_cached_key(|(_, path)| path.metadata().and_then(|found| found.modified()).ok());
        for (kind, path) in own {
            let bytes = size_of(context, &path);
            if (used > remaining_quota || is_closed) && release_files(context, &tenant, kind, &path) {
                used = used.saturating_sub(bytes);
            }
        }
    }
}
