//! Blocks opens of a placeholder (a restored file whose data is still on another node) until the daemon has filled it.
//!
//! fanotify reports each open. The supervisor listens, because it outlives the daemon: without a listener the kernel would allow the
//! open, and the workload would read zeros. The two talk through the files of [`Paths`] about a checkpoint's few large files,
//! and through a [`table`] about all files of a snapshot.

mod mounted;
mod probe;
pub mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::fcntl::AT_FDCWD;
use nix::sys::fanotify::{
    EventFFlags, Fanotify, FanotifyEvent, FanotifyResponse, InitFlags, MarkFlags, MaskFlags, Response,
};

use self::mounted::Mounted;
pub use self::probe::has_tables;
use super::record;
use crate::procfs;

/// In a run's directory, out of a sandbox's reach.
pub const DIR: &str = "placeholders";
/// In [`DIR`]: an empty file for each inode that a process is waiting for. The daemon removes the file after the fetch
/// succeeds or fails.
pub const REQUESTS_DIR: &str = "requests";
/// In [`DIR`]: identifies the daemon, whose opens are never blocked.
const DAEMON_FILE: &str = "daemon";
const POLL_MS: u64 = 10;

/// The files of one placeholder, which are named after its inode.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Paths {
    /// A hard link to the placeholder, which stays valid if the workload renames the file.
    pub link: PathBuf,
    /// Exists until the placeholder is filled.
    pub description: PathBuf,
    /// See [`REQUESTS_DIR`].
    pub request: PathBuf,
    /// Why the last request failed.
    pub error: PathBuf,
}

impl Paths {
    /// Returns the paths for an inode in a run's directory.
    pub fn new(run: &Path, inode: u64) -> Self {
        let link = run.join(DIR).join(inode.to_string());
        Self {
            description: link.with_extension("json"),
            request: run.join(DIR).join(REQUESTS_DIR).join(inode.to_string()),
            error: link.with_extension("error"),
            link,
        }
    }
}

/// Lists the links or the requests in a directory.
///
/// # Errors
/// When it exists and cannot be read.
pub fn inodes(directory: &Path) -> io::Result<BTreeSet<u64>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        entries => entries?,
    };
    entries
        .filter_map(|entry| entry.map(|entry| entry.file_name().to_str()?.parse().ok()).transpose())
        .collect()
}

fn identify(pid: i32) -> Option<(i32, u64)> {
    Some((pid, procfs::stat(pid)?.start_ticks))
}

/// Lets this process open a run's placeholders without waiting for their data.
///
/// # Errors
/// When the exemption cannot be written.
pub fn exempt_self(run: &Path) -> io::Result<()> {
    record::write_atomic(&run.join(DIR), DAEMON_FILE, &identify(std::process::id().cast_signed()))
}

