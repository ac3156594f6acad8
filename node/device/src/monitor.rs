//! The daemon's thread that keeps a probe running and feeds its results to the inventory and to telemetry.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};
use holdfast_proto::device::{Device, DeviceKind, Grade};
use holdfast_proto::host::HostReport;
use holdfast_proto::id::{DeviceId, NodeId};
use holdfast_storage::machine::State;
use holdfast_storage::source::ReadState;
use tokio::sync::watch;

use crate::condition::Condition;
use crate::nvml::child::Probe;
use crate::nvml::owner::{foreign_use, owner_of};
use crate::nvml::protocol::{Links, Message, Usage};
use crate::nvml::tracker::Tracker;
use crate::nvml::view::View;
use crate::telemetry::SAMPLE_PERIOD_MS;
use crate::telemetry::task::SharedTelemetry;
use crate::{DeviceEvent, DeviceFault, DeviceSample};

/// A GPU that does not respond for this long is hung. Checked at every request, so a hang is detected within about 4 s.
const DEADLINE_MS: u64 = 3500;
/// A probe process that sends nothing for this long is replaced.
const REPLACE_AFTER_MS: u64 = 120_000;
const BACKOFF_MS_MAX: u64 = 30_000;
/// A probe that is stuck in the kernel cannot be killed. No more than this many exist at once.
const PROBES_MAX: usize = 2;
/// Longest wait for fresh samples before a launch.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(6);

enum Input {
    /// A message, with the generation of the probe that sent it.
    Probe(u64, Message),
    Refresh,
    Exempt(DeviceId, bool),
    Reopen(bool),
}

/// The monitor's inputs and outputs. The monitor stops when `inventory` has no receiver left.
pub struct Wiring {
    pub node: NodeId,
    /// The node's data directory, canonical.
    pub data: PathBuf,
    pub declared: Vec<Device>,
    /// Names or paths of programs that may use GPUs outside leases.
    pub allowed_programs: Vec<PathBuf>,
    pub ignore_nvlinks: bool,
    pub state: ReadState,
    pub telemetry: SharedTelemetry,
    pub host: watch::Sender<HostReport>,
    pub inventory: watch::Sender<Vec<Device>>,
}

/// A handle on the running monitor.
#[derive(Debug, Clone)]
pub struct Gpus {
    /// `None` until the first discovery has finished.
    pub view: watch::Receiver<Option<View>>,
    declared: Arc<[DeviceId]>,
    inputs: mpsc::Sender<Input>,
}

impl Gpus {
    /// Starts the thread, which waits for the first [`Self::refresh`].
    pub fn start(wiring: Wiring) -> io::Result<Self> {
        // Keep the report from before the restart until the driver responds.
        if let Some(stored) = (wiring.state)().host_of(wiring.node) {
            wiring.host.send_modify(|report| {
                let limits = std::mem::replace(report, stored.clone()).unenforced_limits;
                report.unenforced_limits = limits;
            });
        }
        let (inputs, received) = mpsc::channel();
        let (views, view) = watch::channel(None);
        let declared = wiring.declared.iter().map(|device| device.id).collect();
        let monitor = Monitor {
            wiring,
            views,
            inputs: inputs.clone(),
            tracker: Tracker::new(OsClock.boot_ms(), DEADLINE_MS),
            probe: None,
            stopping: Vec::new(),
            generation: 0,
            retry_at_ms: 0,
            backoff_ms: 0,
            sample_due_ms: BTreeMap::new(),
            exempt: BTreeSet::new(),
            is_reopened: false,
        };
        thread::Builder::new()
            .name("devices".to_owned())
            .spawn(move || received.recv().map(|_| monitor.run(&received)))?;
        Ok(Self { view, declared, inputs })
    }

    /// Requests a round of samples.
    pub fn refresh(&self) {
        // A stopped monitor also closes the view.
        let _ = self.inputs.send(Input::Refresh);
    }

    /// Starts or stops tolerating any process on these GPUs. An operator's check may work through another daemon, as DCGM does.
    pub fn exempt(&self, devices: &[DeviceId], is_exempt: bool) {
        for device in devices {
            let _ = self.inputs.send(Input::Exempt(*device, is_exempt));
        }
    }

    /// Starts or stops watching the GPUs although the node is drained.
    pub fn reopen(&self, is_reopened: bool) {
        let _ = self.inputs.send(Input::Reopen(is_reopened));
    }

    /// Whether the host may have NVIDIA's driver, working or not.
    pub fn has_driver(&self) -> bool {
        let view = self.view.borrow();
        let problem = view.as_ref().and_then(|view| view.problem.as_ref());
        problem.is_none_or(|problem| !problem.starts_with(crate::nvml::NOT_INSTALLED))
    }

    /// Waits until discovery has finished or missed its deadline.
    pub async fn discovered(mut self) -> View {
        let view = self.view.wait_for(Option::is_some).await;
        view.ok().and_then(|view| view.clone()).unwrap_or_default()
    }

