//! Builds a snapshot from the current one and a tar archive.
//!
//! The result goes out as a `Stdout` frame for the API to commit. Any frame in response means that another writer came first:
//! the same files are then merged into that writer's snapshot.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::path::PathBuf;
use std::time::Duration;

use holdfast_base::share::Share;
use holdfast_base::tree::cost::Cost;
use holdfast_checkpoint::bundle::Writer;
use holdfast_checkpoint::snapshot::{Content, Row, cost_of};
use holdfast_client::wire::job::{Control, Frame};
use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::job::CHUNK_BYTES;
use holdfast_storage::machine::volume::VolumeRef;
use tokio::sync::mpsc::{Receiver, Sender};

use super::tree::{Layout, Merge, bytes_of};
use super::{admit, admit_list, find};
use crate::admission::{Input, cut_short};
use crate::context::JobContext;
use crate::tree::{self, Kind};
use crate::volume::into_io;

/// A merge holds each row about three times, and this much beside its text.
const ROW_COPIES: u64 = 3;
const ROW_MEMORY_BYTES: u64 = 150;
/// New data between two checks of the quota and the disk.
const CHECK_BYTES: u64 = 64 << 20;
/// Gives this node's replica time to apply the other writer's commit.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Stores the contents of files.
struct Store<'a> {
    context: &'a JobContext,
    tenant: &'a TenantId,
    writer: Writer,
    /// Chunks that are already stored, and so add nothing to the quota.
    known: BTreeSet<Chunk>,
    added_bytes: u64,
    /// The cost of the snapshot's rows and the new ones, and how much of its overhead the snapshot had already.
    cost: Cost,
    overhead_before: u64,
    /// What had been added at the last check.
    admitted_bytes: u64,
    /// The rows in memory, with those that replace others.
    rows: u64,
    memory: Share,
}

impl Store<'_> {
    /// Checks the quota, the disk and the tenant's memory once `step` more bytes have been added.
    fn admit(&mut self, step: u64) -> io::Result<()> {
        self.memory
            .cover(ROW_COPIES * (self.rows * ROW_MEMORY_BYTES + self.cost.text_bytes))?;
        let added = self.added_bytes + self.cost.overhead_bytes() - self.overhead_before;
        if added < self.admitted_bytes + step {
            return Ok(());
        }
        self.admitted_bytes = added;
        admit(self.context, self.tenant, added, 0)
    }

    fn file(&mut self, bytes: u64, content: &mut dyn Read) -> io::Result<Content> {
        let (mut extents, mut data) = (Vec::new(), Vec::new());
        for offset in (0..bytes).step_by(CHUNK_BYTES) {
            data.resize((bytes - offset).min(CHUNK_BYTES as u64) as usize, 0);
            content.read_exact(&mut data).map_err(|error| {
                if error.kind() == io::ErrorKind::UnexpectedEof {
                    cut_short()
                } else {
                    error
                }
            })?;
            if tree::is_hole(&data) {
                continue;
            }
            let chunk = self.writer.add_chunk(&data).map_err(into_io)?;
            extents.push((offset, chunk));
            self.added_bytes += if self.known.insert(chunk) {
                chunk.bytes.into()
            } else {
                0
            };
            self.admit(CHECK_BYTES)?;
        }
        Ok(Content::File(bytes, extents))
    }
}

