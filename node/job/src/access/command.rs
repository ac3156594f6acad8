//! Runs a command beside a workload, and joins it to a connection.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::process::Stdio;
use std::sync::Arc;

use futures_util::future::{Fuse, FutureExt, OptionFuture};
use holdfast_client::wire::job::{Control, Frame};
use holdfast_client::wire::ssh::{Session, SshRequest};
use holdfast_executor::activity;
use holdfast_executor::assignment::RunKey;
use holdfast_executor::enter::{
    self,
    session::{HANG_UP, Options, Streams},
};
use holdfast_proto::id::LeaseId;
use nix::sys::signal::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;
use tokio::process::{ChildStderr, ChildStdout};
use tokio::sync::mpsc::{Receiver, Sender};
use tokio::sync::watch;

use super::{Commands, drain, session, terminal};
use crate::admission::Work;
use crate::context::JobContext;

/// The exit code if the helper itself was killed, as for SIGKILL in a shell.
const KILLED: u8 = 137;

/// A command line, and how to run it.
pub(super) struct Request {
    pub(super) argv: Vec<String>,
    pub(super) session: Session,
    /// The command starts with [`session::PROLOGUE`].
    pub(super) has_preamble: bool,
}

/// The control socket of a command's helper. Dropping it hangs up.
struct Helper {
    socket: UnixStream,
    sends_sighup: bool,
}

impl Helper {
    fn send(&self, byte: u8) {
        // It may have exited. Unlike tokio's `try_write`, this does not wait for a readiness event.
        let _ = rustix::net::send(&self.socket, &[byte], rustix::net::SendFlags::NOSIGNAL);
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        if self.sends_sighup {
            self.send(HANG_UP);
        }
    }
}

/// Starts a helper, and returns its output and its exit code. `slot` is held until it exits.
fn spawn(
    mut command: std::process::Command,
    slot: impl Send + 'static,
) -> io::Result<(ChildStdout, ChildStderr, watch::Receiver<Option<u8>>)> {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = tokio::process::Command::from(command).spawn()?;
    let (stdout, stderr) = child
        .stdout
        .take()
        .zip(child.stderr.take())
        .ok_or(io::ErrorKind::BrokenPipe)?;
    let (set_exit, exit) = watch::channel(None);
    tokio::spawn(async move {
        let code = child.wait().await.ok().and_then(|status| status.code());
        set_exit.send_replace(Some(code.map_or(KILLED, |code| code as u8)));
        drop(slot);
    });
    Ok((stdout, stderr, exit))
}

pub(super) async fn run(
    context: &Arc<JobContext>,
    commands: &Commands,
    run: RunKey,
    Request {
        argv,
        session,
        has_preamble,
    }: Request,
    input: Receiver<Frame>,
    output: &Sender<Frame>,
) -> io::Result<u8> {
    let (slot, (name, size)) = (commands.admit(context, run.lease)?, session.terminal.clone().unzip());
    let mut command = context
        .blocking(Work::Request(context.party_of(run.lease)), move |context| {
            enter::command(&context.program, &context.directory(run), name.as_deref(), &argv)
        })
        .await?;
    let size = size.map(|size| (size.rows, size.columns));
    let socket = Options::new(size, has_preamble).apply(&mut command)?;
    socket.set_nonblocking(true)?;
    // A terminal hangs up when its master closes.
    let sends_sighup = size.is_none();
    let mut helper = Helper {
        socket: UnixStream::from_std(socket)?,
        sends_sighup,
    };
    let (stdout, stderr, mut exit) = spawn(command, slot)?;
    let (_running, never_exits) = watch::channel(None);
    let streams = tokio::select! {
        streams = helper.socket.async_io(Interest::READABLE, || Streams::receive(&helper.socket)) => streams?,
        () = output.closed() => return Ok(KILLED),
    };
    let (mut stdin, mut master, mut pipes_end) = (None, None, exit.clone());
    if let Some(streams) = streams {
        master = size.map(|_| streams.input.try_clone()).transpose()?;
        if let Some(preamble) = streams.preamble {
            prepare(&session, master.as_ref(), preamble).await?;
        }
        rustix::fs::fcntl_setfl(&streams.input, rustix::fs::OFlags::NONBLOCK)?;
        stdin = Some(pipe::Sender::from_owned_fd_unchecked(streams.input)?);
        // As with sshd and Docker, a container's output includes that of its background processes.
        if streams.is_container {
            pipes_end = never_exits;
        }
    }
    let screen = master
        .as_ref()
        .map(|master| pipe::Receiver::from_owned_fd_unchecked(master.try_clone()?));
    let screen = screen
        .transpose()?
        .map(|screen| drain(screen, output, Frame::Stdout, exit.clone()));
    // With a terminal, only the helper writes there, when the command does not start.
    let errors: fn(bytes::Bytes) -> Frame = match size {
        Some(_) => |text| Frame::Stdout(String::from_utf8_lossy(&text).replace('\n', "\r\n").into()),
        None => Frame::Stderr,
    };
    let finished = async {
        tokio::join!(
            OptionFuture::from(screen),
            drain(stdout, output, Frame::Stdout, pipes_end.clone()),
            drain(stderr, output, errors, pipes_end.clone()),
        );
        exit.wait_for(Option::is_some)
            .await
            .map(|code| code.unwrap_or(KILLED))
            .map_err(io::Error::other)
    };
    let code = tokio::select! {
        code = finished => code?,
        never = async {
            feed(run.lease, input, stdin, master.as_ref(), &helper).await;
            std::future::pending().await
        } => never,
    };
    if session.reports_signal {
        report_signal(&mut helper, output).await;
    }
    Ok(code)
}

