//! Writes a snapshot into a directory. The daemon is root and the snapshot is the tenant's, so no symlink is ever followed.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileExt, PermissionsExt, chown};
use std::path::Path;
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use holdfast_checkpoint::listing::path::{Cursor, at, open_directory};
use holdfast_checkpoint::snapshot::fill::Placeholder;
use holdfast_checkpoint::snapshot::{Content, Row, Snapshot, early, read_batches};
use holdfast_executor::supervisor::setup::LAYER_DIR;
use holdfast_proto::checkpoint::Chunk;
use rustix::fs::{self, AtFlags, FallocateFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use tokio::runtime::Handle;

use super::TOP_DIRS;
use super::into_io;
use super::owners::Owners;

/// Batches that are fetched and written at once.
const BATCHES_AT_ONCE: usize = 16;
/// Threads that create placeholders.
const THREADS_MAX: usize = 8;
/// Holdfast's own files in a layer. The supervisor reads them, and could not hold its own open.
const OWN_FILES: &[u8] = b"layer/upper/holdfast/";
/// A write removes this attribute.
const CAPABILITIES: &[u8] = b"security.capability";

/// The positions of a row and of one of its extents.
type ExtentRef = (usize, usize);

/// What a restore does with a row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Write,
    /// It is there already.
    Keep,
    /// It becomes a placeholder.
    Defer,
}

struct Target {
    root: File,
    owners: Owners,
    /// One for each row.
    steps: Vec<Step>,
}

/// Returns each row's step. `kept` may be empty.
pub(super) fn plan(rows: &[Row], kept: &[bool], defers: bool) -> Vec<Step> {
    let step = |(at, row): (usize, &Row)| {
        let is_needed_now =
            row.path.starts_with(OWN_FILES) || row.attributes.iter().any(|(name, _)| name == CAPABILITIES);
        match kept.get(at) {
            Some(true) => Step::Keep,
            _ if defers && !row.extents().is_empty() && !is_needed_now => Step::Defer,
            _ => Step::Write,
        }
    };
    rows.iter().enumerate().map(step).collect()
}

/// Whether a row is a directory in `TOP_DIRS` or lies below one. The daemon trusts those paths, and keeps its own files
/// beside them.
fn is_in_top_directory(row: &Row) -> bool {
    TOP_DIRS
        .iter()
        .any(|(top, _)| match row.path.strip_prefix(top.as_bytes()) {
            Some([]) => row.content == Content::Directory,
            rest => rest.is_some_and(|rest| rest.starts_with(b"/")),
        })
}

/// Returns the placeholders. Blocks. `progress` gets the bytes written so far, and may cancel.
pub(super) fn run(
    runtime: &Handle,
    snapshot: &Arc<Snapshot>,
    directory: &Path,
    owners: Owners,
    steps: Vec<Step>,
    progress: &dyn Fn(u64) -> io::Result<()>,
) -> io::Result<Vec<Placeholder>> {
    let rows = &snapshot.rows;
    let target = Arc::new(Target::begin(rows, directory, owners, steps)?);
    let placeholders = target.defer_all(rows)?;
    let pieces = target
        .rows(rows, Step::Write)
        .flat_map(|(at, row)| (0..row.extents().len()).map(move |extent| (at, extent)));
    let batches = read_batches(pieces, |(row, extent)| rows[*row].extents()[*extent].1.bytes);
    let tasks =
        stream::iter(interleave(batches)).map(|pieces| runtime.spawn(target.clone().fetch(snapshot.clone(), pieces)));
    let (mut tasks, mut done) = (tasks.buffer_unordered(BATCHES_AT_ONCE), 0);
    while let Some(bytes) = runtime.block_on(tasks.next()) {
        done += bytes??;
        progress(done)?;
    }
    target.end(rows)?;
    snapshot.finish();
    Ok(placeholders)
}

/// Interleaves distant batches. Neighbours would wait for each other's lock on one file or directory.
fn interleave(batches: Vec<Vec<ExtentRef>>) -> impl Iterator<Item = Vec<ExtentRef>> {
    let stride = batches.len().div_ceil(BATCHES_AT_ONCE);
    let mut numbered: Vec<_> = batches.into_iter().enumerate().collect();
    numbered.sort_by_key(|(at, _)| at % stride);
    numbered.into_iter().map(|(_, batch)| batch)
}

