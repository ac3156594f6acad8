//! Probes workload isolation at startup and publishes the limits that are not enforced.

use std::fs;
use std::path::Path;

use holdfast_control::context::Shared;
use holdfast_executor::cgroup::protection;
use holdfast_executor::isolation::Isolation;
use holdfast_executor::launch_config::LaunchConfig;
use holdfast_executor::supervisor::record::Namespace;
use holdfast_executor::{enter, isolation};
use holdfast_proto::node::IsolationLevel;

/// Protects the daemon and running supervisors from resource pressure, and records the active protections for `doctor`.
fn protect(data: &Path, found: &Isolation) {
    for run in fs::read_dir(data.join("executor")).into_iter().flatten().flatten() {
        // Failures are expected, because most runs have already ended.
        let _ = enter::protect_supervisor(&run.path());
    }
    let file = data.join(crate::doctor::protection::FILE);
    let previous = serde_json::from_slice(&fs::read(&file).unwrap_or_default()).unwrap_or_default();
    let active = protection::establish(found.cpu, found.memory, previous);
    // If the disk is full and the write fails, `doctor` reports no protections.
    let _ = fs::write(file, serde_json::json!(active).to_string());
}

/// Fills in the host report and returns the isolation level for the node's inventory.
pub(super) fn probe(shared: &Shared, data: &Path) -> IsolationLevel {
    let root = LaunchConfig::group_root_of(shared.me);
    let found = std::env::current_exe().and_then(|program| isolation::report(&program, &root));
    let found = found.unwrap_or_else(|error| Isolation {
        namespace: Namespace::None,
        freezer: None,
        memory: false,
        cpu: false,
        pids: false,
        missing: vec![format!("the isolation probe failed: {error}")],
    });
    protect(data, &found);
    let unenforced = found.unenforced_limits();
    if !unenforced.is_empty() {
        let (limits, reason) = (unenforced.join(", "), found.missing.join("; "));
        tracing::warn!(limits, reason, "workload limits are not enforced");
    }
    shared.host.send_modify(|host| host.unenforced_limits = unenforced);
    match (found.namespace, found.freezer) {
        (Namespace::Pid | Namespace::UserPid, Some(_)) => IsolationLevel::Cgroup,
        (Namespace::Pid | Namespace::UserPid, None) => IsolationLevel::PidNamespace,
        (Namespace::None, _) => IsolationLevel::Descendants,
    }
}
