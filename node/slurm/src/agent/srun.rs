//! `srun` inside a job: reserves a step, starts its tasks, and waits for them.

mod output;
mod tasks;

use std::io::{self, Read, Write};
use std::sync::mpsc;
use std::time::Duration;

use holdfast_base::channel::{Channel, Receiver, Sender};
use nix::libc::{SIGALRM, SIGCONT, SIGHUP, SIGINT, SIGKILL, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};

use self::output::Outputs;
use self::tasks::Planned;
use super::job::{self, Job};
use super::message::{Message, Outcome, Scope};
use super::step::{Step, StepRequest};
use super::{on_signals, say, task};
use crate::environment::Variables;
use crate::link::{Data, READ_BYTES, Stream};
use crate::options::Options;
use crate::{Error, units};

/// One each second. The cluster notices a lost node within seconds, and then freezes or stops this process.
const LOST_NODE_POLLS: u32 = 60;

enum Event {
    /// With the task's place among the planned ones.
    Exited(usize, Outcome),
    Signal(i32),
    /// Output was lost.
    Unwritten(io::Error),
    /// A limit has passed.
    Timeout,
    /// The tasks have had their time after SIGTERM.
    Kill,
}

/// Runs a step of `job`, and returns the highest exit code of its tasks. `variables` are the caller's.
pub fn srun(job: &Job, options: &Options, command: &[String], variables: &Variables) -> Result<u8, Error> {
    check_container(job, options)?;
    notify_once(&options.ignored);
    let mut inherited = job.variables.clone();
    inherited.extend(
        variables
            .iter()
            .filter(|(name, _)| name.contains("SLURM_") || name.starts_with("SRUN_"))
            .map(|(name, value)| (name.clone(), value.clone())),
    );
    let request = StepRequest::read(options, &inherited, &job.hosts, &job.launch.tasks)?;
    let policy = Policy::read(options, &inherited)?;
    let (mut reservation, step) = reserve(job, request.clone())?;
    let mut planned = tasks::plan(job, options, command, variables, (&step, request.gpus))?;
    let code = match options.has("pty") {
        true => run_on_terminal(job, &planned)?,
        false => {
            let outputs = Outputs::open(job, options, &inherited, &mut planned)?;
            run(job, &step, &planned, &outputs, &policy)?
        }
    };
    // Waits until the next step can have the resources. If rank 0 is gone, so is the job.
    let _ = reservation
        .send(&Message::Done)
        .and_then(|()| reservation.receive::<Message>());
    Ok(code)
}

/// A job has one container, for its script and all its steps. Its shared directories are mounted there already.
fn check_container(job: &Job, options: &Options) -> Result<(), Error> {
    let is_in_place = |mount: &str| {
        mount
            .split(':')
            .filter(|part| part.starts_with('/'))
            .all(|path| Some(path) == mount.split(':').next())
    };
    let mounts = options
        .get("container-mounts")
        .filter(|mounts| !mounts.split(',').all(is_in_place));
    let given = [
        ("image", options.get("container-image"), &job.launch.image),
        ("mounts", mounts, &job.launch.mounts),
    ];
    match given
        .into_iter()
        .find(|(_, step, job)| step.is_some() && *step != job.as_deref())
    {
        Some((name, ..)) => Err(Error::failed(format!(
            "--container-{name} must be the job's own; also pass it to sbatch"
        ))),
        None => Ok(()),
    }
}

/// Scripts run `srun` in loops, so each option is named once in a job.
fn notify_once(ignored: &[&str]) {
    let is_new = |name: &&str| job::create(&format!("ignored-{name}"), b"", 0o600).is_ok();
    if let Some(notice) = Options::notice(&Vec::from_iter(ignored.iter().copied().filter(is_new))) {
        say(format_args!("{notice}"));
    }
}

/// When a step ends early, and what it reads.
struct Policy {
    kills_on_bad_exit: bool,
    limit_ms: Option<u64>,
    /// Time from the first task's exit.
    wait_ms: Option<u64>,
    input: Option<String>,
}

impl Policy {
    fn read(options: &Options, variables: &Variables) -> Result<Self, Error> {
        let kills = options
            .get("kill-on-bad-exit")
            .or(variables.get("SLURM_KILL_BAD_EXIT").map(String::as_str));
        let wait_s = options.parsed("wait", |text| text.parse::<u32>().ok())?;
        Ok(Self {
            kills_on_bad_exit: kills.is_some_and(|value| value != "0"),
            limit_ms: options.parsed("time", units::time_limit)?,
            wait_ms: wait_s
                .filter(|seconds| *seconds > 0)
                .map(|seconds| u64::from(seconds) * 1_000),
            input: options.get("input").filter(|name| *name != "all").map(str::to_owned),
        })
    }
}

