//! The terminal and standard input on Linux and macOS.

use std::fs::File;
use std::io::{self, BufRead, IsTerminal};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use holdfast_client::wire::job::Size;
use nix::sys::signal::{SigSet, Signal};
use rustix::termios::{self, LocalModes, OptionalActions, Termios};
use tokio::signal::unix::{self as signals, SignalKind};

/// The terminal's type if `TERM` is unset.
pub(crate) const TERM: &str = "xterm";

/// Runs a command with buffered standard input.
pub(crate) fn with_input<T>(command: impl FnOnce(&mut dyn BufRead) -> T) -> T {
    command(&mut io::stdin().lock())
}

/// Standard input, without the buffer of [`with_input`].
pub(crate) fn stdin() -> io::Result<File> {
    unlocked(io::stdin())
}

/// Returns a standard stream, for use outside the thread that has locked it.
pub(crate) fn unlocked(stream: impl AsFd) -> io::Result<File> {
    stream.as_fd().try_clone_to_owned().map(File::from)
}

/// Whether standard input may have data, and can be read without stopping a background job.
pub(crate) fn has_input() -> bool {
    if io::stdin().is_terminal() {
        return termios::tcgetpgrp(io::stdin()).is_ok_and(|group| group == rustix::process::getpgrp());
    }
    let null = std::fs::metadata("/dev/null").map(|null| null.rdev()).ok();
    let found = stdin().and_then(|input| input.metadata());
    found.is_ok_and(|found| !found.file_type().is_char_device() || Some(found.rdev()) != null)
}

/// In a shell's background, makes this thread's reads of the terminal fail instead of stopping the process.
pub(crate) fn never_stop_for_input() {
    let _ = SigSet::from(Signal::SIGTTIN).thread_block();
}

/// Returns the size of a stream's terminal.
pub(crate) fn size(stream: impl AsFd) -> Option<Size> {
    let size = termios::tcgetwinsize(stream).ok().filter(|size| size.ws_col > 0)?;
    Some(Size {
        rows: size.ws_row,
        columns: size.ws_col,
    })
}

/// Listens for changes of the terminal's size.
pub(crate) fn resizes() -> io::Result<signals::Signal> {
    signals::signal(SignalKind::window_change())
}

/// A change to the terminal's input, which lasts until it is dropped.
pub(crate) struct InputMode(Termios);

impl InputMode {
    /// Passes every key on as it is typed.
    pub(crate) fn raw() -> io::Result<Self> {
        Self::enter(Termios::make_raw)
    }

    /// Echoes only the end of a line.
    pub(crate) fn without_echo() -> io::Result<Self> {
        Self::enter(|modes| modes.local_modes = (modes.local_modes - LocalModes::ECHO) | LocalModes::ECHONL)
    }

    fn enter(change: fn(&mut Termios)) -> io::Result<Self> {
        let before = termios::tcgetattr(io::stdin())?;
        let mut changed = before.clone();
        change(&mut changed);
        termios::tcsetattr(io::stdin(), OptionalActions::Drain, &changed)?;
        Ok(Self(before))
    }
}

impl Drop for InputMode {
    fn drop(&mut self) {
        // The terminal may be gone.
        let _ = termios::tcsetattr(io::stdin(), OptionalActions::Drain, &self.0);
    }
}
