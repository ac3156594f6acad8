//! Fault injection into real processes: three local nodes under client load, one fault at a time.
//!
//! The simulator's checkers verify the histories recorded by the clients, the event logs and the workloads. Faults that
//! a shared kernel cannot produce, such as per-node clock jumps and reordered packets, are left to the simulator. The
//! cluster must be healthy before each fault, so that a failure has a single cause.

pub mod clients;
pub mod command;
pub mod connector;
pub mod health;
pub mod heartbeat;
pub mod outcome;
pub mod profile;
pub mod rig;
pub mod verify;
pub mod volume;
mod zone;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_base::env::OsClock;
use holdfast_client::ClientError;
use holdfast_client::wire::lease::{LeaseAccepted, LeaseOrder};
use holdfast_proto::id::Cursor;
use holdfast_proto::lease::Isolation;
use reqwest::Method;
use tokio::sync::watch;

use self::clients::{Clients, Load, RecoveryTime};
use self::connector::{ConnectError, Connector, Endpoint, poll_voters};
use self::health::expendable_leader;
use self::outcome::Outcome;
use self::profile::{NODES, NodeFault, Profile};
use self::rig::{Rig, RigError};
use crate::check::{Checkers, acknowledged, agreement, attempts, occupancy, registers, stream};
use crate::fault::Target;
use crate::random::Stream;

/// Timeout for writes to recover and for the cluster to become healthy. No fault that leaves a quorum takes this long.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Lease duration, longer than any run.
const LEASE_MS: u64 = 48 * 3_600_000;
const LOAD: Load = Load {
    writers: 3,
    pause: Duration::from_millis(20),
    quotas: true,
};

/// Configuration of a run.
#[derive(Debug, Clone)]
pub struct Options {
    /// Path of the `holdfast` binary.
    pub program: PathBuf,
    /// Path of the `holdfast-chaos` binary, which leases run as their workload.
    pub work: PathBuf,
    /// The kind of fault to inject.
    pub profile: Profile,
    /// Number of faults.
    pub runs: u64,
    /// Random seed for fault targets and durations.
    pub seed: u64,
    /// Directory in which to save node logs after a violation.
    pub keep: Option<PathBuf>,
}

