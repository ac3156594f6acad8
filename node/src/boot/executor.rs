//! Connects the executor to the node lease, the applied state, Raft and the checkpoint stores.
//!
//! These methods run on the executor's thread, so slow operations (proposals and launch preparation) are spawned as
//! tasks. The executor must read its permit to run before it reads its assignments.

use std::sync::Arc;
use std::time::Duration;

use holdfast_checkpoint::Engine;
use holdfast_consensus::Propose;
use holdfast_control::check::Checks;
use holdfast_control::context::{NodeLeaseDriver, NodeRestarts};
use holdfast_control::view::authority;
use holdfast_device::monitor::Gpus;
use holdfast_device::telemetry::task::SharedTelemetry;
use holdfast_executor::assigned::assignments;
use holdfast_executor::assignment::{Assignments, RunKey};
use holdfast_executor::core::{PrepareRequest, RunPermit};
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::notice::Notices;
use holdfast_executor::worker::{PrepareCallback, WorkerContext};
use holdfast_job::Jobs;
use holdfast_proto::command::{Command, by_node};
use holdfast_proto::device::Device;
use holdfast_proto::id::{DeviceId, NodeId};
use holdfast_storage::machine::State;
use holdfast_storage::source::ReadState;
use holdfast_transfer::runs::{RunPreparer, RunTransfers};
use tokio::runtime::Handle;
use tokio::sync::watch;

/// Long enough for a round of samples.
const HEALTH_POLL: Duration = Duration::from_millis(200);
const HEALTH_POLLS_MAX: u32 = 10;

/// The node components that the executor depends on.
pub(super) struct ExecutorContext {
    pub(super) me: NodeId,
    pub(super) state: ReadState,
    pub(super) lease_driver: Arc<NodeLeaseDriver>,
    pub(super) restarts: Arc<NodeRestarts>,
    pub(super) propose: Arc<dyn Propose>,
    pub(super) engine: Arc<Engine>,
    pub(super) jobs: Arc<Jobs>,
    pub(super) transfers: RunTransfers,
    pub(super) notices: Notices,
    /// Devices that are currently present.
    pub(super) devices: watch::Receiver<Vec<Device>>,
    /// `None` with simulated devices.
    pub(super) gpus: Option<Gpus>,
    pub(super) telemetry: SharedTelemetry,
    pub(super) checks: Checks,
    pub(super) runtime: Handle,
}

impl ExecutorContext {
    /// Delays a crash report until this node's GPU faults are committed, because they decide whether the workload or
    /// the hardware is at fault.
    fn wait_for_health_reports(&self, command: &Command) -> impl Future<Output = ()> + use<> {
        let crashed = matches!(command.split().0, Command::ReportExited { exit, .. } if exit.implies_started() && !exit.is_success());
        let gpus = self.gpus.clone().filter(|_| crashed);
        let (me, state, telemetry) = (self.me, self.state.clone(), self.telemetry.clone());
        async move {
            let Some(gpus) = gpus else { return };
            gpus.refresh();
            for _ in 0..HEALTH_POLLS_MAX {
                tokio::time::sleep(HEALTH_POLL).await;
                // A `grade` is a GPU's health; higher is worse. Wait until none is worse than its committed value.
                let measured = |device| Some(telemetry.lock().grade(device)?.0);
                if state()
                    .devices_of(me)
                    .all(|slot| measured(slot.device.id) <= Some(slot.grade))
                {
                    return;
                }
            }
        }
    }
}

impl WorkerContext for ExecutorContext {
    /// Returns the permit to run workloads, which the node lease grants.
    fn authority(&mut self, _now_ms: u64) -> RunPermit {
        authority(&self.lease_driver)
    }