/// Ends a step on a node to which a task's connection has failed. A failure would fail the script, and so the job, whereas the
/// cluster starts the job again if the node is lost. So this waits for the node's agent or for that stop.
fn give_up(job: &Job, node: usize, step: u32) -> Outcome {
    let kill = Message::Signal(SIGKILL, Scope::Step(step));
    for _ in 0..LOST_NODE_POLLS {
        if Job::is_stopping()
            || job
                .request(node, &kill)
                .and_then(|mut agent| agent.receive::<Message>())
                .is_ok()
        {
            break;
        }
        std::thread::sleep(Duration::from_secs(1));
    }
    Outcome::Signal(SIGKILL)
}

fn reserve(job: &Job, request: StepRequest) -> io::Result<(Channel, Step)> {
    let mut channel = job.request(0, &Message::Reserve(request))?;
    loop {
        match channel.receive()? {
            Message::Granted(step) => return Ok((channel, step)),
            _ => say(format_args!(
                "Job {} step creation temporarily disabled, retrying (Requested nodes are busy)",
                job.id
            )),
        }
    }
}

/// Runs a single task on this process's terminal.
fn run_on_terminal(job: &Job, planned: &[Planned]) -> Result<u8, Error> {
    let Some(first) = planned.first().filter(|first| first.node == job.rank) else {
        return Err(Error::lacking("--pty for another node, from inside a job,"));
    };
    if planned.len() > 1 {
        say(format_args!("with --pty, only task 0 runs"));
    }
    // The terminal sends these to the task too.
    on_signals(&[SIGINT, SIGQUIT], drop)?;
    let outcome = task::command(job, &first.task).status().map_or_else(
        |error| {
            eprint!("{}", task::failure(&first.task, &error));
            Outcome::of_failure(&error)
        },
        Outcome::of,
    );
    Ok(outcome.code())
}

/// Starts the tasks, node by node at once.
fn start(job: &Job, planned: &[Planned]) -> Vec<io::Result<Channel>> {
    let start = |one: &Planned| {
        let mut channel = job.request(one.node, &Message::Run(Box::new(one.task.clone())))?;
        channel.receive::<Message>().map(|_| channel)
    };
    std::thread::scope(|scope| {
        let by_node = planned.chunk_by(|one, next| one.node == next.node);
        let threads = Vec::from_iter(by_node.map(|tasks| scope.spawn(move || Vec::from_iter(tasks.iter().map(start)))));
        threads
            .into_iter()
            .flat_map(|thread| thread.join().unwrap_or_default())
            .collect()
    })
}

fn run(job: &Job, step: &Step, planned: &[Planned], outputs: &Outputs, policy: &Policy) -> Result<u8, Error> {
    super::raise_file_limit();
    let input: Box<dyn Read + Send> = match policy.input.as_deref() {
        None => Box::new(super::stdin()?),
        Some("none") => Box::new(io::empty()),
        Some(name) if name.parse::<u32>().is_ok() => Box::new(super::stdin()?),
        Some(name) => Box::new(std::fs::File::open(name).map_err(|error| job::at(name.as_ref(), &error))?),
    };
    let reader = policy.input.as_deref().and_then(|name| name.parse::<u32>().ok());
    let (events, received) = mpsc::channel();
    let signals = events.clone();
    let forwarded = [SIGTERM, SIGHUP, SIGQUIT, SIGINT, SIGUSR1, SIGUSR2, SIGALRM, SIGCONT];
    on_signals(&forwarded, move |signal| drop(signals.send(Event::Signal(signal))))?;
    std::thread::scope(|scope| {
        let mut senders = Vec::new();
        for (at, started) in start(job, planned).into_iter().enumerate() {
            let (mut sender, receiver) = started.map(|channel| (channel.sender, channel.receiver)).ok().unzip();
            if let Some(mut other) = sender.take_if(|_| reader.is_some_and(|id| id != planned[at].id)) {
                let _ = other.send(&Message::Input(Data::new(b"")));
            }
            senders.extend(sender);
            let events = events.clone();
            scope.spawn(move || {
                let outcome = receiver.and_then(|receiver| relay(at, receiver, outputs, &events));
                let outcome = outcome.unwrap_or_else(|| {
                    let (Planned { id, node, .. }, outcome) = (&planned[at], give_up(job, planned[at].node, step.id));
                    say(format_args!("error: lost task {id} on {}", job.hosts[*node].name));
                    outcome
                });
                drop(events.send(Event::Exited(at, outcome)));
            });
        }
        std::thread::spawn(move || broadcast_input(input, senders));
        Ok(supervise(job, step, planned, policy, (&events, &received)))
    })
}

