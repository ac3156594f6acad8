//! Runs one task for `srun`, and relays its input and output.

use std::io::{self, PipeReader, Read, Write};
use std::os::fd::AsFd;
use std::process::{Command, Stdio};
use std::sync::Mutex;

use holdfast_base::channel::{Channel, Receiver};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::job::Job;
use super::lock;
use super::message::{Message, Outcome, Task};
use super::state::Agent;
use crate::link::{Data, READ_BYTES, Stream};

/// Returns the task's command, with the variables of this node.
pub(super) fn command(job: &Job, task: &Task) -> Command {
    let mut variables = job.base.clone();
    variables.retain(|name, _| !task.unset.contains(name));
    variables.extend(task.set.clone());
    job.localise(&mut variables, &task.gpus);
    let mut command = Command::new(task.command.first().map_or("", String::as_str));
    command
        .args(task.command.iter().skip(1))
        .current_dir(&task.directory)
        .env_clear()
        .envs(variables);
    command
}

/// Describes why a task has not started.
pub(super) fn failure(task: &Task, error: &io::Error) -> String {
    let what = match task.directory.is_dir() {
        true => format!("execve(): {}", task.command.first().map_or("", String::as_str)),
        false => format!("cannot enter {}", task.directory.display()),
    };
    format!("slurmstepd: error: {what}: {error}\n")
}

pub(super) fn run(agent: &Agent, task: &Task, mut channel: Channel) -> io::Result<()> {
    let ((output, output_writer), (error, error_writer)) = (io::pipe()?, io::pipe()?);
    let error_writer = if task.merges_streams {
        output_writer.try_clone()?
    } else {
        error_writer
    };
    let mut command = command(&agent.job, task);
    let spawned = agent.spawn(
        command.stdin(Stdio::piped()).stdout(output_writer).stderr(error_writer),
        Some(task.step),
    );
    // It holds the pipes' other ends.
    drop(command);
    // If `srun` has gone, rank 0 kills the step.
    let _ = channel.send(&Message::Started);
    let mut child = match spawned {
        Ok(child) => child,
        Err(error) => {
            channel.send(&Message::Output(
                Stream::Error,
                Data::new(failure(task, &error).as_bytes()),
            ))?;
            channel.send(&Message::Exited(Outcome::of_failure(&error)))?;
            forward_input(channel.receiver, None::<io::Sink>);
            return Ok(());
        }
    };
    let (receiver, sender, input) = (channel.receiver, Mutex::new(channel.sender), child.stdin.take());
    std::thread::spawn(move || forward_input(receiver, input));
    let (exited, running) = io::pipe()?;
    std::thread::scope(|scope| {
        let relay = |stream, pipe: PipeReader| {
            let (sender, exited) = (&sender, &exited);
            scope.spawn(move || {
                forward_output(pipe, exited, |data| {
                    lock(sender).send(&Message::Output(stream, data)).is_ok()
                })
            })
        };
        let relays = [relay(Stream::Out, output), relay(Stream::Error, error)];
        agent.reap(child, |outcome| {
            drop(running);
            relays.into_iter().for_each(|relay| drop(relay.join()));
            let _ = lock(&sender).send(&Message::Exited(outcome));
        });
    });
    Ok(())
}

/// Reads until `srun` closes the connection: closing it with unread input would reset it, and lose the last output.
fn forward_input(mut receiver: Receiver, mut input: Option<impl Write>) {
    while let Ok(Message::Input(data)) = receiver.receive() {
        let bytes = data.bytes();
        input.take_if(|input| bytes.is_empty() || input.write_all(&bytes).is_err());
    }
}

/// Ends when the pipe is closed, or is empty after the task has exited: a daemon that it has started may keep it open.
pub(super) fn forward_output(
    mut pipe: impl Read + AsFd,
    exited: &PipeReader,
    send: impl Fn(Data) -> bool,
) -> io::Result<()> {
    let mut buffer = vec![0; READ_BYTES];
    loop {
        let mut both = [pipe.as_fd(), exited.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        match poll(&mut both, PollTimeout::NONE) {
            Err(nix::Error::EINTR) => continue,
            polled => polled?,
        };
        let count = if both[0].any() == Some(false) {
            0
        } else {
            pipe.read(&mut buffer)?
        };
        if count == 0 || !send(Data::new(&buffer[..count])) {
            return Ok(());
        }
    }
}
