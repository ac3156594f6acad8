//! `holdfast exec`, interactive sessions, and forwarding of stdin to a workload.

mod agent;

use std::io::{self, IsTerminal, Read};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use futures_util::future::OptionFuture;
use holdfast_client::connection::{Receiver, Sender};
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::job::{Control, Frame, NOT_STARTED, Size};
use holdfast_client::wire::lease::LeaseView;
use holdfast_client::wire::ssh::{Session, SshRequest};
use holdfast_client::{Client, ClientError};
use holdfast_proto::id::LeaseId;
use reqwest::Method;
use tokio::sync::mpsc;

use self::agent::Agent;
use super::error::CliError;
use super::interrupt::{Interrupts, interrupted};
use super::job::typed_command;
use super::lease_ref::{self, LeaseRef};
use super::terminal::Console;
pub(super) use crate::tty::has_input;
use crate::tty::{self, InputMode};

const DEFAULT_SHELL: [&str; 3] = ["sh", "-c", "command -v bash >/dev/null && exec bash || exec sh"];
const READ_BYTES: usize = 64 << 10;
/// Maximum backoff between attempts to connect to a lease that has not started.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// A command to run in a lease.
#[derive(Debug, Args)]
pub struct ExecArgs {
    /// Lease ID or name.
    #[arg(value_parser = lease_ref::parse)]
    lease: LeaseRef,
    /// Rank of the node to run on, in a multi-node lease.
    #[arg(long, default_value_t = 0)]
    rank: u32,
    /// Use a terminal; the default when stdin and stdout are terminals.
    #[arg(long, short)]
    tty: bool,
    /// Use no terminal.
    #[arg(long, short = 'T', conflicts_with = "tty")]
    no_tty: bool,
    /// Forward stdin, as is the default; overrides --no-stdin.
    #[arg(long = "stdin", short = 'i', alias = "interactive", overrides_with = "no_stdin")]
    _stdin: bool,
    /// Do not read stdin.
    #[arg(long, short)]
    no_stdin: bool,
    /// Forward this machine's SSH agent, so that Git needs no key in the lease.
    #[arg(long, short = 'A')]
    forward_agent: bool,
    /// Program and arguments [default: a shell].
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<String>,
    /// The user's shell runs the command, as with `ssh`.
    #[arg(skip)]
    pub(super) as_ssh: bool,
}

/// Forwards `from` as stdin frames, followed by EOF. Uses a dedicated thread, because a blocking read cannot be
/// cancelled.
pub(super) fn pump(mut from: impl Read + Send + 'static, to: mpsc::Sender<Frame>) {
    std::thread::spawn(move || {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let count = from.read(&mut buffer).unwrap_or(0);
            if to
                .blocking_send(Frame::Stdin(Bytes::copy_from_slice(&buffer[..count])))
                .is_err()
                || count == 0
            {
                return;
            }
        }
    });
}

/// Standard input, without the buffer that the console has locked.
pub(super) fn raw_stdin() -> Result<impl Read + Send + 'static, CliError> {
    tty::stdin().map_err(CliError::Io)
}

/// Sends `input` and passes each frame to `on_frame`, until the server ends the connection or `on_frame` returns false.
pub(super) async fn relay(
    (mut sender, mut receiver): (Sender, Receiver),
    mut input: mpsc::Receiver<Frame>,
    mut on_frame: impl AsyncFnMut(Frame) -> Result<bool, CliError>,
) -> Result<u8, CliError> {
    let send = async {
        while let Some(frame) = input.recv().await
            && sender.send(frame).await
        {}
        std::future::pending().await
    };
    let receive = async {
        loop {
            match receiver.next().await? {
                Frame::Control(Control::Exit(code)) => return Ok(code),
                Frame::Control(Control::Error(text)) => return Err(CliError::NotTaken(text)),
                frame => match on_frame(frame).await? {
                    true => {}
                    false => return Ok(0),
                },
            }
        }
    };
    tokio::select! { never = send => never, ended = receive => ended }
}

/// Connects as soon as the lease runs. Until then, reports the wait reason to `on_wait`.
pub(super) async fn connect(
    client: &Client,
    lease: LeaseId,
    rank: u32,
    first_message: Control,
    mut on_wait: impl FnMut(&str),
) -> Result<(Sender, Receiver), ClientError> {
    let (mut backoff, mut last_reason) = (BACKOFF_MAX / 32, String::new());
    loop {
        match client.connect(lease, rank, first_message.clone()).await {
            Err(error) if error.problem().is_some_and(|problem| problem.code == NOT_STARTED) => {}
            connected => return connected,
        }
        if backoff == BACKOFF_MAX {
            let view: LeaseView = client.get(&format!("/v1/leases/{lease}")).await?.body;
            let reason = view
                .waits_because
                .or(view.progress)
                .filter(|reason| !reason.is_empty())
                .unwrap_or(view.status);
            if reason != last_reason {
                on_wait(&format!("Waiting for {lease}: {reason}"));
                last_reason = reason;
            }
        }
        tokio::time::sleep(backoff).await;
        backoff = BACKOFF_MAX.min(backoff * 2);
    }
}

