//! Runs production telemetry over a machine's simulated GPUs, which outlive the daemon.
//!
//! As with real hardware, a GPU fault reaches the log only through samples, driver events and the inventory.

use std::sync::Arc;
use std::time::Duration;

use holdfast_base::env::Clock as _;
use holdfast_consensus::Propose;
use holdfast_control::inventory::InventoryTask;
use holdfast_control::telemetry::report;
use holdfast_device::DeviceProbe as _;
use holdfast_device::sim::SimDevices;
use holdfast_device::telemetry::SAMPLE_PERIOD_MS;
use holdfast_device::telemetry::task::{SharedTelemetry, sample_once};
use holdfast_proto::check::{CheckOutcome, CheckResult, KERNEL};
use holdfast_proto::command::{Command, by_node};
use holdfast_proto::device::Device;
use holdfast_proto::fields::Fields;
use holdfast_proto::host::HostReport;
use holdfast_proto::id::{Incarnation, NodeId};
use holdfast_proto::port::{Blockage, BlockedPath};
use holdfast_proto::setting::Setting;
use holdfast_proto::version;
use tokio::sync::watch;

use super::assembly::LiveReplica;
use super::cluster::Machine;
use crate::runtime::{self, Simulated};
use crate::workload::setup;

/// Starts a daemon's GPU monitoring tasks.
pub(super) fn start(
    machine: &Machine,
    incarnation: Incarnation,
    live: &LiveReplica,
    propose: &Arc<dyn Propose>,
    has_volumes: bool,
) {
    let (me, host) = (machine.id, machine.host);
    let telemetry = SharedTelemetry::new(Arc::new(machine.clock.clone()));
    let gpus = machine.cards.clone();
    let first = gpus.clone().inventory(machine.clock.boot_ms());
    telemetry.lock().set_inventory(&first);
    let (inventory_sender, inventory_receiver) = watch::channel(first);
    runtime::spawn_on(host, sample(gpus, telemetry.clone(), inventory_sender));

    let source = live.source.clone();
    let committed_grade = Arc::new(move |device| {
        let state = source.state();
        state.devices.get(&device).map(|slot| state.passive_grade(slot))
    });
    runtime::spawn_on(
        host,
        report::<Simulated>(me, telemetry, committed_grade, propose.clone()),
    );

    runtime::spawn_on(host, report_checks(me, live.clone(), propose.clone()));

    if setup::has_sandboxes() || has_volumes {
        runtime::spawn_on(host, report_containers(me, incarnation, live.clone(), propose.clone()));
    }

    let source = live.source.clone();
    let task = InventoryTask {
        me,
        incarnation,
        measured: setup::inventory(me, setup::devices_per_node()),
        state: Arc::new(move || source.state()),
        propose: propose.clone(),
    };
    runtime::spawn_on(host, task.run::<Simulated>(inventory_receiver, live.source.applied()));
}

/// Stands in for the production sampling thread.
async fn sample(mut gpus: SimDevices, telemetry: SharedTelemetry, inventory_sender: watch::Sender<Vec<Device>>) {
    for round in 1..=u32::MAX {
        sample_once(&mut gpus, &telemetry, &inventory_sender, round);
        runtime::sleep(Duration::from_millis(SAMPLE_PERIOD_MS)).await;
    }
}

/// Reports that the node can sandbox. Until that commits, it gets no lease of a sandboxed tenant.
///
/// About half of the starts also report RDMA and image problems. No simulated lease needs those features. They also
/// report a blocked tunnel to another node, until the report has committed.
async fn report_containers(node: NodeId, incarnation: Incarnation, live: LiveReplica, propose: Arc<dyn Propose>) {
    let state = live.source.state();
    let has_problems = state.cluster.level >= version::ACCOUNTING && state.applied.index % 2 == 1;
    let peer = state
        .present_nodes()
        .map(|peer| peer.spec.node)
        .find(|peer| *peer != node);
    let peer = peer.filter(|_| has_problems && state.cluster.level >= version::RELEASE_0_4);
    let mut host = HostReport::default();
    // So few channels that gangs run out of them, and move to nodes that lack theirs.
    host.imex_channels = (state.cluster.level >= version::RELEASE_0_4).then_some(2 + (state.applied.index % 3) as u32);
    if state.cluster.level >= version::RELEASE_0_4 {
        let problem = state.applied.index.is_multiple_of(4).then(|| "drawn".to_owned());
        host.mounts.insert(super::lab::shared::root().directory(), problem);
    }
    drop(state);
    host.rdma_problem = has_problems.then(|| "drawn".to_owned());
    host.containers.get_or_insert_default().image_problem = host.rdma_problem.clone();
    if let Some(peer) = peer {
        let mut blocked = host.clone();
        blocked.blocked_paths.push(BlockedPath::new(peer, Blockage::Tunnel));
        report_host(node, incarnation, blocked, &live, &*propose).await;
    }
    report_host(node, incarnation, host, &live, &*propose).await;
}

async fn report_host(
    node: NodeId,
    incarnation: Incarnation,
    host: HostReport,
    live: &LiveReplica,
    propose: &dyn Propose,
) {
    let mut fields = Fields::default();
    fields.host = Some(Box::new(host.clone()));
    let labels = Vec::new();
    let report = Command::ReportLabels {
        node,
        incarnation,
        labels,
    }
    .with_fields(fields);
    while live.source.state().host_of(node) != Some(&host) {
        runtime::sleep(Duration::from_millis(500)).await;
        propose.propose(by_node(node, report.clone())).await;
    }
}

/// Stands in for the active checks of one GPU. Some fail soon after the daemon starts, and every retry passes.
async fn report_checks(node: NodeId, live: LiveReplica, propose: Arc<dyn Propose>) {
    for round in 0..=u64::MAX {
        runtime::sleep(Duration::from_millis(700)).await;
        let state = live.source.state();
        let gpu = state.devices_of(node).next().map(|slot| slot.device.id);
        let Some(device) = gpu.filter(|_| state.cluster.level >= version::ACCOUNTING) else {
            continue;
        };
        let is_due = |result: &CheckResult| result.is_kernel() && result.outcome != CheckOutcome::Passed;
        let (check, outcome) = match (state.applied.index + round) % 16 {
            _ if state.checks_of(device).any(is_due) => (KERNEL, CheckOutcome::Passed),
            _ if state.checks_of(device).any(|result| result.retest) => ("burn", CheckOutcome::Passed),
            _ if round >= 6 => continue,
            0 | 1 => (KERNEL, CheckOutcome::Failed),
            2 | 3 => ("burn", CheckOutcome::Passed),
            4 => ("burn", CheckOutcome::Failed),
            _ => continue,
        };
        let result = CheckResult::new(setup::name(check), 0, device, outcome, "drawn");
        let setting = Box::new(Setting::Checks(node, vec![result]));
        propose.propose(by_node(node, Command::Set { setting })).await;
    }
}
