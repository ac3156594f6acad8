//! Fetches the data of a snapshot that was restored as placeholders, while its workload runs.
//!
//! Each placeholder has its final name, size, metadata and disk space. The supervisors hold an open until the file is here, and
//! request it first. The [`queue`] decides the order, [`drive`] does the work, and [`borrow`] lets a snapshot include the
//! files that have not arrived. The directory alone says what is left to do, so a restarted daemon continues.

mod borrow;
mod drive;
mod queue;
mod reader;
mod stored;

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, OnceLock, RwLock};
use std::time::Duration;

use holdfast_base::share::{Party, Pool, Share, tenants_memory_mib};
use holdfast_executor::supervisor::placeholders::table::{self, Handle, STAGES_FILE, Stage};
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::node::NodeStatus;
use holdfast_storage::machine::State;
use rustix::fs::OFlags;
use tokio::sync::Notify;

use self::queue::Queue;
use self::reader::Reader;
pub use self::stored::{Origin, Placeholder};
use crate::context::Context;
use crate::listing::Stamp;
use crate::lock;
use crate::placeholder::fill::DAEMON_TIMEOUT_MS;

/// Files share this many locks.
const STRIPES: usize = 64;
/// The memory for a fill's reads, and for each of its files and extents. A mark keeps a file's inode in the kernel.
const BUFFER_BYTES: u64 = 32 << 20;
const FILE_BYTES: u64 = 1_280;
const EXTENT_BYTES: u64 = 56;
/// How long a workload may wait for data that no node supplies, before it is restarted and no longer billed.
const STARVED_MS: u64 = 30_000;
/// A supervisor repeats its request more often than this.
const REQUEST_MS: u64 = 2_000;

/// The fills in progress.
static FILLS: Mutex<Vec<Arc<Fill>>> = Mutex::new(Vec::new());
static MEMORY: LazyLock<Pool> = LazyLock::new(|| {
    let mib = tenants_memory_mib() / 2;
    Pool::new("MiB of memory for placeholders", mib, mib / 2)
});

/// How far a fill has come.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The data that is here, or no longer needed.
    pub done_bytes: u64,
    /// The data of all placeholders.
    pub total_bytes: u64,
    /// Why nothing arrives at present.
    pub error: Option<String>,
}

/// What changes during a fill.
struct Status {
    queue: Queue,
    reader: Reader,
    stages: Vec<Stage>,
    /// Each file's stamp after its last write. While it is the same, the file has the snapshot's content.
    stamps: Vec<Option<Stamp>>,
    /// The files that a process waits to change.
    to_release: BTreeSet<u32>,
    /// When a process last waited for data.
    requested_ms: Option<u64>,
    /// Since when every read has failed, and the last error.
    failure: Option<(u64, String)>,
}

/// The placeholders of one restored directory.
pub struct Fill {
    context: Arc<Context>,
    directory: PathBuf,
    /// The directory, on a mount whose opens no supervisor holds.
    root: File,
    stages_file: File,
    origin: Origin,
    placeholders: Vec<Placeholder>,
    /// Their positions, by inode number.
    positions: Vec<(u64, u32)>,
    status: Mutex<Status>,
    wake: Notify,
    /// A write changes a file's time for a moment. So it shares this lock, which a listing takes alone, and holds the file's.
    writing: RwLock<()>,
    stripes: [Mutex<()>; STRIPES],
    /// Set once no time is left over from an interrupted write.
    has_times: OnceLock<()>,
    _memory: Share,
}

/// Takes the memory for a fill of this many files and extents, if the tenant has that much.
pub fn admit(tenant: &TenantId, files: u64, extents: u64) -> Option<Share> {
    let mut memory = MEMORY.empty(&Party::Tenant(tenant.clone()));
    let covered = memory.cover(BUFFER_BYTES + files * FILE_BYTES + extents * EXTENT_BYTES);
    covered.ok().map(|()| memory)
}

/// Serves the supervisors' requests, and makes the daemon's own reads wait. Ends with the process.
pub fn listen(runs: &Path) -> io::Result<()> {
    let mut pipe = io::BufReader::new(table::pipe(runs, OFlags::empty())?);
    holdfast_base::tree::FETCH.get_or_init(|| fetch);
    let serve = move || {
        while let Ok((inode, stage)) = table::receive(&mut pipe) {
            for (fill, position) in with_inode(inode) {
                fill.request(position, stage);
            }
        }
    };
    let thread = std::thread::Builder::new().name("fetch-requests".to_owned());
    thread.spawn(serve).map(drop)
}

/// The fills in progress.
pub fn all() -> Vec<Arc<Fill>> {
    lock(&FILLS).clone()
}

/// The placeholders that have or had an inode number. An overlay shows the number of its layer's file, on another device.
fn with_inode(inode: u64) -> impl Iterator<Item = (Arc<Fill>, u32)> {
    all()
        .into_iter()
        .filter_map(move |fill| fill.position_of(inode).map(|position| (fill, position)))
}

fn fetch(file: &File) -> io::Result<()> {
    if lock(&FILLS).is_empty() {
        return Ok(());
    }
    let (found, is_overlay) = (
        file.metadata()?,
        rustix::fs::fstatfs(file)?.f_type == nix::libc::OVERLAYFS_SUPER_MAGIC,
    );
    for (fill, position) in with_inode(found.ino()) {
        if is_overlay || fill.root.metadata()?.dev() == found.dev() {
            fill.wait(position, Stage::Written)?;
        }
    }
    Ok(())
}

impl Fill {
    /// Its directory.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// What it restores.
    pub fn origin(&self) -> &Origin {
        &self.origin
    }

