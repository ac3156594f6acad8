//! Probes which namespaces and cgroup controllers work on this node by using them.
//!
//! The probe runs in a child process, because a process cannot leave a namespace that it has entered.

use std::io;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use serde::{Deserialize, Serialize};

use crate::cgroup::hierarchy::Version;
use crate::cgroup::spec::{GroupChoice, GroupLimits};
use crate::cgroup::{Group, delegation, missing};
use crate::supervisor::process::{enter_namespace, prepare_exec, try_in_child};
use crate::supervisor::record::Namespace;
use crate::supervisor::spec::NamespaceChoice;

/// The isolation features available on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Isolation {
    /// The namespace that contains a lease's processes.
    pub namespace: Namespace,
    /// The freezer's cgroup version. Without a freezer, SIGSTOP is used.
    pub freezer: Option<Version>,
    /// Whether memory limits are enforced.
    pub memory: bool,
    /// Whether CPU limits are enforced.
    pub cpu: bool,
    /// Whether process count limits are enforced.
    pub pids: bool,
    /// Unavailable features, each with the reason.
    pub missing: Vec<String>,
}

impl Isolation {
    /// The limits that workloads can exceed on this host, out of `memory`, `swap`, `cpu` and `pids`. `missing` says why.
    pub fn unenforced_limits(&self) -> Vec<String> {
        let swap = self.memory && !missing::includes(&self.missing, missing::SWAP);
        let limits = [
            ("memory", self.memory),
            ("swap", swap),
            ("cpu", self.cpu),
            ("pids", self.pids),
        ];
        let unenforced = limits.into_iter().filter(|(_, enforced)| !enforced);
        unenforced.map(|(name, _)| name.to_owned()).collect()
    }

    /// A short description for a table cell.
    pub fn summary(&self) -> String {
        let namespace = match self.namespace {
            Namespace::Pid => "pid namespace",
            Namespace::UserPid => "user+pid namespace",
            Namespace::None => "descendant scan",
        };
        let freezer = match self.freezer {
            Some(Version::V1) => "cgroup v1",
            Some(Version::V2) => "cgroup v2",
            None => "stop signals",
        };
        let limits: Vec<&str> = [("memory", self.memory), ("cpu", self.cpu), ("pids", self.pids)]
            .into_iter()
            .filter_map(|(name, enforced)| enforced.then_some(name))
            .collect();
        let limits = if limits.is_empty() {
            "no limits".to_owned()
        } else {
            limits.join("+")
        };
        format!("{namespace}, {freezer}, {limits}")
    }
}

/// Runs the probe and blocks for its result. On cgroup v2, the first call also requests a scope from systemd.
pub fn report(program: &Path, group_root: &str) -> io::Result<Isolation> {
    let mut command = Command::new(program);
    command
        .args(["supervise", "--probe", group_root])
        .env_clear()
        .stdin(Stdio::null());
    let undelegated = delegation::assign(&mut command)?;
    let output = command.output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned()));
    }
    let mut isolation: Isolation = serde_json::from_slice(&output.stdout).map_err(io::Error::other)?;
    if let Some(reason) = undelegated.filter(|_| !isolation.missing.is_empty()) {
        isolation.missing.insert(0, format!("no delegated cgroup: {reason}"));
    }
    Ok(isolation)
}

/// Runs in the child: probes, cleans up and prints the result as JSON.
pub(crate) fn print_probe(group_root: &str) -> ExitCode {
    let limits = GroupLimits {
        memory_bytes: Some(1 << 30),
        cpu_millis: Some(1_000),
        pids_max: Some(64),
    };
    let name = format!("probe-{}", std::process::id());
    let mut group = Group::create(GroupChoice::Auto, group_root, &name, &limits);
    let parent = nix::unistd::getpid();
    let entered = try_in_child(|| prepare_exec(&group.open_join_files()?, parent, false));
    group.remove();
    if let Err(error) = entered {
        group.seats.clear();
        group
            .missing
            .push(format!("a process cannot enter its cgroup: {error}"));
    }
    let enforced = |controller: &str| {
        let failed = missing::includes(&group.missing, controller);
        group.seats.contains_key(controller) && !failed
    };
    let isolation = Isolation {
        namespace: enter_namespace(NamespaceChoice::Auto),
        freezer: group.seats.get("freezer").map(|cgroup| cgroup.version),
        memory: enforced("memory"),
        cpu: enforced("cpu"),
        pids: enforced("pids"),
        missing: group.missing.clone(),
    };
    match serde_json::to_string(&isolation) {
        Ok(text) => {
            println!("{text}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("could not print the isolation: {error}");
            ExitCode::FAILURE
        }
    }
}
