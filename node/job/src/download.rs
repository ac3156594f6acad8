//! Downloads content once for each tenant: a run takes it from this node's cache, else from other nodes, else from its origin.
//!
//! A voter elects the node that goes to the origin, and the others wait while that makes progress. Safety depends on none of this:
//! a key names immutable content, so a wrong election only costs another download.

use std::cell::{Cell, RefCell};
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_checkpoint::bundle::Reader;
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::id::{NodeId, TenantId};
use holdfast_proto::job::FileEntry;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::version;
use holdfast_storage::machine::download::source_id;
use serde::de::DeserializeOwned;

use crate::context::{JobContext, size};
use crate::download_cache::{self, Key, Status};
use crate::preparation::Preparation;
use crate::scratch::{self, Disk};
use crate::tree::stored_as;
use crate::tree::{Entry, Kind};
use crate::upload::{self, entry_of};
use crate::voter::{self, Request};

const POLL: Duration = Duration::from_millis(250);
/// A downloader that averages less than 1 MB/s for 20 s is replaced. The next gets twice as long, in case the origin is slow.
const SLOWEST_BYTES_PER_MS: u64 = 1_000;
const RATE_WINDOW_MS: u64 = 20_000;
/// After so many downloaders have ended without a copy, a node stops waiting for others.
const FAILURES_MAX: u32 = 2;
/// Maximum number of holders to query and read from, nearest first.
const HOLDERS_MAX: usize = 8;
/// How often a downloader checks whether another node has finished.
const CHECK_PEERS_EVERY_MS: u64 = 3_000;

/// A progress callback. Takes the bytes downloaded from the origin so far, and fails once the download must stop.
pub(crate) type Watch<'a> = dyn Fn(u64) -> io::Result<()> + 'a;

/// An origin, and the place where a run needs its files. All calls block.
pub(crate) trait Source {
    const IS_IMAGE: bool = false;

