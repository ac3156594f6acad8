//! `holdfast bench`: measures the documented performance figures on this machine.
//!
//! Most benchmarks start a cluster of real processes and drive it through the public API. Each ends with one line of
//! JSON, whose keys are stable. CPU time is reported next to wall-clock time, because only CPU time is reproducible on
//! a shared machine.

mod catch_up;
mod cluster;
mod cold_start;
mod events;
mod failover;
mod gangs;
mod gateway;
mod grants;
mod health;
mod invoice;
mod lease;
mod log;
mod replica;
mod scheduler;
mod transfer;
mod workspace;

use holdfast_client::ClientError;
use procfs::process::Process;
use serde_json::Value;

use crate::demo::{DemoError, interruptible};
use crate::local::LocalError;
use crate::output::print_line;

/// Benchmark writes, leases and failover on this machine.
#[derive(Debug, Clone, clap::Args)]
pub struct BenchFlags {
    #[command(subcommand)]
    what: Bench,
}

#[derive(Debug, Clone, clap::Subcommand)]
enum Bench {
    /// Measure write throughput on three nodes from separate client processes, including authentication and validation.
    Log(log::LogFlags),
    /// Measure client-observed latency from lease request to running process.
    Lease(lease::LeaseFlags),
    /// Measure failover time after node loss, and check for duplicate execution.
    Failover(failover::FailoverFlags),
    /// Measure end-to-end lease and gang placement throughput on three nodes with 1,000 modelled hosts.
    Grants(grants::GrantsFlags),
    /// Measure single-threaded packer throughput on a full pool with lease churn.
    Scheduler(scheduler::SchedulerFlags),
    /// Compare the scheduler, best fit and FGD on gangs of 2 to 1,000 GPUs across islands and racks.
    Gangs(gangs::GangsFlags),
    /// Measure event fan-out latency and CPU cost on one node.
    Events(events::EventsFlags),
    /// Measure how fast a replica catches up on a million entries under write load.
    Replica(replica::ReplicaFlags),
    /// Measure checkpoint replication against rsync, over a lossy link, and in a failover.
    Transfer(transfer::TransferFlags),
    /// Measure the start, stop, fork and idle CPU of a workspace, and its move against rsync.
    Workspace(workspace::WorkspaceFlags),
    /// Measure a service from zero instances to its first token, against Podman.
    ColdStart(cold_start::ColdStartFlags),
    /// Measure the time to invoice a month of leases, and the ledger's size.
    Invoice(invoice::InvoiceFlags),
    /// Measure the gateway against nginx: throughput, added latency, memory for open streams, and the time to scale out.
    Gateway(gateway::GatewayFlags),
    /// Measure idle CPU, the cost of a write and the start of a gang, on real daemons with 8 simulated GPUs each.
    Cluster(cluster::ClusterFlags),
    /// Measure how well GPU failures are predicted, on synthetic faults and on the Titan data.
    Health(health::HealthFlags),
    #[command(hide = true)]
    GatewayBackend,
    #[command(hide = true)]
    LogClient(log::ClientFlags),
    #[command(hide = true)]
    EventClient(events::ClientFlags),
    #[command(hide = true)]
    EventReader(catch_up::ReaderFlags),
}

