//! Checkpoint replication between real daemons, from a complete directory to its commit in the log.

pub(super) mod data;
mod gang;

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_base::env::OsClock;
use holdfast_base::error::chain;
use holdfast_checkpoint::explicit::Declared;
use procfs::process::Process;
use serde_json::{Value, json};

use super::{BenchError, cpu_us};
use crate::demo::ready;
use crate::local::lab::Lab;
use crate::local::lab::wan::{MBIT_PER_S, Wan};
use crate::local::{LocalCluster, LocalSpec};
use crate::output::print_line;

const MIB: u64 = 1 << 20;
const SMALL_FILES: u64 = 5_000;
/// The large file is treated as this many tensors, of which every twentieth changes.
const TENSORS: u64 = 300;
/// rsync options that match the durability of checkpoint replication.
const FSYNC_ARGS: &[&str] = &["-rt", "--fsync"];
const TIMEOUT_S: f64 = 900.0;

pub(super) type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Case {
    /// One large file against rsync, then the same with 5 % changed.
    Large,
    /// 5,000 files of 4 KiB against rsync.
    Small,
    /// The large file over a 20 ms, 0.1 % loss, 500 Mbit/s link; needs root.
    Wan,
    /// Peak daemon memory with ten times the large file.
    Memory,
    /// Both of the following.
    Failover,
    /// Node kill to restart with the large file.
    Single,
    /// Four nodes with the large file each lose one.
    Gang,
}

#[derive(Debug, Clone, clap::Args)]
pub(super) struct TransferFlags {
    /// Cases to run.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "large,small,wan,memory,failover"
    )]
    cases: Vec<Case>,
    /// Size of the large file.
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    mib: u64,
    /// Runs of each case but `memory`; medians are reported.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=100))]
    runs: u64,
}

