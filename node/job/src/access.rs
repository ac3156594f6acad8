//! Serves a connection to a running workload: a command, its standard input, a port, or an archive to unpack.

mod command;
mod session;
mod ssh;
mod terminal;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use holdfast_base::share::{Pool, Share, tenants_memory_mib};
use holdfast_client::wire::job::{Control, Frame};
use holdfast_client::wire::ssh::Session;
use holdfast_executor::assignment::RunKey;
use holdfast_executor::enter;
use holdfast_proto::id::LeaseId;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::sync::mpsc::{Receiver, Sender};
use tokio::sync::watch;

use crate::admission::{Input, Work};
use crate::context::JobContext;
use crate::tree::{Dir, Kind};
use crate::{failed, files, lock};

/// Maximum concurrent exec sessions per workload. Each needs processes outside the workload's cgroup.
const COMMANDS_MAX: usize = 64;
/// The memory of those processes.
const COMMAND_MIB: u64 = 9;
static COMMANDS: LazyLock<Pool> = LazyLock::new(|| {
    let capacity = tenants_memory_mib() / COMMAND_MIB;
    Pool::new("shells and commands", 2 * capacity, capacity)
});
const READ_BYTES: usize = 64 << 10;
/// After a command has exited, output is read until it pauses this long: a background process may keep the pipe open.
const LINGER: Duration = Duration::from_millis(200);

/// The commands and listeners that clients have open in this node's workloads.
#[derive(Default)]
pub(crate) struct Commands {
    /// Counts each lease's commands by the clones of an `Arc`.
    counts: Mutex<BTreeMap<LeaseId, Arc<()>>>,
    listeners: ssh::Listeners,
}

impl Commands {
    fn admit(&self, context: &JobContext, lease: LeaseId) -> io::Result<(Arc<()>, Share)> {
        let mut all = lock(&self.counts);
        all.retain(|_, count| Arc::strong_count(count) > 1);
        let slot = all.entry(lease).or_default().clone();
        match Arc::strong_count(&slot) - 1 {
            ..=COMMANDS_MAX => Ok((slot, COMMANDS.take(&context.party_of(lease))?)),
            _ => Err(io::Error::other(format!(
                "{lease} already runs {COMMANDS_MAX} commands"
            ))),
        }
    }
}

pub(crate) async fn connect(
    context: &Arc<JobContext>,
    commands: &Commands,
    lease: LeaseId,
    mut input: Receiver<Frame>,
    output: Sender<Frame>,
) -> io::Result<u8> {
    let first = input.recv().await;
    let request = || Work::Request(context.party_of(lease));
    let run = context
        .blocking(request(), move |context| files::last_run(context, lease))
        .await?;
    let directory = context.directory(run);
    match first {
        Some(Frame::Control(Control::Stdin)) => match enter::stdin(&directory) {
            Ok(pipe) => {
                feed(input, pipe::Sender::from_file(pipe)?).await;
                Ok(0)
            }
            Err(error) if enter::is_running(&directory) => Err(error),
            // It has finished without waiting for any input.
            Err(_) => Ok(0),
        },
        _ if !enter::is_running(&directory) => Err(io::Error::other(format!("the workload of {lease} has ended"))),
        Some(Frame::Control(Control::Exec { command, terminal })) if !command.is_empty() => {
            let mut session = Session::default();
            session.terminal = terminal;
            let request = command::Request {
                argv: command,
                session,
                has_preamble: false,
            };
            command::run(context, commands, run, request, input, &output).await
        }
        Some(Frame::Control(Control::Ssh(request))) => {
            ssh::serve(context, commands, run, request, input, &output).await
        }
        Some(Frame::Control(Control::Port(port))) => {
            let connected = context
                .blocking(request(), move |context| match ssh::inspect(context, run)? {
                    // The host's own services share its loopback interface.
                    (_, false) if !enter::serves(&directory, port)? => {
                        Err(io::Error::other("the workload does not listen on it"))
                    }
                    _ => enter::connect(&directory, port),
                })
                .await;
            forward(
                connected.map_err(|error| failed(format!("cannot connect to port {port} of {lease}"), &error))?,
                input,
                &output,
            )
            .await
        }
        Some(Frame::Control(Control::Put(path))) => context
            .blocking(Work::Transfer(context.party_of(lease)), move |context| {
                put(context, run, &path, input)
            })
            .await
            .map(|()| 0),
        _ => Err(io::Error::other(
            "the first message must be `exec` with a command, `stdin`, `port` or `put`",
        )),
    }
}

