//! A running job as each of its ranks knows it, and the variables that describe it.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use holdfast_base::channel::{Channel, JOIN_TIMEOUT};
use holdfast_proto::id::LeaseId;
use holdfast_proto::slurm::{DIRECTORY_VARIABLE, PROGRAMS_VARIABLE, REQUEUED_FILE, SlurmRank};
use serde::{Deserialize, Serialize};

use super::message::{Host, Message};
use crate::environment::{self, Variables};
use crate::launch::Launch;
use crate::pattern::Symbols;
use crate::{CLUSTER_NAME, hostlist, units};

const JOB_FILE: &str = "job.json";
/// Exists once the agent is stopping the job.
const STOPPING_FILE: &str = "stopping";
const POLL: Duration = Duration::from_millis(50);
/// Tools create the directories of a job's output only once they know its ID, and a file server's clients cache absence.
const DIRECTORY_POLLS: u32 = 100;

#[derive(Debug, Serialize, Deserialize)]
pub struct Job {
    pub(super) key: String,
    pub(super) rank: usize,
    pub(super) hosts: Vec<Host>,
    pub(super) id: u64,
    pub(super) array: Option<(u64, u32)>,
    pub(super) launch: Launch,
    /// The variables that the node has set for this rank.
    pub(super) base: Variables,
    /// Slurm's variables for the whole job.
    pub(super) variables: Variables,
}

/// Reads a variable that the node has set.
pub(super) fn variable<T: FromStr>(name: &str) -> io::Result<T> {
    let value = std::env::var(name).ok().and_then(|value| value.parse().ok());
    value.ok_or_else(|| io::Error::other(format!("{name} is not set correctly")))
}

/// Returns a path in the directory of this process's rank.
pub(super) fn path(name: &str) -> io::Result<PathBuf> {
    Ok(variable::<PathBuf>(DIRECTORY_VARIABLE)?.join(name))
}

/// Creates a file there that only this user can read.
pub(super) fn create(name: &str, content: &[u8], mode: u32) -> io::Result<PathBuf> {
    let path = path(name)?;
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&path)?;
    file.write_all(content).map(|()| path)
}

/// Opens an output file. Several processes may write to it.
pub(super) fn open_output(path: &Path, appends: bool) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options
        .write(true)
        .create(true)
        .truncate(!appends)
        .custom_flags(nix::libc::O_APPEND);
    for _ in 0..DIRECTORY_POLLS {
        if path.parent().is_none_or(Path::exists) {
            break;
        }
        std::thread::sleep(POLL);
    }
    options.open(path).map_err(|error| at(path, &error))
}

pub(super) fn at(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot open {}: {error}", path.display()))
}

/// Prefixes names with `SLURM_`.
pub(super) fn slurm<'a>(pairs: impl IntoIterator<Item = (&'a str, String)>) -> impl Iterator<Item = (String, String)> {
    pairs.into_iter().map(|(name, value)| (format!("SLURM_{name}"), value))
}

pub(super) fn list(numbers: impl IntoIterator<Item = u32>) -> String {
    Vec::from_iter(numbers.into_iter().map(|number| number.to_string())).join(",")
}

impl Job {
    pub(super) fn new(key: String, launch: Launch, own: &SlurmRank, hosts: Vec<Host>, now_ms: u64) -> io::Result<Self> {
        let mut base = environment::current();
        base.retain(|name, _| !environment::is_rendezvous(name) && name != crate::launch::VARIABLE);
        let array = variable::<LeaseId>("HOLDFAST_ARRAY").ok().map(|array| array.index);
        let (id, array) = (
            variable::<LeaseId>("HOLDFAST_LEASE")?.index,
            array.zip(variable::<u32>("HOLDFAST_ARRAY_INDEX").ok()),
        );
        let names = hostlist::compress(&Vec::from_iter(hosts.iter().map(|host| &host.name)));
        let mut variables = launch.variables.clone();
        variables.extend(slurm([
            ("JOB_ID", id.to_string()),
            ("JOBID", id.to_string()),
            ("JOB_NAME", launch.job.name.clone()),
            ("JOB_USER", launch.job.user.clone()),
            ("JOB_NODELIST", names.clone()),
            ("NODELIST", names),
            ("JOB_NUM_NODES", hosts.len().to_string()),
            ("NNODES", hosts.len().to_string()),
            (
                "JOB_CPUS_PER_NODE",
                units::format_counts(&Vec::from_iter(hosts.iter().map(|host| host.cpus))),
            ),
            ("JOB_START_TIME", (now_ms / 1_000).to_string()),
            ("JOB_END_TIME", ((now_ms + own.duration_ms) / 1_000).to_string()),
            ("CLUSTER_NAME", CLUSTER_NAME.to_owned()),
        ]));
        variables.extend(slurm(
            (own.restarts > 0).then(|| ("RESTART_COUNT", own.restarts.to_string())),
        ));
        let of_array =
            array.map(|(id, index)| [("ARRAY_JOB_ID", id.to_string()), ("ARRAY_TASK_ID", index.to_string())]);
        variables.extend(slurm(of_array.into_iter().flatten()));
        let rank = variable("HOLDFAST_RANK")?;
        Ok(Self {
            key,
            rank,
            hosts,
            id,
            array,
            launch,
            base,
            variables,
        })
    }