/// Creates the directories in `TOP_DIRS` that a snapshot lacks.
pub(super) fn complete(directory: &Path, owners: Owners) -> io::Result<()> {
    for (path, mode) in TOP_DIRS
        .map(|(top, mode)| (directory.join(top), mode))
        .iter()
        .filter(|(path, _)| !path.exists())
    {
        std::fs::create_dir_all(path)?;
        chown(path, owners.on_host(0), owners.on_host(0))?;
        std::fs::set_permissions(path, Permissions::from_mode(*mode))?;
    }
    Ok(())
}

fn create(parent: BorrowedFd<'_>, name: &[u8]) -> io::Result<File> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(fs::openat(parent, name, flags, Mode::RUSR | Mode::WUSR)?.into())
}

fn times(row: &Row) -> Timestamps {
    let time = Timespec {
        tv_sec: row.modified.0,
        tv_nsec: row.modified.1.min(999_999_999).into(),
    };
    Timestamps {
        last_access: time,
        last_modification: time,
    }
}

impl Target {
    /// Creates the directories.
    fn begin(rows: &[Row], directory: &Path, owners: Owners, steps: Vec<Step>) -> io::Result<Self> {
        if let Some(row) = rows.iter().find(|row| {
            !is_in_top_directory(row) && (row.path != LAYER_DIR.as_bytes() || row.content != Content::Directory)
        }) {
            return Err(at(&row.path)(io::Error::other(
                "the snapshot has an entry outside its volume",
            )));
        }
        let root = File::open(directory)?;
        let mut cursor = Cursor::new(&root);
        let is_new = |(row, step): &(&Row, &Step)| row.content == Content::Directory && **step == Step::Write;
        for (row, _) in rows.iter().zip(&steps).filter(is_new) {
            let made = cursor
                .parent(&row.path)
                .and_then(|(parent, name)| fs::mkdirat(parent, name, Mode::from_raw_mode(0o755)));
            made.map_err(at(&row.path))?;
        }
        drop(cursor);
        Ok(Self { root, owners, steps })
    }