    /// Returns this node's assignments, and passes the same state to the components that track runs.
    fn duties(&mut self, runs: &[RunKey]) -> Arc<Assignments> {
        let state = (self.state)();
        let assigned = assignments(&state, self.me, runs);
        self.engine.follow(&state, runs, &mut self.transfers);
        self.jobs.follow(&state, runs);
        self.notices.follow(&state, runs);
        let is_assigned = |lease| assigned.members.keys().any(|(of, _)| *of == lease);
        self.lease_driver
            .keep_leases(|lease| runs.binary_search_by_key(&lease, |run| run.lease).is_ok() || is_assigned(lease));
        Arc::new(assigned)
    }

    fn applied(&self) -> Option<(NodeId, Arc<State>)> {
        Some((self.me, (self.state)()))
    }

    fn follow_restarts(&mut self, shorten: &mut dyn FnMut(u64) -> bool) {
        let _on_runtime = self.runtime.enter();
        self.restarts.follow(shorten);
    }

    fn computed_ms(&self, device: DeviceId) -> Option<u64> {
        let telemetry = self.telemetry.lock();
        let (at_ms, sample) = telemetry.newest(device)?;
        let is_computing = match sample.utilisation_percent {
            Ok(percent) => percent > 0,
            // MIG reports no utilization, so any CUDA context may be running kernels.
            Err(_) => self.gpus.as_ref().is_some_and(|gpus| gpus.has_context(device)),
        };
        is_computing.then_some(at_ms)
    }

    fn propose(&mut self, command: Command) {
        let (checkpoint_flushed, health_reported) =
            (self.engine.hold(&command), self.wait_for_health_reports(&command));
        let (me, propose, outputs_saved) = (self.me, self.propose.clone(), self.jobs.hold(command));
        self.runtime.spawn(async move {
            health_reported.await;
            if let Some(checkpoint_flushed) = checkpoint_flushed {
                checkpoint_flushed.await;
            }
            // The executor sees the result in the applied state, and repeats a report that was lost.
            let outcome = propose.propose(by_node(me, outputs_saved.await)).await;
            tracing::debug!(?outcome, "executor report");
        });
    }

    fn prepare(&mut self, request: PrepareRequest, done: PrepareCallback) {
        let (gpus, inventory, checks) = (self.gpus.clone(), self.devices.clone(), self.checks.clone());
        let (engine, jobs, preparer) = (self.engine.clone(), self.jobs.clone(), self.transfers.preparer());
        self.runtime.spawn(async move {
            super::shutdown::hold_launch().await;
            // `request.work` is the rank's spec: its workload and resources.
            if let Err(reason) = checks.vacated(&request.work.allocation.devices).await {
                return done.done(Err(reason));
            }
            if let Some(gpus) = gpus
                && let Err(reason) = gpus.preflight(&request.work.allocation.devices).await
            {
                return done.done(Err(reason));
            }
            if let Err(reason) = checks
                .before_launch(request.run.lease, &request.work.allocation.devices)
                .await
            {
                return done.done(Err(reason));
            }
            let present: Vec<DeviceId> = inventory.borrow().iter().map(|device| device.id).collect();
            let prepared = prepare(&engine, &jobs, &preparer, &request, &present).await;
            super::shutdown::hold_launch().await;
            done.done(prepared);
        });
    }
}

/// Checks the devices, restores the checkpoint, and fetches the code, image, secrets and inputs.
async fn prepare(
    engine: &Engine,
    jobs: &Jobs,
    preparer: &RunPreparer,
    request: &PrepareRequest,
    present: &[DeviceId],
) -> Result<(), String> {
    if let Some(missing) = request
        .work
        .allocation
        .devices
        .iter()
        .find(|device| !present.contains(device))
    {
        return Err(format!("device {missing} is no longer present"));
    }
    let directory = request.folder.join(CHECKPOINTS_DIR);
    tokio::fs::create_dir_all(&directory)
        .await
        .map_err(|error| format!("cannot create {}: {error}", directory.display()))?;
    engine.prepare(request, preparer).await?;
    jobs.prepare(request).await?;
    let recorded = engine.record_start(request).await;
    recorded.map_err(|error| holdfast_base::error::chain(&error))
}