type Measurements = Vec<(&'static str, f64)>;

pub(super) async fn measure(program: &Path, flags: &TransferFlags, json: bool) -> Result<Value, BenchError> {
    let mut summary = json!({ "mib": flags.mib, "runs": flags.runs });
    let cases = flags.cases.iter().flat_map(|case| match case {
        Case::Failover => vec![Case::Single, Case::Gang],
        case => vec![*case],
    });
    for case in cases.collect::<Vec<_>>() {
        if case == Case::Wan && !rustix::process::geteuid().is_root() {
            eprintln!("holdfast bench: skipping the wan case, which needs root");
            continue;
        }
        let mut runs = Vec::new();
        for _ in 0..if case == Case::Memory { 1 } else { flags.runs } {
            runs.push(
                match case {
                    Case::Gang => gang::failover(program, flags.mib).await,
                    _ => run_case(program, case, flags.mib).await,
                }
                .map_err(|error| BenchError::Void(chain(&*error)))?,
            );
        }
        for (at, (name, _)) in runs[0].iter().enumerate() {
            let mut values: Vec<f64> = runs.iter().map(|run| (run[at].1 * 100.0).round() / 100.0).collect();
            values.sort_by(f64::total_cmp);
            // A median would hide a single election.
            summary[name] = if *name == "wan_elections" {
                values.iter().sum()
            } else {
                values[values.len() / 2]
            }
            .into();
            if !json {
                print_line(format_args!("{name:<22} {:>8}   {values:?}", summary[name].to_string()));
            }
        }
    }
    Ok(summary)
}

pub(super) fn seconds_since(began_us: u64) -> f64 {
    (OsClock.boot_us() - began_us) as f64 / 1e6
}

async fn wait(what: &str, done: impl Fn() -> bool) -> Result<()> {
    let began_us = OsClock.boot_us();
    while !done() {
        if seconds_since(began_us) > TIMEOUT_S {
            return Err(format!("timed out waiting for {what}").into());
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// Three nodes, with an idle workload on the first, which leads.
struct Job {
    cluster: LocalCluster,
    /// Where the next checkpoint is prepared.
    staged: PathBuf,
}

impl Job {
    async fn start(program: &Path, lab: Option<Lab>) -> Result<Self> {
        // With one GPU model, a restart goes to the node that has the replica.
        let specs = ["a", "b", "c"].map(|zone| LocalSpec::new(&format!("{zone}1"), zone, "8xh100"));
        let cluster = LocalCluster::start_in(program, &specs, lab).await?;
        ready(&cluster).await?;
        let scratch = cluster.path().to_string_lossy();
        // $HOLDFAST_CHECKPOINT_DIR exists only in the mount namespace of the workload.
        let script = r#"ln -s "${HOLDFAST_NOTICE_FILE%/*/*}/checkpoints" "$0/epoch-$HOLDFAST_EPOCH"; exec sleep 7200"#;
        cluster
            .json(&[
                "lease",
                "1xh100",
                "--prefer=zone:a=1000",
                "--for",
                "2h",
                "-y",
                "-d",
                "--checkpoints",
                "--",
                "sh",
                "-c",
                script,
                &scratch,
            ])
            .await?;
        Ok(Self {
            staged: cluster.path().join("staged"),
            cluster,
        })
    }

    /// Waits for a start of the workload, and returns its checkpoint directory.
    async fn directory(&self, epoch: u32) -> Result<PathBuf> {
        let link = self.cluster.path().join(format!("epoch-{epoch}"));
        wait("the workload to start", || link.exists()).await?;
        Ok(link.canonicalize()?)
    }

    fn pids(&self) -> impl Iterator<Item = i32> {
        self.cluster.nodes().iter().filter_map(|node| node.pid())
    }

    /// Commits the staged directory as a checkpoint, then moves it back for reuse. Returns the elapsed seconds, the
    /// daemons' CPU seconds, and the transfer record.
    async fn commit(&self, step: u32) -> Result<(f64, f64, Value)> {
        let root = self.directory(1).await?;
        let directory = root.join(format!("step-{step}"));
        data::sync_filesystem(&root)?;
        let cpu_s = || self.pids().map(cpu_us).sum::<u64>() as f64 / 1e6;
        let (began_us, cpu_before) = (OsClock.boot_us(), cpu_s());
        fs::rename(&self.staged, &directory)?;
        let declared = Declared::new(&root, &directory)?;
        wait("the commit", || declared.is_committed().unwrap_or(false)).await?;
        let (seconds, cpu) = (seconds_since(began_us), cpu_s() - cpu_before);
        fs::rename(&directory, &self.staged)?;
        Ok((
            seconds,
            cpu,
            self.cluster.json(&["transfers"]).await?["transfers"][0].take(),
        ))
    }

    async fn term(&self) -> Result<f64> {
        number(&self.cluster.json(&["cluster", "status"]).await?, "term")
    }
}

fn number(value: &Value, key: &str) -> Result<f64> {
    Ok(value[key].as_f64().ok_or_else(|| format!("no {key} in {value}"))?)
}

async fn run_case(program: &Path, case: Case, mib: u64) -> Result<Measurements> {
    let lab = (case == Case::Wan).then(|| Lab::create(3)).transpose()?;
    let _wan = lab.as_ref().map(|lab| Wan::insert(lab, 0)).transpose()?;
    let mut job = Job::start(program, lab).await?;
    let large = job.staged.join("weights");
    match case {
        Case::Small => (0..SMALL_FILES)
            .try_for_each(|at| data::fill(&job.staged.join(format!("{}/{at}", at % 50)), at, [(0, 4096)]))?,
        // Sparse to save disk space, with 16 random bytes every 256 KiB so that no chunk is deduplicated.
        Case::Memory => data::fill(&large, 0, (1..=mib * 40).map(|at| (at * MIB / 4 - 16, 16)))?,
        _ => data::fill(&large, 0, (0..mib).map(|at| (at * MIB, MIB)))?,
    }
    let term = job.term().await?;
    let (seconds, cpu_s, transfer) = job.commit(1).await?;
    Ok(match case {
        Case::Large => {
            let (rsync_s, tensor) = (data::rsync(&job.staged, FSYNC_ARGS).await?, mib * MIB / TENSORS);
            data::fill(&large, 1, (0..TENSORS).step_by(20).map(|at| (at * tensor, tensor)))?;
            let (delta_s, _, delta) = job.commit(2).await?;
            let overhead = number(&delta, "quic_bytes")? / (tensor * TENSORS / 20) as f64;
            vec![
                ("large_s", seconds),
                ("large_cpu_s", cpu_s),
                ("large_network_s", number(&transfer, "elapsed_ms")? / 1e3),
                ("large_rsync_s", rsync_s),
                ("ratio_large", rsync_s / seconds),
                ("delta_s", delta_s),
                ("delta_overhead", overhead),
            ]
        }
        Case::Small => {
            let rsync_s = data::rsync(&job.staged, FSYNC_ARGS).await?;
            vec![
                ("small_s", seconds),
                ("small_rsync_s", rsync_s),
                ("ratio_small", rsync_s / seconds),
            ]
        }
        Case::Wan => {
            let mbit_per_s = number(&transfer, "quic_bytes")? * 8.0 / 1e3 / number(&transfer, "elapsed_ms")?;
            vec![
                ("wan_share", mbit_per_s / MBIT_PER_S as f64),
                ("wan_cpu_s", cpu_s),
                ("wan_elections", job.term().await? - term),
            ]
        }
        Case::Memory => {
            let peak_kib = job
                .pids()
                .filter_map(|pid| Process::new(pid).ok()?.status().ok()?.vmhwm)
                .max();
            vec![
                ("memory_s", seconds),
                (
                    "memory_peak_mib",
                    peak_kib.ok_or("no daemon is running")? as f64 / 1024.0,
                ),
            ]
        }
        Case::Failover | Case::Single | Case::Gang => {
            let killed_us = OsClock.boot_us();
            job.cluster.kill_all(0).await;
            if job.directory(2).await?.join("step-1/weights").metadata()?.len() != mib * MIB {
                return Err("the restored file has the wrong size".into());
            }
            vec![("failover_s", seconds_since(killed_us))]
        }
    })
}