/// Sends the name of the signal that killed the command, if one did.
async fn report_signal(helper: &mut Helper, output: &Sender<Frame>) {
    // A helper that was killed with the workload reports nothing.
    let number = helper.socket.read_u8().await.unwrap_or(0);
    if let Ok(signal) = Signal::try_from(i32::from(number)) {
        let name = signal.as_str().trim_start_matches("SIG").to_owned();
        drop(
            output
                .send(Frame::Control(Control::Ssh(SshRequest::Signal(name))))
                .await,
        );
    }
}

/// Sets the terminal's modes, and then lets the shell continue.
async fn prepare(session: &Session, master: Option<&OwnedFd>, preamble: OwnedFd) -> io::Result<()> {
    master
        .map(|master| terminal::set_modes(master, &session.modes))
        .transpose()?;
    let path = master
        .map(|master| rustix::pty::ptsname(master, Vec::new()))
        .transpose()?;
    let text = session::preamble(session, path.as_ref().and_then(|path| path.to_str().ok()));
    // The shell may have been killed, which its exit code reports.
    drop(pipe::Sender::from_owned_fd(preamble)?.write_all(text.as_bytes()).await);
    Ok(())
}

/// Passes on the client's input, resizes and signals. Input that nothing reads any more is dropped. May not return.
async fn feed(
    lease: LeaseId,
    mut input: Receiver<Frame>,
    mut stdin: Option<pipe::Sender>,
    master: Option<&OwnedFd>,
    helper: &Helper,
) {
    let mut ending = pin!(Fuse::terminated());
    loop {
        let frame = tokio::select! {
            frame = input.recv() => frame,
            _ = &mut ending => continue,
        };
        let Some(frame) = frame else { break };
        match (frame, master) {
            (Frame::Stdin(data), None) if data.is_empty() => stdin = None,
            (Frame::Stdin(data), Some(master)) if data.is_empty() => ending.set(terminal::end_input(master).fuse()),
            (Frame::Stdin(data), _) if let Some(to) = &mut stdin => {
                if master.is_some() {
                    activity::record_typing(lease);
                    ending.set(Fuse::terminated());
                }
                if to.write_all(&data).await.is_err() {
                    stdin = None;
                }
            }
            (Frame::Control(Control::Resize(size)), Some(master)) => drop(terminal::resize(master, size)),
            (Frame::Control(Control::Ssh(SshRequest::Signal(name))), _)
                if let Ok(signal) = format!("SIG{name}").parse::<Signal>() =>
            {
                helper.send(signal as u8);
            }
            _ => {}
        }
    }
    drop(stdin);
    drop(ending.await);
}
