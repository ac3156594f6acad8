//! Pauses a workload briefly, so that a snapshot sees its files at one moment.
//!
//! A pause lasts while its connection is open, so it ends with the daemon. Only the supervisor thaws, because only it knows whether
//! the run has been fenced meanwhile.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use super::checkpoint_path;
use super::clock::boot_ms;
use super::lifecycle::Phase;
use super::process_tree::ProcessTree;
use super::record::{self, Identity};
use crate::cgroup::{Group, REFREEZE_MS};

/// A run can be paused if its directory has this file at its launch.
pub const MARKER_FILE: &str = "pausable";
/// The supervisor ends a pause that is not renewed within this time.
pub const PAUSE_MS_MAX: u64 = 5_000;
/// A pause is renewed for this long at most. Collectives time out much later.
const RENEWED_MS_MAX: u64 = 60_000;
/// How long the supervisor waits for SIGSTOP to take effect. It must fit in the daemon's response timeout.
const STOP_WAIT_MS: u64 = 250;
/// The supervisor's response: it has asked the freezer, or has stopped every process with a signal.
const FREEZING: u8 = b'1';
const STOPPED: u8 = b'2';
const SOCKET_FILE: &str = "pause.sock";

/// Returns the socket's path via `/proc/self/fd`, because a socket path is limited to 107 bytes.
fn short_path(directory: &File) -> String {
    format!("/proc/self/fd/{}/{SOCKET_FILE}", directory.as_raw_fd())
}

fn is_open(mut stream: &UnixStream) -> bool {
    stream
        .read(&mut [0])
        .is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

/// Keeps a workload paused until it is dropped.
#[derive(Debug)]
pub struct Pause {
    stream: UnixStream,
    began_ms: u64,
    renewed_ms: u64,
}

impl Pause {
    /// Blocks until no process of a run executes.
    pub fn begin(directory: &Path) -> io::Result<Self> {
        let identity: Identity = record::read(directory, record::IDENTITY_FILE)?.ok_or(io::ErrorKind::NotFound)?;
        let mut stream = UnixStream::connect(short_path(&File::open(directory)?))?;
        // The snapshot of another volume may come first.
        stream.set_read_timeout(Some(Duration::from_millis(2 * PAUSE_MS_MAX)))?;
        let mut response = [0];
        stream.read_exact(&mut response)?;
        stream.set_nonblocking(true)?;
        let began_ms = boot_ms();
        while response != [STOPPED] && !identity.group.is_frozen() {
            if boot_ms() > began_ms + PAUSE_MS_MAX / 2 {
                return Err(io::ErrorKind::TimedOut.into());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(Self {
            stream,
            began_ms,
            renewed_ms: began_ms,
        })
    }

    /// Keeps the pause from running out. Call it at each step of progress.
    pub fn renew(&mut self) {
        // As late as is safe, because a supervisor of an earlier release takes a renewal for the end of the pause.
        if boot_ms() > self.renewed_ms + PAUSE_MS_MAX * 3 / 5 && self.elapsed_ms() < RENEWED_MS_MAX {
            self.renewed_ms = boot_ms();
            let _ = self.stream.write(&[FREEZING]);
        }
    }

    /// How long ago the pause began.
    pub fn elapsed_ms(&self) -> u64 {
        boot_ms() - self.began_ms
    }

    /// Whether the workload has stayed paused since [`Self::begin`].
    pub fn is_held(&self) -> bool {
        is_open(&self.stream)
    }
}

/// The supervisor's side. It serves one pause at a time.
pub(super) struct PauseServer {
    listener: Option<UnixListener>,
    /// The current pause and its deadline.
    held: Option<(UnixStream, u64)>,
    /// When to repeat the current pause's freeze request, while it is incomplete.
    refreeze_ms: Option<u64>,
}

impl PauseServer {
    /// Without a freezer, only a job with checkpoints is paused: a workspace's shells would take SIGSTOP for job control.
    pub(super) fn bind(directory: &Path, group: &Group) -> io::Result<Self> {
        let bind = || {
            let listener = UnixListener::bind(short_path(&File::open(directory)?))?;
            listener.set_nonblocking(true).map(|()| listener)
        };
        let has = |name| directory.join(name).exists();
        let listener = (has(MARKER_FILE) && (group.can_freeze() || has(checkpoint_path::MARKER_FILE)))
            .then(bind)
            .transpose()?;
        Ok(Self {
            listener,
            held: None,
            refreeze_ms: None,
        })
    }

    pub(super) fn fd(&self) -> Option<BorrowedFd<'_>> {
        let held = self.held.as_ref().map(|(stream, _)| stream.as_fd());
        held.or(self.listener.as_ref().map(AsFd::as_fd))
    }

    pub(super) fn next_ms(&self) -> Option<u64> {
        self.held
            .as_ref()
            .map(|(_, until_ms)| self.refreeze_ms.unwrap_or(u64::MAX).min(*until_ms))
    }

    /// Notifies the client that its pause is over. Call it before any thaw.
    pub(super) fn cancel(&mut self) {
        self.held = None;
    }

    /// Begins or ends a pause. The caller enforces the run's deadline before and after, as the guard may freeze at any time.
    pub(super) fn serve(&mut self, tree: &ProcessTree, phase: Phase) {
        let (group, is_running) = (&tree.group, phase == Phase::Running);
        if let Some((stream, until_ms)) = &mut self.held {
            let is_connected = match stream.read(&mut [0]) {
                Ok(0) => false,
                Ok(_) => {
                    *until_ms = boot_ms() + PAUSE_MS_MAX;
                    true
                }
                Err(error) => error.kind() == io::ErrorKind::WouldBlock,
            };
            if !is_running || boot_ms() >= *until_ms || !is_connected {
                self.cancel();
                if matches!(phase, Phase::Running | Phase::Stopping { .. }) {
                    tree.thaw();
                }
            } else if self.refreeze_ms.is_some_and(|due_ms| boot_ms() >= due_ms) {
                self.request_freeze(group);
            }
        } else if let Some(Ok((mut stream, _))) = self.listener.as_ref().map(UnixListener::accept)
            && is_running
            && stream.set_nonblocking(true).is_ok()
        {
            let response = match group.can_freeze() {
                true => {
                    self.request_freeze(group);
                    Some(FREEZING)
                }
                false => tree.freeze(STOP_WAIT_MS).is_ok().then_some(STOPPED),
            };
            let is_accepted = response.is_some_and(|response| stream.write_all(&[response]).is_ok());
            // The next call thaws at once after a failure.
            self.held = Some((stream, boot_ms() + PAUSE_MS_MAX * u64::from(is_accepted)));
        }
    }

    /// Does not block: the client waits for the freeze to complete.
    fn request_freeze(&mut self, group: &Group) {
        self.refreeze_ms = group.freeze(0).is_err().then(|| boot_ms() + REFREEZE_MS);
    }
}