/// Forwards standard input to a lease. Returns false if the workload's input may have been truncated.
pub(super) async fn forward_stdin(lease: LeaseId, client: &Client) -> bool {
    let connection = match connect(client, lease, 0, Control::Stdin, |_| {}).await {
        Ok(connection) => connection,
        Err(error) => return error.problem().is_some_and(|problem| problem.code == "lease-ended"),
    };
    let (to, input) = mpsc::channel(4);
    let Ok(stdin) = raw_stdin() else { return false };
    pump(stdin, to);
    // Terminal input has no fixed end, so it never counts as truncated.
    relay(connection, input, async |_| Ok(true)).await.is_ok() || io::stdin().is_terminal()
}

pub(super) fn size() -> Size {
    tty::size(io::stdin()).unwrap_or(Size { rows: 24, columns: 80 })
}

/// `agent` is the path of a forwarded agent's socket.
fn request(args: &ExecArgs, terminal: Option<(String, Size)>, agent: Option<String>) -> Control {
    let command = Some(args.command.clone()).filter(|words| !words.is_empty());
    if !args.as_ssh {
        let command = command.map_or_else(|| DEFAULT_SHELL.map(str::to_owned).into(), typed_command);
        let prefix = agent
            .into_iter()
            .flat_map(|path| ["env".to_owned(), format!("{}={path}", agent::VARIABLE)]);
        return Control::Exec {
            command: prefix.chain(command).collect(),
            terminal,
        };
    }
    let command = command.map(|words| words.join(" "));
    // Older nodes know only this request.
    let Some(path) = agent else {
        return Control::Ssh(SshRequest::Shell { command, terminal });
    };
    let mut session = Box::<Session>::default();
    (session.command, session.terminal) = (command, terminal);
    session.variables.push((agent::VARIABLE.to_owned(), path));
    Control::Ssh(SshRequest::Session(session))
}

async fn run(lease: LeaseId, args: ExecArgs, client: &Client, console: &mut Console<'_>) -> Result<u8, CliError> {
    let is_interactive = !args.no_stdin && io::stdin().is_terminal() && io::stdout().is_terminal();
    let tty = args.tty || (!args.no_tty && is_interactive);
    let terminal = tty.then(|| ((console.env)("TERM").unwrap_or_else(|| tty::TERM.to_owned()), size()));
    let mut resized = tty::resizes().map_err(CliError::Io)?;
    let (agent, socket) = match args.forward_agent {
        true => Some(Agent::listen((lease, args.rank), client, console).await?).unzip(),
        false => (None, None),
    };
    let first_message = request(&args, terminal, socket);
    let connection = connect(client, lease, args.rank, first_message, |text| console.note(text)).await?;
    let (raw, (to, input)) = (tty.then(InputMode::raw), mpsc::channel(4));
    match args.no_stdin {
        true => pump(io::empty(), to.clone()),
        false => pump(raw_stdin()?, to.clone()),
    }
    tokio::spawn(async move {
        while resized.recv().await.is_some() && to.send(Frame::Control(Control::Resize(size()))).await.is_ok() {}
    });
    let relayed = relay(connection, input, async |frame| {
        match frame {
            Frame::Stdout(data) => console.print_bytes(&data)?,
            Frame::Stderr(data) => console.err.write_all(&data).map_err(CliError::Io)?,
            _ => {}
        }
        Ok(true)
    });
    let forward_agent = async {
        OptionFuture::from(agent.map(|agent| agent.serve(client))).await;
        std::future::pending().await
    };
    let ended = tokio::select! { ended = relayed => ended, never = forward_agent => never };
    drop(raw);
    if let Err(CliError::Client(_)) = ended {
        console.note(&format!(
            "The connection was lost after the command had started; `holdfast why {lease}` says whether its node failed"
        ));
    }
    ended
}

pub(super) async fn exec(args: ExecArgs, client: &Client, console: &mut Console<'_>) -> Result<u8, CliError> {
    let lease = match args.as_ssh {
        true => args.lease.find_workspace_first(client).await?,
        false => args.lease.find(client).await?,
    };
    let mut interrupts = Interrupts::listen();
    tokio::select! {
        code = run(lease, args, client, console) => code,
        code = interrupts.next() => Err(interrupted(code, format!("disconnected from the command; {lease} is unaffected"))),
    }
}

/// Runs a session's command and then releases its lease. `None` if the lease ended before the command could start.
pub(super) async fn session(
    lease: LeaseId,
    command: Vec<String>,
    client: &Client,
    console: &mut Console<'_>,
    interrupts: &mut Interrupts,
) -> Result<Option<u8>, CliError> {
    let still_active =
        format!("{lease} has not ended: `holdfast exec {lease}` opens a shell, `holdfast release {lease}` ends it");
    console.note(&format!("Submitted {lease}; it is released when the session exits"));
    let args = ExecArgs {
        lease: LeaseRef::Id(lease),
        rank: 0,
        tty: false,
        no_tty: false,
        _stdin: true,
        no_stdin: false,
        forward_agent: false,
        as_ssh: false,
        command,
    };
    let ended = tokio::select! {
        ended = run(lease, args, client, console) => ended,
        code = interrupts.next() => return Err(interrupted(code, still_active)),
    };
    let view: LeaseView = client
        .get(&format!("/v1/leases/{lease}"))
        .await
        .inspect_err(|_| console.note(&still_active))?
        .body;
    if view.end_reason.is_some() {
        return Ok(None);
    }
    let code = ended.inspect_err(|_| console.note(&still_active))?;
    client
        .command::<Applied>(Method::DELETE, &format!("/v1/leases/{lease}"), &serde_json::json!({}))
        .await?;
    console.note(&format!("Released {lease}"));
    Ok(Some(code))
}