/// An error in setting up the test cluster.
#[derive(Debug, thiserror::Error)]
pub enum RealError {
    /// The cluster could not be started.
    #[error("cannot start the test cluster")]
    Rig(#[from] RigError),
    /// The cluster is unreachable, or its credentials are invalid.
    #[error("cannot connect to the test cluster")]
    Door(#[from] ConnectError),
    /// A request to create or list workloads failed.
    #[error("cannot run workloads on the test cluster")]
    Work(#[from] ClientError),
    /// The cluster did not become healthy in time, or a daemon could not be signalled.
    #[error("test cluster is not ready: {0}")]
    Unready(String),
    /// An IO error, usually on the workloads' heartbeat directory.
    #[error("cannot access the heartbeat or log directory")]
    Folder(#[from] std::io::Error),
}

/// Injects faults until all runs are done, one fails, or `stop` is set, then checks the recorded history.
///
/// # Errors
/// [`RealError`] when the test cluster cannot be set up.
pub async fn run(
    options: &Options,
    stop: watch::Receiver<bool>,
    progress: impl Fn(String),
) -> Result<Outcome, RealError> {
    let mut rig = Rig::start(&options.program, options.profile.needs_volumes()).await?;
    let connector = rig.connector()?;
    let endpoints = wait_for_voters(&connector).await?;
    let heartbeat_dir = rig.path("beats");
    fs::create_dir(&heartbeat_dir)?;
    start_workloads(&connector, &endpoints, &options.work, &heartbeat_dir).await?;
    let mut nemesis = Nemesis {
        clients: Clients::start(&connector, &endpoints, Cursor::default(), LOAD)?,
        rig: &mut rig,
        endpoints: &endpoints,
        stop,
    };
    nemesis.wait_until_healthy().await.map_err(RealError::Unready)?;

    let mut checkers = checkers();
    let (seed, mut runs, mut recoveries) = (Stream::seeded(options.seed), 0, Vec::new());
    while runs < options.runs && !nemesis.is_stopped() {
        let fault = options.profile.fault(&seed, runs);
        match nemesis.run_fault(fault).await {
            Ok(result) => {
                runs += 1;
                progress(format!("{runs:4}  {}", result.summary));
                recoveries.extend(result.leader.then_some(result.recovery));
            }
            Err((checker, reason)) => {
                progress(format!("{:4}  FAILED: {reason}", runs + 1));
                checkers.violate(checker, format!("run {} ({}): {reason}", runs + 1, fault.blow));
                break;
            }
        }
    }
    let health = nemesis.wait_until_healthy().await;
    let counts = verify::verify_history(&endpoints, nemesis.clients, Cursor::default(), &mut checkers).await;
    if health.is_ok() {
        verify::compare_states(&endpoints, &mut checkers).await;
    }
    rig.ended()
        .into_iter()
        .for_each(|reason| checkers.violate("serves", reason));
    let starts = heartbeat::runs(&heartbeat_dir)?;
    let overlaps = heartbeat::overlaps(&starts);
    overlaps
        .iter()
        .for_each(|overlap| checkers.violate("one-run", overlap.clone()));
    checkers.finish();
    if let Some(dir) = options.keep.as_deref().filter(|_| !checkers.violations().is_empty()) {
        save_logs(&rig.path(""), dir)?;
    }
    Ok(Outcome {
        double_runs: overlaps.len(),
        seed: Some(options.seed),
        starts: starts.len(),
        ..Outcome::new(options.profile, runs, &recoveries, counts, &checkers)
    })
}

/// The checkers that need only client histories, event logs and state hashes.
fn checkers() -> Checkers {
    Checkers::of(vec![
        Box::new(agreement::Agreement::default()),
        Box::new(acknowledged::Acknowledgements::default()),
        Box::new(attempts::Attempts::default()),
        Box::new(occupancy::Occupancy::default()),
        Box::new(registers::Registers::default()),
        Box::new(stream::Streams::default()),
    ])
}

/// Waits until every node is a voter.
async fn wait_for_voters(connector: &Connector) -> Result<Vec<Endpoint>, RealError> {
    let waiting = async {
        loop {
            let endpoints = connector.endpoints().await?;
            if endpoints.len() == usize::from(NODES) {
                return Ok::<_, ConnectError>(endpoints);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let timed_out = |_| RealError::Unready(format!("not all nodes are voters after {TIMEOUT:?}"));
    Ok(tokio::time::timeout(TIMEOUT, waiting).await.map_err(timed_out)??)
}

/// Starts two single-GPU workloads: one is frozen when its node is partitioned, the other is stopped.
async fn start_workloads(
    connector: &Connector,
    endpoints: &[Endpoint],
    workload: &Path,
    heartbeat_dir: &Path,
) -> Result<(), RealError> {
    let client = connector.client(endpoints.iter().map(|endpoint| endpoint.address.clone()).collect())?;
    let command = [
        workload.display().to_string(),
        "beat".to_owned(),
        heartbeat_dir.display().to_string(),
    ];
    for isolation in [Isolation::Freeze, Isolation::Stop] {
        let request = LeaseOrder {
            isolation,
            ..LeaseOrder::new(1, LEASE_MS, command.to_vec())
        };
        client
            .command::<LeaseAccepted>(Method::POST, "/v1/leases", &request)
            .await?;
    }
    let waiting = async {
        while heartbeat::runs(heartbeat_dir)?.len() < 2 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    let timed_out = |_| RealError::Unready(format!("workloads did not start within {TIMEOUT:?}"));
    tokio::time::timeout(TIMEOUT, waiting).await.map_err(timed_out)?
}

/// Copies the nodes' log files.
fn save_logs(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let path = entry?.path();
        if let Some(name) = path
            .file_name()
            .filter(|_| path.extension().is_some_and(|extension| extension == "log"))
        {
            fs::copy(&path, to.join(name))?;
        }
    }
    Ok(())
}

/// Injects faults into the cluster and measures how its clients recover.
struct Nemesis<'a> {
    rig: &'a mut Rig,
    endpoints: &'a [Endpoint],
    clients: Clients,
    stop: watch::Receiver<bool>,
}

struct FaultResult {
    /// Whether the fault hit the leader.
    leader: bool,
    recovery: RecoveryTime,
    /// The progress line to print.
    summary: String,
}

impl Nemesis<'_> {
    fn is_stopped(&self) -> bool {
        *self.stop.borrow()
    }

    /// Waits until every node is caught up and ready. Returns the leader's index.
    async fn wait_until_healthy(&self) -> Result<usize, String> {
        let mut reason = String::new();
        let waiting = async {
            loop {
                let voters = poll_voters(self.endpoints).await;
                let ready = voters
                    .iter()
                    .filter_map(|voter| voter.view.as_ref())
                    .map(|view| view.nodes_ready)
                    .min();
                match expendable_leader(&voters, 1) {
                    Ok(leader) if ready == Some(u32::from(NODES)) => {
                        return self.rig.index_of(&voters[leader.place].label);
                    }
                    Ok(_) => reason = format!("{} of {NODES} nodes are ready", ready.unwrap_or_default()),
                    Err(missing) => reason = missing,
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let index = tokio::time::timeout(TIMEOUT, waiting).await;
        index.map_err(|_| format!("the cluster is not healthy after {TIMEOUT:?}: {reason}"))
    }

    /// Injects one fault and heals it. An error is a violation: the checker's name and a description.
    async fn run_fault(&mut self, fault: NodeFault) -> Result<FaultResult, (&'static str, String)> {
        let serving_violation = |error: RigError| {
            let source = std::error::Error::source(&error).map(|source| format!(": {source}"));
            ("serves", format!("{error}{}", source.unwrap_or_default()))
        };
        let recovery_violation = |reason| ("heals", reason);
        let leader_index = self.wait_until_healthy().await.map_err(recovery_violation)?;
        if let Some(reason) = self.rig.ended().pop() {
            return Err(("serves", reason));
        }
        let victim = match fault.target {
            Target::Leader => leader_index,
            Target::Replica(index) => usize::from(index),
        };
        let injected_ns = OsClock.boot_ns();
        self.rig.inject(victim, fault.blow).await.map_err(serving_violation)?;
        let timed_out = || {
            recovery_violation(format!(
                "writes did not recover within {TIMEOUT:?} of the fault on {}",
                self.rig.label(victim)
            ))
        };
        if fault.blow.needs_restart() {
            // The remaining nodes must recover before the victim is restarted.
            self.clients
                .wait_for_recovery(injected_ns, TIMEOUT)
                .await
                .ok_or_else(timed_out)?;
        }
        let duration = Duration::from_millis(fault.span_ms);
        let elapsed = Duration::from_nanos(OsClock.boot_ns() - injected_ns);
        // A stop request cuts a long fault short.
        let _ = tokio::time::timeout(duration.saturating_sub(elapsed), self.stop.wait_for(|stop| *stop)).await;
        self.rig.heal(victim, fault.blow).await.map_err(serving_violation)?;
        let timed_out = || {
            recovery_violation(format!(
                "writes did not recover within {TIMEOUT:?} of healing {}",
                self.rig.label(victim)
            ))
        };
        let recovery = self
            .clients
            .wait_for_recovery(injected_ns, TIMEOUT)
            .await
            .ok_or_else(timed_out)?;
        let leader = victim == leader_index;
        let seconds = |ns: u64| ns as f64 / 1e9;
        let summary = format!(
            "{}{}: {}, {:.1} s; writes recovered after {:.2} s, for all clients after {:.2} s",
            self.rig.label(victim),
            if leader { " (leader)" } else { "" },
            fault.blow,
            seconds(OsClock.boot_ns() - injected_ns),
            seconds(recovery.first_ns),
            seconds(recovery.all_ns)
        );
        Ok(FaultResult {
            leader,
            recovery,
            summary,
        })
    }
}

released_names!(real);
