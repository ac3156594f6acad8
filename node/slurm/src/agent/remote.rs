//! What a client outside a job runs inside it.

use std::fs;
use std::io::{self, BufRead, IsTerminal, Write};
use std::os::fd::AsFd;

use holdfast_base::channel::Channel;
use holdfast_proto::restart::Signal;

use super::job::{self, Job};
use super::message::{Message, Scope};
use crate::Error;
use crate::launch::Stash;
use crate::options::{Options, Table};
use crate::request::hosts;

/// Passes the lines of a [link](crate::link) between the standard streams and this rank's agent, until either ends.
pub(super) fn attach(name: &str, resumes: bool) -> Result<u8, Error> {
    let job = Job::awaited()?;
    // A job that is being stopped still has output. This ends with the agent.
    super::on_signals(&[nix::libc::SIGTERM], drop)?;
    let Channel {
        mut sender,
        mut receiver,
    } = job.request(job.rank, &Message::Attach(name.to_owned(), resumes))?;
    let mut lines = io::BufReader::new(super::stdin()?).lines().map_while(Result::ok);
    std::thread::spawn(move || {
        drop(lines.try_for_each(|line| sender.send(&line)));
        // The daemon has gone. The client connects again after any signal.
        signal_hook::low_level::emulate_default_handler(nix::libc::SIGHUP)
    });
    let mut output = fs::File::from(io::stdout().as_fd().try_clone_to_owned()?);
    while let Ok(line) = receiver.receive::<String>() {
        output.write_all((line + "\n").as_bytes())?;
    }
    Ok(0)
}

/// `scope` is a step's number, `steps`, `batch` or `all`.
pub(super) fn signal(signal: &str, scope: &str) -> Result<u8, Error> {
    let (job, signal) = (Job::awaited()?, signal.parse::<Signal>().map_err(Error::usage)?);
    let scope = match scope {
        "steps" => Scope::Steps,
        "batch" => Scope::Batch,
        "all" => Scope::All,
        step => Scope::Step(
            step.parse()
                .map_err(|_| Error::failed(format!("Invalid job step: {step}")))?,
        ),
    };
    job.broadcast(0..job.hosts.len(), &Message::Signal(signal.number(), scope));
    Ok(0)
}

/// Runs the `srun` that has been stashed.
pub(super) fn enter(name: &str) -> Result<u8, Error> {
    let (job, path) = (Job::awaited()?, job::path(&format!("stash-{name}"))?);
    let stash: Stash = serde_json::from_slice(&fs::read(&path)?).map_err(io::Error::from)?;
    fs::remove_file(path)?;
    if io::stdin().is_terminal() {
        let controls = rustix::process::setsid().and_then(|_| rustix::process::ioctl_tiocsctty(io::stdin()));
        controls.map_err(io::Error::from)?;
    }
    if std::env::set_current_dir(&stash.directory).is_err() {
        let fallback = std::path::Path::new(&job.launch.job.directory);
        let (named, shown) = (stash.directory.display(), fallback.display());
        super::say(format_args!("{named} is not shared with the job; running in {shown}"));
        std::env::set_current_dir(fallback).map_err(|error| job::at(fallback, &error))?;
    }
    let (mut options, mut variables) = (Options::default(), job.with_exported(stash.variables));
    let command = options.read(&Table::of("srun"), &stash.words)?;
    // The client has printed the notice.
    options.ignored.clear();
    variables.extend(job.variables.clone());
    if stash.is_whole_job {
        options.remove(&[
            "chdir",
            "time",
            "gres",
            "gpus",
            "gpus-per-node",
            "exclusive",
            "exclude",
            "nodelist",
        ]);
    }
    for option in Vec::from_iter(["nodelist", "exclude"].into_iter().filter(|option| options.has(option))) {
        let own_name = |name: String| {
            let known = stash.nodes.iter().zip(&job.hosts).find(|(known, _)| **known == name);
            known.map_or(name, |(_, host)| host.name.clone())
        };
        options.set(
            option,
            Vec::from_iter(hosts(&options, option)?.into_iter().map(own_name)).join(","),
        );
    }
    super::srun(&job, &options, &command, &variables)
}