    /// Downloads the files from the origin and lists them. `None` if they are not the expected version.
    fn download(&self, watch: &Watch<'_>) -> io::Result<Option<Vec<Entry>>>;

    /// The size of the files, or 0 if it is not known beforehand.
    fn bytes(&self) -> u64 {
        0
    }

    /// Whether an entry is in place already.
    fn has(&self, _entry: &Entry) -> bool {
        false
    }

    /// Fails unless this many more bytes may be written.
    fn admit(&self, _bytes: u64) -> io::Result<()> {
        Ok(())
    }

    /// Puts an entry in place.
    fn write(&self, entry: Entry, content: &mut dyn Read) -> io::Result<()>;

    /// Reads a file that is in place.
    fn open(&self, entry: &Entry) -> io::Result<impl Read>;
}

/// Builds an entry with a fixed mode and mtime, so that every node's copy of a download has the same root digest.
pub(crate) fn entry(path: impl Into<std::path::PathBuf>, kind: Kind) -> Entry {
    Entry {
        path: path.into(),
        mode: 0o644,
        modified_s: 0,
        kind,
    }
}

pub(crate) fn bytes_of(entry: &Entry) -> u64 {
    if let Kind::File(bytes) = entry.kind { bytes } else { 0 }
}

/// Fetches a source's files. `name` is the source as the lease spells it, and `version` must change with the content.
/// Blocks.
pub(crate) fn obtain<S: Source>(
    preparation: &Preparation<'_>,
    name: &str,
    version: Option<&str>,
    source: &S,
) -> io::Result<()> {
    let context = preparation.context;
    let Some(version) = version.filter(|_| (context.state)().cluster.level >= version::ACCOUNTING) else {
        return source.download(&|_| Ok(())).map(drop);
    };
    obtain_version(preparation, name, key_of::<S>(preparation, name, version), source)
}

/// As [`obtain`], for whichever version this node or another has cached. Blocks.
pub(crate) fn obtain_cached<S: Source>(preparation: &Preparation<'_>, name: &str, source: &S) -> io::Result<()> {
    let (context, mut key) = (preparation.context, key_of::<S>(preparation, name, ""));
    let holders = Vec::from_iter((context.state)().download_holders(&key.source_id).map(|(node, _)| node));
    let ask = |node| {
        let request = Request::DownloadVersion(key.clone());
        serde_json::from_value(context.runtime.block_on(voter::call(context, node, 0, &request)).ok()?).ok()?
    };
    let trusted = holders.into_iter().filter(|node| trusts(context, &key.tenant, *node));
    let version = download_cache::version(context, &key).or_else(|| trusted.take(HOLDERS_MAX).find_map(ask));
    key.version = version.ok_or_else(|| io::Error::other(format!("no node has {name}")))?;
    obtain_version(preparation, name, key, source)
}

fn key_of<S: Source>(preparation: &Preparation<'_>, name: &str, version: &str) -> Key {
    // A cached copy bypasses the origin's access check. For an image, the API has already checked with the owner's
    // login.
    let scoped = download_cache::scoped(if S::IS_IMAGE { "" } else { &preparation.scope }, name);
    Key {
        tenant: preparation.tenant.clone(),
        source_id: source_id(preparation.tenant, &scoped),
        version: blake3::hash(format!("{scoped}\0{version}").as_bytes()).to_string(),
        is_image: S::IS_IMAGE,
    }
}

/// Whether to accept a node's copy, which cannot be verified against the origin. A worker is trusted only for
/// tenants whose leases it runs, and could tamper with anyway.
fn trusts(context: &JobContext, tenant: &TenantId, node: NodeId) -> bool {
    let state = (context.state)();
    let own = state.leases.values().filter(|lease| lease.requested.tenant == *tenant);
    state.may_vote(node) || own.flat_map(|lease| lease.nodes()).any(|member| member == node)
}

fn obtain_version(preparation: &Preparation<'_>, name: &str, key: Key, source: &impl Source) -> io::Result<()> {
    let context = preparation.context;
    let mut download = Download {
        preparation,
        context,
        name,
        key,
        source,
        progress: Arc::default(),
        bad_holders: RefCell::default(),
    };
    let mut has_waited = false;
    let is_first = loop {
        match download_cache::begin(context, &download.key) {
            Some(progress) => {
                download.progress = progress;
                break !has_waited;
            }
            None => download.pause()?,
        }
        has_waited = true;
    };
    let cached = download_cache::find(context, &download.key);
    // Release the node's claim on this download. Runs that read the local copy, or have already waited once, proceed in
    // parallel.
    if cached.is_some() || !is_first {
        download.progress = Arc::default();
    }
    if let Some(copy) = cached {
        let bundle = context
            .engine
            .read_cache(preparation.run.lease, &copy.chunks, copy.record.shard.clone());
        if download.copy(context.runtime.block_on(bundle))?.is_some() {
            return Ok(());
        }
        copy.delete();
    }
    if let Some(entries) = download.fetch()?
        && let Err(error) = download.add_to_cache(&entries)
    {
        tracing::info!(%error, run = %preparation.run, "a download is not cached");
    }
    Ok(())
}

struct Download<'a, S> {
    preparation: &'a Preparation<'a>,
    context: &'a JobContext,
    name: &'a str,
    key: Key,
    source: &'a S,
    /// Bytes transferred, which other nodes watch for progress.
    progress: Arc<AtomicU64>,
    /// Nodes whose copies could not be read.
    bad_holders: RefCell<Vec<NodeId>>,
}

/// How a wait for another node ended.
enum Outcome {
    Cached(Shard),
    /// It was elected for an earlier download, and has no usable copy.
    Outdated,
    Failed,
    Slow,
}

