//! Reads one entry for a capture: its data without holes, and its attributes.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use holdfast_base::share::Share;
use holdfast_base::tree::cost::Cost;
use holdfast_executor::supervisor::pause::Pause;
use holdfast_proto::checkpoint::Chunk;
use rustix::fs::{self, Mode, OFlags, SeekFrom};
use rustix::io::Errno;

use super::Source;
use super::index::Body;
use crate::bundle::Writer;
use crate::error::Error;
use crate::store::chunk_of;
use crate::tree::CHUNK_BYTES_MAX;

/// Bounds an extended attribute's value, and the list of their names, in Linux.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// What happened to a file between the listing and the end of its read. Up to `Appended`, it was read as listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Change {
    None,
    Appended,
    /// Nothing visible, but a mapping may have written to it before it was synced. The next listing settles that.
    Unconfirmed,
    Rewritten,
}

pub(super) struct Reader<'a, S> {
    pub(super) source: &'a S,
    pub(super) writer: Writer,
    pub(super) pause: Option<Pause>,
    /// The last pause ended before its pass did.
    pub(super) has_overrun: bool,
    buffer: Vec<u8>,
    stored_bytes: u64,
    /// The cost of the rows of this pass so far.
    cost: Cost,
    /// The size of their extents and attributes.
    body_bytes: u64,
    pub(super) memory: Share,
}

impl<'a, S: Source> Reader<'a, S> {
    pub(super) fn new(source: &'a S, writer: Writer, memory: Share) -> Self {
        Self {
            source,
            writer,
            pause: None,
            has_overrun: false,
            buffer: vec![0; CHUNK_BYTES_MAX as usize],
            stored_bytes: 0,
            cost: Cost::default(),
            body_bytes: 0,
            memory,
        }
    }

    /// Starts a pass, for which `stored_bytes` need not be read.
    pub(super) fn begin(&mut self, stored_bytes: u64) {
        (self.stored_bytes, self.cost, self.body_bytes) = (stored_bytes, Cost::default(), 0);
        if self.pause.is_some() {
            self.writer.postpone_syncs();
        }
    }

    /// Counts a row with this much of path and link target towards the limits of a tree and the tenant's memory.
    pub(super) fn count(&mut self, text_bytes: usize, body: &Body) -> io::Result<()> {
        self.cost
            .add(text_bytes + body.attribute_bytes(), body.bytes, body.extents.len());
        self.body_bytes += (body.attribute_bytes() + size_of_val(&*body.extents)) as u64;
        self.cost.check()?;
        Ok(self.memory.cover(self.body_bytes)?)
    }

    /// Returns a nameless copy that shares a file's blocks, if the file system can make one. It lies beside the store,
    /// outside the workload's quota.
    pub(super) fn reflink(&self, file: &File) -> Option<File> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let clone = fs::open(&self.writer.store.directory, flags, Mode::RUSR).ok()?;
        fs::ioctl_ficlone(&clone, file).ok().map(|()| clone.into())
    }

    /// Whether the file, which was read as `content` and now has `size` bytes, is `earlier` with data appended.
    pub(super) fn extends(&mut self, file: &File, content: &Body, earlier: &Body, size: u64) -> bool {
        // An empty file shows nothing about how it is written.
        earlier.extents.split_last().is_some_and(|(last, others)| {
            earlier.bytes <= content.bytes
                && earlier.bytes < size
                && content.extents.starts_with(others)
                && self.has(file, *last)
        })
    }

    /// Whether the file still contains this extent.
    fn has(&mut self, file: &File, (offset, chunk): (u64, Chunk)) -> bool {
        let data = &mut self.buffer[..chunk.bytes as usize];
        file.read_exact_at(data, offset).is_ok() && chunk_of(data) == chunk
    }

    /// Stores a file's data up to `size`, without its holes.
    pub(super) fn store(&mut self, file: &File, size: u64) -> io::Result<Body> {
        let seek = |to| match fs::seek(file, to) {
            Err(Errno::NXIO) => Ok(size),
            found => found.map(|offset| offset.min(size)),
        };
        let (mut extents, mut offset, mut end) = (Vec::with_capacity(size.min(1) as usize), 0, 0);
        let chunk_bytes = self.source.chunk_bytes(size) as u64;
        while offset < size {
            if offset >= end {
                offset = seek(SeekFrom::Data(offset))?;
                end = seek(SeekFrom::Hole(offset))?;
            }
            let data = &mut self.buffer[..(end - offset).min(chunk_bytes - offset % chunk_bytes) as usize];
            let read = file.read_at(data, offset)?;
            if read == 0 {
                break;
            }
            extents.push((offset, self.writer.add_chunk(&data[..read]).map_err(Error::into_io)?));
            offset += read as u64;
            self.stored_bytes += read as u64;
            self.source.progress(self.stored_bytes)?;
            self.memory.cover(self.body_bytes + size_of_val(&extents[..]) as u64)?;
            self.pause.iter_mut().for_each(Pause::renew);
        }
        // A deferred file is read after its row was counted. Any other's extents then count twice.
        self.body_bytes += size_of_val(&extents[..]) as u64;
        Ok(Body {
            bytes: size,
            extents: extents.into(),
            attributes: Box::default(),
        })
    }

    pub(super) fn attributes(&mut self, file: &File) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let (names, value) = self.buffer[..2 * ATTRIBUTE_BYTES_MAX].split_at_mut(ATTRIBUTE_BYTES_MAX);
        let listed = match fs::flistxattr_query(file) {
            Ok(0) | Err(Errno::NOTSUP) => 0,
            _ => fs::flistxattr(file, &mut *names)?,
        };
        let mut attributes = Vec::new();
        for name in names[..listed].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
            let kept = match fs::fgetxattr(file, name, &mut *value) {
                Err(Errno::NODATA) => None,
                length => self.source.attribute(name, &value[..length?]),
            };
            attributes.extend(kept.map(|value| (name.to_vec(), value)));
        }
        attributes.sort_unstable();
        Ok(attributes)
    }
}
