//! Starts device discovery and telemetry, and reports the inventory to the cluster.

use std::io::{self, Write};
use std::sync::Arc;

use holdfast_control::check::Checks;
use holdfast_control::context::Shared;
#[doc(hidden)]
pub use holdfast_control::inventory::InventoryTask;
use holdfast_control::telemetry::{report_in_slots, report_leaks, slots};
use holdfast_control::{health, maintenance, sensors, stall};
use holdfast_device::DeviceProbe;
use holdfast_device::declared::DeclaredProbe;
use holdfast_device::monitor::{Gpus, Wiring};
use holdfast_device::selection::Selection;
use holdfast_device::sim::{SimDevices, SimSpec};
use holdfast_device::telemetry::task::{Sampler, SharedTelemetry};
use holdfast_executor::worker::BusyDevices;
use holdfast_proto::device::{Device, DeviceKind};
use holdfast_proto::node::{Inventory, NodeRole};
use holdfast_storage::machine::LEVEL_MAX;
use openraft_rt_tokio::TokioRuntime;
use tokio::sync::watch;

use super::bootstrap::NodeSetup;
use crate::config::Config;

/// One eighth of host memory is reserved for the daemon and the operating system.
const RESERVED_MEMORY_DIVISOR: u64 = 8;

/// The devices of this node.
pub(super) struct Devices {
    pub(super) checks: Checks,
    pub(super) selection: Selection,
    telemetry: SharedTelemetry,
    inventory: watch::Receiver<Vec<Device>>,
    /// Exactly one of these two samples the devices.
    gpus: Option<Gpus>,
    _sampler: Option<Sampler>,
    sim_devices: SimDevices,
    simulated: bool,
}

impl Devices {
    /// Watches the devices that are currently present.
    pub(super) fn inventory(&self) -> watch::Receiver<Vec<Device>> {
        self.inventory.clone()
    }

    /// The NVML monitor, unless the devices are simulated.
    pub(super) fn gpus(&self) -> Option<Gpus> {
        self.gpus.clone()
    }

    /// Waits for discovery, prints its result and returns the number of devices.
    pub(super) async fn announce(&self, config: &Config) -> u32 {
        if let Some(gpus) = self.gpus() {
            let summary = gpus.discovered().await.summary();
            match config.log.json {
                true => tracing::info!("found {summary}"),
                false => drop(writeln!(io::stderr(), "Found {summary}")),
            }
        }
        self.inventory.borrow().len() as u32
    }

    pub(super) fn telemetry(&self) -> SharedTelemetry {
        self.telemetry.clone()
    }

    /// Makes each simulated GPU report load while a workload runs on it.
    pub(super) fn simulate_load(&self, busy: BusyDevices) {
        self.sim_devices.follow(move |device| busy.has(device));
    }
}

/// Starts sampling, through NVML unless the devices are simulated. Does not wait for the driver.
pub(super) fn start(setup: &NodeSetup, shared: &Shared) -> io::Result<Devices> {
    let telemetry = SharedTelemetry::new(shared.clock.clone());
    let (config, simulate) = (&setup.config, setup.simulate.as_ref());
    let selection =
        Selection::new(shared.me, &config.devices.declared, &config.devices.variables).map_err(io::Error::other)?;
    let no_devices = SimSpec { groups: Vec::new() };
    let sim_devices = SimDevices::new(shared.me, simulate.unwrap_or(&no_devices), setup.script.clone());
    let mut probe = DeclaredProbe::new(sim_devices.clone(), shared.me, &config.devices.declared);
    // Declared GPUs may be the very ones that NVML would find, and must not be offered twice.
    let declares_gpus = config.devices.declared.iter().any(|one| one.kind == DeviceKind::Gpu);
    let (inventory, gpus, sampler) = if simulate.is_some() || declares_gpus || setup.role == NodeRole::Witness {
        let sampler = Sampler::start(Box::new(probe), telemetry.clone())?;
        tokio::spawn(report_leaks(
            sim_devices.clone(),
            telemetry.clone(),
            shared.state.clone(),
        ));
        (sampler.inventory.clone(), None, Some(sampler))
    } else {
        let declared = probe.inventory(shared.clock.boot_ms());
        telemetry.lock().set_inventory(&declared);
        let (found, inventory) = watch::channel(declared.clone());
        let gpus = Gpus::start(Wiring {
            node: shared.me,
            data: config.data.canonicalize()?,
            declared,
            allowed_programs: config.devices.allowed_programs.clone(),
            ignore_nvlinks: config.devices.ignore_nvlinks,
            state: shared.state.clone(),
            telemetry: telemetry.clone(),
            host: shared.host.clone(),
            inventory: found,
        })?;
        (inventory, Some(gpus), None)
    };
    Ok(Devices {
        checks: Checks::new(
            shared.clone(),
            config.checks.clone(),
            gpus.clone(),
            config.data.join("checks"),
        )
        .with_devices(selection.clone(), telemetry.clone()),
        selection,
        telemetry,
        inventory,
        gpus,
        _sampler: sampler,
        sim_devices,
        simulated: simulate.is_some(),
    })
}

