//! Forks the supervisors of a burst of launches from one process, so that the binary is loaded and relocated only once.
//!
//! Every release finds a supervisor by the run directory in its command line, and a process can overwrite its arguments but
//! not resize them. So the server is started as `holdfast supervise -----`, and serves directories of that length. It has no
//! state, and exits when it is idle or the daemon is gone.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::{ffi, thread};

use nix::fcntl::OFlag;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};
use rustix::process::{WaitOptions, wait};

use super::process::{self, ForkSide};

/// How long a server waits for the next request.
pub(crate) const IDLE_MS: u16 = 1_000;
const FILLER: u8 = b'-';
const SELF_MEMORY: &str = "/proc/self/mem";

/// The argument of a server for directories as long as this one.
pub(crate) fn placeholder(dir: &Path) -> String {
    char::from(FILLER).to_string().repeat(dir.as_os_str().len())
}

pub(crate) fn is_placeholder(argument: &[u8]) -> bool {
    !argument.is_empty() && argument.iter().all(|byte| *byte == FILLER)
}

/// The daemon's connection to a server.
#[derive(Debug)]
pub(crate) struct ForkServer(OwnedFd);

impl ForkServer {
    /// Runs a `holdfast supervise` command whose argument is a [`placeholder`].
    pub(crate) fn spawn(mut command: Command) -> io::Result<Self> {
        let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        command.stdin(theirs).stderr(Stdio::null());
        // A failure closes the other end, which requests then notice.
        let run = move || {
            let child = command.spawn();
            drop(command);
            child?.wait()
        };
        thread::Builder::new().name("fork-server".into()).spawn(run)?;
        Ok(Self(ours))
    }

    /// Starts a supervisor, and returns whether it became ready. After an error, none was started.
    pub(crate) fn start(&self, dir: &Path, stderr: &File) -> io::Result<bool> {
        let (mut ready, ready_pipe) = process::pipe(OFlag::empty())?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let (mut rights, files) = (
            SendAncillaryBuffer::new(&mut space),
            [stderr.as_fd(), ready_pipe.as_fd()],
        );
        rights.push(SendAncillaryMessage::ScmRights(&files));
        let path = IoSlice::new(dir.as_os_str().as_bytes());
        sendmsg(&self.0, &[path], &mut rights, SendFlags::NOSIGNAL | SendFlags::DONTWAIT)?;
        drop(ready_pipe);
        // One byte once the supervisor exists, and another once it is ready.
        ready.read_exact(&mut [0])?;
        Ok(ready.read_exact(&mut [0]).is_ok())
    }
}

/// Serves the requests on standard input. Also returns in each supervisor, when its run has ended.
pub(crate) fn serve(length: usize) -> ExitCode {
    let mut dir = vec![0; length];
    match fork_on_request(&mut dir) {
        Ok(Some(ready_pipe)) => super::supervise_with(ffi::OsStr::from_bytes(&dir).as_ref(), Some(ready_pipe)),
        Ok(None) => ExitCode::SUCCESS,
        // The daemon then starts the supervisor itself, and reports its errors.
        Err(_) => ExitCode::FAILURE,
    }
}

/// Returns the ready pipe in each child, with its directory in `dir`, and `None` in the server once it is idle.
fn fork_on_request(dir: &mut [u8]) -> io::Result<Option<File>> {
    let address = placeholder_address(dir)?;
    let (socket, null) = (io::stdin(), File::open("/dev/null")?);
    loop {
        process::wait_readable(&[socket.as_fd()], IDLE_MS.into());
        while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
        let Some([stderr, ready_pipe]) = receive(&socket, dir) else {
            return Ok(None);
        };
        if let ForkSide::Child = process::fork_self()? {
            // The workload inherits standard input, and must not get the socket.
            nix::unistd::dup2_stdin(&null)?;
            nix::unistd::dup2_stderr(&stderr)?;
            let memory = File::options().write(true).open(SELF_MEMORY)?;
            memory.write_all_at(dir, address)?;
            let mut ready_pipe = File::from(ready_pipe);
            ready_pipe.write_all(b"0")?;
            return Ok(Some(ready_pipe));
        }
    }
}

/// Finds this process's last argument in its memory, and checks it by reading it into `buffer`.
fn placeholder_address(buffer: &mut [u8]) -> io::Result<u64> {
    let stat = procfs::process::Process::myself().and_then(|myself| myself.stat());
    let end = stat.map_err(io::Error::other)?.arg_end;
    // The argument is followed by a NUL.
    let address = end.and_then(|end| end.checked_sub(buffer.len() as u64 + 1));
    let address = address.ok_or(io::ErrorKind::Unsupported)?;
    File::open(SELF_MEMORY)?.read_exact_at(buffer, address)?;
    match is_placeholder(buffer) {
        true => Ok(address),
        false => Err(io::ErrorKind::Unsupported.into()),
    }
}

/// Reads a request's directory and returns its descriptors. `None` if there is no valid request.
fn receive(socket: impl AsFd, dir: &mut [u8]) -> Option<[OwnedFd; 2]> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut rights = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT | RecvFlags::TRUNC;
    let received = recvmsg(socket, &mut [IoSliceMut::new(dir)], &mut rights, flags).ok()?;
    let RecvAncillaryMessage::ScmRights(mut files) = rights.drain().next()? else {
        return None;
    };
    (received.bytes == dir.len()).then_some([files.next()?, files.next()?])
}