/// Stores the archive and returns its rows. A dry-run merge of each row ends the upload at the first conflict.
fn receive<'a>(
    context: &'a JobContext,
    input: &mut Input<'_>,
    volume: VolumeRef<'a>,
    path: &str,
) -> io::Result<(Store<'a>, Vec<Row>)> {
    let tenant = &volume.name.tenant;
    let base = super::open(context, volume, volume.status.head)?.inspect(|base| base.finish());
    let rows = base.as_ref().map_or(&[][..], |base| &base.rows);
    let ((destination, is_inside), cost) = (Layout::of(volume, None).destination(rows, path)?, cost_of(rows));
    let mut store = Store {
        context,
        tenant,
        writer: context.engine.write_bundle(tenant).map_err(into_io)?,
        known: rows.iter().flat_map(Row::extents).map(|(_, chunk)| *chunk).collect(),
        added_bytes: 0,
        cost,
        overhead_before: cost.overhead_bytes(),
        admitted_bytes: 0,
        rows: cost.entries,
        memory: admit_list(tenant, 0)?,
    };
    store.admit(CHECK_BYTES)?;
    let (mut dry_run, mut added) = (Merge::new(rows), Vec::new());
    let exists = holdfast_checkpoint::snapshot::find(rows, bytes_of(&destination)).is_some()
        || super::tree::is_top(&destination);
    drop(base);
    crate::archive::members(&mut *input, |member| {
        let mut member = member?;
        let entry = tree::entry_of(&member, None)?;
        let names = entry
            .path
            .iter()
            .skip(usize::from(!is_inside))
            .filter(|name| *name != ".");
        let stored: PathBuf = destination.iter().chain(names).collect();
        let content = match entry.kind {
            // `SOURCE/.` leaves the directory itself as it is.
            _ if is_inside && exists && stored == destination => return Ok(()),
            Kind::File(bytes) => store.file(bytes, &mut member)?,
            Kind::Directory => Content::Directory,
            Kind::Link(target) => Content::Symlink(bytes_of(&target).to_vec()),
        };
        let mut row = Row::new(bytes_of(&stored), content, entry.mode & 0o777);
        row.modified.0 = entry.modified_s.try_into().unwrap_or(0);
        dry_run.add(row.clone(), &mut store.cost)?;
        store.rows = store.cost.entries.max(added.len() as u64);
        store.admit(CHECK_BYTES).map(|()| added.push(row))
    })?;
    io::copy(input, &mut io::sink())?;
    store.admit(0).map(|()| (store, added))
}

/// Returns the current snapshot's rows with the new ones, once its data is in the local store.
fn merged(context: &JobContext, volume: VolumeRef<'_>, added: &[Row]) -> io::Result<Vec<Row>> {
    let base = super::open(context, volume, volume.status.head)?.inspect(|base| base.finish());
    if let Some(base) = &base {
        let fetched = context
            .engine
            .fetch_snapshot(volume.id(), &volume.name.tenant, &base.shard);
        context.runtime.block_on(fetched).map_err(into_io)?;
    }
    let mut merge = base.map_or_else(|| Merge::new(&[]), |base| Merge::new(&base.rows));
    added
        .iter()
        .try_for_each(|row| merge.add(row.clone(), &mut Cost::default()))
        .map(|()| merge.finish())
}

/// Serves one upload of about `bytes`. Blocks.
pub(crate) fn run(
    context: &JobContext,
    id: LeaseId,
    bytes: u64,
    frames: Receiver<Frame>,
    output: &Sender<Frame>,
) -> io::Result<()> {
    let mut input = Input::confirmed(context, frames);
    let Frame::Control(Control::Put(path)) = input.next()? else {
        return Err(io::Error::other("the first message must be `put`"));
    };
    let tenant = find(&(context.state)(), id)?.name.tenant.clone();
    let state = (context.state)();
    let volume = find(&state, id)?;
    // A lower bound on the new data, assuming that the upload duplicates everything in the volume.
    let added_bytes_min = bytes.saturating_sub(volume.head().map_or(0, |head| head.bytes));
    let unfetched = volume
        .head()
        .filter(|head| !head.holders.contains(&context.node))
        .map_or(0, |head| head.bytes);
    admit(context, &tenant, added_bytes_min, added_bytes_min + unfetched)?;
    let (
        Store {
            mut writer,
            memory: _memory,
            ..
        },
        added,
    ) = receive(context, &mut input, volume, &path)?;
    let mut _pinned;
    loop {
        let state = (context.state)();
        let volume = find(&state, id)?;
        let written = writer
            .finish_snapshot(&merged(context, volume, &added)?)
            .map_err(into_io)?;
        if output.is_closed() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let snapshot = context
            .runtime
            .block_on(context.engine.replicate_snapshot(volume, &written, false))
            .map_err(into_io)?;
        _pinned = written;
        if output
            .blocking_send(Frame::Stdout(serde_json::to_vec(&snapshot)?.into()))
            .is_err()
            || input.next().is_err()
        {
            return Ok(());
        }
        std::thread::sleep(RETRY_AFTER);
        writer = context.engine.write_bundle(&tenant).map_err(into_io)?;
    }
}
