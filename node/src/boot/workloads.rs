//! Starts the node lease, the executor, and the task that proposes the node lease's commands.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use holdfast_api::metrics::timings::Timings;
use holdfast_base::env::Clock;
use holdfast_checkpoint::Engine;
use holdfast_consensus::nodelease::thread::{HostAction, LeaseDriverConfig, LeaseRuntime};
use holdfast_consensus::nodelease::{LeaseClientConfig, Timing};
use holdfast_control::context::{NodeLeaseDriver, NodeRestarts, Shared};
use holdfast_control::executor::watch_executor;
use holdfast_control::node_lease::{HostActionTask, NodeLeaseHost, last_heard, report_timing, watch_leadership};
use holdfast_executor::core::Core;
use holdfast_executor::journal::Journal;
use holdfast_executor::launch::Launcher;
use holdfast_executor::launch_config::LaunchConfig;
use holdfast_executor::notice::Notices;
use holdfast_executor::procfs;
use holdfast_executor::supervised::SupervisedProcesses;
use holdfast_executor::worker::Worker;
use holdfast_job::Jobs;
use holdfast_proto::id::{BootId, NodeId};
use holdfast_proto::limits::NODE_TTL_MS;
use holdfast_proto::node::BootProof;
use holdfast_proto::version::RESILIENCE;
use holdfast_storage::disk::Disk;
use openraft_rt_tokio::TokioRuntime;
use tokio::sync::mpsc;

use super::bootstrap::Beginning;
use super::device::Devices;
use super::executor::ExecutorSurroundings;
use super::link::Link;
use super::{checkpoints, jobs};
use crate::cli::daemon::DaemonError;

/// Starts the node lease client and server. Returns their driver and the actions that they request.
pub(super) fn start_keeper(
    parts: &Shared,
    lease_runtime: &LeaseRuntime,
    timings: &Timings,
) -> (Arc<NodeLeaseDriver>, mpsc::UnboundedReceiver<HostAction>) {
    let (surroundings, received) = NodeLeaseHost::of(parts.me, &parts.replica, parts.state.clone());
    let boot = boot_proof(&*parts.clock);
    let last_boot = (parts.state)().nodes.get(&parts.me).and_then(|node| node.boot);
    let (keeper, task) = NodeLeaseDriver::new(LeaseDriverConfig {
        timing: Timing::METRO,
        asker: LeaseClientConfig {
            node: parts.me,
            incarnation: parts.incarnation,
            nonce_seed: parts.entropy.random_u64(),
            rebooted: last_boot.is_some_and(|last| last.boot != boot.boot),
        },
        surroundings: Arc::new(surroundings),
        transport: parts.transport.clone(),
        clock: parts.clock.clone(),
        entropy: parts.entropy.clone(),
    });
    let task = super::metrics::observe_renewals(task, Arc::downgrade(&keeper), timings.clone());
    lease_runtime.handle().spawn(task);
    tokio::spawn(watch_leadership(Arc::downgrade(&keeper), parts.replica.clone()));
    (keeper, received)
}

fn boot_proof(clock: &dyn Clock) -> BootProof {
    let text: String = procfs::boot_id().chars().filter(char::is_ascii_hexdigit).collect();
    BootProof {
        boot: text.parse().unwrap_or(BootId::default()),
        boot_ms: clock.boot_ms(),
    }
}

type Executor = (Arc<Worker>, Arc<Engine>, Arc<Jobs>, Arc<NodeRestarts>);

