//! Active checks: the kernel check and the operator's commands, which a node runs on GPUs that no lease holds.
//!
//! Only results enter the log, so the scheduler and billing see a GPU under test as free. When a lease is placed on it, the
//! node stops the check before it launches the workload.

mod config;
mod maintenance;
mod process;
mod schedule;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use holdfast_consensus::Outcome;
use holdfast_device::condition::Condition;
use holdfast_device::history::Incident;
use holdfast_device::monitor::Gpus;
use holdfast_device::selection::Selection;
use holdfast_device::telemetry::task::SharedTelemetry;
use holdfast_proto::check::CheckOutcome::{Failed, Inconclusive, Pending, Skipped};
use holdfast_proto::command::{Command, by_node};
use holdfast_proto::device::{Device, DeviceKind, Grade};
use holdfast_proto::id::{DeviceId, LeaseId};
use holdfast_proto::setting::Setting;
use holdfast_proto::time::Span;
use holdfast_proto::version;
use holdfast_storage::machine::State;
use tokio::sync::{OnceCell, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::config::Check;
pub use self::config::Config;
use self::process::Verdict;
use self::schedule::{Schedule, Snapshot, had_cuda, must_yield};
use crate::context::Shared;

const TICK: Duration = Duration::from_millis(250);
/// Longest wait for a check to stop. The driver takes seconds to free a large context.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// A passed pre-launch check is recorded at most this often, so that short jobs do not fill the log.
const PASS_RECORD_INTERVAL: Span = Span::seconds(60);

type Finished = (Check, Vec<DeviceId>, Option<Verdict>);

/// A node's active checks.
#[derive(Clone)]
pub struct Checks {
    shared: Shared,
    checks: Vec<Check>,
    pub(crate) gpus: Option<Gpus>,
    selection: Selection,
    telemetry: Option<SharedTelemetry>,
    /// Holds the output of each check's last run, as `GPU/NAME.log`.
    pub logs: PathBuf,
    /// The GPUs on which a check's process may exist.
    busy: watch::Sender<BTreeSet<DeviceId>>,
    orphans_killed: Arc<OnceCell<()>>,
    /// Results of pre-launch and maintenance checks that the schedule has not consumed yet.
    unscheduled: watch::Sender<Vec<Finished>>,
}

impl Checks {
    /// Without `gpus`, the devices are simulated or declared, and get no kernel check.
    pub fn new(shared: Shared, Config(mut checks): Config, gpus: Option<Gpus>, logs: PathBuf) -> Self {
        checks.retain(|check| gpus.is_some() || !check.is_kernel());
        Self {
            shared,
            checks,
            gpus,
            selection: Selection::default(),
            telemetry: None,
            logs,
            busy: watch::Sender::default(),
            orphans_killed: Arc::default(),
            unscheduled: watch::Sender::default(),
        }
    }

    /// Gives commands the variables of declared devices, and reports checks that hang to `telemetry`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_devices(mut self, selection: Selection, telemetry: SharedTelemetry) -> Self {
        (self.selection, self.telemetry) = (selection, Some(telemetry));
        self
    }

    /// Starts checking the devices in `detected`. Returns the inventory to report, once each GPU is checked or withheld
    /// from scheduling.
    pub async fn start(self, detected: watch::Receiver<Vec<Device>>) -> watch::Receiver<Vec<Device>> {
        let (publisher, mut published) = watch::channel(Vec::new());
        let has_kernel = self.checks.iter().any(Check::is_kernel);
        tokio::spawn(self.run(detected.clone(), publisher));
        if has_kernel && published.changed().await.is_ok() {
            published
        } else {
            detected
        }
    }

    /// Waits until no check runs on the GPUs of a newly placed lease.
    pub async fn vacated(&self, devices: &[DeviceId]) -> Result<(), String> {
        self.kill_orphans().await;
        let mut busy = self.busy.subscribe();
        let released = busy.wait_for(|busy| devices.iter().all(|device| !busy.contains(device)));
        let released = timeout(STOP_TIMEOUT, released).await.map(drop);
        released.map_err(|_| "a GPU check is stuck in the driver".to_owned())
    }

    /// Runs the kernel check on a lease's GPUs. A busy node has no idle moment for it, and CUDA can break at any time.
    pub async fn before_launch(&self, lease: LeaseId, devices: &[DeviceId]) -> Result<(), String> {
        let state = (self.shared.state)();
        // An earlier placement may still use the GPUs, and an operator's unbilled lease is a diagnosis itself.
        let applies = state.leases.get(&lease).is_some_and(|lease| lease.earlier.is_empty())
            && state.lease_fields(lease).unbilled != Some(true);
        let Some(kernel) = self.checks.iter().find(|check| check.is_kernel() && applies) else {
            return Ok(());
        };
        let mut runs = JoinSet::new();
        for &device in devices {
            if state.gpu_details(device).is_some() && state.holders(device).len() == 1 {
                let (kernel, env) = (kernel.clone(), self.environment(kernel, &[device]));
                runs.spawn(async move { (device, process::run(&kernel, env, std::future::pending()).await.0) });
            }
        }
        let needs_cuda = had_cuda(&state, self.shared.me);
        let is_recent = |device| {
            state
                .checks_passed([device])
                .is_some_and(|at| state.applied.stamp.since(at) < PASS_RECORD_INTERVAL)
        };
        let recent: Vec<_> = devices.iter().copied().filter(|device| is_recent(*device)).collect();
        drop(state);
        let mut result = Ok(());
        for (device, verdict) in runs.join_all().await {
            let Some(verdict) = verdict else { continue };
            if verdict.outcome == Failed || (verdict.outcome == Skipped && needs_cuda) {
                result = Err(format!("{device} failed the kernel check: {}", verdict.detail));
            } else if verdict.outcome == Skipped || recent.contains(&device) {
                continue;
            }
            self.log(kernel, &[device], &verdict).await;
            self.unscheduled
                .send_modify(|runs| runs.push((kernel.clone(), vec![device], Some(verdict))));
        }
        result
    }

    /// Kills what the previous daemon's checks left behind, once.
    async fn kill_orphans(&self) {
        let kill = async || {
            if !self.checks.is_empty() {
                drop(timeout(STOP_TIMEOUT, process::kill_tagged(self.shared.me.to_string())).await);
            }
        };
        self.orphans_killed.get_or_init(kill).await;
    }

    /// Identifies a run: a GPU has only one at a time.
    fn tag(&self, devices: &[DeviceId]) -> String {
        format!("{}/{}", self.shared.me, devices[0])
    }

    fn now(&self) -> Duration {
        Duration::from_millis(self.shared.clock.boot_ms())
    }

    /// Waits until the applied state meets a condition, or the replica stops.
    async fn until(&self, is_met: impl Fn(&State) -> bool) {
        let mut applied = self.shared.source.applied();
        while !is_met(&(self.shared.state)()) && applied.changed().await.is_some() {}
    }

    async fn run(self, mut detected: watch::Receiver<Vec<Device>>, publisher: watch::Sender<Vec<Device>>) {
        let (node, incarnation) = (self.shared.me, Some(self.shared.incarnation));
        // Until this daemon has registered, the applied state may lack running leases.
        self.until(|state| {
            state
                .nodes
                .get(&node)
                .is_some_and(|known| known.incarnation == incarnation)
        })
        .await;
        self.kill_orphans().await;
        let mut schedule = Schedule::new(node, self.checks.clone());
        let (mut runs, mut has_published) = (JoinSet::<Finished>::new(), false);
        let mut finished = None;
        loop {
            let mut inventory = detected.borrow_and_update().clone();
            let state = (self.shared.state)();
            let snapshot = self.snapshot(&state, &inventory);
            for (check, devices, verdict) in finished
                .take()
                .into_iter()
                .chain(std::iter::from_fn(|| runs.try_join_next()))
                .flatten()
                .chain(self.unscheduled.send_replace(Vec::new()))
            {
                schedule.finish(&snapshot, &check, &devices, verdict);
            }
            schedule.observe(&snapshot);
            let busy = self.busy.borrow().clone();
            for (check, devices) in schedule.start(&snapshot, busy) {
                runs.spawn(self.clone().run_check(check, devices));
            }
            // The monitor publishes a new GPU in its inventory just before it does in its view.
            let is_new = |gpu: &Device| gpu.kind == DeviceKind::Gpu && !state.devices.contains_key(&gpu.id);
            let awaits_check = |gpu: &Device| {
                (is_new(gpu) || snapshot.listed.contains(&gpu.id)) && schedule.is_unverified(&state, gpu.id)
            };
            let is_settled = !inventory.iter().any(awaits_check);
            // Results are reported only if the cluster version (`level`) supports them.
            if (state.cluster.level < version::ACCOUNTING || self.report(&mut schedule).await) && is_settled {
                // A new cluster can record check results only after its first inventory, so leave out the new GPUs
                // whose check is pending or has failed.
                let holds = || {
                    schedule
                        .unreported
                        .values()
                        .filter(|result| matches!(result.outcome, Pending | Failed))
                };
                inventory.retain(|gpu| !is_new(gpu) || holds().all(|hold| hold.device != gpu.id));
                if !std::mem::replace(&mut has_published, true) || *publisher.borrow() != inventory {
                    publisher.send_replace(inventory);
                }
            }
            if self.checks.is_empty() && schedule.unreported.is_empty() && state.checks_on(node).is_empty() {
                return;
            }
            drop(state);
            tokio::select! {
                Some(run) = runs.join_next() => finished = Some(run),
                Ok(()) = detected.changed() => {}
                () = sleep(TICK) => {}
            }
        }
    }

    fn snapshot<'a>(&self, state: &'a State, inventory: &[Device]) -> Snapshot<'a> {
        let gpus = inventory.iter().filter(|device| device.kind == DeviceKind::Gpu);
        let (mut listed, mut unusable): (Vec<_>, _) = (gpus.map(|gpu| gpu.id).collect(), Vec::new());
        if let Some(Some(view)) = self.gpus.as_ref().map(|gpus| gpus.view.borrow()).as_deref() {
            // A GPU that the driver has dropped may still have a tenant, so a command for the whole node must wait.
            if listed.iter().any(|device| !view.devices.contains_key(device)) {
                unusable.clone_from(&listed);
            }
            listed.retain(|device| view.devices.contains_key(device));
            let impaired = view
                .devices
                .values()
                .filter(|gpu| !matches!(gpu.condition, None | Some(Condition::Reset(_))));
            unusable.extend(impaired.map(|gpu| gpu.device.id));
        }
        let now = self.now();
        Snapshot {
            state,
            now,
            listed,
            unusable,
        }
    }

    /// Proposes the unreported results, and returns whether none is left.
    async fn report(&self, schedule: &mut Schedule) -> bool {
        if !schedule.unreported.is_empty() {
            let node = self.shared.me;
            let setting = Box::new(Setting::Checks(node, schedule.unreported.values().cloned().collect()));
            match self
                .shared
                .propose
                .propose(by_node(node, Command::Set { setting }))
                .await
            {
                Outcome::Applied { index, .. } => self.until(|state| state.applied.index >= index).await,
                Outcome::Refused { rejection, .. } => tracing::warn!(%rejection, "check report rejected"),
                Outcome::Unknown { .. } => return false,
            }
            schedule.unreported.clear();
        }
        true
    }

    async fn run_check(self, check: Check, devices: Vec<DeviceId>) -> Finished {
        let is_preempted = |state: &State| {
            devices
                .iter()
                .any(|device| must_yield(state, self.shared.me, &check, *device))
        };
        let exempt = |on| {
            self.gpus
                .iter()
                .filter(|_| !check.is_kernel())
                .for_each(|gpus| gpus.exempt(&devices, on))
        };
        // Mark the GPUs busy before reading the state: either this check sees a new lease, or the lease's launch sees
        // the mark.
        self.busy.send_modify(|busy| busy.extend(&devices));
        let (mut verdict, mut child) = (None, None);
        if !is_preempted(&(self.shared.state)()) {
            exempt(true);
            (verdict, child) = process::run(&check, self.environment(&check, &devices), self.until(is_preempted)).await;
            exempt(false);
        }
        let (busy, marked) = (self.busy.clone(), devices.clone());
        let tag = (!check.is_kernel()).then(|| self.tag(&devices));
        tokio::spawn(async move {
            if let Some(tag) = tag {
                process::kill_tagged(tag).await;
            }
            if let Some(mut child) = child {
                drop(child.wait().await);
            }
            busy.send_modify(|busy| busy.retain(|device| !marked.contains(device)));
        });
        if let Some(verdict) = &verdict {
            self.log(&check, &devices, verdict).await;
        }
        (check, devices, verdict)
    }

    fn environment(&self, check: &Check, devices: &[DeviceId]) -> BTreeMap<String, String> {
        let uuids = devices.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let variables = [
            (process::TAG, self.tag(devices)),
            ("CUDA_DEVICE_ORDER", "PCI_BUS_ID".to_owned()),
            ("CUDA_VISIBLE_DEVICES", uuids.clone()),
            ("HOLDFAST_DEVICES", uuids),
            ("HOLDFAST_LOCAL_DEVICES", devices.len().to_string()),
        ];
        let mut env = BTreeMap::from(variables.map(|(name, value)| (name.to_owned(), value)));
        self.gpus.iter().for_each(|gpus| gpus.name_devices(devices, &mut env));
        if check.is_kernel() {
            // An index would select another GPU if CUDA cannot see this one.
            env.insert("CUDA_VISIBLE_DEVICES".to_owned(), env["HOLDFAST_DEVICES"].clone());
        } else {
            self.select_declared(devices, &mut env);
        }
        env
    }

    fn select_declared(&self, devices: &[DeviceId], env: &mut BTreeMap<String, String>) {
        let has_driver = self.gpus.as_ref().is_some_and(Gpus::has_driver);
        self.selection.apply(devices, has_driver, env);
    }

    /// Counts a timeout against a GPU that ran the check alone. Retries, and a fault that is known already, do not count.
    fn note_timeout(&self, check: &Check, devices: &[DeviceId]) {
        let (Some(telemetry), &[device], state) = (&self.telemetry, devices, (self.shared.state)()) else {
            return;
        };
        let slot = state.devices.get(&device);
        if slot.is_some_and(|slot| state.passive_grade(slot) == Grade::Healthy)
            && state.checks_of(device).all(|result| result.outcome != Failed)
        {
            telemetry
                .lock()
                .note(device, Incident::CheckTimeout(check.name.to_string()));
        }
    }

    async fn log(&self, check: &Check, devices: &[DeviceId], verdict: &Verdict) {
        if verdict.timed_out {
            self.note_timeout(check, devices);
        }
        for device in devices {
            if matches!(verdict.outcome, Failed | Inconclusive) {
                tracing::warn!(check = %check.name, %device, detail = verdict.detail, "GPU check failed");
            }
            let directory = self.logs.join(device.to_string());
            let created = tokio::fs::create_dir_all(&directory).await;
            let written = tokio::fs::write(directory.join(format!("{}.log", check.name)), &verdict.output).await;
            if let Err(error) = created.and(written) {
                tracing::warn!(check = %check.name, %error, "cannot save a check's output");
            }
        }
    }
}
