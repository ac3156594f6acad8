//! Serves an SSH channel on the workload's node.

use std::collections::BTreeMap;
use std::io;
use std::net::TcpStream;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use holdfast_client::wire::job::{Control, Frame};
use holdfast_client::wire::ssh::{Session, SshRequest, TOOL_COMMAND};
use holdfast_executor::assignment::RunKey;
use holdfast_executor::enter;
use holdfast_executor::supervisor::record;
use holdfast_executor::supervisor::setup::{SETUP_FILE, Setup};
use tokio::sync::mpsc::{Receiver, Sender};

use super::command::{self, Request};
use super::{Commands, forward, session};
use crate::admission::Work;
use crate::context::JobContext;
use crate::oci::tools;
use crate::{failed, lock};

const LOGIN: &str = include_str!("login.sh");
/// Connections to a remote forward that wait for their channel.
const BACKLOG_MAX: usize = 32;
/// How often an idle listener checks that its workload runs.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// A listener's polling interval while its backlog is full.
const BACKOFF: Duration = Duration::from_millis(20);

type Backlog = Mutex<Vec<TcpStream>>;
/// The remote forwards, by run and port.
pub(super) type Listeners = Mutex<BTreeMap<(RunKey, u16), Weak<Backlog>>>;

/// Returns the command that starts `holdfast` inside a workload, and whether the workload may use every loopback port.
/// A sandbox on the host's network may not, and the firewall that enforces this does not apply to the daemon.
pub(super) fn inspect(context: &JobContext, run: RunKey) -> io::Result<(Vec<String>, bool)> {
    let directory = context.directory(run);
    Ok(
        match record::read::<Setup>(&directory, SETUP_FILE)?
            .unwrap_or_default()
            .container
        {
            Some(container) => (
                tools::program(&directory),
                container.slirp.is_some() || container.config["linux"]["seccomp"].is_null(),
            ),
            None => (vec![context.program.to_string_lossy().into_owned()], true),
        },
    )
}

/// Gives only a run's first login the lines that are meant for it.
async fn add_first_greeting(context: &Arc<JobContext>, run: RunKey, session: &mut Session) {
    let claim = move |context: &JobContext| session::claim_first_greeting(&context.directory(run));
    let work = Work::Request(context.party_of(run.lease));
    if !session.first_greeting.is_empty() && context.blocking(work, claim).await {
        session.greeting.append(&mut session.first_greeting);
    }
}

pub(super) async fn serve(
    context: &Arc<JobContext>,
    commands: &Commands,
    run: RunKey,
    request: SshRequest,
    input: Receiver<Frame>,
    output: &Sender<Frame>,
) -> io::Result<u8> {
    let (program, owns_loopback) = context
        .blocking(Work::Request(context.party_of(run.lease)), move |context| {
            inspect(context, run)
        })
        .await?;
    let tool = |before: &[&str], after: &[&str]| -> Vec<String> {
        let program: Vec<_> = program.iter().map(String::as_str).collect();
        [before, &program, &[TOOL_COMMAND], after]
            .concat()
            .into_iter()
            .map(str::to_owned)
            .collect()
    };
    let argv = match request {
        _ if let Some(mut session) = request.session() => {
            add_first_greeting(context, run, &mut session).await;
            let script = [session::PROLOGUE, LOGIN].concat();
            let line = session.command.as_deref().unwrap_or_default();
            let argv = tool(&["/bin/sh", "-c", &script, "sh", line], &[]);
            let request = Request {
                argv,
                session: *session,
                has_preamble: true,
            };
            return command::run(context, commands, run, request, input, output).await;
        }
        SshRequest::Sftp => tool(&[], &["sftp"]),
        // The usual case needs no process.
        SshRequest::Connect(host, port) if owns_loopback && ["localhost", "127.0.0.1", "::1"].contains(&&*host) => {
            let socket = context
                .blocking(Work::Request(context.party_of(run.lease)), move |context| {
                    enter::connect(&context.directory(run), port)
                })
                .await?;
            // A zero byte reports that the connection is open.
            drop(output.send(Frame::Stdout(Bytes::from_static(&[0]))).await);
            return forward(socket, input, output).await;
        }
        SshRequest::Connect(host, port) => tool(&[], &["tcp", &host, &port.to_string()]),
        SshRequest::ConnectUnix(path) => tool(&[], &["unix", &path]),
        SshRequest::ListenUnix(None) => tool(&[], &["listen"]),
        SshRequest::ListenUnix(Some(path)) => tool(&[], &["listen", &path]),
        SshRequest::Listen(_) if !owns_loopback => {
            return Err(io::Error::other(
                "a sandbox on the host's network cannot have remote forwards",
            ));
        }
        SshRequest::Listen(1..1_024) => return Err(io::Error::other("a remote forward needs a port from 1024")),
        SshRequest::Listen(port) => return listen(context, commands, run, port, output).await,
        SshRequest::Accept(port) => {
            let backlog = lock(&commands.listeners).get(&(run, port)).and_then(Weak::upgrade);
            // Take the newest, so that an unclaimed connection does not block later ones.
            let socket = backlog.and_then(|backlog| lock(&backlog).pop());
            return forward(socket.ok_or(io::ErrorKind::NotConnected)?, input, output).await;
        }
        _ => return Err(io::ErrorKind::Unsupported.into()),
    };
    let request = Request {
        argv,
        session: Session::default(),
        has_preamble: false,
    };
    command::run(context, commands, run, request, input, output).await
}

async fn listen(
    context: &Arc<JobContext>,
    commands: &Commands,
    run: RunKey,
    port: u16,
    output: &Sender<Frame>,
) -> io::Result<u8> {
    let _slot = commands.admit(context, run.lease)?;
    let bound = context
        .blocking(Work::Request(context.party_of(run.lease)), move |context| {
            enter::listen(&context.directory(run), port)
        })
        .await;
    let listener = bound.map_err(|error| failed(format!("cannot listen on port {port}"), &error))?;
    listener.set_nonblocking(true)?;
    let (port, listener) = (
        listener.local_addr()?.port(),
        tokio::net::TcpListener::from_std(listener)?,
    );
    let backlog = Arc::<Backlog>::default();
    lock(&commands.listeners).retain(|_, other| other.strong_count() > 0);
    lock(&commands.listeners).insert((run, port), Arc::downgrade(&backlog));
    let accept = || async {
        while lock(&backlog).len() >= BACKLOG_MAX {
            tokio::time::sleep(BACKOFF).await;
        }
        listener.accept().await?.0.into_std()
    };
    while output.send(Frame::Control(Control::Port(port))).await.is_ok() {
        let socket = loop {
            match tokio::time::timeout(CHECK_EVERY, accept()).await {
                Ok(accepted) => break accepted?,
                Err(_) if enter::is_running(&context.directory(run)) => {}
                Err(_) => return Ok(0),
            }
        };
        lock(&backlog).push(socket);
    }
    Ok(0)
}
