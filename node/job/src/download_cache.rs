//! This node's download cache, and the status that it reports to other nodes.
//!
//! Each copy is a directory with a chunk store and a [`Record`]. It may be deleted at any moment; its readers then go elsewhere.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, UNIX_EPOCH};

use holdfast_checkpoint::bundle::{Cache, Writer};
use holdfast_client::wire::storage::NodeFiles;
use holdfast_executor::supervisor::record::write_atomic;
use holdfast_proto::billing::account::Status as AccountStatus;
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::download::CACHED_MAX;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{NodeId, TenantId};
use holdfast_proto::setting::Setting;
use holdfast_proto::version;
use serde::{Deserialize, Serialize};

use crate::context::{DOWNLOADS_DIR, JobContext};
use crate::lock;

const RECORD_FILE: &str = "download.json";
/// Least time between two reports, each of which is a log entry.
const TICK: Duration = Duration::from_secs(1);
/// A copy that nothing has used for a week is deleted.
const UNUSED_MS_MAX: u64 = 7 * 86_400_000;
/// Elections that a voter remembers. Forgetting one costs at most another download.
const ELECTIONS_MAX: usize = 4_096;

static COPIES: Mutex<Vec<Arc<CachedDownload>>> = Mutex::new(Vec::new());
/// The progress of each download that a run is working on.
static ACTIVE: Mutex<BTreeMap<(NodeId, Key), Weak<AtomicU64>>> = Mutex::new(BTreeMap::new());
/// On a voter: the node elected to fetch each download from its origin, newest first.
static ELECTED: Mutex<VecDeque<(Key, NodeId)>> = Mutex::new(VecDeque::new());

/// Names immutable content.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Key {
    pub(crate) tenant: TenantId,
    pub(crate) source_id: String,
    /// A hash of the source and of its version at the origin.
    pub(crate) version: String,
    pub(crate) is_image: bool,
}

/// Qualifies the name of a source with a [`crate::cache_scope`].
pub(crate) fn scoped(scope: &str, name: &str) -> String {
    match scope.is_empty() {
        true => name.to_owned(),
        false => format!("{scope}\0{name}"),
    }
}

/// Written last, so a directory without one is incomplete.
#[derive(Serialize, Deserialize)]
pub(crate) struct Record {
    key: Key,
    pub(crate) shard: Shard,
}

pub(crate) struct CachedDownload {
    directory: PathBuf,
    pub(crate) record: Record,
    pub(crate) chunks: Cache,
}

/// A download's status on one node.
#[derive(Serialize, Deserialize)]
pub(crate) enum Status {
    Absent,
    /// It has moved this many bytes so far.
    Active(u64),
    Cached(Shard),
}

impl CachedDownload {
    fn used_ms(&self) -> u64 {
        let modified = self.directory.metadata().and_then(|found| found.modified());
        let since = modified.ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        since.map_or(0, |since| since.as_millis() as u64)
    }

    pub(crate) fn delete(&self) {
        // Delete the record first. Leftovers from a failure are deleted under disk pressure or at the next start.
        let _ = fs::remove_file(self.directory.join(RECORD_FILE));
        let _ = fs::remove_dir_all(&self.directory);
    }
}

fn copies(context: &JobContext) -> Vec<Arc<CachedDownload>> {
    let mut all = lock(&COPIES);
    all.retain(|copy| copy.directory.join(RECORD_FILE).exists());
    all.iter()
        .filter(|copy| copy.directory.starts_with(&context.runs))
        .cloned()
        .collect()
}

/// The size of all copies.
pub(crate) fn bytes(context: &JobContext) -> u64 {
    copies(context).iter().map(|copy| copy.record.shard.bytes).sum()
}

fn touch(context: &JobContext, directory: &Path) -> io::Result<()> {
    File::open(directory)?.set_modified(UNIX_EPOCH + Duration::from_millis(context.clock.wall_ms()))
}

/// Returns a copy, and marks it as recently used.
pub(crate) fn find(context: &JobContext, key: &Key) -> Option<Arc<CachedDownload>> {
    copies(context)
        .into_iter()
        .find(|copy| copy.record.key == *key && touch(context, &copy.directory).is_ok())
}

/// Returns the version that this node has of a key's source.
pub(crate) fn version(context: &JobContext, key: &Key) -> Option<String> {
    let mut keys = copies(context).into_iter().map(|copy| copy.record.key.clone());
    let found = keys.find(|own| own.tenant == key.tenant && own.source_id == key.source_id);
    found.map(|own| own.version)
}

/// Whether another copy would displace one.
pub(crate) fn is_full(context: &JobContext) -> bool {
    copies(context).len() >= CACHED_MAX
}

/// Deletes the copies that `is_chosen` selects.
pub(crate) fn delete(context: &JobContext, is_chosen: impl Fn(&Key) -> bool) {
    copies(context)
        .iter()
        .filter(|copy| is_chosen(&copy.record.key))
        .for_each(|copy| copy.delete());
}

/// Deletes a tenant's cached images if `kind` is `Images`, and otherwise its cached inputs and models.
pub(crate) fn delete_files(context: &JobContext, tenant: &TenantId, kind: NodeFiles) {
    delete(context, |key| {
        key.tenant == *tenant && key.is_image == (kind == NodeFiles::Images)
    });
}

