//! Connects the devices: the probe that the configuration asks for, its telemetry, and the inventory in the log.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use holdfast_proto::command::Command;
use holdfast_proto::device::Device;
use holdfast_proto::id::{Incarnation, NodeId};
use holdfast_proto::node::Inventory;
use holdfast_storage::machine::LEVEL_MAX;
use holdfast_storage::source::Subscription;
use openraft_rt::{AsyncRuntime, Select2};
use openraft_rt_tokio::TokioRuntime;
use tokio::sync::watch;

use super::ReadState;
use super::envelope::by_node;
use super::node::Shared;
use crate::config::Config;
use crate::consensus::Propose;
use crate::device::declared::{Declaration, Declared};
use crate::device::sim::{SimDevices, SimSpec};
use crate::executor::worker::AtWork;
use crate::telemetry::task::{Sampler, SharedTelemetry, report as report_telemetry};

/// Wait before an inventory that was not taken is reported again.
const AGAIN: Duration = Duration::from_millis(500);
/// Share of a machine's memory that is kept for the node itself and the system: one eighth.
const MEMORY_KEPT: u64 = 8;

/// The devices of this node.
pub(super) struct Devices {
    telemetry: SharedTelemetry,
    sampler: Sampler,
    cards: SimDevices,
    simulated: bool,
}

impl Devices {
    /// The devices that are here now.
    pub(super) fn inventory(&self) -> watch::Receiver<Vec<Device>> {
        self.sampler.inventory.clone()
    }

    /// Their readings.
    pub(super) fn telemetry(&self) -> SharedTelemetry {
        self.telemetry.clone()
    }

    /// From now on a simulated card computes while work executes for it.
    pub(super) fn load(&self, at_work: AtWork) {
        self.cards.follow(move |device| at_work.has(device));
    }
}

/// Starts sampling. Without simulated devices this version finds none: the node has those that are declared.
pub(super) fn start(simulate: Option<&SimSpec>, declared: &[Declaration], shared: &Shared) -> io::Result<Devices> {
    let telemetry = SharedTelemetry::new(shared.clock.clone());
    let none = SimSpec { groups: Vec::new() };
    let script = "".parse().map_err(|error| io::Error::other(format!("{error}")))?;
    let probe = SimDevices::new(shared.me, simulate.unwrap_or(&none), script);
    let all = Declared::beside(probe.clone(), shared.me, declared);
    let sampler = Sampler::start(Box::new(all), telemetry.clone())?;
    Ok(Devices {
        telemetry,
        sampler,
        cards: probe,
        simulated: simulate.is_some(),
    })
}

/// Reports telemetry, and the inventory whenever it is not what the state shows for this start.
pub(super) fn report(config: &Config, devices: &Devices, shared: &Shared) {
    let (me, incarnation, state) = (shared.me, shared.incarnation, &shared.state);
    let (source, propose) = (&shared.source, &shared.propose);
    let graded = state.clone();
    let applied = Arc::new(move |device| graded().devices.get(&device).map(|slot| slot.grade));
    tokio::spawn(report_telemetry::<TokioRuntime>(
        me,
        devices.telemetry(),
        applied,
        propose.clone(),
    ));

    let rules = match config.node.hold_upgrade {
        true => state().cluster.level.clamp(1, LEVEL_MAX),
        false => LEVEL_MAX,
    };
    let task = InventoryTask {
        me,
        incarnation,
        measured: measure(config, shared, devices.simulated, rules),
        state: state.clone(),
        propose: propose.clone(),
    };
    tokio::spawn(task.run::<TokioRuntime>(devices.inventory(), source.applied()));
}

/// Reports the inventory of one start of a node.
pub struct InventoryTask {
    /// The node.
    pub me: NodeId,
    /// Its start.
    pub incarnation: Incarnation,
    /// What the machine has besides devices.
    pub measured: Inventory,
    /// This replica's state.
    pub state: ReadState,
    /// Where it is proposed.
    pub propose: Arc<dyn Propose>,
}

impl InventoryTask {
    /// Proposes the inventory whenever the devices that are here are not those that the state shows for this start.
    /// Ends with the replica, or with whoever looks at the devices.
    pub async fn run<RT: AsyncRuntime>(self, mut here: watch::Receiver<Vec<Device>>, mut applied: Subscription) {
        loop {
            let mut inventory = self.measured.clone();
            inventory.devices.clone_from(&here.borrow_and_update());
            inventory.devices.sort_by_key(|device| device.id);
            let now = (self.state)();
            let shown = now.nodes.get(&self.me);
            let registered = shown.is_some_and(|node| node.incarnation == Some(self.incarnation));
            let told = shown.is_some_and(|node| node.inventory_known() && node.inventory.as_ref() == Some(&inventory));
            if registered && !told {
                let command = Command::ReportInventory {
                    node: self.me,
                    incarnation: self.incarnation,
                    inventory,
                };
                let outcome = self.propose.propose(by_node(self.me, command)).await;
                tracing::debug!(?outcome, "inventory report");
                RT::sleep(AGAIN).await;
                continue;
            }
            let goes_on = if registered {
                here.changed().await.is_ok()
            } else {
                match RT::select2(here.changed(), applied.changed()).await {
                    Select2::First(changed) => changed.is_ok(),
                    Select2::Second(advanced) => advanced.is_some(),
                }
            };
            if !goes_on {
                return;
            }
        }
    }
}

/// What the machine has besides devices.
fn measure(config: &Config, shared: &Shared, simulated: bool, rules: u32) -> Inventory {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let all_mib = nix::sys::sysinfo::sysinfo().map_or(0, |machine| machine.ram_total() / (1 << 20));
    let level = super::isolation::probe(shared);
    let memory = u32::try_from(all_mib - all_mib / MEMORY_KEPT).unwrap_or(u32::MAX);
    tracing::info!(?level, "measured this machine");
    Inventory {
        devices: Vec::new(),
        cpu_milli: config
            .devices
            .cpu_milli
            .unwrap_or_else(|| simulated_cpu(cores, simulated)),
        memory_mib: config.devices.memory_mib.unwrap_or(memory),
        isolation: level,
        version: format!(
            "{}+rules.{rules}{}",
            env!("CARGO_PKG_VERSION"),
            if simulated { ".simulate" } else { "" }
        ),
        simulated,
    }
}

/// A machine that plays eight cards plays the host of eight cards too; limits that follow from it are set high.
fn simulated_cpu(cores: usize, simulated: bool) -> u32 {
    let real = u32::try_from(cores).unwrap_or(u32::MAX).saturating_mul(1000);
    if simulated { real.max(SIMULATED_CPU_MILLI) } else { real }
}

/// CPU that a simulated host claims at least: 128 cores, as hosts of eight cards have.
const SIMULATED_CPU_MILLI: u32 = 128_000;
