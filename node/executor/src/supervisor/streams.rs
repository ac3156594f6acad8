//! The workload's standard streams, as the supervisor holds them.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::{Path, PathBuf};

use nix::fcntl::{FcntlArg, OFlag, fcntl};

use super::output::OutputWriter;
use super::setup::{STDERR_DIR, STDIN_LINK, STDOUT_DIR, Setup, Stdin};
use super::spec::OutputLimits;
use super::{clock, process};

/// Output copied per loop iteration, which bounds the delay to requests and deadlines.
const COPY_BYTES: usize = 64 << 10;
/// Segments kept of a separately recorded stream: 1 GiB, because it may be a result that a slow client is still reading.
const SPLIT_SEGMENTS: u32 = 64;
/// Standard input ends if no client has connected by then.
const STDIN_WAIT_MS: u64 = 30_000;

struct Stream {
    pipe: Option<File>,
    /// Records this stream separately, with `Setup::split_output`.
    split_writer: Option<OutputWriter>,
}

pub(super) struct Streams {
    /// Standard output, and standard error if it has its own pipe.
    streams: Vec<Stream>,
    merged: OutputWriter,
    /// Keeps standard input open.
    stdin: Option<File>,
    /// The symlink through which a client claims standard input, and the deadline for doing so.
    stdin_link: Option<(PathBuf, u64)>,
}

impl Streams {
    /// Also returns the workload's standard output and standard error. Its standard input becomes this process's.
    pub(super) fn open(run_dir: &Path, limits: OutputLimits, setup: &Setup) -> io::Result<(Self, File, File)> {
        let stream = |name: &str| {
            let (pipe, input) = process::pipe(OFlag::empty())?;
            fcntl(&pipe, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
            let (directory, limits) = (
                run_dir.join(name),
                OutputLimits {
                    segments: SPLIT_SEGMENTS,
                    ..limits
                },
            );
            let split_writer = setup.split_output.then(|| fs::create_dir(&directory)).transpose()?;
            let split_writer = split_writer.map(|()| OutputWriter::new(&directory, limits).timed(clock::wall_ms));
            io::Result::Ok((
                Stream {
                    pipe: Some(pipe),
                    split_writer,
                },
                input,
            ))
        };
        let (first, stdout) = stream(STDOUT_DIR)?;
        let (second, stderr) = match setup.split_output {
            true => stream(STDERR_DIR).map(|(stream, input)| (Some(stream), input))?,
            false => (None, stdout.try_clone()?),
        };
        let mut streams = Self {
            streams: [first].into_iter().chain(second).collect(),
            merged: OutputWriter::new(run_dir, limits).timed(clock::wall_ms),
            stdin: None,
            stdin_link: None,
        };
        if setup.stdin != Stdin::Null {
            let (read, write) = process::pipe(OFlag::empty())?;
            nix::unistd::dup2_stdin(read)?;
            if setup.stdin == Stdin::Client {
                let link = run_dir.join(STDIN_LINK);
                std::os::unix::fs::symlink(format!("/proc/{}/fd/{}", std::process::id(), write.as_raw_fd()), &link)?;
                streams.stdin_link = Some((link, clock::boot_ms() + STDIN_WAIT_MS));
            }
            streams.stdin = Some(write);
        }
        Ok((streams, stdout, stderr))
    }

    pub(super) fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.streams
            .iter()
            .filter_map(|stream| Some(stream.pipe.as_ref()?.as_fd()))
    }

    pub(super) fn lost(&self) -> u64 {
        self.merged.lost()
    }

    /// Adds Holdfast's own text to standard error.
    pub(super) fn report(&mut self, text: &str) {
        self.merged.append(text.as_bytes());
        if let Some(split_writer) = self.streams.last_mut().and_then(|stream| stream.split_writer.as_mut()) {
            split_writer.append(text.as_bytes());
        }
    }

    pub(super) fn copy(&mut self, now_ms: u64) {
        let mut buffer = vec![0; COPY_BYTES];
        for stream in &mut self.streams {
            match stream.pipe.as_mut().map(|pipe| pipe.read(&mut buffer)) {
                Some(Ok(count @ 1..)) => {
                    self.merged.append(&buffer[..count]);
                    stream
                        .split_writer
                        .iter_mut()
                        .for_each(|split_writer| split_writer.append(&buffer[..count]));
                }
                Some(Err(error)) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
                _ => stream.pipe = None,
            }
        }
        if let Some((link, _)) = self
            .stdin_link
            .take_if(|(link, until_ms)| now_ms >= *until_ms || !link.is_symlink())
        {
            // Fails if a client has already removed the link.
            let _ = fs::remove_file(link);
            self.stdin = None;
        }
    }

    /// Copies what is left. Nobody writes any more, so each pipe holds at most its capacity.
    pub(super) fn drain(&mut self) {
        // Up to 2 MiB per pipe: twice Linux's default `pipe-max-size`.
        for _ in 0..32 {
            self.copy(u64::MAX);
        }
    }
}