    /// Checks with fresh samples that a workload can start on these devices.
    pub async fn preflight(mut self, devices: &[DeviceId]) -> Result<(), String> {
        let gpus: Vec<DeviceId> = devices
            .iter()
            .copied()
            .filter(|id| !self.declared.contains(id))
            .collect();
        if gpus.is_empty() {
            return Ok(());
        }
        let now_ms = OsClock.boot_ms();
        self.refresh();
        let mut blocker = Some("the NVIDIA driver is not responding".to_owned());
        // Wait for a blocker to clear: it may be the previous tenant's memory, about to be freed. If it stays, the
        // GPU's health grade is committed in the meantime, and the lease is not placed on it again.
        let clear = self.view.wait_for(|view| {
            if let Some(view) = view.as_ref().filter(|view| view.as_of_ms >= now_ms) {
                blocker = gpus.iter().find_map(|id| view.obstacle(*id));
            }
            blocker.is_none()
        });
        drop(tokio::time::timeout(PREFLIGHT_TIMEOUT, clear).await);
        blocker.map_or(Ok(()), Err)
    }

    /// Sets `CUDA_VISIBLE_DEVICES` and `HOLDFAST_DEVICES` for a workload's GPUs, as CUDA currently sees them.
    pub fn name_devices(&self, devices: &[DeviceId], env: &mut BTreeMap<String, String>) {
        if let Some(view) = &*self.view.borrow() {
            env.insert("CUDA_VISIBLE_DEVICES".to_owned(), view.visible_devices(devices));
            env.insert("HOLDFAST_DEVICES".to_owned(), view.uuids(devices));
        }
    }

    /// Whether a device may have a CUDA context.
    pub fn has_context(&self, device: DeviceId) -> bool {
        let view = self.view.borrow();
        view.as_ref()
            .and_then(|view| view.devices.get(&device))
            .is_some_and(|found| !found.idle)
    }
}

struct Monitor {
    wiring: Wiring,
    views: watch::Sender<Option<View>>,
    inputs: mpsc::Sender<Input>,
    tracker: Tracker,
    probe: Option<Probe>,
    stopping: Vec<JoinHandle<()>>,
    generation: u64,
    retry_at_ms: u64,
    backoff_ms: u64,
    /// By NVML index. Samples requested for launches must not speed up the health checks, which count samples.
    sample_due_ms: BTreeMap<u32, u64>,
    exempt: BTreeSet<DeviceId>,
    is_reopened: bool,
}

impl Monitor {
    fn run(mut self, inputs: &mpsc::Receiver<Input>) {
        let mut tick_at_ms = 0_u64;
        while !self.wiring.inventory.is_closed() {
            let first = inputs.recv_timeout(Duration::from_millis(tick_at_ms.saturating_sub(OsClock.boot_ms())));
            let state = (self.wiring.state)();
            let mut refresh = false;
            for input in first.into_iter().chain(inputs.try_iter()).collect::<Vec<_>>() {
                match input {
                    Input::Probe(generation, message) if generation == self.generation => self.receive(message, &state),
                    Input::Probe(..) => {}
                    Input::Refresh => refresh = true,
                    Input::Exempt(device, true) => drop(self.exempt.insert(device)),
                    Input::Exempt(device, false) => drop(self.exempt.remove(&device)),
                    Input::Reopen(is_reopened) => self.is_reopened = is_reopened,
                }
            }
            let now_ms = OsClock.boot_ms();
            if now_ms >= tick_at_ms {
                (tick_at_ms, refresh) = (now_ms + SAMPLE_PERIOD_MS, true);
                self.supervise(now_ms, &state);
                // The monitor detects unresponsive GPUs itself. This empty observation keeps telemetry from doing so
                // too.
                self.wiring.telemetry.lock().observe(now_ms, Vec::new(), &[]);
            }
            if let Some(probe) = self.probe.as_mut().filter(|_| refresh) {
                probe.request(now_ms);
            }
            if let Some(view) = self.tracker.view(now_ms) {
                self.publish(view, &state);
            }
        }
    }

    fn supervise(&mut self, now_ms: u64, state: &State) {
        self.stopping.retain(|reader| !reader.is_finished());
        let drain = state.drains.get(&self.wiring.node);
        if !self.is_reopened && drain.is_some_and(|drain| drain.drained.is_some()) {
            // An open NVML handle blocks GPU resets, MIG changes and unloading the driver.
            self.backoff_ms = 0;
            self.receive(
                Message::Failed("NVML is closed while the node is drained".to_owned()),
                state,
            );
        } else if self.probe.is_some() && self.tracker.silence_ms(now_ms) >= REPLACE_AFTER_MS {
            self.stop_probe(now_ms);
        } else if self.probe.is_none() && now_ms >= self.retry_at_ms && self.stopping.len() < PROBES_MAX {
            let (inputs, generation) = (self.inputs.clone(), self.generation);
            self.tracker = Tracker::new(now_ms, DEADLINE_MS);
            self.probe = Some(Probe::spawn(move |message| {
                drop(inputs.send(Input::Probe(generation, message)))
            }));
        }
    }