    /// The rows that have a step, with their positions.
    fn rows<'a>(&'a self, rows: &'a [Row], step: Step) -> impl Iterator<Item = (usize, &'a Row)> {
        rows.iter().enumerate().filter(move |(at, _)| self.steps[*at] == step)
    }

    /// Creates the placeholders, which takes most of a start's time. Each thread has a range, and so its own directories.
    fn defer_all(&self, rows: &[Row]) -> io::Result<Vec<Placeholder>> {
        let deferred = Vec::from_iter(self.rows(rows, Step::Defer).map(|(_, row)| row));
        let ranks = early::ranks(early::of(rows));
        let create_all = |rows: &[&Row]| {
            let mut cursor = Cursor::new(&self.root);
            let create = |row: &&Row| {
                let rank = ranks.get(&early::key(&row.path)).copied();
                self.defer(&mut cursor, row, rank).map_err(at(&row.path))
            };
            rows.iter().map(create).collect::<io::Result<Vec<_>>>()
        };
        let threads = std::thread::available_parallelism().map_or(1, |cores| THREADS_MAX.min(cores.get()));
        std::thread::scope(|scope| {
            let ranges = deferred.chunks(deferred.len().div_ceil(threads).max(1));
            let spawn = |range| std::thread::Builder::new().spawn_scoped(scope, move || create_all(range));
            let mut placeholders = Vec::with_capacity(deferred.len());
            for thread in Vec::from_iter(ranges.map(spawn)) {
                placeholders.extend(
                    thread?
                        .join()
                        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?,
                );
            }
            Ok(placeholders)
        })
    }

    /// Creates a file with everything but its data. Its space is allocated, so that the fill cannot run out of it.
    fn defer(&self, cursor: &mut Cursor<'_>, row: &Row, rank: Option<u32>) -> io::Result<Placeholder> {
        let (parent, name) = cursor.parent(&row.path)?;
        let (file, end) = (create(parent, name)?, |(offset, chunk): &(u64, Chunk)| {
            offset + u64::from(chunk.bytes)
        });
        for run in row.extents().chunk_by(|a, b| end(a) == b.0) {
            let (start, end) = (run[0].0, end(&run[run.len() - 1]));
            match fs::fallocate(&file, FallocateFlags::empty(), start, end - start) {
                Err(Errno::NOTSUP) => fs::ftruncate(&file, end)?,
                allocated => allocated?,
            }
        }
        self.apply_metadata(&file, row)?;
        Placeholder::new(file, row, rank)
    }

    /// Creates the rest, once all extents are written.
    fn end(&self, rows: &[Row]) -> io::Result<()> {
        let mut cursor = Cursor::new(&self.root);
        let is_directory = |row: &&Row| row.content == Content::Directory;
        let written = self.rows(rows, Step::Write).map(|(_, row)| row);
        let others = written.filter(|row| !is_directory(row) && row.extents().len() != 1);
        // Directories come last and children first, because writing into one changes its time, and it may be read-only.
        let directories = rows.iter().rev().filter(is_directory);
        others
            .chain(directories.filter(|row| is_in_top_directory(row)))
            .try_for_each(|row| self.finish(&mut cursor, row).map_err(at(&row.path)))
    }

    async fn fetch(self: Arc<Self>, snapshot: Arc<Snapshot>, pieces: Vec<ExtentRef>) -> io::Result<u64> {
        let chunks = pieces
            .iter()
            .map(|(row, extent)| snapshot.rows[*row].extents()[*extent].1)
            .collect();
        let data = snapshot.read(chunks).await.map_err(into_io)?;
        let write = move || {
            let (mut cursor, mut rest) = (Cursor::new(&self.root), data.clone());
            for (row, extent) in pieces {
                let row = &snapshot.rows[row];
                let (offset, chunk) = row.extents()[extent];
                self.write(&mut cursor, row, offset, &rest.split_to(chunk.bytes as usize))
                    .map_err(at(&row.path))?;
            }
            Ok(data.len() as u64)
        };
        tokio::task::spawn_blocking(write).await?
    }

    /// Writes one extent, and applies the metadata if it is the file's only one.
    fn write(&self, cursor: &mut Cursor<'_>, row: &Row, offset: u64, data: &[u8]) -> io::Result<()> {
        let (parent, name) = cursor.parent(&row.path)?;
        let file = create(parent, name)?;
        file.write_all_at(data, offset)?;
        if row.extents().len() == 1 {
            self.apply_metadata(&file, row)
        } else {
            Ok(())
        }
    }

    fn finish(&self, cursor: &mut Cursor<'_>, row: &Row) -> io::Result<()> {
        let ((parent, name), mode) = (cursor.parent(&row.path)?, Mode::from_raw_mode(row.mode & 0o777));
        match &row.content {
            Content::File(..) => return self.apply_metadata(create(parent, name)?, row),
            Content::Directory => return self.apply_metadata(open_directory(parent, name)?, row),
            Content::HardLink(original) => {
                let mut other = Cursor::new(&self.root);
                let (directory, original) = other.parent(original)?;
                return Ok(fs::linkat(directory, original, parent, name, AtFlags::empty())?);
            }
            Content::Symlink(target) => fs::symlinkat(&target[..], parent, name)?,
            Content::Whiteout => fs::mknodat(parent, name, FileType::CharacterDevice, Mode::empty(), 0)?,
            Content::Fifo => {
                fs::mknodat(parent, name, FileType::Fifo, mode, 0)?;
                fs::chmodat(parent, name, mode, AtFlags::empty())?;
            }
        }
        let (uid, gid) = self.owner(row);
        fs::chownat(parent, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?;
        Ok(fs::utimensat(parent, name, &times(row), AtFlags::SYMLINK_NOFOLLOW)?)
    }

    fn owner(&self, row: &Row) -> (Option<Uid>, Option<Gid>) {
        (
            self.owners.on_host(row.uid).map(Uid::from_raw),
            self.owners.on_host(row.gid).map(Gid::from_raw),
        )
    }

    /// Applies a row's size and metadata. The chown precedes the mode and attributes, because it clears set-ID bits and
    /// capabilities.
    fn apply_metadata(&self, file: impl AsFd, row: &Row) -> io::Result<()> {
        let ((uid, gid), end) = (
            self.owner(row),
            row.extents()
                .last()
                .map_or(0, |(at, chunk)| at + u64::from(chunk.bytes)),
        );
        if let Content::File(bytes, _) = row.content
            && bytes > end
        {
            fs::ftruncate(&file, bytes)?;
        }
        fs::fchown(&file, uid, gid)?;
        // `user.*` sorts last, and needs the write permission that an ACL may remove.
        for (name, value) in row.attributes.iter().rev() {
            if let Some(value) = self.owners.attribute_on_host(name, value) {
                fs::fsetxattr(&file, &name[..], &value, XattrFlags::empty()).map_err(|errno| {
                    io::Error::other(format!(
                        "this node cannot store its attribute {}: {errno}",
                        name.escape_ascii()
                    ))
                })?;
            }
        }
        fs::fchmod(&file, Mode::from_raw_mode(row.mode & 0o7777))?;
        Ok(fs::futimens(&file, &times(row))?)
    }
}

#[cfg(test)]
mod tests;