fn listen(files: impl IntoIterator<Item = PathBuf>) -> nix::Result<Fanotify> {
    // The kernel allows an open whose event does not fit in the queue.
    let unlimited = InitFlags::FAN_UNLIMITED_QUEUE | InitFlags::FAN_UNLIMITED_MARKS;
    let group = Fanotify::init(
        InitFlags::FAN_CLASS_CONTENT | InitFlags::FAN_CLOEXEC | InitFlags::FAN_NONBLOCK | unlimited,
        EventFFlags::O_RDONLY | EventFFlags::O_CLOEXEC | EventFFlags::O_NONBLOCK,
    )?;
    for file in files {
        match group.mark(MarkFlags::FAN_MARK_ADD, MaskFlags::FAN_OPEN_PERM, AT_FDCWD, Some(&file)) {
            // It has just been filled.
            Ok(()) | Err(nix::Error::ENOENT) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(group)
}

/// Whether this host can block opens, which needs root and fanotify permission events.
pub fn is_supported(run: &Path) -> bool {
    listen([run.to_owned()]).is_ok()
}

/// The supervisor's fanotify listener, which holds each open of a placeholder until the file is filled.
pub(super) struct PlaceholderListener {
    run: PathBuf,
    /// The fanotify group. The guard inherits it, so that opens stay blocked if the supervisor dies.
    group: Option<Fanotify>,
    has_checkpoint: bool,
    /// The opens that wait for the checkpoint's placeholders.
    waiting: BTreeMap<u64, Vec<FanotifyEvent>>,
    mounted: Mounted,
}

impl PlaceholderListener {
    pub(super) fn open(run: &Path) -> io::Result<Self> {
        let inodes = inodes(&run.join(DIR))?;
        let links = inodes.iter().map(|inode| Paths::new(run, *inode).link);
        let mut mounted = Mounted::open(run)?;
        let group = (!inodes.is_empty() || !mounted.is_empty())
            .then(|| listen(links))
            .transpose()?;
        group.iter().try_for_each(|group| mounted.mark(group))?;
        Ok(Self {
            run: run.to_owned(),
            group,
            has_checkpoint: !inodes.is_empty(),
            mounted,
            waiting: BTreeMap::new(),
        })
    }

    pub(super) fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.group.as_ref().map(AsFd::as_fd)
    }

    pub(super) fn next_ms(&self) -> Option<u64> {
        let polled = (!self.waiting.is_empty()).then(|| super::clock::boot_ms() + POLL_MS);
        polled.into_iter().chain(self.mounted.next_ms()).min()
    }

    /// Reads new open events and allows or denies those that can be decided. `report` gets the reason for each denial.
    pub(super) fn serve(&mut self, mut report: impl FnMut(&str)) {
        let Some(group) = &self.group else { return };
        let is_filled = |paths: &Paths| matches!(paths.description.try_exists(), Ok(false));
        // One batch per call, so that a flood of opens cannot delay a deadline.
        for event in group.read_events().unwrap_or_default() {
            let Some(event) = self.mounted.take(group, event) else {
                continue;
            };
            let daemon = record::read(&self.run.join(DIR), DAEMON_FILE).ok().flatten();
            match event.fd().and_then(|fd| rustix::fs::fstat(fd).ok()) {
                Some(_) if daemon.is_some() && daemon == identify(event.pid()) => respond(group, &event, true),
                Some(found) => {
                    let paths = Paths::new(&self.run, found.st_ino);
                    if !is_filled(&paths)
                        && let Err(error) = fs::write(&paths.request, "")
                    {
                        report(&format!("holdfast: cannot request a checkpoint file: {error}\n"));
                    }
                    self.waiting.entry(found.st_ino).or_default().push(event);
                }
                None => respond(group, &event, false),
            }
        }
        self.mounted.serve(group);
        // Each mark keeps an inode in the kernel's memory.
        if !self.has_checkpoint && self.mounted.complete() {
            let _ = group.mark(MarkFlags::FAN_MARK_FLUSH, MaskFlags::empty(), AT_FDCWD, Some("/"));
        }
        self.waiting.retain(|inode, events| {
            let paths = Paths::new(&self.run, *inode);
            // In this order: the daemon removes the request last.
            let (is_requested, is_filled) = (paths.request.exists(), is_filled(&paths));
            match is_filled {
                true => unmark(group, &events[0]),
                false if is_requested => return true,
                false => report(&fs::read_to_string(&paths.error).unwrap_or_default()),
            }
            events.iter().for_each(|event| respond(group, event, is_filled));
            false
        });
    }
}

impl Drop for PlaceholderListener {
    /// Denies pending opens of the checkpoint. Closing the group would allow those of processes outside the workload.
    /// Another run that reads the same volume has a group of its own, which still holds its opens.
    fn drop(&mut self) {
        if let Some(group) = &self.group {
            self.waiting
                .values()
                .flatten()
                .for_each(|event| respond(group, event, false));
        }
    }
}

/// Makes later opens of the event's file cost nothing.
fn unmark(group: &Fanotify, event: &FanotifyEvent) {
    let (flags, mask) = (MarkFlags::FAN_MARK_REMOVE, MaskFlags::FAN_OPEN_PERM);
    // It fails if another event has removed the mark.
    let _ = event.fd().map(|fd| group.mark(flags, mask, fd, None::<&Path>));
}

fn respond(group: &Fanotify, event: &FanotifyEvent, allow: bool) {
    let response = if allow { Response::FAN_ALLOW } else { Response::FAN_DENY };
    // It fails if the process has been killed meanwhile.
    let _ = event
        .fd()
        .map(|fd| group.write_response(FanotifyResponse::new(fd, response)));
}