/// A benchmark failure.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The local cluster failed.
    #[error(transparent)]
    Local(#[from] LocalError),
    /// A step shared with the demo failed.
    #[error(transparent)]
    Demo(#[from] DemoError),
    /// A request failed.
    #[error("request failed")]
    Client(#[from] ClientError),
    /// The isolated network could not be created or changed.
    #[error("cannot create an isolated network")]
    Lab(#[from] crate::local::lab::LabError),
    /// The cluster with modelled hosts failed.
    #[error(transparent)]
    Pool(#[from] crate::modelled_hosts::pool::ModelledPoolError),
    /// Any other failure that invalidates the measurement.
    #[error("{0}")]
    Void(String),
}

/// Runs a benchmark and returns its exit code.
pub async fn run(flags: BenchFlags, json: bool) -> u8 {
    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(error) => {
            eprintln!("holdfast bench: cannot locate the current executable: {error}");
            return 1;
        }
    };
    let benchmark = async {
        match &flags.what {
            Bench::Log(flags) => log::measure(&program, flags, json).await,
            Bench::Lease(flags) => lease::measure(&program, flags, json).await,
            Bench::Failover(flags) => failover::measure(&program, flags, json).await,
            Bench::Grants(flags) => grants::measure(&program, flags, json).await,
            Bench::Scheduler(flags) => scheduler::measure(flags, json),
            Bench::Gangs(flags) => gangs::measure(flags, json),
            Bench::Events(flags) => events::measure(&program, flags, json).await,
            Bench::Replica(flags) => replica::measure(&program, flags, json).await,
            Bench::Transfer(flags) => transfer::measure(&program, flags, json).await,
            Bench::Workspace(flags) => workspace::measure(&program, flags).await,
            Bench::ColdStart(flags) => cold_start::measure(&program, flags, json).await,
            Bench::Invoice(flags) => invoice::measure(flags, json),
            Bench::Gateway(flags) => gateway::measure(&program, flags).await,
            Bench::Cluster(flags) => cluster::measure(&program, flags).await,
            Bench::Health(flags) => health::measure(flags),
            Bench::GatewayBackend => gateway::backend::serve().await,
            Bench::LogClient(flags) => log::load(flags).await,
            Bench::EventClient(flags) => events::subscribe(flags).await,
            Bench::EventReader(flags) => catch_up::read(flags).await,
        }
    };
    match interruptible(benchmark).await {
        None => 130,
        Some(Ok(summary)) => {
            print_line(summary);
            0
        }
        Some(Err(error)) => {
            let mut text = error.to_string();
            let mut cause = std::error::Error::source(&error);
            while let Some(error) = cause {
                text.push_str(&format!(": {error}"));
                cause = error.source();
            }
            if json {
                print_line(serde_json::json!({ "ok": false, "error": text }));
            }
            eprintln!("holdfast bench: {text}");
            1
        }
    }
}

/// Returns the nearest-rank percentile of `sorted`, or 0 if it is empty. A `permille` of 990 is p99.
pub fn percentile(sorted: &[u64], permille: usize) -> u64 {
    let at = (sorted.len() * permille).div_ceil(1000).saturating_sub(1);
    sorted.get(at).copied().unwrap_or_default()
}

/// Microseconds as milliseconds with two decimals.
fn ms(us: u64) -> Value {
    Value::from((us as f64 / 10.0).round() / 100.0)
}

/// Parses an unlabelled series from `/metrics` output. Returns 0 if it is absent.
fn metric(metrics: &str, name: &str) -> u64 {
    let line = metrics
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.and_then(|value| value.trim().parse::<f64>().ok())
        .unwrap_or_default() as u64
}

/// Returns a process's total CPU time in microseconds, or 0 if it has exited.
fn cpu_us(pid: i32) -> u64 {
    let stat = Process::new(pid).and_then(|process| process.stat());
    stat.map_or(0, |stat| {
        (stat.utime + stat.stime) * 1_000_000 / procfs::ticks_per_second()
    })
}

/// Returns this process's peak RSS in MiB.
fn peak_mib() -> u64 {
    let status = Process::myself().and_then(|process| process.status());
    status.ok().and_then(|status| status.vmhwm).unwrap_or(0) / 1024
}

/// Returns a process's RSS in MiB, or 0 if it has exited.
fn resident_mib(pid: i32) -> u64 {
    let status = Process::new(pid).and_then(|process| process.status());
    status.ok().and_then(|status| status.vmrss).unwrap_or(0) / 1024
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_uses_the_nearest_rank() {
        let values: Vec<u64> = (1..=200).collect();
        assert_eq!(
            (
                percentile(&values, 500),
                percentile(&values, 990),
                percentile(&values, 1000)
            ),
            (100, 198, 200)
        );
        assert_eq!(percentile(&[], 500), 0);
        assert_eq!(percentile(&[7], 990), 7);
    }

    #[test]
    fn own_rss_is_positive() {
        assert!(resident_mib(i32::try_from(std::process::id()).unwrap()) > 0);
    }
}
