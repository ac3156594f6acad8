//! The parts of the lease benchmark that concern sandboxes, images and uploads.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use holdfast_base::env::OsClock;
use holdfast_client::wire::lease::LeaseOrder;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::bench::{BenchError, ms, percentile};
use crate::local::LocalCluster;

/// Name of both the tenant and the catalog image.
const NAME: &str = "bench";
/// Runs of a command from which the median is taken.
const RUNS: usize = 11;
/// The size of a typical source file.
const FILE_BYTES: usize = 8 << 10;

fn failed(error: impl std::fmt::Display) -> BenchError {
    BenchError::Void(error.to_string())
}

/// Returns the request to measure, once every node has run it and so has the image.
pub(super) async fn prepare_request(
    cluster: &LocalCluster,
    sandboxed: bool,
    image: Option<&str>,
) -> Result<LeaseOrder, BenchError> {
    let mut request = LeaseOrder::new(1, 600_000, vec!["true".to_owned()]);
    if sandboxed {
        cluster.json(&["tenant", "set", NAME, "--trusted=false"]).await?;
        request.tenant = Some(NAME.parse().map_err(failed)?);
    }
    if let Some(reference) = image {
        // Through the catalog, because a sandboxed tenant may not name a private address itself.
        cluster.json(&["image", "set", NAME, reference]).await?;
        request.job.image.get_or_insert_default().name = NAME.to_owned();
    }
    for node in cluster.nodes().iter().filter(|_| sandboxed || image.is_some()) {
        time_us(&mut run(cluster, &request, &["--no-upload", "--zone", &node.spec.zone])).await?;
    }
    Ok(request)
}

fn run(cluster: &LocalCluster, request: &LeaseOrder, flags: &[&str]) -> Command {
    let mut command = cluster.command(&["run", "1xany", "--for", "10m", "--yes", "--quiet"]);
    command.args(request.tenant.iter().map(|tenant| format!("--tenant={tenant}")));
    command.args(request.job.image.iter().map(|image| format!("--image={}", image.name)));
    command.args(flags).args(["--", "true"]);
    command
}

async fn time_us(command: &mut Command) -> Result<u64, BenchError> {
    let began_us = OsClock.boot_us();
    let output = command.stdin(Stdio::null()).output().await.map_err(failed)?;
    match output.status.success() {
        true => Ok(OsClock.boot_us().saturating_sub(began_us)),
        false => Err(failed(String::from_utf8_lossy(&output.stderr))),
    }
}

async fn median_us(command: &mut Command) -> Result<u64, BenchError> {
    let mut took_us = Vec::new();
    for _ in 0..RUNS {
        took_us.push(time_us(command).await?);
    }
    took_us.sort_unstable();
    Ok(percentile(&took_us, 500))
}

/// Times `holdfast run`, from start to exit: without an upload, with a new project, and with the same one again.
pub(super) async fn project(cluster: &LocalCluster, request: &LeaseOrder, files: u32) -> Result<Value, BenchError> {
    let project = cluster.path().join("project");
    for file in 0..files {
        let directory = project.join((file / 50).to_string());
        fs::create_dir_all(&directory).map_err(failed)?;
        let content = format!("{file:07}\n").repeat(FILE_BYTES / 8);
        fs::write(directory.join(format!("{file}.py")), content).map_err(failed)?;
    }
    let empty_us = median_us(&mut run(cluster, request, &["--no-upload"])).await?;
    let mut upload = run(cluster, request, &[]);
    let first_us = time_us(upload.current_dir(&project)).await?;
    let again_us = median_us(&mut upload).await?;
    Ok(
        json!({ "files": files, "no_upload_p50_ms": ms(empty_us), "first_ms": ms(first_us),
               "unchanged_p50_ms": ms(again_us) }),
    )
}

/// Times `podman run` with a store of its own; the median hides its one pull.
pub(super) async fn podman_us(image: &str) -> Option<u64> {
    let store = tempfile::tempdir().ok()?;
    let mut podman = Command::new("podman");
    podman.arg("--root").arg(store.path().join("root"));
    podman.arg("--runroot").arg(store.path().join("run"));
    podman.args(["--cgroup-manager=cgroupfs", "--runtime=runc"]);
    podman.args([
        "run",
        "--rm",
        "--network=none",
        "--tls-verify=false",
        "--ulimit=nofile=1024:1024",
        "--ulimit=nproc=4096:4096",
        image,
        "true",
    ]);
    median_us(&mut podman).await.ok()
}

/// Returns the cgroups of all leases on this machine.
pub(super) fn cgroups() -> BTreeSet<PathBuf> {
    let (mut found, mut pending) = (BTreeSet::new(), vec![PathBuf::from("/sys/fs/cgroup")]);
    while let Some(directory) = pending.pop() {
        let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        let children = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        pending.extend(children.map(|entry| entry.path()));
        found.extend(Some(directory).filter(|path| path.to_string_lossy().contains("lease-")));
    }
    found
}

/// Counts the processes, mounts and cgroups that ended leases have left.
pub(super) async fn leftovers(cluster: &LocalCluster, cgroups_before: &BTreeSet<PathBuf>) -> Value {
    // A lease ends in the log before its supervisor has exited.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let pid = i32::try_from(std::process::id()).unwrap_or_default();
    let processes = holdfast_executor::procfs::descendants(pid).unwrap_or_default().len();
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let is_ours = |word: &&str| Path::new(word).starts_with(cluster.path());
    json!({ "processes": processes.saturating_sub(cluster.nodes().len()),
            "mounts": mounts.split(' ').filter(is_ours).count(),
            "cgroups": cgroups().difference(cgroups_before).count() })
}
