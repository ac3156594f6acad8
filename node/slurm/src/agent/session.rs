//! Serves the [`Link`] of a client outside the job: holds the allocation for it, or runs its `srun`.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::Duration;

use holdfast_base::channel::Channel;
use holdfast_client::wire::job::Size;
use holdfast_proto::slurm::{AGENT_PROGRAM, PROGRAMS_VARIABLE};
use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::{self, OpenptFlags};
use rustix::termios::{Winsize, tcsetwinsize};

use super::job;
use super::message::Outcome;
use super::state::{Agent, await_exit};
use super::task::forward_output;
use crate::launch::{Stash, verb};
use crate::link::{DETACHED_MAX, Data, Item, Link, Stream};

/// A terminal cannot be half closed, so Ctrl-D is typed this often once the input has ended.
const END_OF_INPUT_EVERY: Duration = Duration::from_millis(250);

type Outputs = Vec<(Stream, File)>;

/// Carries a link over one connection. A client that `resumes` never begins a session, which would run its command twice.
pub(super) fn attach(agent: &Arc<Agent>, name: String, resumes: bool, channel: Channel) {
    let link = agent.change(|state| {
        let (known, link) = (state.sessions.get(&name), Arc::<Link>::default());
        if let Some(live) = known.and_then(std::sync::Weak::upgrade) {
            return live;
        } else if resumes || known.is_some() {
            link.hang_up();
        } else {
            state.sessions.insert(name.clone(), Arc::downgrade(&link));
            let (agent, link) = (agent.clone(), link.clone());
            std::thread::spawn(move || serve(&agent, &name, &link));
        }
        link
    });
    let ((connection, mut lines), mut sender, mut receiver) = (link.connect(), channel.sender, channel.receiver);
    std::thread::spawn(move || lines.try_for_each(|line| sender.send(&line)));
    let lost = loop {
        match receiver.receive::<String>() {
            Ok(line) if line.is_empty() || link.accept(line.as_bytes()).is_ok() => {}
            other => break other,
        }
    };
    let is_silent = lost.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
    connection.await_successor(if is_silent { Duration::ZERO } else { DETACHED_MAX });
}

fn serve(agent: &Agent, name: &str, link: &Arc<Link>) {
    match link.receive() {
        Some(Item::Hold) => {
            agent.change(|state| state.is_held = true);
            link.send(Item::Granted(agent.job.variables.clone()));
            let code = if let Some(Item::Exited(code)) = link.receive() {
                code
            } else {
                1
            };
            agent.change(|state| state.outcome = Some(Outcome::Code(code)));
        }
        Some(Item::Enter(stash, size)) => {
            agent.change(|state| state.entered += 1);
            if let Err(error) = enter(name, &stash, size, link) {
                link.send(Item::Output(
                    Stream::Error,
                    Data::new(format!("srun: error: {error}\n").as_bytes()),
                ));
                link.send(Item::Exited(1));
                link.await_hang_up();
            }
            agent.change(|state| state.entered -= 1);
        }
        _ => {}
    }
    link.hang_up();
}

fn resize(master: &File, Size { rows, columns }: Size) -> io::Result<()> {
    let size = Winsize {
        ws_row: rows,
        ws_col: columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    Ok(tcsetwinsize(master, size)?)
}

/// Starts a process of its own for `srun`, which needs its streams and signals. Returns it with its input and outputs.
fn spawn(name: &str, stash: &Stash, size: Option<Size>) -> io::Result<(Child, File, Outputs)> {
    // A command line would show the variables to others.
    job::create(&format!("stash-{name}"), &serde_json::to_vec(stash)?, 0o600)?;
    let mut command = Command::new(job::variable::<PathBuf>(PROGRAMS_VARIABLE)?.join(AGENT_PROGRAM));
    command.args([verb::ENTER, name]);
    let Some(size) = size else {
        let (input, output, error) = (io::pipe()?, io::pipe()?, io::pipe()?);
        let child = command
            .stdin(input.0)
            .stdout(output.1)
            .stderr(error.1)
            .process_group(0)
            .spawn()?;
        let outputs = [(Stream::Out, output.0), (Stream::Error, error.0)];
        let outputs = outputs.map(|(stream, pipe)| (stream, OwnedFd::from(pipe).into()));
        return Ok((child, OwnedFd::from(input.1).into(), outputs.into()));
    };
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let master = File::from(pty::openpt(flags)?);
    pty::unlockpt(&master)?;
    resize(&master, size)?;
    let slave = pty::ioctl_tiocgptpeer(&master, flags)?;
    let child = command
        .stdin(slave.try_clone()?)
        .stdout(slave.try_clone()?)
        .stderr(slave)
        .spawn()?;
    Ok((child, master.try_clone()?, vec![(Stream::Out, master)]))
}

/// Runs an `srun`, and returns once the client has hung up.
fn enter(name: &str, stash: &Stash, size: Option<Size>, link: &Arc<Link>) -> io::Result<()> {
    let (exited, running) = io::pipe()?;
    let ((mut child, input, outputs), typed) = (spawn(name, stash, size)?, link.clone());
    std::thread::spawn(move || forward_input(&typed, input, size.is_some()));
    let pid = Pid::from_child(&child);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            link.await_hang_up();
            // It is not reaped yet, so the pid is still its own.
            kill_process(pid, Signal::HUP)
        });
        let relays = Vec::from_iter(outputs.into_iter().map(|(stream, pipe)| {
            let exited = &exited;
            scope.spawn(move || forward_output(pipe, exited, |data| link.send(Item::Output(stream, data))))
        }));
        let outcome = await_exit(pid);
        drop(running);
        relays.into_iter().for_each(|relay| drop(relay.join()));
        link.send(Item::Exited(outcome.code()));
    });
    child.wait().map(drop)
}

/// Input that nothing reads any more is dropped.
fn forward_input(link: &Arc<Link>, input: File, is_terminal: bool) {
    let mut input = Some(input);
    while let Some(item) = link.receive() {
        match (item, &mut input) {
            (Item::Resize(size), Some(master)) => drop(resize(master, size)),
            (Item::Input(data), Some(to)) => {
                let bytes = data.bytes();
                while bytes.is_empty() && is_terminal && !link.is_hung_up() && to.write_all(b"\x04").is_ok() {
                    std::thread::sleep(END_OF_INPUT_EVERY);
                }
                input.take_if(|to| bytes.is_empty() || to.write_all(&bytes).is_err());
            }
            _ => {}
        }
    }
}
