//! The first process of each rank: it meets the others, serves `srun`, and on rank 0 runs the script.

use std::fs::{self, DirBuilder};
use std::io;
use std::net::ToSocketAddrs;
use std::os::unix::fs::DirBuilderExt;
use std::sync::Arc;
use std::time::Duration;

use holdfast_base::channel::{self, Channel};
use holdfast_base::env::{Clock, OsClock};
use holdfast_proto::slurm::{KEY_VARIABLE, RANK_VARIABLE, SlurmRank};
use nix::libc::{SIGINT, SIGKILL, SIGTERM, SIGUSR1};

use super::job::{self, Job, variable};
use super::message::{Host, Message, Outcome, Scope};
use super::state::{Agent, Phase};
use super::step::StepRequest;
use super::{on_signals, script, session, task};
use crate::Error;
use crate::launch::{self, Launch};
use crate::link::DETACHED_MAX;

/// Time for the clients of a stopped job to take its last output.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn run() -> Result<u8, Error> {
    let mut launch = Launch::unpack(&variable::<String>(launch::VARIABLE)?)?;
    let own: SlurmRank = serde_json::from_str(&variable::<String>(RANK_VARIABLE)?).map_err(io::Error::from)?;
    let (key, rank): (String, u32) = (variable(KEY_VARIABLE)?, variable("HOLDFAST_RANK")?);
    let directory = job::path("")?;
    // An earlier attempt may have left it.
    let _ = fs::remove_dir_all(&directory);
    DirBuilder::new().mode(0o700).create(&directory)?;
    super::raise_file_limit();
    let listener = channel::listen(0)?;
    let host = Host {
        name: own.node.clone(),
        port: listener.local_addr()?.port(),
        cpus: launch.cpus.get(rank as usize).copied().unwrap_or(own.cores),
        gpus: variable("HOLDFAST_LOCAL_DEVICES")?,
    };
    let (hosts, mut others) = if rank == 0 {
        lead(host, &key)?
    } else {
        follow(rank, host, &key)?
    };
    let (script, exported) = (std::mem::take(&mut launch.script), std::mem::take(&mut launch.exported));
    let agent = Agent::new(Job::new(key.clone(), launch, &own, hosts, OsClock.wall_ms())?);
    agent.job.save()?;
    let (signalled, serving, waiting) = (agent.clone(), agent.clone(), agent.clone());
    // An image may name SIGINT as its stop signal. SIGUSR1 warns of the expiry.
    on_signals(&[SIGTERM, SIGINT, SIGUSR1], move |signal| match signal {
        SIGUSR1 => signalled.warn(),
        _ => signalled.stop(),
    })?;
    channel::accept(listener, key, move |message, channel| {
        drop(serve(&serving, message, channel))
    });
    if let Some(leader) = others.pop_if(|_| rank > 0) {
        std::thread::spawn(move || await_leader(&waiting, leader));
    } else if script.is_empty() {
        std::thread::spawn(move || {
            std::thread::sleep(DETACHED_MAX);
            waiting.change(|state| state.outcome = state.outcome.or((!state.is_held).then_some(Outcome::Code(1))));
        });
    } else {
        script::start(waiting, &script, exported)?;
    }
    let state = agent.wait_until(|state| state.is_over());
    for other in others.iter_mut().filter(|_| state.phase == Phase::Running) {
        // The cluster deals with a rank that has gone.
        let _ = other.send(&Message::Done);
    }
    let outcome = state.outcome.filter(|_| state.phase == Phase::Running || rank == 0);
    let outcome = outcome.unwrap_or(Outcome::Signal(SIGTERM));
    agent.linger(state, DELIVERY_TIMEOUT, |state| {
        state.phase > Phase::Running && state.entered > 0
    });
    if let Outcome::Signal(signal) = outcome {
        // The lease then reports the signal as the script's. The first process of a container survives this.
        let _ = signal_hook::low_level::emulate_default_handler(signal);
    }
    Ok(outcome.code())
}

