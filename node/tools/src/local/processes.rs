//! Finds and kills a local cluster's processes.
//!
//! They are identified by the cluster's temporary directory, so other clusters are unaffected.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use holdfast_base::identity::data_dir::NodeFile;
use holdfast_executor::cgroup::Group;
use holdfast_executor::cgroup::spec::GroupChoice;
use holdfast_executor::launch_config::LaunchConfig;
use holdfast_executor::{cgroup, procfs};
use rustix::process::Signal;

/// Rounds of SIGKILL before giving up: about five seconds.
const KILL_ROUNDS: u32 = 500;
const KILL_INTERVAL: Duration = Duration::from_millis(10);

/// Makes this process a child subreaper, which inherits its orphaned descendants.
pub(super) fn adopt_orphans() {
    // Fails only before Linux 3.4, where init inherits the orphans and only the daemons can be found.
    let _ = rustix::process::set_child_subreaper(rustix::process::Pid::from_raw(1));
}

pub(super) fn kill(pid: i32) {
    send(pid, Signal::KILL);
}

pub(super) fn send(pid: i32, signal: Signal) {
    if let Some(pid) = rustix::process::Pid::from_raw(pid) {
        // An error means that it has already exited.
        let _ = rustix::process::kill_process(pid, signal);
    }
}

/// Kills every process that was started from `scratch`, and removes the cgroups of its nodes.
pub(super) fn kill_cluster(scratch: &Path) {
    for root in cgroup_roots(scratch) {
        // A frozen workload holds SIGKILL back until it is thawed, which killing its group does.
        kill_groups(&root);
    }
    kill_and_reap(scratch);
    // A dying process loses its arguments and environment before it leaves its cgroup, which is busy until then.
    let mut roots = cgroup_roots(scratch);
    for _ in 0..KILL_ROUNDS {
        roots.retain(|root| {
            kill_groups(root);
            cgroup::remove_all(GroupChoice::Auto, root);
            cgroup::root_exists(GroupChoice::Auto, root)
        });
        if roots.is_empty() {
            return;
        }
        std::thread::sleep(KILL_INTERVAL);
    }
}

fn kill_groups(root: &str) {
    cgroup::list_groups(GroupChoice::Auto, root)
        .values()
        .for_each(Group::kill);
}

/// Returns the nodes' root cgroups. Node IDs are read from the data directories, because a node creates cgroups before
/// it reports that it is ready.
fn cgroup_roots(scratch: &Path) -> Vec<String> {
    let directories = fs::read_dir(scratch).into_iter().flatten().flatten();
    directories
        .filter_map(|entry| fs::read_to_string(entry.path().join("node.toml")).ok())
        .filter_map(|text| toml::from_str::<NodeFile>(&text).ok())
        .flat_map(|file| {
            [
                LaunchConfig::group_root_of(file.node),
                LaunchConfig::trial_root_of(file.node),
            ]
        })
        .collect()
}

/// Kills and reaps the descendants started from `scratch`, retrying for about five seconds.
fn kill_and_reap(scratch: &Path) {
    for _ in 0..KILL_ROUNDS {
        let remaining = processes_of(scratch);
        for pid in &remaining {
            kill(*pid);
            if let Some(pid) = rustix::process::Pid::from_raw(*pid) {
                // Fails harmlessly unless the process is our child or an adopted orphan.
                let _ = rustix::process::waitpid(Some(pid), rustix::process::WaitOptions::NOHANG);
            }
        }
        if remaining.is_empty() {
            return;
        }
        std::thread::sleep(KILL_INTERVAL);
    }
}

/// Returns the live descendants whose arguments or environment contain `scratch`, and their own descendants.
fn processes_of(scratch: &Path) -> BTreeSet<i32> {
    let needle = scratch.as_os_str().as_encoded_bytes();
    let mentions_scratch = |pid: i32, file: &str| {
        fs::read(format!("/proc/{pid}/{file}"))
            .is_ok_and(|bytes| bytes.windows(needle.len()).any(|part| part == needle))
    };
    let own_pid = i32::try_from(std::process::id()).unwrap_or_default();
    let mut found = BTreeSet::new();
    for pid in procfs::descendants(own_pid).unwrap_or_default().into_keys() {
        if mentions_scratch(pid, "cmdline") || mentions_scratch(pid, "environ") {
            found.extend(procfs::descendants(pid).unwrap_or_default().into_keys());
            found.insert(pid);
        }
    }
    found
}