/// Starts the executor, the checkpoint engine and job preparation.
pub(super) fn start_executor(
    parts: &Shared,
    beginning: &Beginning,
    disk: &Arc<dyn Disk>,
    keeper: &Arc<NodeLeaseDriver>,
    devices: &Devices,
    link: &Link,
) -> Result<Executor, DaemonError> {
    let failed = |error: &dyn std::error::Error| DaemonError::failed(error);
    let folder = beginning.folder.part("executor");
    let program = std::env::current_exe().map_err(|error| failed(&error))?;
    let launcher = Launcher::new(program, &folder).map_err(|error| failed(&error))?;
    let folder = launcher.dir().to_owned();
    let group_root = LaunchConfig::group_root_of(parts.me);
    let outfit = LaunchConfig {
        node: parts.me,
        group_root: group_root.clone(),
        path: std::env::var("PATH").unwrap_or_else(|_| "/usr/local/bin:/usr/bin:/bin".to_owned()),
    };
    let journal = Journal::open(disk.clone(), &folder).map_err(|error| failed(&error))?;
    let mut core = Core::new(
        outfit,
        parts.incarnation,
        &folder,
        SupervisedProcesses::new(launcher, group_root),
        journal,
    )
    .map_err(|error| failed(&error))?;
    core.gpus = devices.gpus();
    // Below this cluster version, registering immediately ends the grace period that the previous daemon got for its
    // restart.
    if (parts.state)().cluster.level < RESILIENCE {
        core.cap_deadlines(parts.clock.boot_ms() + NODE_TTL_MS)
            .map_err(|error| failed(&error))?;
    }
    let restarts = Arc::new(NodeRestarts {
        me: parts.me,
        incarnation: parts.incarnation,
        state: parts.state.clone(),
        clock: parts.clock.clone(),
        driver: Arc::downgrade(keeper),
        propose: Arc::downgrade(&parts.propose),
        progress: Default::default(),
    });
    let (engine, starts) =
        checkpoints::start(parts, beginning, &folder, &link.router).map_err(|error| failed(&error))?;
    let jobs =
        jobs::start(parts, beginning, &folder, keeper, engine.clone(), &link.voter).map_err(|error| failed(&error))?;
    let surroundings = ExecutorSurroundings {
        me: parts.me,
        state: parts.state.clone(),
        keeper: keeper.clone(),
        restarts: restarts.clone(),
        propose: parts.propose.clone(),
        engine: engine.clone(),
        jobs: jobs.clone(),
        starts,
        notices: Notices::new(folder),
        devices: devices.inventory(),
        gpus: devices.gpus(),
        telemetry: devices.telemetry(),
        checks: devices.checks.clone(),
        runtime: tokio::runtime::Handle::current(),
    };
    let worker = Worker::start(core, parts.clock.clone(), surroundings).map_err(|error| failed(&error))?;
    let worker = Arc::new(worker);
    devices.load(worker.busy_devices());
    watch_executor(parts, &worker);
    Ok((worker, engine, jobs, restarts))
}

/// Starts the tasks that carry out the node lease's actions and report the timing profile.
pub(super) fn start_duties(
    parts: &Shared,
    beginning: &Beginning,
    duties: mpsc::UnboundedReceiver<HostAction>,
    keeper: &Arc<NodeLeaseDriver>,
    worker: &Arc<Worker>,
) {
    let stopper = parts.stopper.clone();
    let worker = Arc::downgrade(worker);
    let task = HostActionTask {
        me: parts.me,
        incarnation: parts.incarnation,
        boot: boot_proof(&*parts.clock),
        address: beginning.sockets.address.clone(),
        propose: parts.propose.clone(),
        work: Arc::new(move || worker.upgrade().map(|worker| worker.live_runs()).unwrap_or_default()),
        superseded: Arc::new(move || {
            stopper.stop("another instance of this node has taken over; two daemons must not share one identity");
        }),
    };
    let last_heard = last_heard(Arc::downgrade(keeper), parts.state.clone());
    tokio::spawn(task.run_with::<TokioRuntime>(duties, last_heard));
    let wan = beginning.config.timing == crate::config::Timing::Wan;
    tokio::spawn(report_timing::<TokioRuntime>(
        parts.me,
        parts.incarnation,
        wan,
        parts.state.clone(),
        parts.propose.clone(),
    ));
}

/// Kills the workloads of a removed node, which no daemon will adopt.
pub(super) fn kill_all(node: NodeId, runs: &Path) {
    // Supervisors are found by the canonical path in their command lines.
    let runs = runs.canonicalize().unwrap_or_else(|_| runs.to_owned());
    for workload in holdfast_executor::attach::find_orphans(&runs, &LaunchConfig::group_root_of(node), &BTreeSet::new())
    {
        match workload.end() {
            Ok(()) => tracing::info!(run = %workload.run, "killed a workload of this removed node"),
            Err(error) => tracing::error!(run = %workload.run, %error, "cannot kill a workload of this removed node"),
        }
    }
}