fn lead(own: Host, key: &str) -> io::Result<(Vec<Host>, Vec<Channel>)> {
    let count = variable::<usize>("HOLDFAST_WORLD_SIZE")?.saturating_sub(1);
    let mut joined = Vec::new();
    for (message, channel) in channel::gather(variable("MASTER_PORT")?, key, count)? {
        let Message::Join(rank, host) = message else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        joined.push((rank, host, channel));
    }
    joined.sort_by_key(|(rank, ..)| *rank);
    let (mut hosts, mut channels) = (vec![own], Vec::new());
    for (_, host, channel) in joined {
        hosts.push(host);
        channels.push(channel);
    }
    // Each node knows its own name, but without DNS no other does.
    if hosts[1..]
        .iter()
        .any(|host| (host.name.as_str(), 0).to_socket_addrs().is_err())
    {
        for (rank, channel) in (1..).zip(&channels) {
            let ends = [channel.stream().local_addr()?, channel.stream().peer_addr()?];
            [hosts[0].name, hosts[rank].name] = ends.map(|end| end.ip().to_canonical().to_string());
        }
    }
    let roster = Message::Roster(hosts.clone());
    channels.iter_mut().try_for_each(|channel| channel.send(&roster))?;
    Ok((hosts, channels))
}

fn follow(rank: u32, own: Host, key: &str) -> io::Result<(Vec<Host>, Vec<Channel>)> {
    let mut leader = Channel::join(&(variable("HOLDFAST_LEADER_HOST")?, variable("MASTER_PORT")?), key)?;
    leader.send(&Message::Join(rank, own))?;
    match leader.receive()? {
        Message::Roster(hosts) => Ok((hosts, vec![leader])),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// If rank 0 ends without `Done`, its exit or its node's loss decides the lease's fate, and the cluster stops this rank.
fn await_leader(agent: &Agent, mut leader: Channel) {
    if !matches!(leader.receive(), Ok(Message::Done)) {
        drop(agent.wait_until(|state| state.phase > Phase::Running));
    }
    agent.change(|state| state.outcome = Some(Outcome::Code(0)));
}

fn serve(agent: &Arc<Agent>, message: Message, mut channel: Channel) -> io::Result<()> {
    match message {
        Message::Run(task) => return task::run(agent, &task, channel),
        Message::Reserve(request) => return reserve(agent, &request, channel),
        Message::Signal(number, scope) => agent.change(|state| state.signal(number, scope)),
        Message::Requeued => {
            agent.change(|state| state.is_warned = true);
            if Job::is_stopping() {
                agent.terminate();
            }
        }
        Message::Attach(name, resumes) => {
            channel.stream().set_read_timeout(Some(DETACHED_MAX))?;
            session::attach(agent, name, resumes, channel);
            return Ok(());
        }
        _ => return Err(io::ErrorKind::InvalidData.into()),
    }
    channel.send(&Message::Done)
}

/// Grants a step once its resources are free, and holds them for as long as its `srun` lives.
fn reserve(agent: &Agent, request: &StepRequest, mut channel: Channel) -> io::Result<()> {
    let hosts = &agent.job.hosts;
    if agent.change(|state| request.place(hosts, &state.steps).is_none()) {
        channel.send(&Message::Busy)?;
    }
    let mut placed = None;
    let mut state = agent.wait_until(|state| {
        placed = request.place(hosts, &state.steps);
        placed.is_some()
    });
    let Some(mut step) = placed else { return Ok(()) };
    step.id = state.granted;
    state.granted += 1;
    state.steps.push(step.clone());
    drop(state);
    let ended = channel
        .send(&Message::Granted(step.clone()))
        .and_then(|()| channel.receive());
    if !matches!(ended, Ok(Message::Done)) {
        agent
            .job
            .broadcast(step.nodes(), &Message::Signal(SIGKILL, Scope::Step(step.id)));
    }
    agent.change(|state| state.steps.retain(|other| other.id != step.id));
    channel.send(&Message::Done)
}
