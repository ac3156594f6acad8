//! Builds a snapshot from the current one and a tar archive.
//!
//! The result goes out as a `Stdout` frame for the API to commit. Any frame in response means that another writer came first:
//! the same files are then merged into that writer's snapshot.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use holdfast_checkpoint::bundle::Writer;
use holdfast_checkpoint::snapshot::{Content, ROWS_MAX, Row};
use holdfast_client::wire::job::{Control, Frame};
use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::job::CHUNK_BYTES;
use holdfast_storage::machine::volume::VolumeRef;
use tokio::sync::mpsc::{Receiver, Sender};

use super::tree::{Layout, Merge, bytes_of};
use super::{acquire_import_slot, admit, find};
use crate::context::JobContext;
use crate::tree::{self, Kind};
use crate::volume::into_io;

/// Idle timeout for a client.
const IDLE_MAX: Duration = Duration::from_secs(120);
/// New data between two checks of the quota and the disk.
const CHECK_BYTES: u64 = 64 << 20;
/// Gives this node's replica time to apply the other writer's commit.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// The client's frames. Reading yields the archive, which ends only once the client has confirmed that it is complete.
struct Input<'a> {
    context: &'a JobContext,
    frames: Receiver<Frame>,
    rest: Bytes,
    is_confirmed: bool,
}

impl Input<'_> {
    fn next(&mut self) -> Option<Frame> {
        self.context
            .runtime
            .block_on(async { tokio::time::timeout(IDLE_MAX, self.frames.recv()).await.ok()? })
    }
}

impl Read for Input<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() && !self.is_confirmed {
            match self.next() {
                Some(Frame::Stdin(data)) => self.rest = data,
                Some(Frame::Control(Control::Exit(0))) => self.is_confirmed = true,
                _ => return Err(io::Error::other("the upload was cut short")),
            }
        }
        (&self.rest.split_to(buffer.len().min(self.rest.len()))[..]).read(buffer)
    }
}

/// Stores the contents of files.
struct Store<'a> {
    context: &'a JobContext,
    tenant: &'a TenantId,
    writer: Writer,
    /// Chunks that are already stored, and so add nothing to the quota.
    known: BTreeSet<Chunk>,
    added_bytes: u64,
}

impl Store<'_> {
    fn file(&mut self, bytes: u64, content: &mut dyn Read) -> io::Result<Content> {
        let (mut extents, mut data) = (Vec::new(), Vec::new());
        for offset in (0..bytes).step_by(CHUNK_BYTES) {
            data.resize((bytes - offset).min(CHUNK_BYTES as u64) as usize, 0);
            content
                .read_exact(&mut data)
                .map_err(|_| io::Error::other("the upload was cut short"))?;
            if tree::is_hole(&data) {
                continue;
            }
            let (chunk, checks) = (
                self.writer.add_chunk(&data).map_err(into_io)?,
                self.added_bytes / CHECK_BYTES,
            );
            extents.push((offset, chunk));
            self.added_bytes += if self.known.insert(chunk) {
                chunk.bytes.into()
            } else {
                0
            };
            if self.added_bytes / CHECK_BYTES > checks {
                admit(self.context, self.tenant, self.added_bytes, 0)?;
            }
        }
        Ok(Content::File(bytes, extents))
    }
}

/// Stores the archive and returns its rows. A dry-run merge of each row ends the upload at the first conflict.
fn receive(input: &mut Input<'_>, volume: VolumeRef<'_>, path: &str) -> io::Result<(Writer, Vec<Row>)> {
    let (context, tenant) = (input.context, &volume.name.tenant);
    let base = super::open(context, volume, volume.status.head)?.inspect(|base| base.finish());
    let rows = base.as_ref().map_or(&[][..], |base| &base.rows);
    let _memory = super::admit_list(tenant, super::list_bytes(rows))?;
    let (destination, is_inside) = Layout::of(volume).destination(rows, path)?;
    let known = rows.iter().flat_map(Row::extents).map(|(_, chunk)| *chunk).collect();
    let writer = context.engine.write_bundle(tenant).map_err(into_io)?;
    let (mut store, mut dry_run, mut added) = (
        Store {
            context,
            tenant,
            writer,
            known,
            added_bytes: 0,
        },
        Merge::new(rows),
        Vec::new(),
    );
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
            _ if added.len() >= ROWS_MAX => {
                return Err(io::Error::other(format!("a copy is limited to {ROWS_MAX} entries")));
            }
            Kind::File(bytes) => store.file(bytes, &mut member)?,
            Kind::Directory => Content::Directory,
            Kind::Link(target) => Content::Symlink(bytes_of(&target).to_vec()),
        };
        let mut row = Row::new(bytes_of(&stored), content, entry.mode & 0o777);
        row.modified.0 = entry.modified_s.try_into().unwrap_or(0);
        dry_run.add(row.clone()).map(|()| added.push(row))
    })?;
    io::copy(input, &mut io::sink())?;
    admit(context, tenant, store.added_bytes, 0).map(|()| (store.writer, added))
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
        .try_for_each(|row| merge.add(row.clone()))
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
    let mut input = Input {
        context,
        frames,
        rest: Bytes::new(),
        is_confirmed: false,
    };
    let Some(Frame::Control(Control::Put(path))) = input.next() else {
        return Err(io::Error::other("the first message must be `put`"));
    };
    let tenant = find(&(context.state)(), id)?.name.tenant.clone();
    let is_wanted = || {
        (!output.is_closed())
            .then_some(())
            .ok_or(io::ErrorKind::BrokenPipe.into())
    };
    let (_import_slot, state) = (acquire_import_slot(&tenant, is_wanted)?, (context.state)());
    let volume = find(&state, id)?;
    // A lower bound on the new data, assuming that the upload duplicates everything in the volume.
    let added_bytes_min = bytes.saturating_sub(volume.head().map_or(0, |head| head.bytes));
    let unfetched = volume
        .head()
        .filter(|head| !head.holders.contains(&context.node))
        .map_or(0, |head| head.bytes);
    admit(context, &tenant, added_bytes_min, added_bytes_min + unfetched)?;
    let (mut writer, added) = receive(&mut input, volume, &path)?;
    let mut _pinned;
    loop {
        let state = (context.state)();
        let volume = find(&state, id)?;
        let written = writer
            .finish_snapshot(&merged(context, volume, &added)?)
            .map_err(into_io)?;
        is_wanted()?;
        let snapshot = context
            .runtime
            .block_on(context.engine.replicate_snapshot(volume, &written, false))
            .map_err(into_io)?;
        _pinned = written;
        if output
            .blocking_send(Frame::Stdout(serde_json::to_vec(&snapshot)?.into()))
            .is_err()
            || input.next().is_none()
        {
            return Ok(());
        }
        std::thread::sleep(RETRY_AFTER);
        writer = context.engine.write_bundle(&tenant).map_err(into_io)?;
    }
}
