//! Carries a [`Link`] to a job's agent through `exec`, and connects again whenever that is lost.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_client::Client;
use holdfast_client::connection::{Receiver, Sender};
use holdfast_client::wire::job::{Control, Frame};
use holdfast_client::wire::slurm::SlurmJobs;
use holdfast_proto::id::LeaseId;
use holdfast_proto::slurm::{AGENT_PROGRAM, PROGRAMS_VARIABLE};
use holdfast_slurm::Error;
use holdfast_slurm::launch::{Stash, verb};
use holdfast_slurm::link::{Connection, Data, HEARTBEAT_EVERY, Item, Link, READ_BYTES, Stream};
use tokio::time::timeout;

use super::Call;
use crate::command::error::CliError;
use crate::command::exec;
use crate::command::interrupt::Interrupts;
use crate::command::terminal::Console;
use crate::tty::{self, InputMode};

const RETRY_EVERY: Duration = Duration::from_millis(200);
/// An agent that does not hear of a hang-up in this time assumes one later.
const HANG_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// From here on, an exit code is a signal's. A daemon that stops sends one to its commands.
const SIGNALLED: u8 = 128;
const BROKEN_PIPE: u8 = SIGNALLED + 13;

/// Runs a verb of a rank's agent as soon as the job runs.
pub(super) async fn connect(
    (lease, rank): (LeaseId, u32),
    words: &[&str],
    client: &Client,
    on_wait: impl FnMut(&str),
) -> Result<(Sender, Receiver), CliError> {
    let script =
        format!(r#"exec "${{{PROGRAMS_VARIABLE}:?the job was not submitted with sbatch}}/{AGENT_PROGRAM}" "$@""#);
    let command = ["/bin/sh", "-c", &script, "sh"]
        .into_iter()
        .chain(words.iter().copied());
    let (command, terminal) = (command.map(str::to_owned).collect(), None);
    Ok(exec::connect(client, lease, rank, Control::Exec { command, terminal }, on_wait).await?)
}

struct Attached {
    receiver: Receiver,
    /// The start of a line, and what the command has reported.
    output: Vec<u8>,
    errors: Vec<u8>,
    /// Between connections the terminal is as usual, so that Ctrl-C works.
    _guards: (Connection, Option<InputMode>),
}

pub(super) struct Session<'a> {
    pub(super) link: Arc<Link>,
    client: &'a Client,
    rank: (LeaseId, u32),
    name: String,
    has_terminal: bool,
    attached: Option<Attached>,
    /// The agent has responded.
    resumes: bool,
    /// The agent has hung up or gone, perhaps with this explanation.
    end: Option<String>,
}

impl<'a> Session<'a> {
    pub(super) fn new(rank: (LeaseId, u32), first: Item, client: &'a Client) -> Self {
        let (link, has_terminal) = (Arc::<Link>::default(), matches!(first, Item::Enter(_, Some(_))));
        link.send(first);
        Self {
            link,
            client,
            rank,
            name: client.new_request_id().to_string(),
            has_terminal,
            attached: None,
            resumes: false,
            end: None,
        }
    }

    /// Returns the agent's next item, or an error once the session or the job has ended.
    pub(super) async fn next(&mut self, note: impl FnMut(&str)) -> Result<Item, Error> {
        self.until(Link::try_receive, note).await
    }

    /// Carries the link until `poll` has a result.
    async fn until<T>(&mut self, poll: impl Fn(&Link) -> Option<T>, mut note: impl FnMut(&str)) -> Result<T, Error> {
        let (lease, mut is_reported) = (self.rank.0, false);
        let ended = || {
            Error::failed(format!(
                "job {} or this step has ended; see `holdfast why {lease}`",
                lease.index
            ))
        };
        loop {
            match (poll(&self.link), &self.end) {
                (Some(item), _) => return Ok(item),
                (None, Some(text)) if !self.resumes && !text.is_empty() => return Err(Error::failed(text)),
                (None, Some(_)) => return Err(ended()),
                (None, None) => {}
            }
            let Err(error) = self.read(&mut note).await else {
                continue;
            };
            self.attached = None;
            if let CliError::Client(cause) = &error {
                match cause.problem().map(|problem| problem.status) {
                    Some(409) => return Err(self.outcome().await.unwrap_or_else(ended)),
                    None | Some(429 | 500..) => {}
                    Some(_) => return Err(error.into()),
                }
            }
            if !std::mem::replace(&mut is_reported, true) {
                note(&format!("connecting to job {} again: {}", lease.index, error.message()));
            }
            tokio::time::sleep(RETRY_EVERY).await;
        }
    }

    /// Names the state in which the job has ended.
    async fn outcome(&self) -> Option<Error> {
        let (lease, number) = (self.rank.0, self.rank.0.index);
        let path = format!("/v1/slurm/jobs?ids={number}&ended_since_ms=0");
        let state = super::get::<SlurmJobs>(self.client, &path)
            .await
            .ok()?
            .jobs
            .pop()?
            .state;
        Some(Error::failed(format!(
            "job {number} has ended as {state}; see `holdfast why {lease}`"
        )))
    }