/// Starts the tasks that report telemetry, health and inventory. The inventory is proposed whenever it differs from the
/// replicated state for this incarnation.
pub(super) fn report(config: &Config, devices: &Devices, shared: &Shared) {
    let (me, incarnation, state) = (shared.me, shared.incarnation, &shared.state);
    let (source, propose) = (&shared.source, &shared.propose);
    let read_state = state.clone();
    let committed_health = Arc::new(move |device| {
        let state = read_state();
        state.devices.get(&device).map(|slot| state.passive_grade(slot))
    });
    tokio::spawn(report_in_slots::<TokioRuntime>(
        me,
        devices.telemetry(),
        committed_health,
        propose.clone(),
        slots(state.clone(), &*shared.clock),
    ));

    watch_health(config, devices, shared);

    let cluster_version = match config.node.hold_upgrade {
        true => state().cluster.level.clamp(1, LEVEL_MAX),
        false => LEVEL_MAX,
    };
    let task = InventoryTask {
        me,
        incarnation,
        measured: probe_host(config, shared, devices.simulated, cluster_version),
        state: state.clone(),
        propose: propose.clone(),
    };
    let (gpus, applied) = (devices.gpus(), source.applied());
    let checked = devices.checks.clone().start(devices.inventory());
    tokio::spawn(async move {
        if let Some(gpus) = gpus {
            // Only after `probe_host`: it may move the daemon and its children to another cgroup.
            gpus.refresh();
            gpus.discovered().await;
        }
        task.run::<TokioRuntime>(checked.await, applied).await;
    });
}

fn watch_health(config: &Config, devices: &Devices, shared: &Shared) {
    let has_maintenance_command = config.maintenance.command.is_some();
    tokio::spawn(sensors::poll(config.sensors.clone(), devices.telemetry()));
    tokio::spawn(health::report_with(
        shared.clone(),
        devices.telemetry(),
        has_maintenance_command,
        Some(config.data.join("gpu-history.json")),
    ));
    let runs = config.data.join("executor");
    tokio::spawn(stall::report(shared.clone(), devices.telemetry(), runs));
    let mut arguments: Vec<_> = ["--json", "doctor", "--data"].map(Into::into).into();
    arguments.push(config.data.clone().into());
    let task = maintenance::Task {
        shared: shared.clone(),
        config: config.maintenance.clone(),
        marker: config.data.join("maintenance.json"),
        doctor: (std::env::current_exe().unwrap_or_else(|_| "holdfast".into()), arguments),
    };
    if has_maintenance_command {
        tokio::spawn(task.run_with(Some(devices.checks.clone())));
    }
}

/// Probes the host's CPU, memory and isolation level. `cluster_version` is the highest cluster version to advertise.
fn probe_host(config: &Config, shared: &Shared, simulated: bool, cluster_version: u32) -> Inventory {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let level = super::isolation::probe(shared, &config.data);
    tracing::info!(?level, "probed host resources and isolation");
    Inventory {
        devices: Vec::new(),
        cpu_milli: config
            .devices
            .cpu_milli
            .unwrap_or_else(|| simulated_cpu(cores, simulated)),
        memory_mib: offered_mib(config),
        isolation: level,
        version: holdfast_client::release::inventory_version(cluster_version, simulated),
        simulated,
    }
}

/// The memory that the scheduler may give to leases.
pub(super) fn offered_mib(config: &Config) -> u32 {
    let all_mib = nix::sys::sysinfo::sysinfo().map_or(0, |machine| machine.ram_total() / (1 << 20));
    let memory = u32::try_from(all_mib - all_mib / RESERVED_MEMORY_DIVISOR).unwrap_or(u32::MAX);
    config.devices.memory_mib.unwrap_or(memory)
}

/// Returns the millicores to offer. A node with simulated GPUs claims the CPUs of a real GPU server, so that they do
/// not limit placement.
fn simulated_cpu(cores: usize, simulated: bool) -> u32 {
    let real = u32::try_from(cores).unwrap_or(u32::MAX).saturating_mul(1000);
    if simulated { real.max(SIMULATED_CPU_MILLI) } else { real }
}

/// 128 cores, typical of an eight-GPU server.
const SIMULATED_CPU_MILLI: u32 = 128_000;
