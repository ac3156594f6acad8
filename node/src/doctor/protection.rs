//! Checks the running daemon's protection from its workloads, and the Raft log's disk.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use holdfast_device::sysfs::attribute;
use holdfast_executor::cgroup::protection::Protection;
use rustix::fs::{major, minor, statvfs};

use super::Check;

/// The file in the data directory that records the [`Protection`] detected at daemon startup.
pub(crate) const FILE: &str = "protection.json";
/// Room for two Raft log segments of the default size.
const LOG_FREE_MIB_MIN: u64 = 128;
const LOG_FREE_MIB_RECOMMENDED: u64 = 1_024;

pub(crate) fn checks(data: &Path, daemon: Option<u32>, sysfs: &Path) -> Vec<Check> {
    let detected = fs::read(data.join(FILE)).ok();
    let detected: Protection = detected
        .and_then(|json| serde_json::from_slice(&json).ok())
        .unwrap_or_default();
    let mut checks = Vec::from_iter(daemon.map(|pid| {
        let score = attribute(Path::new(&format!("/proc/{pid}")), "oom_score_adj");
        protection(detected, score.starts_with('-'))
    }));
    if daemon.is_some() || data.join("raft").is_symlink() {
        checks.push(log_disk(data, detected.io_weight, sysfs));
    }
    checks
}

fn protection(detected: Protection, has_low_score: bool) -> Check {
    let all = [
        ("OOM score", has_low_score),
        ("CPU weight", detected.cpu_weight),
        ("I/O weight", detected.io_weight),
        ("memory reserve", detected.memory_limit),
        ("reclaim protection", detected.memory_min),
    ];
    let missing: Vec<&str> = all
        .iter()
        .filter(|(_, is_active)| !is_active)
        .map(|(name, _)| *name)
        .collect();
    if missing.is_empty() {
        return Check::ok("protection", all.map(|(name, _)| name).join(", "));
    }
    Check::warning(
        "protection",
        format!("not in force for the daemon: {}", missing.join(", ")),
        "run the node as root with --service on cgroup v2, and check devices.memory_mib and `systemctl cat holdfast.slice`",
    )
}

fn log_disk(data: &Path, has_weight: bool, sysfs: &Path) -> Check {
    let link = data.join("raft");
    let log = link.read_link().unwrap_or_else(|_| link.clone());
    let (Ok(metadata), Ok(space)) = (link.metadata(), statvfs(&link)) else {
        return Check::error("raft-log", format!("{} is missing", log.display()), "mount its disk");
    };
    if data.metadata().is_ok_and(|data| data.dev() == metadata.dev()) {
        let shared = format!("{} shares a filesystem with workloads", log.display());
        let device = format!("{}:{}", major(metadata.dev()), minor(metadata.dev()));
        return match has_weight && honours_weights(sysfs, &device) {
            true => Check::ok("raft-log", format!("{shared}, under I/O weights")),
            false => Check::warning(
                "raft-log",
                format!("{shared}, and I/O weights have no effect on its disk"),
                "set storage.raft_directory to another disk, or use cgroup v2 with io.cost or the BFQ scheduler",
            ),
        };
    }
    let free_mib = space.f_bavail.saturating_mul(space.f_frsize) >> 20;
    let detail = format!("{free_mib} MiB free for {}", log.display());
    let fix = format!("keep at least {LOG_FREE_MIB_RECOMMENDED} MiB free, or choose another storage.raft_directory");
    match free_mib {
        ..LOG_FREE_MIB_MIN => Check::error("raft-log", detail, fix),
        LOG_FREE_MIB_MIN..LOG_FREE_MIB_RECOMMENDED => Check::warning("raft-log", detail, fix),
        _ => Check::ok("raft-log", detail),
    }
}

/// The kernel accepts I/O weights for any disk, but only BFQ and the io.cost controller act on them.
fn honours_weights(sysfs: &Path, device: &str) -> bool {
    let mut disk = sysfs.join("dev/block").join(device);
    if disk.join("partition").exists() {
        disk.push("..");
    }
    let enabled = format!("{} enable=1", attribute(&disk, "dev"));
    let costs = attribute(sysfs, "fs/cgroup/io.cost.qos");
    attribute(&disk, "queue/scheduler").contains("[bfq]") || costs.lines().any(|line| line.starts_with(&enabled))
}
