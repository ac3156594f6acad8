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

use super::bootstrap::NodeSetup;
use super::device::Devices;
use super::executor::ExecutorContext;
use super::network::Network;
use super::{checkpoints, jobs};
use crate::cli::daemon::DaemonError;

/// Starts the node lease client and server. Returns their driver and the actions that they request.
pub(super) fn start_lease_driver(
    shared: &Shared,
    lease_runtime: &LeaseRuntime,
    timings: &Timings,
) -> (Arc<NodeLeaseDriver>, mpsc::UnboundedReceiver<HostAction>) {
    let (context, actions) = NodeLeaseHost::of(shared.me, &shared.replica, shared.state.clone());
    let boot = boot_proof(&*shared.clock);
    let last_boot = (shared.state)().nodes.get(&shared.me).and_then(|node| node.boot);
    let (lease_driver, task) = NodeLeaseDriver::new(LeaseDriverConfig {
        // Only the baseline: the driver switches to WAN durations when the cluster's replicated setting says so.
        timing: Timing::METRO,
        // `asker` configures the node lease client; `surroundings` is the driver's interface to the rest of the node.
        asker: LeaseClientConfig {
            node: shared.me,
            incarnation: shared.incarnation,
            nonce_seed: shared.entropy.random_u64(),
            rebooted: last_boot.is_some_and(|last| last.boot != boot.boot),
        },
        surroundings: Arc::new(context),
        transport: shared.transport.clone(),
        clock: shared.clock.clone(),
        entropy: shared.entropy.clone(),
    });
    let task = super::metrics::observe_renewals(task, Arc::downgrade(&lease_driver), timings.clone());
    lease_runtime.handle().spawn(task);
    tokio::spawn(watch_leadership(Arc::downgrade(&lease_driver), shared.replica.clone()));
    (lease_driver, actions)
}

/// Returns the kernel's boot ID and the time since boot.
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
    shared: &Shared,
    setup: &NodeSetup,
    disk: &Arc<dyn Disk>,
    lease_driver: &Arc<NodeLeaseDriver>,
    devices: &Devices,
    network: &Network,
) -> Result<Executor, DaemonError> {
    let failed = |error: &dyn std::error::Error| DaemonError::failed(error);
    let directory = setup.data_dir.part("executor");
    let program = std::env::current_exe().map_err(|error| failed(&error))?;
    let launcher = Launcher::new(program, &directory).map_err(|error| failed(&error))?;
    let directory = launcher.dir().to_owned();
    let cgroup_root = LaunchConfig::group_root_of(shared.me);
    let launch_config = LaunchConfig {
        node: shared.me,
        group_root: cgroup_root.clone(),
        path: std::env::var("PATH").unwrap_or_else(|_| "/usr/local/bin:/usr/bin:/bin".to_owned()),
    };
    let journal = Journal::open(disk.clone(), &directory).map_err(|error| failed(&error))?;
    let mut core = Core::new(
        launch_config,
        shared.incarnation,
        &directory,
        SupervisedProcesses::new(launcher, cgroup_root),
        journal,
    )
    .map_err(|error| failed(&error))?;
    (core.gpus, core.selection) = (devices.gpus(), devices.selection.clone());
    // A planned restart extends the workloads' fencing deadlines. Below this cluster version, the leader drops that
    // extension as soon as this daemon registers, so `cap_deadlines` first cuts them back to one node lease TTL.
    if (shared.state)().cluster.level < RESILIENCE {
        core.cap_deadlines(shared.clock.boot_ms() + NODE_TTL_MS)
            .map_err(|error| failed(&error))?;
    }
    let restarts = Arc::new(NodeRestarts {
        me: shared.me,
        incarnation: shared.incarnation,
        state: shared.state.clone(),
        clock: shared.clock.clone(),
        driver: Arc::downgrade(lease_driver),
        propose: Arc::downgrade(&shared.propose),
        progress: Default::default(),
    });
    let (engine, transfers) =
        checkpoints::start(shared, setup, &directory, &network.router).map_err(|error| failed(&error))?;
    let jobs = jobs::start(shared, setup, &directory, lease_driver, engine.clone(), &network.voter)
        .map_err(|error| failed(&error))?;
    let context = ExecutorContext {
        me: shared.me,
        state: shared.state.clone(),
        lease_driver: lease_driver.clone(),
        restarts: restarts.clone(),
        propose: shared.propose.clone(),
        engine: engine.clone(),
        jobs: jobs.clone(),
        transfers,
        notices: Notices::new(directory),
        devices: devices.inventory(),
        gpus: devices.gpus(),
        telemetry: devices.telemetry(),
        checks: devices.checks.clone(),
        runtime: tokio::runtime::Handle::current(),
    };
    let worker = Worker::start(core, shared.clock.clone(), context).map_err(|error| failed(&error))?;
    let worker = Arc::new(worker);
    devices.simulate_load(worker.busy_devices());
    watch_executor(shared, &worker);
    Ok((worker, engine, jobs, restarts))
}

/// Starts the tasks that carry out the node lease's actions and report the timing profile.
pub(super) fn start_lease_actions(
    shared: &Shared,
    setup: &NodeSetup,
    actions: mpsc::UnboundedReceiver<HostAction>,
    lease_driver: &Arc<NodeLeaseDriver>,
    worker: &Arc<Worker>,
) {
    let stopper = shared.stopper.clone();
    let worker = Arc::downgrade(worker);
    let task = HostActionTask {
        me: shared.me,
        incarnation: shared.incarnation,
        boot: boot_proof(&*shared.clock),
        address: setup.sockets.address.clone(),
        propose: shared.propose.clone(),
        // Lists the local workloads, and how long each was frozen.
        work: Arc::new(move || worker.upgrade().map(|worker| worker.live_runs()).unwrap_or_default()),
        superseded: Arc::new(move || {
            stopper.stop("another instance of this node has taken over; two daemons must not share one identity");
        }),
    };
    let last_contact = last_heard(Arc::downgrade(lease_driver), shared.state.clone());
    tokio::spawn(task.run_with::<TokioRuntime>(actions, last_contact));
    let wan = setup.config.timing == crate::config::Timing::Wan;
    tokio::spawn(report_timing::<TokioRuntime>(
        shared.me,
        shared.incarnation,
        wan,
        shared.state.clone(),
        shared.propose.clone(),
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