    async fn attach(&self, on_wait: impl FnMut(&str)) -> Result<Attached, CliError> {
        let words = [
            verb::ATTACH,
            &self.name,
            if self.resumes { verb::RESUME } else { "new" },
        ];
        let (mut sender, receiver) = connect(self.rank, &words, self.client, on_wait).await?;
        let ((connection, lines), (to, mut queued)) = (self.link.connect(), tokio::sync::mpsc::channel(4));
        std::thread::spawn(move || lines.map(|line| line + "\n").all(|line| to.blocking_send(line).is_ok()));
        tokio::spawn(async move {
            let heartbeat = |_| Some("\n".to_owned());
            while let Some(line) = timeout(HEARTBEAT_EVERY, queued.recv()).await.unwrap_or_else(heartbeat) {
                // A server limits the size of a frame, and a command line may exceed that.
                for part in line.as_bytes().chunks(2 * READ_BYTES) {
                    if !sender.send(Frame::Stdin(Bytes::copy_from_slice(part))).await {
                        return;
                    }
                }
            }
        });
        Ok(Attached {
            receiver,
            output: Vec::new(),
            errors: Vec::new(),
            _guards: (connection, self.has_terminal.then(InputMode::raw).and_then(Result::ok)),
        })
    }

    /// Handles one frame, or connects.
    async fn read(&mut self, on_wait: impl FnMut(&str)) -> Result<(), CliError> {
        let Some(attached) = &mut self.attached else {
            self.attached = Some(self.attach(on_wait).await?);
            return Ok(());
        };
        match attached.receiver.next().await? {
            Frame::Stdout(data) => {
                for part in data.split_inclusive(|byte| *byte == b'\n') {
                    attached.output.extend_from_slice(part);
                    if part.ends_with(b"\n") {
                        if !matches!(self.link.accept(&std::mem::take(&mut attached.output)), Ok(true)) {
                            self.end = Some(String::new());
                        }
                        self.resumes = true;
                    }
                }
            }
            Frame::Stderr(data) => attached.errors.extend(data),
            Frame::Control(Control::Exit(..SIGNALLED)) => {
                self.end = Some(String::from_utf8_lossy(&attached.errors).trim().to_owned());
            }
            Frame::Control(Control::Exit(_)) => return Err(CliError::NotTaken("the connection was closed".to_owned())),
            Frame::Control(Control::Error(text)) => return Err(CliError::NotTaken(text)),
            _ => {}
        }
        Ok(())
    }

    /// Waits for the end of the session, at most this long.
    pub(super) async fn finish(&mut self, limit: Duration) {
        drop(timeout(limit, async { while self.next(|_| {}).await.is_ok() {} }).await);
    }
}

/// Uses a thread, because a blocking read cannot be cancelled.
fn forward_input(mut from: impl Read + Send + 'static, link: Arc<Link>) {
    std::thread::spawn(move || {
        // Otherwise `srun … &` would be stopped, and lose its job.
        tty::never_stop_for_input();
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let count = from.read(&mut buffer).unwrap_or(0);
            if !link.send(Item::Input(Data::new(&buffer[..count]))) || count == 0 {
                return;
            }
        }
    });
}

/// Returns the exit code, unless the link is hung up first. It has a thread, so that a slow reader does not stop the heartbeats.
fn print_output(link: &Link) -> io::Result<Option<u8>> {
    let (mut output, mut errors) = (tty::unlocked(io::stdout())?, tty::unlocked(io::stderr())?);
    while let Some(item) = link.receive() {
        match item {
            Item::Output(Stream::Out, data) => output.write_all(&data.bytes())?,
            Item::Output(Stream::Error, data) => errors.write_all(&data.bytes())?,
            Item::Exited(code) => return Ok(Some(code)),
            _ => {}
        }
    }
    Ok(None)
}

/// Runs an `srun` on a rank, with this process's streams.
pub(super) async fn step(
    call: &Call,
    rank: (LeaseId, u32),
    stash: Stash,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<u8, Error> {
    // The interrupt of an `srun` that has requested the job releases it.
    let mut interrupts = (!stash.is_whole_job).then(Interrupts::listen);
    let size = call.options.has("pty").then(exec::size);
    let mut session = Session::new(rank, Item::Enter(Box::new(stash), size), client);
    let (link, mut resized) = (session.link.clone(), tty::resizes()?);
    forward_input(tty::stdin()?, link.clone());
    tokio::spawn(async move {
        while size.is_some() && resized.recv().await.is_some() {
            let link = link.clone();
            drop(tokio::task::spawn_blocking(move || link.send(Item::Resize(exec::size()))).await);
        }
    });
    let (printed, link) = (tokio::sync::oneshot::channel(), session.link.clone());
    std::thread::spawn(move || printed.0.send(print_output(&link)));
    let relayed = async {
        let mut printed = printed.1;
        let (exited, ended) = tokio::select! {
            exited = &mut printed => (exited, Ok(())),
            ended = session.until(|_| None, |text| call.note(text, console)) => {
                session.link.hang_up();
                (printed.await, ended)
            }
        };
        match exited.unwrap_or(Ok(None)) {
            Ok(Some(code)) => Ok(code),
            // As in `srun yes | head`.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(BROKEN_PIPE),
            Err(error) => Err(error.into()),
            Ok(None) => ended.map(|()| 1),
        }
    };
    let interrupted = futures_util::future::OptionFuture::from(interrupts.as_mut().map(Interrupts::next));
    let result = tokio::select! {
        result = relayed => result,
        Some(code) = interrupted => Ok(code),
    };
    session.link.hang_up();
    if session.attached.is_some() {
        session.finish(HANG_UP_TIMEOUT).await;
    }
    result
}