/// Writes the client's input until it ends, or the reader has gone.
async fn feed(mut input: Receiver<Frame>, mut to: impl AsyncWrite + Unpin) {
    while let Some(frame) = input.recv().await {
        match frame {
            Frame::Stdin(data) if data.is_empty() => return drop(to.shutdown().await),
            Frame::Stdin(data) if to.write_all(&data).await.is_err() => return,
            _ => {}
        }
    }
}

/// Forwards `from` until EOF, or until it pauses after `exited` is set.
async fn drain(
    mut from: impl AsyncRead + Unpin,
    output: &Sender<Frame>,
    frame: fn(Bytes) -> Frame,
    mut exited: watch::Receiver<Option<u8>>,
) {
    let mut buffer = BytesMut::new();
    loop {
        buffer.reserve(READ_BYTES);
        let paused = async {
            drop(exited.wait_for(Option::is_some).await);
            tokio::time::sleep(LINGER).await;
        };
        tokio::select! {
            biased;
            // A terminal reports its end as an error.
            read = from.read_buf(&mut buffer) => if !matches!(read, Ok(1..)) { return },
            () = paused => return,
        }
        if output.send(frame(buffer.split().freeze())).await.is_err() {
            return;
        }
    }
}

async fn forward(socket: std::net::TcpStream, input: Receiver<Frame>, output: &Sender<Frame>) -> io::Result<u8> {
    // A template's Unix socket has no such option.
    let _ = socket.set_nodelay(true);
    socket.set_nonblocking(true)?;
    let (from, to) = tokio::net::TcpStream::from_std(socket)?.into_split();
    let (_running, never_exits) = watch::channel(None);
    let responses = async {
        drain(from, output, Frame::Stdout, never_exits).await;
        drop(output.send(Frame::Stdout(Bytes::new())).await);
    };
    tokio::join!(feed(input, to), responses);
    Ok(0)
}

/// Returns the directory to unpack into, and the new name of the archive's top-level entry. `rest` is `path` below `root`.
pub(crate) fn destination<'a>(root: Dir, rest: &'a Path, path: &str) -> io::Result<(Dir, Option<&'a Path>)> {
    Ok(match root.descend(rest) {
        Ok(existing) => (existing, None),
        Err(_) if path.ends_with('/') => (root.create(rest)?, None),
        Err(_) => (root, Some(rest)),
    })
}

/// Unpacks into `path` if that is a directory, and otherwise as `path`. Blocks.
fn put(context: &JobContext, run: RunKey, path: &str, input: Receiver<Frame>) -> io::Result<()> {
    let (root, rest) = files::locate(context, run, path)?;
    // Volumes have the storage quota instead of the scratch limit.
    let has_volumes = (context.state)().mounted_by(run.lease).any(|(mount, _)| mount.writable);
    let root = match has_volumes {
        true => root.metered(context.party_of(run.lease), |created| created.check()),
        false => crate::scratch::limited(context, run.lease, root),
    };
    let (into, top) = destination(root, &rest, path)?;
    // Outputs and volumes are saved when the workload ends, and would miss files that arrive later.
    let check_running = || match enter::is_running(&context.directory(run)) {
        true => Ok(()),
        false => Err(io::Error::other(format!(
            "the workload of {} ended during the copy",
            run.lease
        ))),
    };
    into.unpack(Input::new(context, input), top, |entry| {
        check_running()?;
        context.check_room(if let Kind::File(bytes) = entry.kind { bytes } else { 0 })
    })?;
    check_running()
}