    fn stop_probe(&mut self, now_ms: u64) {
        self.stopping.extend(self.probe.take().map(Probe::stop));
        self.generation += 1;
        self.retry_at_ms = now_ms + self.backoff_ms;
        self.backoff_ms = (self.backoff_ms * 2).clamp(SAMPLE_PERIOD_MS, BACKOFF_MS_MAX);
    }

    fn receive(&mut self, mut message: Message, state: &State) {
        let now_ms = OsClock.boot_ms();
        match &message {
            Message::Failed(_) | Message::Changed => self.stop_probe(now_ms),
            Message::Status {
                index,
                requested_ms,
                status,
            } => {
                let due_ms = self.sample_due_ms.entry(*index).or_default();
                let samples = match status {
                    Ok(status) if requested_ms >= due_ms => {
                        *due_ms = requested_ms + SAMPLE_PERIOD_MS;
                        status
                            .samples
                            .iter()
                            .map(|(id, sample)| (*id, Ok(sample.clone())))
                            .collect()
                    }
                    Err(DeviceFault::Lost) => self
                        .tracker
                        .units(*index)
                        .iter()
                        .map(|unit| (unit.id, Err(DeviceFault::Lost)))
                        .collect(),
                    _ => Vec::new(),
                };
                let samples = samples
                    .into_iter()
                    .map(|(device, sample)| DeviceSample { device, sample });
                self.wiring.telemetry.lock().observe(now_ms, samples.collect(), &[]);
            }
            Message::Xid { index, xid, recovery } => {
                for unit in self.tracker.units(*index) {
                    let event = DeviceEvent {
                        device: unit.id,
                        xid: *xid,
                    };
                    self.wiring.telemetry.lock().record_xid(event, *recovery);
                }
            }
            Message::Opened { .. } | Message::Found(_) => {}
        }
        if let Message::Status { status: Ok(status), .. } = &mut message
            && self.wiring.ignore_nvlinks
        {
            status.links = Links::default();
            status.fabric.take_if(|fabric| fabric.problem().is_some());
        }
        let found = matches!(message, Message::Found(_));
        let Wiring {
            node, data, telemetry, ..
        } = &self.wiring;
        let find_foreign_use = |id, usage: &Usage| {
            foreign_use(usage, is_leased(state, *node, id), |pid| {
                owner_of(pid, data, &self.wiring.allowed_programs)
            })
        };
        let find_foreign_use = |id, usage: &Usage| find_foreign_use(id, usage).filter(|_| !self.exempt.contains(&id));
        self.tracker.receive(now_ms, message, find_foreign_use);
        if found {
            // Its samples and Xids count from now on, even while another GPU holds up the inventory.
            self.tracker
                .devices(now_ms)
                .values()
                .for_each(|found| telemetry.lock().describe(found));
        }
    }

    fn publish(&mut self, view: View, state: &State) {
        let is_outdated = |old: &View| {
            (&old.problem, &old.driver, old.devices.len()) != (&view.problem, &view.driver, view.devices.len())
        };
        if self.views.borrow().as_ref().is_some_and(is_outdated) {
            tracing::warn!("GPU status changed: {}", view.summary());
        }
        if self.probe.is_some() && view.complete && view.as_of_ms > self.retry_at_ms + 2 * SAMPLE_PERIOD_MS {
            self.backoff_ms = 0;
        }
        let declared = &self.wiring.declared;
        let mut inventory = declared.clone();
        let mut telemetry = self.wiring.telemetry.lock();
        for (id, found) in &view.devices {
            inventory.push(found.device.clone());
            telemetry.set_condition(*id, found.condition.as_ref(), state.devices.get(id).map(Arc::as_ref));
        }
        let is_listed = |id| view.devices.contains_key(&id) || declared.iter().any(|device| device.id == id);
        let unlisted = state
            .devices_of(self.wiring.node)
            .filter(|slot| !is_listed(slot.device.id));
        for slot in unlisted.filter(|slot| slot.grade < Grade::Quarantined) {
            let condition = match slot.device.kind {
                DeviceKind::Gpu => view.condition_of(slot.device.id),
                _ => Some(Condition::Absent),
            };
            // While its state is unknown, a known GPU stays in the inventory: dropping it would end its workload.
            if condition != Some(Condition::Absent) {
                inventory.push(slot.device.clone());
            }
            telemetry.set_inventory(std::slice::from_ref(&slot.device));
            telemetry.set_condition(slot.device.id, condition.as_ref(), Some(slot));
        }
        drop(telemetry);
        self.wiring.telemetry.wake();
        inventory.sort_by_key(|device| device.id);
        if *self.wiring.inventory.borrow() != inventory {
            self.wiring.inventory.send_replace(inventory);
        }
        self.wiring.host.send_if_modified(|report| view.fill(report));
        self.views.send_replace(Some(view));
    }
}

/// Whether a workload may be running on a device.
fn is_leased(state: &State, node: NodeId, device: DeviceId) -> bool {
    state.holders(device).iter().any(|holder| {
        let placement = state
            .leases
            .get(&holder.lease)
            .and_then(|lease| lease.placement.as_ref());
        placement
            .and_then(|placement| placement.member(node))
            .is_some_and(|member| member.may_run())
    })
}