/// Copies a task's output until it exits. `None` if the connection is lost.
fn relay(at: usize, mut receiver: Receiver, outputs: &Outputs, events: &mpsc::Sender<Event>) -> Option<Outcome> {
    let (mut output, mut error) = (outputs.writer(at, Stream::Out), outputs.writer(at, Stream::Error));
    let check = |written: io::Result<()>| written.or_else(|error| events.send(Event::Unwritten(error))).ok();
    let outcome = loop {
        match receiver.receive() {
            Ok(Message::Output(Stream::Out, data)) => check(output.write_all(&data.bytes())),
            Ok(Message::Output(Stream::Error, data)) => check(error.write_all(&data.bytes())),
            Ok(Message::Exited(outcome)) => break Some(outcome),
            _ => break None,
        };
    };
    check(output.flush().and(error.flush()));
    outcome
}

fn broadcast_input(mut input: impl Read, mut senders: Vec<Sender>) {
    let mut buffer = vec![0; READ_BYTES];
    while !senders.is_empty() {
        let count = input.read(&mut buffer).unwrap_or(0);
        let message = Message::Input(Data::new(&buffer[..count]));
        senders.retain_mut(|sender| sender.send(&message).is_ok() && count > 0);
    }
}

fn supervise(
    job: &Job,
    step: &Step,
    planned: &[Planned],
    policy: &Policy,
    (events, received): (&mpsc::Sender<Event>, &mpsc::Receiver<Event>),
) -> u8 {
    let signal = |number| job.broadcast(step.nodes(), &Message::Signal(number, Scope::Step(step.id)));
    let later = |ms: Option<u64>, event| {
        let (Some(ms), events) = (ms, events.clone()) else {
            return;
        };
        std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(ms));
            drop(events.send(event));
        });
    };
    later(policy.limit_ms, Event::Timeout);
    let (mut left, mut highest, mut is_terminating, mut is_killed) = (planned.len(), 0, false, false);
    let mut has_lost_output = false;
    while left > 0
        && let Ok(event) = received.recv()
    {
        let terminates = match event {
            Event::Exited(at, outcome) => {
                later(policy.wait_ms.filter(|_| left == planned.len()), Event::Timeout);
                (left, highest) = (left - 1, highest.max(outcome.code()));
                report(job, &planned[at], outcome);
                policy.kills_on_bad_exit && outcome.code() != 0
            }
            // As in `srun yes | head`.
            Event::Unwritten(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                drop(events.send(Event::Kill));
                false
            }
            // A full disk does not stop the tasks, whose results may go elsewhere. But the step has not succeeded.
            Event::Unwritten(error) => {
                if !std::mem::replace(&mut has_lost_output, true) {
                    say(format_args!("error: cannot write the output: {error}"));
                }
                false
            }
            Event::Timeout => true,
            // The agents signal the tasks themselves, whose last output must still be written.
            Event::Signal(SIGTERM) if Job::is_stopping() => false,
            Event::Signal(SIGTERM | SIGHUP | SIGQUIT) | Event::Kill => {
                if !std::mem::replace(&mut is_killed, true) {
                    signal(SIGKILL);
                }
                false
            }
            Event::Signal(other) => {
                signal(other);
                false
            }
        };
        if terminates && left > 0 && !std::mem::replace(&mut is_terminating, true) {
            say(format_args!("Terminating StepId={}.{}", job.id, step.id));
            signal(SIGTERM);
            later(Some(job.launch.kill_wait_ms), Event::Kill);
        }
    }
    highest.max(has_lost_output.into())
}

fn report(job: &Job, task: &Planned, outcome: Outcome) {
    let how = match outcome {
        Outcome::Code(0) => return,
        Outcome::Code(code) => format!("Exited with exit code {code}"),
        Outcome::Signal(signal) => format!("Killed by signal {signal}"),
    };
    say(format_args!(
        "error: {}: task {}: {how}",
        job.hosts[task.node].name, task.id
    ));
}
