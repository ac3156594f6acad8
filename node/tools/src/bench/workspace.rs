//! A workspace's start, stop, fork and idle cost on three real daemons, timed around the CLI commands.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_base::env::OsClock;
use holdfast_base::error::chain;
use procfs::process::Process;
use serde_json::{Value, json};

use super::BenchError;
use super::transfer::{Result, data, seconds_since};
use crate::demo::{ready, three_zones};
use crate::local::LocalCluster;

const MIB: u64 = 1 << 20;
/// As in a Python environment, one file in this many is a large library. These have three quarters of the data.
const LARGE_EVERY: u64 = 1_000;
const FILES_PER_DIRECTORY: u64 = 20;
const POLL: Duration = Duration::from_millis(200);
/// The nodes count as idle below this share of a core, for longer than they take to notice a snapshot.
const IDLE_PERCENT: f64 = 10.0;
const IDLE_SECONDS: u64 = 12;
const IDLE_CHECKS_MAX: u32 = 50;

#[derive(Debug, Clone, clap::Args)]
pub(super) struct WorkspaceFlags {
    /// Size of the workspace.
    #[arg(long, default_value_t = 2048, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    mib: u64,
    /// Number of files.
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u64).range(2..=1_000_000))]
    files: u64,
    /// Runs of each measurement; medians are reported.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=100))]
    runs: u64,
    /// Seconds over which idle CPU is measured, with and without the workspace.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    idle_seconds: u64,
    /// Run it in this image, which needs a shell, in place of a plain process.
    #[arg(long)]
    image: Option<String>,
}

struct Bench {
    cluster: LocalCluster,
    samples: BTreeMap<&'static str, Vec<f64>>,
}

pub(super) async fn measure(program: &Path, flags: &WorkspaceFlags) -> Result<Value, BenchError> {
    let cluster = LocalCluster::start(program, &three_zones()).await?;
    ready(&cluster).await?;
    let mut bench = Bench {
        cluster,
        samples: BTreeMap::new(),
    };
    bench
        .run(flags)
        .await
        .map_err(|error| BenchError::Void(chain(&*error)))?;
    let mut summary = json!({ "mib": flags.mib, "files": flags.files, "runs": flags.runs });
    let mut medians = BTreeMap::new();
    for (name, mut values) in bench.samples {
        values.sort_by(f64::total_cmp);
        medians.insert(name, values[values.len() / 2]);
    }
    let ratios = [
        ("ratio_rsync", "start_cold_s"),
        ("ratio_rsync_replica", "start_replica_s"),
    ];
    for (name, value) in ratios
        .map(|(ratio, start)| (ratio, medians["rsync_s"] / medians[start]))
        .into_iter()
        .chain(medians)
    {
        summary[name] = ((value * 100.0).round() / 100.0).into();
    }
    Ok(summary)
}

fn create_files(tree: &Path, flags: &WorkspaceFlags) -> std::io::Result<()> {
    let (quarter, large) = (flags.mib * MIB / 4, flags.files.div_ceil(LARGE_EVERY));
    (0..flags.files).try_for_each(|at| {
        let bytes = if at % LARGE_EVERY == 0 {
            3 * quarter / large
        } else {
            quarter / (flags.files - large)
        };
        let path = tree.join(format!("{}/{}/{at}", at / LARGE_EVERY, at / FILES_PER_DIRECTORY));
        data::fill(
            &path,
            at,
            (0..bytes)
                .step_by(MIB as usize)
                .map(|offset| (offset, MIB.min(bytes - offset))),
        )
    })
}

impl Bench {
    async fn run(&mut self, flags: &WorkspaceFlags) -> Result<()> {
        let (tree, baseline_cpu) = (
            self.cluster.path().join("tree"),
            self.cpu_percent(0, flags.idle_seconds).await,
        );
        create_files(&tree, flags)?;
        // First, because the cluster's copies will need the disk space.
        for _ in 0..flags.runs {
            let seconds = data::rsync(&tree, &["-a"]).await?;
            self.record("rsync_s", seconds);
        }
        let mut create = vec!["workspace", "create", "dev", "1xany", "--yes", "--zone=a"];
        create.extend(flags.image.iter().flat_map(|image| ["--image", image]));
        self.cli(&create).await?;
        self.cli(&["cp", &tree.to_string_lossy(), "dev:"]).await?;
        std::fs::remove_dir_all(tree)?;
        self.cli(&["workspace", "stop", "dev"]).await?;
        for _ in 0..flags.runs {
            self.time("start_warm_s", &["start", "dev", "--yes", "--zone=a"])
                .await?;
            self.cli(&[
                "exec",
                "dev",
                "--",
                "sh",
                "-c",
                "head -c 10485760 /dev/urandom >changed",
            ])
            .await?;
            self.time("stop_s", &["stop", "dev"]).await?;
        }
        self.await_standby().await;
        // A start does not repeat --zone, and only the node in zone a is sampled.
        self.cli(&["workspace", "start", "dev", "--yes", "--zone=a"]).await?;
        // Wait for the first snapshot to finish.
        tokio::time::sleep(Duration::from_secs(flags.idle_seconds.min(15))).await;
        self.record("idle_node_cpu_percent", baseline_cpu);
        self.record(
            "idle_cpu_percent",
            self.cpu_percent(0, flags.idle_seconds).await - baseline_cpu,
        );
        self.cli(&["workspace", "stop", "dev"]).await?;
        self.start_elsewhere(flags).await
    }