/// Adds the bundle that `fill` writes.
pub(crate) fn insert(
    context: &JobContext,
    key: &Key,
    fill: impl FnOnce(Writer) -> io::Result<Shard>,
) -> io::Result<()> {
    let directory = tempfile::Builder::new()
        .prefix(&key.source_id)
        .tempdir_in(context.runs.join(DOWNLOADS_DIR))?;
    let chunks = context
        .engine
        .open_cache(&key.tenant, directory.path().to_owned())
        .map_err(io::Error::other)?;
    let record = Record {
        key: key.clone(),
        shard: fill(context.engine.write_cache(&chunks))?,
    };
    write_atomic(directory.path(), RECORD_FILE, &record)?;
    touch(context, directory.path())?;
    lock(&COPIES).push(Arc::new(CachedDownload {
        directory: directory.keep(),
        record,
        chunks,
    }));
    Ok(())
}

/// Claims a download on this node until the returned byte counter is dropped. `None` if another run holds the claim.
pub(crate) fn begin(context: &JobContext, key: &Key) -> Option<Arc<AtomicU64>> {
    let (mut active, progress) = (lock(&ACTIVE), Arc::default());
    active.retain(|_, progress| progress.strong_count() > 0);
    let own = Arc::downgrade(&progress);
    let first = active.entry((context.node, key.clone())).or_insert_with(|| own.clone());
    first.ptr_eq(&own).then_some(progress)
}

pub(crate) fn status(context: &JobContext, key: &Key) -> Status {
    // In this order, a download that ends in between is not reported as absent.
    let progress = lock(&ACTIVE).get(&(context.node, key.clone())).and_then(Weak::upgrade);
    match find(context, key) {
        Some(copy) => Status::Cached(copy.record.shard.clone()),
        None => progress.map_or(Status::Absent, |bytes| Status::Active(bytes.load(Relaxed))),
    }
}

/// Returns the node that downloads from the origin. This is a compare-and-swap: of the candidates that give up on one node, the
/// first replaces it.
pub(crate) fn elect(key: Key, candidate: NodeId, failed: &[NodeId]) -> NodeId {
    let mut elected = lock(&ELECTED);
    let last = elected
        .iter()
        .position(|(known, _)| *known == key)
        .and_then(|at| elected.remove(at));
    let node = last
        .map(|(_, node)| node)
        .filter(|node| !failed.contains(node))
        .unwrap_or(candidate);
    elected.push_front((key, node));
    elected.truncate(ELECTIONS_MAX);
    node
}

fn load(context: &JobContext, directory: PathBuf) -> Option<CachedDownload> {
    let record: Record = serde_json::from_slice(&fs::read(directory.join(RECORD_FILE)).ok()?).ok()?;
    let chunks = context.engine.open_cache(&record.key.tenant, directory.clone()).ok()?;
    Some(CachedDownload {
        directory,
        record,
        chunks,
    })
}

/// Deletes expired and surplus copies, and reports the rest.
fn prune(context: &JobContext) {
    let (state, mut all, mut counts) = ((context.state)(), copies(context), BTreeMap::new());
    all.sort_by_cached_key(|copy| std::cmp::Reverse(copy.used_ms()));
    // Rank copies round-robin by tenant, newest first, so that one tenant cannot crowd out the others.
    let rank = |copy: Arc<CachedDownload>| {
        let count = counts
            .entry(copy.record.key.tenant.clone())
            .and_modify(|count| *count += 1);
        (*count.or_insert(0), copy)
    };
    let mut ranked: Vec<_> = all.into_iter().map(rank).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    let mut report = BTreeMap::new();
    for (_, copy) in ranked {
        let Record { key, shard } = &copy.record;
        // Look up the tenant's account in the billing state (`books`).
        let is_closed = state.books.account(&key.tenant).status == AccountStatus::Closed;
        if is_closed || report.len() == CACHED_MAX || copy.used_ms() + UNUSED_MS_MAX < context.clock.wall_ms() {
            copy.delete();
        } else {
            report.insert(key.source_id.clone(), shard.bytes);
        }
    }
    let reported = state.fields_of(&Entity::Node(context.node)).downloads.iter().flatten();
    // Report changes, if the cluster version (`level`) supports that.
    if state.cluster.level >= version::ACCOUNTING && reported.ne(&report) && (context.permitted)() {
        context.set(Setting::Downloads(context.node, report));
    }
}

/// Loads the copies of earlier daemons in the background, and keeps the report current until the node ends.
pub(crate) fn start(context: &Arc<JobContext>) -> io::Result<()> {
    let root = context.runs.join(DOWNLOADS_DIR);
    fs::create_dir_all(&root)?;
    let mut earlier: Vec<_> = fs::read_dir(&root)?.flatten().map(|entry| entry.path()).collect();
    let context = Arc::downgrade(context);
    let task = move || {
        while let Some(context) = context.upgrade() {
            for directory in earlier.drain(..) {
                match load(&context, directory.clone()) {
                    Some(copy) => lock(&COPIES).push(Arc::new(copy)),
                    None => drop(fs::remove_dir_all(directory)),
                }
            }
            prune(&context);
            drop(context);
            std::thread::sleep(TICK);
        }
    };
    std::thread::Builder::new()
        .name("download-cache".to_owned())
        .spawn(task)
        .map(drop)
}