impl<S: Source> Download<'_, S> {
    fn pause(&self) -> io::Result<()> {
        self.preparation
            .progress(|| format!("Waiting for another download of {}", self.name));
        std::thread::sleep(POLL);
        self.preparation.check(0)
    }

    /// A busy node can miss a few heartbeats, which is no reason for another download.
    fn is_alive(&self, node: NodeId) -> bool {
        matches!(
            (self.context.state)().status_of(node),
            NodeStatus::Ready | NodeStatus::Unreachable
        )
    }

    /// Sends a request. Returns `None` if it fails, or as soon as the node is marked lost.
    async fn call<T: DeserializeOwned>(&self, node: NodeId, request: Request) -> Option<T> {
        let mut call = std::pin::pin!(voter::call(self.context, node, 0, &request));
        while self.is_alive(node) {
            if let Ok(response) = tokio::time::timeout(POLL, &mut call).await {
                return serde_json::from_value(response.ok()?).ok();
            }
        }
        None
    }

    async fn status(&self, node: NodeId) -> Option<Status> {
        let mut status = self.call(node, Request::Download(self.key.clone())).await?;
        if let Status::Cached(shard) = &mut status {
            shard.holders = trusts(self.context, &self.key.tenant, node).then(|| vec![node])?;
        }
        (!self.bad_holders.borrow().contains(&node)).then_some(status)
    }

    /// Returns the bundle with the other nodes that have it.
    fn holders(&self) -> Option<Shard> {
        let (state, own) = ((self.context.state)(), self.context.node);
        let zone = |node| state.nodes.get(&node).map(|node| &node.spec.zone);
        let mut nodes: Vec<_> = state
            .download_holders(&self.key.source_id)
            .map(|(node, _)| node)
            .collect();
        nodes.retain(|node| *node != own && self.is_alive(*node));
        // The own zone first. Within a zone, XOR distance spreads readers over the holders.
        nodes.sort_by_key(|node| (zone(*node) != zone(own), node.0 ^ own.0));
        nodes.chunks(HOLDERS_MAX).find_map(|nodes| {
            let responses = self
                .context
                .runtime
                .block_on(join_all(nodes.iter().map(|node| self.status(*node))));
            let mut shards = responses.into_iter().filter_map(|status| match status {
                Some(Status::Cached(shard)) => Some(shard),
                _ => None,
            });
            let mut first = shards.next()?;
            first.holders.extend(
                shards
                    .filter(|other| other.root == first.root)
                    .flat_map(|other| other.holders),
            );
            Some(first)
        })
    }

    /// Has the first voter that responds elect a downloader. `None` if this node is to download.
    fn elect(&self, failed: &[NodeId]) -> Option<NodeId> {
        let (voters, own) = ((self.context.state)().cluster.voters.clone(), self.context.node);
        let elected = voters.into_iter().find_map(|voter| match voter == own {
            true => Some(download_cache::elect(self.key.clone(), own, failed)),
            false => self
                .context
                .runtime
                .block_on(self.call(voter, Request::Elect(self.key.clone(), failed.to_vec()))),
        });
        elected.filter(|node| *node != own)
    }

    fn wait_for(&self, node: NodeId, window_ms: u64) -> io::Result<Outcome> {
        let mut window = None;
        loop {
            let bytes = match self.context.runtime.block_on(self.status(node)) {
                Some(Status::Cached(shard)) => return Ok(Outcome::Cached(shard)),
                Some(Status::Active(bytes)) => bytes,
                _ => return Ok(window.map_or(Outcome::Outdated, |_| Outcome::Failed)),
            };
            let now_ms = self.context.clock.boot_ms();
            let (before, since_ms) = *window.get_or_insert((bytes, now_ms));
            if bytes.abs_diff(before) >= SLOWEST_BYTES_PER_MS * window_ms {
                window = Some((bytes, now_ms));
            } else if now_ms > since_ms + window_ms {
                return Ok(Outcome::Slow);
            }
            self.pause()?;
        }
    }

    /// Returns a bundle on other nodes, once there is one. `None` if this node must go to the origin.
    fn locate(&self) -> io::Result<Option<Shard>> {
        let (mut failed, mut failures, mut window_ms) = (Vec::new(), 0, RATE_WINDOW_MS);
        loop {
            let cached = self.holders();
            // Nobody should wait for a node that has no room for both the files and their copy.
            let has_room = scratch::could_cache(self.context, self.source.bytes().saturating_mul(2));
            if cached.is_some() || failures == FAILURES_MAX || !has_room {
                return Ok(cached);
            }
            let Some(node) = self.elect(&failed) else {
                return Ok(None);
            };
            match self.wait_for(node, window_ms)? {
                Outcome::Cached(shard) => return Ok(Some(shard)),
                Outcome::Outdated => {}
                Outcome::Failed => failures += 1,
                Outcome::Slow => window_ms *= 2,
            }
            failed.push(node);
        }
    }

    /// Gets the files from other nodes or the origin, and lists them if they may be cached.
    fn fetch(&self) -> io::Result<Option<Vec<Entry>>> {
        let context = self.context;
        loop {
            if let Some(shard) = self.locate()? {
                let bundle = context
                    .engine
                    .read_bundle(self.preparation.run.lease, &self.key.tenant, shard.clone());
                match self.copy(context.runtime.block_on(bundle))? {
                    None => {
                        // Exclude only live holders: a lost node may return with an intact copy.
                        let present = shard.holders.into_iter().filter(|node| self.is_alive(*node));
                        self.bad_holders.borrow_mut().extend(present);
                    }
                    entries => return Ok(entries),
                }
                continue;
            }
            let (next_ms, peer_has_finished) = (
                Cell::new(context.clock.boot_ms() + CHECK_PEERS_EVERY_MS),
                Cell::new(false),
            );
            let downloaded = self.source.download(&|bytes| {
                self.progress.store(bytes, Relaxed);
                if !peer_has_finished.get() && context.clock.boot_ms() >= next_ms.get() {
                    peer_has_finished.set(self.holders().is_some());
                    next_ms.set(context.clock.boot_ms() + CHECK_PEERS_EVERY_MS);
                }
                match peer_has_finished.get() {
                    true => Err(io::Error::other("another node has finished first")),
                    false => Ok(()),
                }
            });
            if downloaded.is_ok() || !peer_has_finished.get() {
                return downloaded;
            }
        }
    }

    /// Unpacks a bundle and lists it. `None` if the caller should try another copy.
    fn copy(&self, bundle: Result<Reader, holdfast_checkpoint::Error>) -> io::Result<Option<Vec<Entry>>> {
        let Ok(mut bundle) = bundle else { return Ok(None) };
        let entries = bundle.entries.iter().map(entry_of).collect();
        bundle.entries.retain(|stored| !self.source.has(&entry_of(stored)));
        let (total, done) = (bundle.entries.iter().map(FileEntry::bytes).sum(), Cell::new(0));
        self.source.admit(total)?;
        // An image has a limit of its own.
        self.preparation.check(if S::IS_IMAGE { 0 } else { total })?;
        let step = |bytes| {
            done.set(done.get() + bytes);
            self.preparation
                .progress(|| format!("Copying {}: {} of {}", self.name, size(done.get()), size(total)));
            self.advance(bytes)
        };
        let modified_s = self.context.clock.wall_ms() / 1_000;
        let copied = upload::read(self.context, bundle, |entry, content| {
            self.source
                .write(Entry { modified_s, ..entry }, &mut metered(content, step))
        });
        match copied {
            Ok(()) => Ok(Some(entries)),
            Err(error) if self.preparation.is_error_permanent.get() || self.preparation.is_disk_full.get() => {
                Err(error)
            }
            Err(error) => {
                tracing::warn!(%error, run = %self.preparation.run, "cannot copy a cached download");
                self.preparation.check(0).map(|()| None)
            }
        }
    }

    fn advance(&self, bytes: u64) -> io::Result<()> {
        self.progress.fetch_add(bytes, Relaxed);
        self.preparation.check(0)
    }

    /// Caches the files, before a workload can change them. They replace other versions of the source.
    fn add_to_cache(&self, entries: &[Entry]) -> io::Result<()> {
        let (context, key) = (self.context, &self.key);
        if download_cache::find(context, key).is_some() {
            return Ok(());
        }
        let bytes = entries.iter().map(bytes_of).sum();
        if self.preparation.is_speculative()
            && (download_cache::is_full(context) || !Disk::of(context).can_cache(bytes))
        {
            return Err(io::ErrorKind::StorageFull.into());
        }
        download_cache::delete(context, |old| {
            old.tenant == key.tenant && old.source_id == key.source_id
        });
        scratch::admit_download(context, bytes)?;
        let step = |bytes| match Disk::of(context).can_cache(bytes) {
            true => self.advance(bytes),
            false => Err(io::ErrorKind::StorageFull.into()),
        };
        download_cache::insert(context, key, |mut writer| {
            let mut stored = Vec::new();
            for entry in entries {
                let chunks = match entry.kind {
                    Kind::File(_) => writer.add(metered(self.source.open(entry)?, step)),
                    _ => Ok(Vec::new()),
                };
                stored.push(stored_as(entry, chunks.map_err(io::Error::other)?));
            }
            let shard = writer.finish(&stored).map_err(io::Error::other)?;
            shard.map_err(|_| io::Error::other("chunks are missing"))
        })
    }
}

/// Passes the size of each read to `step`, which may end the reading.
fn metered(content: impl Read, step: impl Fn(u64) -> io::Result<()>) -> impl Read {
    struct MeteredReader<R, F>(R, F);

    impl<R: Read, F: Fn(u64) -> io::Result<()>> Read for MeteredReader<R, F> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let count = self.0.read(buffer)?;
            self.1(count as u64).map(|()| count)
        }
    }

    io::BufReader::with_capacity(256 << 10, MeteredReader(content, step))
}
