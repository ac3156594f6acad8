//! What a client outside a job runs inside it, through `exec`.

use std::fs;
use std::io::{self, BufRead, Read};

use holdfast_proto::restart::Signal;

use super::job::{self, Job};
use super::message::{Message, Outcome, Scope};
use crate::Error;
use crate::launch::Stash;
use crate::options::{Options, Table};
use crate::request::hosts;

/// Prints the allocation's variables, and ends it with the exit code that standard input then has.
pub(super) fn hold() -> Result<u8, Error> {
    let (job, mut line) = (Job::awaited()?, String::new());
    let mut channel = job.request(0, &Message::Hold)?;
    channel.receive::<Message>()?;
    println!("{}", serde_json::json!(job.variables));
    io::BufReader::new(super::stdin()?).read_line(&mut line)?;
    channel.send(&Message::Exited(Outcome::Code(line.trim().parse().unwrap_or(1))))?;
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

/// Stores standard input for [`enter`]. A command line would show the variables to others, and a terminal would echo them.
pub(super) fn stash(name: &str) -> Result<u8, Error> {
    let (_job, mut json) = (Job::awaited()?, Vec::new());
    super::stdin()?.read_to_end(&mut json)?;
    job::create(&format!("stash-{name}"), &json, 0o600)?;
    Ok(0)
}

/// Runs the `srun` that has been stashed.
pub(super) fn enter(name: &str) -> Result<u8, Error> {
    let (job, path) = (Job::awaited()?, job::path(&format!("stash-{name}"))?);
    let stash: Stash = serde_json::from_slice(&fs::read(&path)?).map_err(io::Error::from)?;
    fs::remove_file(path)?;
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
            "container-workdir",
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