    pub(super) fn save(&self) -> io::Result<()> {
        fs::rename(create("job.new", &serde_json::to_vec(self)?, 0o600)?, path(JOB_FILE)?)
    }

    /// Returns the job that this process is in.
    pub fn current() -> Option<Self> {
        serde_json::from_slice(&fs::read(path(JOB_FILE).ok()?).ok()?).ok()
    }

    /// The same for a process that `exec` has started, perhaps before the ranks have met.
    pub(super) fn awaited() -> io::Result<Self> {
        path(JOB_FILE).map_err(|_| io::Error::other("the job was not submitted with Slurm's commands"))?;
        for _ in 0..JOIN_TIMEOUT.as_millis() / POLL.as_millis() {
            match Self::current() {
                Some(job) => return Ok(job),
                None => std::thread::sleep(POLL),
            }
        }
        Err(io::Error::other("the job's nodes have not all started"))
    }

    pub fn id(&self) -> u64 {
        self.id
    }

    /// Whether the cluster is stopping this start of the job, to start it again.
    pub fn is_requeued(&self) -> bool {
        let notice = self.base.get("HOLDFAST_NOTICE_FILE").map(Path::new);
        notice.is_some_and(|notice| notice.with_file_name(REQUEUED_FILE).exists())
    }

    /// Tells the agents that the job has asked for its requeue. This process then survives the stop, so that it can succeed.
    pub fn announce_requeue(&self) -> io::Result<()> {
        super::on_signals(&[nix::libc::SIGTERM], drop)?;
        self.broadcast(0..self.hosts.len(), &Message::Requeued);
        Ok(())
    }

    pub(super) fn mark_stopping() -> io::Result<()> {
        create(STOPPING_FILE, b"", 0o600).map(drop)
    }

    pub(super) fn is_stopping() -> bool {
        path(STOPPING_FILE).is_ok_and(|path| path.exists())
    }

    /// Sends a first message to the agent of a node.
    pub(super) fn request(&self, node: usize, message: &Message) -> io::Result<Channel> {
        let Host { name, port, .. } = &self.hosts[node];
        let stream = match node == self.rank {
            true => TcpStream::connect((Ipv4Addr::LOCALHOST, *port)),
            false => TcpStream::connect((name.as_str(), *port)),
        };
        let mut channel = Channel::open(stream?, &self.key)?;
        channel.send(message).map(|()| channel)
    }

    /// Sends a message to each of these nodes that can be reached, all at once.
    pub(super) fn broadcast(&self, nodes: impl Iterator<Item = usize>, message: &Message) {
        std::thread::scope(|scope| {
            for node in nodes {
                scope.spawn(move || self.request(node, message)?.receive::<Message>());
            }
        });
    }

    pub(super) fn symbols(&self) -> Symbols<'_> {
        Symbols {
            job: self.id,
            array: self.array,
            name: &self.launch.job.name,
            user: &self.launch.job.user,
            host: &self.hosts[self.rank].name,
            ..Symbols::default()
        }
    }

    /// Returns the node's variables together with a submitter's. As with Pyxis, those of a requested image win.
    pub(super) fn with_exported(&self, mut exported: Variables) -> Variables {
        // These name directories of the submitter's machine, which the job may lack.
        let is_place = |name: &str| ["HOME", "TMPDIR", "XDG_RUNTIME_DIR", "XDG_CACHE_HOME"].contains(&name);
        exported.retain(|name, value| !is_place(name) || Path::new(value).is_dir());
        let mut all = self.base.clone();
        let is_kept = |name: &String| self.launch.image.is_none() || !self.base.contains_key(name);
        all.extend(exported.into_iter().filter(|(name, _)| is_kept(name)));
        all
    }

    /// Adds what a process needs on this node, where it sees these GPUs.
    pub(super) fn localise(&self, variables: &mut Variables, gpus: &[u32]) {
        if let Some(programs) = self.base.get(PROGRAMS_VARIABLE) {
            // A real Slurm in the image, or on the node, knows nothing of this job.
            let path = variables.entry("PATH".to_owned()).or_default();
            if !path.starts_with(programs) {
                *path = format!("{programs}:{path}");
            }
        }
        for (name, all) in self.base.iter().filter(|(name, _)| name.ends_with("_VISIBLE_DEVICES")) {
            let all = Vec::from_iter(all.split(','));
            let seen = Vec::from_iter(gpus.iter().filter_map(|gpu| all.get(*gpu as usize).copied()));
            variables.insert(name.clone(), seen.join(","));
        }
        variables.insert("SLURMD_NODENAME".to_owned(), self.hosts[self.rank].name.clone());
    }

    /// Returns the variables of the batch script.
    pub(super) fn script_variables(&self, exported: Variables) -> Variables {
        let (mut all, host) = (self.with_exported(exported), &self.hosts[self.rank]);
        all.extend(self.variables.clone());
        all.extend(slurm(
            ["PROCID", "LOCALID", "NODEID", "GTIDS"].map(|name| (name, "0".to_owned())),
        ));
        all.extend(slurm([("CPUS_ON_NODE", host.cpus.to_string())]));
        if host.gpus > 0 {
            all.extend(slurm([
                ("GPUS_ON_NODE", host.gpus.to_string()),
                ("JOB_GPUS", list(0..host.gpus)),
            ]));
        }
        all.insert("PWD".to_owned(), self.launch.job.directory.clone());
        self.localise(&mut all, &Vec::from_iter(0..host.gpus));
        all
    }
}