    /// Whether a lease on this node uses its directory, or has left changes there to be saved.
    pub fn is_in_use(&self) -> bool {
        let (state, node, id) = (self.context.state(), self.context.node, self.origin.volume);
        let is_private = self.directory.parent() == Some(&self.context.runs);
        let mounts = |lease: &LeaseId| match is_private {
            true => *lease == self.origin.lease,
            false => state.mounted_by(*lease).any(|(_, volume)| volume.id() == id),
        };
        state.leases_on(node).iter().any(mounts)
            || (!is_private
                && state
                    .volume_by_id(id)
                    .is_some_and(|volume| volume.unsaved_on(node).is_some()))
    }

    /// `None` once every file can be read.
    pub fn progress(&self) -> Option<Progress> {
        let status = lock(&self.status);
        let (left_bytes, total_bytes) = status.queue.bytes();
        (left_bytes > 0).then(|| Progress {
            done_bytes: total_bytes - left_bytes,
            total_bytes,
            error: status.failure.as_ref().map(|(_, error)| error.clone()),
        })
    }

    /// Returns the error if data has failed to arrive for long, and a process waits for it or no node has it any more.
    /// Only the time since `from_ms` counts.
    pub fn starvation(&self, from_ms: u64) -> Option<String> {
        let (state, now_ms) = (self.context.state(), self.context.clock.boot_ms());
        let status = lock(&self.status);
        let is_awaited = status.requested_ms.is_some_and(|at_ms| now_ms < at_ms + REQUEST_MS);
        let (since_ms, error) = status.failure.as_ref().filter(|_| status.queue.bytes().0 > 0)?;
        // The first read from a holder that has come back takes a while.
        let (sources, wall_ms) = (self.sources(&state), self.context.clock.wall_ms());
        let holders = sources.iter().flat_map(|shard| &shard.holders);
        let has_returned = (holders.filter_map(|id| state.nodes.get(id)))
            .any(|node| node.status == NodeStatus::Ready && wall_ms < node.since.0 + STARVED_MS);
        (now_ms >= from_ms.max(*since_ms) + STARVED_MS && !has_returned && (is_awaited || sources.is_empty()))
            .then(|| error.clone())
    }

    /// The stored snapshots that may have the missing data, the surest first.
    ///
    /// Each snapshot of a working copy includes its placeholders' chunks, so the head has them unless another copy has replaced
    /// this one.
    fn sources<'a>(&self, state: &'a State) -> Vec<&'a Shard> {
        let Some(volume) = state.volume_by_id(self.origin.volume) else {
            return Vec::new();
        };
        let restored = volume.files.shards().find(|shard| shard.root == self.origin.root);
        Vec::from_iter(
            restored
                .into_iter()
                .chain(volume.head())
                .filter(|shard| state.is_stored(shard)),
        )
    }

    /// Whether its directory has been discarded.
    fn is_discarded(&self) -> bool {
        let (own, found) = (
            self.stages_file.metadata(),
            stored::path(&self.directory, STAGES_FILE).metadata(),
        );
        match found {
            Ok(found) => own.is_ok_and(|own| own.ino() != found.ino()),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }

    fn position_of(&self, inode: u64) -> Option<u32> {
        let at = self.positions.binary_search_by_key(&inode, |(inode, _)| *inode);
        Some(self.positions[at.ok()?].1)
    }

    fn handle(&self, position: u32) -> &Handle {
        &self.placeholders[position as usize].handle
    }

    fn stage(&self, position: u32) -> Stage {
        lock(&self.status).stages[position as usize]
    }

    /// Tells the supervisors that a file has reached a stage.
    fn advance(&self, position: u32, stage: Stage) -> io::Result<()> {
        self.advance_in(&mut lock(&self.status), position, stage)
    }

    fn advance_in(&self, status: &mut Status, position: u32, stage: Stage) -> io::Result<()> {
        if status.stages[position as usize] < stage {
            self.stages_file.write_all_at(&[stage as u8], position.into())?;
            status.stages[position as usize] = stage;
            if status.reader.is_waiting_for(position) {
                status.reader.opens(position, self.context.clock.boot_ms());
            }
        }
        Ok(())
    }

    fn request(&self, position: u32, stage: Stage) {
        let (mut status, now_ms) = (lock(&self.status), self.context.clock.boot_ms());
        if status.stages[position as usize] == Stage::Empty {
            status.requested_ms = Some(now_ms);
            status.queue.request(position);
            status.reader.waits_for(position);
        } else {
            status.reader.opens(position, now_ms);
        }
        status.to_release.extend((stage > Stage::Written).then_some(position));
        self.wake.notify_one();
    }

    /// Blocks until a file has reached a stage.
    fn wait(&self, position: u32, stage: Stage) -> io::Result<()> {
        let began_ms = self.context.clock.boot_ms();
        // A deleted placeholder's inode number may be another file's by now.
        let is_ready = || (stage..Stage::Deleted).contains(&self.stage(position));
        while !is_ready() && self.handle(position).open(&self.root, OFlags::PATH)?.is_some() {
            let waited_ms = self.context.clock.boot_ms() - began_ms;
            let failure = lock(&self.status).failure.clone();
            if let Some((_, error)) = failure.filter(|_| waited_ms > DAEMON_TIMEOUT_MS) {
                return Err(io::Error::other(format!("cannot fetch its data: {error}")));
            }
            if self.stage(position) == Stage::Deleted || (self.is_discarded() && !is_ready()) {
                return Err(io::ErrorKind::NotFound.into());
            }
            self.request(position, stage);
            std::thread::sleep(Duration::from_millis((waited_ms / 16).clamp(1, 50)));
        }
        Ok(())
    }
}
