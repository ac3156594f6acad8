//! Starts a command as the leader of a session in a workload, and stays its parent, as sshd does.
//!
//! runc detaches, so nothing stands between the daemon and the command's streams, and its exit status is known exactly.
//!
//! The helper's standard input is a control socket. On it the helper sends the [`Streams`], and at the end one byte: the
//! signal that killed the command, or 0. The daemon sends signals, one byte each. If it closes the socket, the command
//! runs on as the guard's child.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl;
use nix::unistd::{ForkResult, dup2_raw, fork, getpid};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions, kill_process, kill_process_group, pidfd_open, waitpid};
use rustix::pty::{self, OpenptFlags};
use rustix::termios::{Winsize, tcsetwinsize};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::supervisor::setup::CONTAINER_NAME;
use crate::supervisor::{container, process};

/// The helper's variable that holds its [`Options`].
const VARIABLE: &str = "HOLDFAST_SESSION";
/// In place of a signal: the client has gone, and the command gets SIGHUP.
pub const HANG_UP: u8 = 0;

/// What a session has beside its command line.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Options {
    /// The rows and columns of its terminal.
    pub size: Option<(u16, u16)>,
    /// The command can read descriptor 3.
    pub has_preamble: bool,
}

impl Options {
    /// Takes the fields in their order.
    pub fn new(size: Option<(u16, u16)>, has_preamble: bool) -> Self {
        Self { size, has_preamble }
    }

    /// Makes a [`super::command`] start a session, and returns the control socket.
    pub fn apply(self, helper: &mut Command) -> io::Result<UnixStream> {
        let (ours, theirs) = UnixStream::pair()?;
        helper
            .env(VARIABLE, json!(self).to_string())
            .stdin(OwnedFd::from(theirs));
        Ok(ours)
    }

    pub(super) fn given() -> Option<Self> {
        serde_json::from_str(&std::env::var(VARIABLE).ok()?).ok()
    }
}

/// The daemon's ends of a command's inputs. Without a terminal, the command has the helper's outputs.
#[derive(Debug)]
#[non_exhaustive]
pub struct Streams {
    /// A pipe, or the terminal's master.
    pub input: OwnedFd,
    /// The pipe to descriptor 3.
    pub preamble: Option<OwnedFd>,
    /// The command runs in a container.
    pub is_container: bool,
}

impl Streams {
    /// Receives them from the control socket; `None` if the command did not start.
    pub fn receive(control: impl AsFd) -> io::Result<Option<Self>> {
        let (byte, mut received) = receive(control)?;
        Ok(received.next().map(|input| Self {
            input,
            preamble: received.next(),
            is_container: byte == 1,
        }))
    }

    fn send(self, control: &UnixStream) -> io::Result<()> {
        let all: Vec<BorrowedFd<'_>> = [&self.input]
            .into_iter()
            .chain(&self.preamble)
            .map(AsFd::as_fd)
            .collect();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut rights = SendAncillaryBuffer::new(&mut space);
        rights.push(SendAncillaryMessage::ScmRights(&all));
        sendmsg(
            control,
            &[IoSlice::new(&[self.is_container.into()])],
            &mut rights,
            SendFlags::NOSIGNAL,
        )?;
        Ok(())
    }
}

/// Returns a message's first byte and its descriptors, without blocking.
fn receive(socket: impl AsFd) -> io::Result<(u8, std::vec::IntoIter<OwnedFd>)> {
    let (mut byte, mut space) = ([0], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))]);
    let mut rights = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
    recvmsg(socket, &mut [IoSliceMut::new(&mut byte)], &mut rights, flags)?;
    let mut received = Vec::new();
    for message in rights.drain() {
        if let RecvAncillaryMessage::ScmRights(descriptors) = message {
            received.extend(descriptors);
        }
    }
    Ok((byte[0], received.into_iter()))
}

/// How to start the command, from inside the guard's namespaces.
pub(super) struct Launch<'a> {
    /// The command itself, or `runc exec`. For a session, that lacks the arguments that describe the command.
    pub(super) command: Command,
    pub(super) argv: &'a [OsString],
    pub(super) join_files: Vec<File>,
    /// For a container: runc's log in the bundle, after which its other files are named.
    pub(super) log: Option<PathBuf>,
}

/// Returns the command's exit code, as a shell reports it.
pub(super) fn run(launch: Launch<'_>, options: Options) -> io::Result<u8> {
    // Only a process inside the guard's PID namespace can adopt runc's child.
    // SAFETY: this process has one thread.
    if let ForkResult::Parent { child } = unsafe { fork() }? {
        return Ok(wait(Pid::from_raw(child.as_raw()).ok_or(io::ErrorKind::InvalidData)?)?.0);
    }
    let Launch {
        mut command,
        argv,
        join_files,
        log,
    } = launch;
    let (is_container, parent) = (log.is_some(), getpid());
    let mut control = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let (preamble, preamble_writer) = options.has_preamble.then(io::pipe).transpose()?.unzip();
    // SAFETY: the closure only makes system calls. Descriptor 3 is the control socket or a file that was open before it,
    // and the child no longer needs it.
    unsafe {
        command.pre_exec(move || {
            process::prepare_exec(&join_files, parent, is_container)?;
            prctl::set_pdeathsig(None)?;
            if !is_container && options.size.is_some() {
                rustix::process::ioctl_tiocsctty(io::stdin())?;
            }
            if let Some(preamble) = &preamble {
                std::mem::forget(dup2_raw(preamble, 3)?);
            }
            Ok(())
        });
    }
    let (leader, input) = match &log {
        Some(log) => match start_in_container(command, argv, log, options)? {
            Ok(started) => started,
            Err(code) => return Ok(code),
        },
        None => start_plain(command, options)?,
    };
    let preamble = preamble_writer.map(OwnedFd::from);
    Streams {
        input,
        preamble,
        is_container,
    }
    .send(&control)?;
    if !forward_signals(&control, leader, is_container)? {
        return Ok(0);
    }
    let (code, signal) = wait(leader)?;
    // The daemon may have gone.
    let _ = control.write_all(&[signal]);
    Ok(code)
}

