//! A layer's tar stream, from a blob that may still be growing.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use ring::digest;
use zlib_rs::{Inflate, InflateFlush};

use crate::lock;

const GZIP: [u8; 2] = [0x1f, 0x8b];
/// zlib's code for a gzip header and a window of 32 KiB.
const GZIP_WINDOW_BITS: u8 = 16 + 15;
const CHUNK_BYTES: usize = 256 << 10;
/// Chunks by which decompression may be ahead of the writing.
const CHUNKS_AHEAD: usize = 16;
const POLL: Duration = Duration::from_millis(10);

/// The bytes that layers may still decompress to.
pub(super) struct Budget(AtomicU64);

impl Budget {
    pub(super) fn new(bytes: u64) -> Self {
        Self(AtomicU64::new(bytes))
    }

    pub(super) fn spend(&self, bytes: u64) -> io::Result<()> {
        let spent = self.0.try_update(Relaxed, Relaxed, |left| left.checked_sub(bytes));
        spent.map(drop).map_err(|_| io::ErrorKind::FileTooLarge.into())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    Arriving,
    Complete,
    Gone,
}

pub(super) struct Blob {
    file: File,
    status: Mutex<Status>,
}

impl Blob {
    pub(super) fn new(file: File, status: Status) -> Self {
        let status = Mutex::new(status);
        Self { file, status }
    }

    pub(super) fn set(&self, status: Status) {
        *lock(&self.status) = status;
    }
}

/// Reads a blob from an offset, and waits at its end until it is complete.
struct Tail<'a>(&'a Blob, u64);

impl Read for Tail<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            // Before the read, or the last write could fall between the two.
            let status = *lock(&self.0.status);
            match (status, self.0.file.read_at(buffer, self.1)?) {
                (Status::Gone, _) => return Err(io::Error::other("the download was abandoned")),
                (Status::Arriving, 0) => std::thread::sleep(POLL),
                (_, count) => {
                    self.1 += count as u64;
                    return Ok(count);
                }
            }
        }
    }
}

/// Decompresses concatenated gzip members. flate2 would be shorter, but its slower backend is chosen for the whole
/// workspace, where it also compresses replicated state.
struct Gunzip<R> {
    input: R,
    /// `None` between two members.
    member: Option<Inflate>,
}

impl<R: BufRead> Read for Gunzip<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let input = self.input.fill_buf()?;
            if buffer.is_empty() || (input.is_empty() && self.member.is_none()) {
                return Ok(0);
            }
            let member = self.member.get_or_insert_with(|| Inflate::new(true, GZIP_WINDOW_BITS));
            let before = (member.total_in(), member.total_out());
            let status = member.decompress(input, buffer, InflateFlush::NoFlush);
            let status = status.map_err(|error| io::Error::other(format!("invalid gzip: {}", error.as_str())))?;
            let (read, written) = (member.total_in() - before.0, member.total_out() - before.1);
            self.input.consume(read as usize);
            if status == zlib_rs::Status::StreamEnd {
                self.member = None;
            } else if read == 0 && written == 0 {
                return Err(io::Error::other("invalid gzip: it is truncated"));
            }
            if written > 0 {
                return Ok(written as usize);
            }
        }
    }
}

/// The decompressed bytes, which are hashed and counted as they pass.
pub(super) struct Stream<'a> {
    chunks: Receiver<io::Result<Vec<u8>>>,
    current: io::Cursor<Vec<u8>>,
    hasher: digest::Context,
    budget: &'a Budget,
    bytes: u64,
}

impl Stream<'_> {
    /// Counts bytes towards the image's limit.
    pub(super) fn spend(&mut self, bytes: u64) -> io::Result<()> {
        self.budget.spend(bytes).map(|()| self.bytes += bytes)
    }

    /// Reads to the end, and returns the digest and the bytes spent.
    pub(super) fn finish(mut self) -> io::Result<(String, u64)> {
        io::copy(&mut self, &mut io::sink())?;
        Ok((hex::encode(self.hasher.finish()), self.bytes))
    }
}

impl BufRead for Stream<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.current.fill_buf()?.is_empty()
            && let Ok(chunk) = self.chunks.recv()
        {
            let chunk = chunk?;
            self.spend(chunk.len() as u64)?;
            self.hasher.update(&chunk);
            self.current = io::Cursor::new(chunk);
        }
        self.current.fill_buf()
    }

    fn consume(&mut self, count: usize) {
        self.current.consume(count);
    }
}

impl Read for Stream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?;
        self.current.read(buffer)
    }
}

/// Passes a blob's content to `consume`. Decompression has its own thread, because one layer is often most of an image.
pub(super) fn read<T>(
    blob: &Blob,
    budget: &Budget,
    consume: impl FnOnce(Stream<'_>) -> io::Result<T>,
) -> io::Result<T> {
    let mut magic = Vec::new();
    Tail(blob, 0).take(GZIP.len() as u64).read_to_end(&mut magic)?;
    let input = BufReader::with_capacity(CHUNK_BYTES, Tail(blob, 0));
    let mut content: Box<dyn Read + Send> = match magic == GZIP {
        true => Box::new(Gunzip { input, member: None }),
        false => Box::new(input),
    };
    let (sender, chunks) = sync_channel(CHUNKS_AHEAD);
    let produce = move || {
        loop {
            let mut chunk = vec![0; CHUNK_BYTES];
            let count = content.read(&mut chunk);
            let is_last = !matches!(count, Ok(1..));
            let chunk = count.map(|count| chunk.truncate(count)).map(|()| chunk);
            if sender.send(chunk).is_err() || is_last {
                return;
            }
        }
    };
    std::thread::scope(|scope| {
        std::thread::Builder::new().spawn_scoped(scope, produce)?;
        consume(Stream {
            chunks,
            current: io::Cursor::default(),
            hasher: digest::Context::new(&digest::SHA256),
            budget,
            bytes: 0,
        })
    })
}
