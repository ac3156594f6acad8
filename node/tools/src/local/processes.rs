//! The processes below this one: finding those of a local cluster, and ending them.
//!
//! The one rule: only what was started from the cluster's own folder is touched.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use holdfast_executor::procfs;
use rustix::process::Signal;

/// Makes this process the parent of whatever is orphaned below it.
pub(super) fn adopt_orphans() {
    // Refused only by kernels before 3.4; then orphans go to init, and only the daemons are found.
    let _ = rustix::process::set_child_subreaper(rustix::process::Pid::from_raw(1));
}

pub(super) fn signal(pid: i32) {
    send(pid, Signal::KILL);
}

pub(super) fn send(pid: i32, signal: Signal) {
    if let Some(pid) = rustix::process::Pid::from_raw(pid) {
        // An error says that it has ended already.
        let _ = rustix::process::kill_process(pid, signal);
    }
}

/// Kills and reaps until nothing that was started from `scratch` is left below this process.
pub(super) fn end_all_of(scratch: &Path) {
    for _ in 0..500 {
        let left = processes_of(scratch);
        for pid in &left {
            signal(*pid);
            if let Some(pid) = rustix::process::Pid::from_raw(*pid) {
                // Only orphans that this process adopted can be reaped here; for others the error says so.
                let _ = rustix::process::waitpid(Some(pid), rustix::process::WaitOptions::NOHANG);
            }
        }
        if left.is_empty() {
            return;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// The live processes below this one whose command line or environment names `scratch`, and all below those.
fn processes_of(scratch: &Path) -> BTreeSet<i32> {
    let mark = scratch.as_os_str().as_encoded_bytes();
    let names = |pid: i32, file: &str| {
        fs::read(format!("/proc/{pid}/{file}")).is_ok_and(|bytes| bytes.windows(mark.len()).any(|part| part == mark))
    };
    let own = i32::try_from(std::process::id()).unwrap_or_default();
    let mut found = BTreeSet::new();
    for pid in procfs::descendants(own).unwrap_or_default().into_keys() {
        if names(pid, "cmdline") || names(pid, "environ") {
            found.extend(procfs::descendants(pid).unwrap_or_default().into_keys());
            found.insert(pid);
        }
    }
    found
}