/// Returns a child's exit code, and the signal that killed it or 0.
fn wait(child: Pid) -> io::Result<(u8, u8)> {
    let (_, status) = waitpid(Some(child), WaitOptions::empty())?.ok_or(io::ErrorKind::NotFound)?;
    let signal = status.terminating_signal().unwrap_or(0) as u8;
    Ok((status.exit_status().map_or(128 + signal, |code| code as u8), signal))
}

fn start_plain(mut command: Command, options: Options) -> io::Result<(Pid, OwnedFd)> {
    let input = match options.size {
        Some((ws_row, ws_col)) => {
            let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
            let master = pty::openpt(flags)?;
            pty::unlockpt(&master)?;
            tcsetwinsize(
                &master,
                Winsize {
                    ws_row,
                    ws_col,
                    ws_xpixel: 0,
                    ws_ypixel: 0,
                },
            )?;
            let slave = pty::ioctl_tiocgptpeer(&master, flags)?;
            command
                .stdin(slave.try_clone()?)
                .stdout(slave.try_clone()?)
                .stderr(slave);
            master
        }
        None => pipe_to(&mut command)?,
    };
    Ok((Pid::from_child(&command.spawn()?), input))
}

fn pipe_to(command: &mut Command) -> io::Result<OwnedFd> {
    let (reader, writer) = io::pipe()?;
    // Any user of a container may reopen it as /dev/stdin.
    rustix::fs::fchmod(&reader, rustix::fs::Mode::from_raw_mode(0o666))?;
    command.stdin(reader);
    Ok(writer.into())
}

/// The inner error is the exit code of a command that did not start.
fn start_in_container(
    mut runc: Command,
    argv: &[OsString],
    log: &Path,
    options: Options,
) -> io::Result<Result<(Pid, OwnedFd), u8>> {
    // Relative names, because a socket's path has at most 107 bytes.
    std::env::set_current_dir(log.parent().ok_or(io::ErrorKind::InvalidInput)?)?;
    let name = Path::new(log.file_name().ok_or(io::ErrorKind::InvalidInput)?);
    let files = ["log", "json", "pid", "sock"].map(|extension| name.with_extension(extension));
    let [log, description, pid_file, socket] = &files;
    let start = || {
        fs::write(description, describe(argv, options)?.to_string())?;
        runc.args(["--detach", "--process"])
            .arg(description)
            .arg("--pid-file")
            .arg(pid_file);
        runc.args(options.has_preamble.then_some("--preserve-fds=1"));
        let input = match options.size {
            Some(_) => {
                runc.arg("--console-socket").arg(socket).stdin(Stdio::null());
                Err(UnixListener::bind(socket)?)
            }
            None => Ok(pipe_to(&mut runc)?),
        };
        prctl::set_child_subreaper(true)?;
        let status = runc.arg(CONTAINER_NAME).status()?;
        // Later orphans are the guard's.
        prctl::set_child_subreaper(false)?;
        if !status.success() {
            let is_missing = container::is_missing(&fs::read_to_string(log).unwrap_or_default());
            return Ok(Err(if is_missing { 127 } else { 126 }));
        }
        let leader = fs::read_to_string(pid_file)?
            .trim()
            .parse()
            .ok()
            .and_then(Pid::from_raw);
        let input = input.or_else(|console| {
            let master = receive(console.accept()?.0)?.1.next();
            master.ok_or_else(|| io::Error::other("runc sent no terminal"))
        })?;
        Ok(Ok((leader.ok_or(io::ErrorKind::InvalidData)?, input)))
    };
    let started = { start }();
    files.iter().for_each(|file| drop(fs::remove_file(file)));
    started
}

/// The workload's OCI process, with another command line. runc has no flag for a terminal's size.
fn describe(argv: &[OsString], options: Options) -> io::Result<Value> {
    let mut process = serde_json::from_slice::<Value>(&fs::read("config.json")?)?["process"].take();
    process["args"] = argv.iter().map(|word| word.to_string_lossy()).collect();
    process["terminal"] = json!(options.size.is_some());
    process["consoleSize"] = json!(
        options
            .size
            .map(|(height, width)| json!({ "height": height, "width": width }))
    );
    if let (Ok(name), Some(variables)) = (std::env::var("TERM"), process["env"].as_array_mut()) {
        variables.push(json!(format!("TERM={name}")));
    }
    Ok(process)
}

/// Returns true when the command has exited, and false when the daemon has closed the socket.
fn forward_signals(mut control: &UnixStream, leader: Pid, is_container: bool) -> io::Result<bool> {
    let exited = pidfd_open(leader, PidfdFlags::empty())?;
    loop {
        let mut events = [exited.as_fd(), control.as_fd()].map(|file| PollFd::new(file, PollFlags::POLLIN));
        poll(&mut events, PollTimeout::NONE)?;
        if events[0].any() == Some(true) {
            return Ok(true);
        }
        let mut byte = [0];
        if !matches!(control.read(&mut byte), Ok(1)) {
            return Ok(false);
        }
        // The leader is not reaped, so its pid is still its own. Its group may be empty.
        let _ = match byte {
            [HANG_UP] if is_container => kill_process(leader, Signal::HUP),
            [HANG_UP] => kill_process_group(leader, Signal::HUP),
            [number] => {
                Signal::from_named_raw(number.into()).map_or(Ok(()), |signal| kill_process_group(leader, signal))
            }
        };
    }
}
