//! Measures the time from node loss until the workload runs elsewhere, and checks for duplicate execution.
//!
//! The first third of the runs kill only the daemon. The second third partition the node, in one or both directions.
//! The rest kill the daemon, supervisor and workload. Half of the faults target the leader.
//!
//! If the old attempt survives, its cgroup must be frozen before the new attempt's first step. Both are observed on the
//! host rather than through the cluster. With the `planted` feature, `HOLDFAST_PLANTED=deadline-ignored` disables that
//! fencing, which every run of the first two thirds must detect.

use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_base::env::OsClock;
use holdfast_executor::cgroup;
use holdfast_executor::cgroup::spec::GroupChoice;
use holdfast_executor::launch_config::LaunchConfig;
use holdfast_executor::supervisor::output::read_output;
use serde_json::{Value, json};

use super::{BenchError, percentile};
use crate::demo::{poll_until, ready, three_zones};
use crate::local::lab::{Cut, Lab};
use crate::local::{LocalCluster, LocalError};
use crate::output::print_line;

/// Flags of `holdfast bench failover`.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct FailoverFlags {
    /// Number of sequential node failures.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    runs: u64,
}

/// Time allowed for the failover, and for the cluster to recover.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Far shorter than any measured duration.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Daemon,
    Network(Cut),
    Everything,
}

impl Fault {
    fn of_run(run: u64, runs: u64) -> Self {
        match run * 3 / runs {
            0 => Self::Daemon,
            1 => Self::Network([Cut::Both, Cut::Outbound, Cut::Inbound][(run % 3) as usize]),
            _ => Self::Everything,
        }
    }
}

struct FailoverResult {
    failover_us: u64,
    ran_twice: bool,
}

pub(super) async fn measure(program: &Path, flags: &FailoverFlags, json: bool) -> Result<Value, BenchError> {
    let specs = three_zones();
    let lab = Lab::create(specs.len())?;
    let mut cluster = LocalCluster::start_in(program, &specs, Some(lab)).await?;
    let (mut took_us, mut double_runs) = (Vec::new(), 0_u64);
    for run in 0..flags.runs {
        ready(&cluster).await?;
        let fault = Fault::of_run(run, flags.runs);
        let result = run_once(&mut cluster, run, fault).await?;
        if !json {
            let double = if result.ran_twice { "  RAN TWICE" } else { "" };
            print_line(format_args!(
                "{run:3}  {fault:?}  {:.2} s{double}",
                result.failover_us as f64 / 1e6
            ));
        }
        took_us.push(result.failover_us);
        double_runs += u64::from(result.ran_twice);
    }
    took_us.sort_unstable();
    let seconds = |permille: usize| (percentile(&took_us, permille) as f64 / 10_000.0).round() / 100.0;
    Ok(json!({ "double_runs": double_runs, "runs": flags.runs,
               "failover_s": { "p50": seconds(500), "p99": seconds(990), "max": seconds(1000) } }))
}