    /// Moves the workspace between the nodes that have its replicas, and then starts forks on the node that has none.
    async fn start_elsewhere(&mut self, flags: &WorkspaceFlags) -> Result<()> {
        let shown = self.cluster.json(&["workspace", "show", "dev"]).await?;
        let zones = shown["snapshot"]["zones"].as_array().ok_or("no snapshot")?;
        let (replica, cold) = if zones.contains(&"b".into()) {
            ("b", "c")
        } else {
            ("c", "b")
        };
        let check = format!("test $(find tree -type f | wc -l) = {}", flags.files);
        for zone in [replica, "a"].into_iter().cycle().take(flags.runs as usize) {
            self.await_standby().await;
            self.start_in(zone, "dev", ("start_replica_s", "local_replica_s"))
                .await?;
            self.cli(&["exec", "dev", "--", "sh", "-c", &check]).await?;
            self.cli(&["workspace", "stop", "dev"]).await?;
        }
        for _ in 0..flags.runs {
            self.await_standby().await;
            self.time("fork_s", &["fork", "dev", "copy"]).await?;
            self.start_in(cold, "copy", ("start_cold_s", "local_cold_s")).await?;
            self.cli(&["exec", "copy", "--", "sh", "-c", &format!("{check} && rm -r tree")])
                .await?;
            self.cli(&["workspace", "stop", "copy"]).await?;
            self.cli(&["workspace", "delete", "copy", "--yes"]).await?;
            // The next cold start must find no chunks, which the node collects within seconds.
            tokio::time::sleep(Duration::from_secs(7)).await;
        }
        Ok(())
    }

    /// Records the time until a workspace runs, and until all its files are local.
    async fn start_in(&mut self, zone: &str, name: &str, (start, local): (&'static str, &'static str)) -> Result<()> {
        let start_s = self.time(start, &["start", name, "--yes", "--zone", zone]).await?;
        let started_us = OsClock.boot_us();
        while self.cluster.json(&["workspace", "show", name]).await?["files_local"] != true {
            tokio::time::sleep(POLL).await;
        }
        self.record(local, start_s + seconds_since(started_us));
        Ok(())
    }

    /// Waits until the nodes are idle: the replica's node unpacks a snapshot, and others delete one, on the same cores.
    async fn await_standby(&self) {
        for _ in 0..IDLE_CHECKS_MAX {
            let nodes = (0..self.cluster.nodes().len()).map(|node| self.cpu_percent(node, IDLE_SECONDS));
            let trash = self.cluster.nodes().iter().map(|node| node.data.join("executor/trash"));
            // The time of `rm` counts only once it has ended.
            let is_deleting = trash.flat_map(|trash| trash.read_dir()).flatten().next().is_some();
            if join_all(nodes).await.iter().all(|percent| *percent < IDLE_PERCENT) && !is_deleting {
                return;
            }
        }
    }

    fn record(&mut self, name: &'static str, value: f64) {
        self.samples.entry(name).or_default().push(value);
    }

    async fn cli(&self, arguments: &[&str]) -> Result<()> {
        let output = self.cluster.command(arguments).output().await?;
        let failure = || {
            format!(
                "`{}` failed: {}",
                arguments.join(" "),
                String::from_utf8_lossy(&output.stderr)
            )
            .into()
        };
        output.status.success().then_some(()).ok_or_else(failure)
    }

    async fn time(&mut self, name: &'static str, verb: &[&str]) -> Result<f64> {
        // Do not flush before a stop: its time should include flushing the workload's writes.
        if verb[0] != "stop" {
            data::sync_filesystem(self.cluster.path())?;
        }
        let began_us = OsClock.boot_us();
        self.cli(&[&["workspace"], verb].concat()).await?;
        let seconds = seconds_since(began_us);
        self.record(name, seconds);
        Ok(seconds)
    }

    /// The share of a core that a node takes, with its supervisors and the programs that it runs.
    async fn cpu_percent(&self, node: usize, seconds: u64) -> f64 {
        let pids = Vec::from_iter(
            self.cluster
                .supervisors(node)
                .into_iter()
                .chain(self.cluster.nodes()[node].pid()),
        );
        let ticks = || {
            let stats = pids.iter().filter_map(|pid| Process::new(*pid).ok()?.stat().ok());
            stats
                .map(|stat| (stat.utime + stat.stime) as f64 + (stat.cutime + stat.cstime) as f64)
                .sum::<f64>()
        };
        let before = ticks();
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        (ticks() - before) * 100.0 / (procfs::ticks_per_second() * seconds) as f64
    }
}
