//! Streams a path of a snapshot as a tar archive.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::mem::ManuallyDrop;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_checkpoint::snapshot::{self, Content, Row, Snapshot, read_batches};
use holdfast_client::job_backend::VolumePath;
use holdfast_client::wire::job::CopyReport;
use holdfast_proto::checkpoint::Chunk;
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::tree::{LAYER, Layout, bytes_of, is_top, path_of};
use crate::context::JobContext;
use crate::tree::{self, Entry, Kind};
use crate::volume::into_io;

/// Reads that one download makes at once.
const READ_AHEAD: usize = 4;

/// A file's content: its extents from `data`, and zeros elsewhere.
struct SparseReader<'a> {
    extents: &'a [(u64, Chunk)],
    position: u64,
    data: &'a mut dyn Read,
}

impl Read for SparseReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (start, bytes) = self
            .extents
            .first()
            .map_or((u64::MAX, 0), |(start, chunk)| (*start, chunk.bytes));
        let end = start + u64::from(bytes);
        let count = match self.position < start {
            true => io::repeat(0).take(start - self.position).read(buffer)?,
            false => (&mut self.data).take(end - self.position).read(buffer)?,
        };
        self.position += count as u64;
        if self.position == end {
            self.extents.split_off_first();
        }
        Ok(count)
    }
}

/// An entry of the archive.
struct Member<'a> {
    path: &'a [u8],
    /// For a hard link, its original, which may lie outside the archive.
    row: &'a Row,
    /// The earlier member that is the same file.
    linked: Option<&'a [u8]>,
}

fn members<'a>(rows: &'a [Row], top: &'a Path, hard_links: bool) -> impl Iterator<Item = Member<'a>> {
    let mut first_names = BTreeMap::new();
    let below = rows.iter().filter(move |row| path_of(&row.path).starts_with(top));
    below.filter_map(move |row| match &row.content {
        Content::Fifo | Content::Whiteout => None,
        Content::HardLink(original) => {
            let first = if path_of(original).starts_with(top) {
                original
            } else {
                *first_names.entry(original).or_insert(&row.path)
            };
            let linked = (hard_links && *first != row.path).then_some(&first[..]);
            Some(Member {
                path: &row.path,
                row: snapshot::find(rows, original)?,
                linked,
            })
        }
        _ => Some(Member {
            path: &row.path,
            row,
            linked: None,
        }),
    })
}

/// Returns the data of chunks, back to back. No read is in flight while a slow client holds up the reader.
pub(crate) fn read(context: &JobContext, snapshot: &Arc<Snapshot>, chunks: Vec<Chunk>) -> impl Read + use<> {
    let snapshot = snapshot.clone();
    let groups = stream::iter(read_batches(chunks, |chunk| chunk.bytes))
        .chunks(READ_AHEAD)
        .then(move |batches| {
            let snapshot = snapshot.clone();
            async move {
                try_join_all(batches.into_iter().map(|batch| snapshot.read(batch)))
                    .await
                    .map_err(into_io)
            }
        });
    let data = groups
        .map_ok(|group| stream::iter(group).map(io::Result::Ok))
        .try_flatten();
    SyncIoBridge::new_with_handle(StreamReader::new(Box::pin(data)), context.runtime.clone())
}

/// Writes the `wanted` path to `out` as a tar archive. Blocks.
pub(crate) fn write(context: &JobContext, wanted: &VolumePath, out: &mut dyn Write) -> io::Result<()> {
    let (state, path) = ((context.state)(), &wanted.path);
    let volume = super::find(&state, wanted.volume)?;
    let snapshot = super::open(context, volume, wanted.snapshot)?;
    let rows = snapshot.as_ref().map_or(&[][..], |snapshot| &snapshot.rows);
    let top = Layout::of(volume, wanted.snapshot).source(rows, path)?;
    let empty = Row::new(bytes_of(&top), Content::Directory, 0o755);
    let mut members: Vec<_> = members(rows, &top, wanted.hard_links).collect();
    let limitation = "a snapshot has only what the workspace wrote, without its image's own files";
    if members.is_empty() && !is_top(&top) {
        let hint = if top.starts_with(LAYER) {
            format!("; {limitation}")
        } else {
            String::new()
        };
        return Err(io::Error::new(
            io::ErrorKind::NotFound,
            format!("{path}: no such file in {}{hint}", volume.name),
        ));
    }
    drop(state);
    members.extend(members.is_empty().then_some(Member {
        path: &empty.path,
        row: &empty,
        linked: None,
    }));
    let named = |stored: &[u8]| -> PathBuf {
        tree::top_name(path.as_ref())
            .iter()
            .chain(path_of(stored).iter().skip(top.iter().count()))
            .collect()
    };
    // Dropping the builder after an error would write the end marker, making a truncated archive look complete.
    let mut archive = ManuallyDrop::new(tar::Builder::new(out));
    for group in groups(&members) {
        let extents = group
            .iter()
            .filter(|member| member.linked.is_none())
            .flat_map(|member| member.row.extents());
        let data: &mut dyn Read = match &snapshot {
            Some(snapshot) => &mut read(context, snapshot, extents.map(|(_, chunk)| *chunk).collect()),
            None => &mut io::empty(),
        };
        for member in group {
            append(
                &mut archive,
                member.row,
                named(member.path),
                member.linked.map(named),
                data,
            )?;
        }
    }
    archive.finish()?;
    snapshot.iter().for_each(|snapshot| snapshot.finish());
    if top.starts_with(LAYER) && members[0].row.content == Content::Directory {
        let mut report = CopyReport::default();
        let mounts = if top == Path::new(LAYER) {
            "; copy /workspace and /tmp separately"
        } else {
            ""
        };
        report.missing.push(format!("{path}: {limitation}{mounts}"));
        archive.get_mut().write_all(&report.to_trailer())?;
    }
    Ok(())
}

/// Batches members, ending a batch after each large file so that hard links do not multiply its chunk list in memory.
fn groups<'a, 'b>(members: &'a [Member<'b>]) -> impl Iterator<Item = &'a [Member<'b>]> {
    members
        .chunks(4_096)
        .flat_map(|group| group.split_inclusive(|member| member.row.extents().len() > 64))
}

fn append(
    archive: &mut tar::Builder<&mut dyn Write>,
    row: &Row,
    path: PathBuf,
    linked: Option<PathBuf>,
    data: &mut dyn Read,
) -> io::Result<()> {
    let (mode, modified_s) = (row.mode & 0o777, row.modified.0.try_into().unwrap_or(0));
    if let Some(original) = linked {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Link);
        header.set_size(0);
        header.set_mode(mode);
        header.set_mtime(modified_s);
        return archive.append_link(&mut header, path, original);
    }
    let kind = match &row.content {
        Content::File(bytes, _) => Kind::File(*bytes),
        Content::Symlink(target) => Kind::Link(path_of(target).to_owned()),
        _ => Kind::Directory,
    };
    tree::append(
        archive,
        &Entry {
            path,
            mode,
            modified_s,
            kind,
        },
        &mut SparseReader {
            extents: row.extents(),
            position: 0,
            data,
        },
    )
}