/// Fails a node that runs a lease, waits for the failover, and restores the node.
async fn run_once(cluster: &mut LocalCluster, run: u64, fault: Fault) -> Result<FailoverResult, BenchError> {
    let clock = OsClock;
    let victim = choose_victim(cluster, run.is_multiple_of(2)).await?;
    let lease = request(cluster, victim).await?;
    let attempt = Attempt::of(cluster, victim, &lease)?;
    attempt.first_step(TIMEOUT).await?;

    let fault_us = clock.boot_us();
    match fault {
        Fault::Daemon => cluster.kill_daemon(victim).await,
        Fault::Network(cut) => cluster.cut(victim, cut)?,
        Fault::Everything => cluster.kill_all(victim).await,
    }
    let old_attempt_survives = fault != Fault::Everything;
    let others: Vec<Attempt> = (0..cluster.nodes().len())
        .filter(|node| *node != victim)
        .map(|node| Attempt::next(cluster, node, &lease))
        .collect::<Result<_, _>>()?;
    let (mut frozen_us, deadline_us) = (None, fault_us + u64::try_from(TIMEOUT.as_micros()).unwrap_or(u64::MAX));
    let started_us = loop {
        // Check the old attempt first, so that a freeze and a first step in the same poll do not count as an overlap.
        if frozen_us.is_none() && attempt.is_frozen_or_gone() {
            frozen_us = Some(clock.boot_us());
        }
        if others.iter().any(Attempt::has_stepped) {
            break clock.boot_us();
        }
        if clock.boot_us() > deadline_us {
            return Err(BenchError::Void(format!(
                "run {run}: no replacement within {TIMEOUT:?} after {fault:?}"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let ran_twice = old_attempt_survives && frozen_us.is_none_or(|frozen| frozen > started_us);

    if let Fault::Network(_) = fault {
        cluster.heal(victim)?;
    } else {
        cluster.restart(victim).await?;
    }
    poll_until(cluster, &["release", &lease], "the release", TIMEOUT, |_| Some(())).await?;
    poll_until(cluster, &["show", &lease], "the end of the lease", TIMEOUT, |shown| {
        (shown["status"] == "ended").then_some(())
    })
    .await?;
    Ok(FailoverResult {
        failover_us: started_us - fault_us,
        ran_twice,
    })
}

/// Returns the index of the leader, or of a follower if `leader` is false.
async fn choose_victim(cluster: &LocalCluster, leader: bool) -> Result<usize, BenchError> {
    let leader_index = poll_until(cluster, &["cluster", "status"], "a leader", TIMEOUT, |status| {
        status["leader"].as_str().and_then(|id| cluster.index_of(id))
    })
    .await?;
    Ok(if leader {
        leader_index
    } else {
        (leader_index + 1) % cluster.nodes().len()
    })
}

/// Requests a lease that starts on `victim`, by listing that node's GPU model first.
async fn request(cluster: &LocalCluster, victim: usize) -> Result<String, BenchError> {
    let model = |node: usize| cluster.nodes()[node].spec.simulate.trim_start_matches("8x").to_owned();
    let mut models = vec![model(victim)];
    models.extend((0..cluster.nodes().len()).filter(|node| *node != victim).map(model));
    let shape = format!("1x({})", models.join("|"));
    let program = cluster.program().to_string_lossy().into_owned();
    let arguments = [
        "lease",
        &shape,
        "--for",
        "1h",
        "--yes",
        "--detach",
        "--checkpoints",
        "--",
        &program,
        "trainer",
        "--steps",
        "1000000",
        "--interval",
        "50",
        "--step-ms",
        "10",
    ];
    let response = cluster.json(&arguments).await?;
    Ok(response["lease"].as_str().unwrap_or_default().to_owned())
}

/// An attempt of the lease on one node, observed through its files and cgroup.
struct Attempt {
    directory: PathBuf,
    group_root: String,
    run: String,
}

impl Attempt {
    fn of(cluster: &LocalCluster, node: usize, lease: &str) -> Result<Self, BenchError> {
        Self::at(cluster, node, lease, 1)
    }

    fn next(cluster: &LocalCluster, node: usize, lease: &str) -> Result<Self, BenchError> {
        Self::at(cluster, node, lease, 2)
    }

    fn at(cluster: &LocalCluster, node: usize, lease: &str, epoch: u32) -> Result<Self, BenchError> {
        let node = &cluster.nodes()[node];
        let id = node
            .id
            .parse()
            .map_err(|_| BenchError::Void(format!("invalid node ID `{}`", node.id)))?;
        let run = format!("0-{}-e{epoch}-a1", lease.trim_start_matches("lease-"));
        let directory = node.data.join("executor").join(format!("lease-{run}"));
        Ok(Self {
            directory,
            group_root: LaunchConfig::group_root_of(id),
            run,
        })
    }

    fn has_stepped(&self) -> bool {
        // The newline excludes the initial `started step=` or `resumed step=` line.
        read_output(&self.directory, 0, 4096).is_ok_and(|chunk| chunk.bytes.windows(6).any(|word| word == b"\nstep="))
    }

    async fn first_step(&self, within: Duration) -> Result<(), BenchError> {
        let waiting = async {
            while !self.has_stepped() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let timed_out = || LocalError::NotReady {
            label: self.directory.display().to_string(),
            text: "the workload reported no first step".to_owned(),
        };
        tokio::time::timeout(within, waiting).await.map_err(|_| timed_out())?;
        Ok(())
    }

    /// Whether the attempt's cgroup is frozen or has no processes left.
    fn is_frozen_or_gone(&self) -> bool {
        let groups = cgroup::list_groups(GroupChoice::Auto, &self.group_root);
        groups.get(&self.run).is_none_or(|group| group.is_frozen())
    }
}
