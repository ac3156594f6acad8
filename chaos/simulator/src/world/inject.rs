//! Executes a fault plan. The plan fully specifies each step, so the injector uses no randomness.

use std::time::Duration;

use holdfast_base::env::Clock as _;
use holdfast_device::script::Action;
use holdfast_storage::disk::memory::Faults;

use super::cluster::{Cluster, Machine};
use super::replace;
use crate::check::Observation;
use crate::fault::{Direction, DiskError, Fault, GpuError, Plan, Target};
use crate::net::LinkConditions;
use crate::runtime::{self, Host, TRUE_RATE_PPM};
use crate::trace::Kind;

/// A temperature above the limit of every GPU model.
const HOT_C: i32 = 110;
/// The slowest clock rate, which effectively stops the clock for the length of a run.
const STOPPED_RATE_PPM: u64 = 1;

/// Runs the plan until it ends or an invariant is violated. Faults with a duration may still be active on return.
pub async fn run(cluster: Cluster, plan: Plan) {
    let began_ns = runtime::true_now_ns();
    for (number, step) in plan.steps.iter().enumerate() {
        let at_ns = began_ns + step.at_ms * 1_000_000;
        runtime::sleep(Duration::from_nanos(at_ns.saturating_sub(runtime::true_now_ns()))).await;
        if cluster.judge.violations() > 0 {
            return;
        }
        runtime::note(Host::WORLD, Kind::Fault, [number as u64, 0, 0]);
        cluster.judge.count(|counts| counts.faults += 1);
        cluster
            .judge
            .record_coverage(step.fault.kind(), &super::situations::situations(&cluster));
        inject(&cluster, step.fault);
    }
    let end_ns = began_ns + plan.span_ms * 1_000_000;
    runtime::sleep(Duration::from_nanos(end_ns.saturating_sub(runtime::true_now_ns()))).await;
}

fn resolve(cluster: &Cluster, target: Target) -> usize {
    match target {
        Target::Leader => cluster.leader().unwrap_or(0),
        Target::Replica(index) => usize::from(index),
    }
}

fn inject(cluster: &Cluster, fault: Fault) {
    match fault {
        Fault::Kill { target, down_ms } => cluster.crash(resolve(cluster, target), false, down_ms),
        Fault::Restart { target, down_ms } => cluster.restart(resolve(cluster, target), down_ms),
        Fault::PowerLoss { target, down_ms } => cluster.crash(resolve(cluster, target), true, down_ms),
        Fault::PowerLossInWrite {
            target,
            calls,
            at_sync,
            down_ms,
        } => {
            cluster.arm_power_loss(resolve(cluster, target), calls, at_sync, down_ms);
        }
        Fault::Pause { target, span_ms } => {
            runtime::pause(
                cluster.machines[resolve(cluster, target)].host,
                Duration::from_millis(span_ms),
            );
        }
        Fault::ClockRate { target, rate_ppm } => {
            runtime::set_rate(cluster.machines[resolve(cluster, target)].host, rate_ppm);
        }
        Fault::ClockStep { target, by_ms } => cluster.machines[resolve(cluster, target)].clock.step(by_ms),
        Fault::Isolate { target, way, span_ms } => {
            partition(cluster, links(cluster, resolve(cluster, target), way), span_ms);
        }
        Fault::Split { target, size, span_ms } => {
            partition(
                cluster,
                links_across_split(cluster, resolve(cluster, target), size),
                span_ms,
            );
        }
        // Hold traffic back, and deliver it without loss when the fault ends.
        Fault::Clog { target, way, span_ms } => {
            let until_ns = runtime::true_now_ns() + span_ms * 1_000_000;
            for (from, to) in links(cluster, resolve(cluster, target), way) {
                cluster.network.clog(from, to, until_ns);
            }
        }
        Fault::CutLink { from, to, span_ms } => {
            let host = |index: u8| cluster.machines[usize::from(index)].host;
            partition(cluster, vec![(host(from), host(to))], span_ms);
        }
        // Degrade all links to the conditions in `weather`.
        Fault::Storm { weather, span_ms } => {
            cluster.network.set_conditions(weather);
            let network = cluster.network.clone();
            undo_after(span_ms, move || network.set_conditions(LinkConditions::FAIR));
        }
        Fault::SlowDisk {
            target,
            sync_us_max,
            span_ms,
        } => {
            let disk = cluster.machines[resolve(cluster, target)].disk.clone();
            disk.set_sync_us_max(Some(sync_us_max));
            undo_after(span_ms, move || disk.set_sync_us_max(None));
        }
        Fault::BrokenDisk { target, error, span_ms } => break_disk(cluster, resolve(cluster, target), error, span_ms),
        Fault::RottenSnapshot { target, down_ms } => corrupt_snapshot(cluster, resolve(cluster, target), down_ms),
        Fault::Burn { target } => replace::destroy(cluster, resolve(cluster, target)),
        Fault::Suspend { target, span_ms } => suspend(cluster, resolve(cluster, target), span_ms),
        // Fail GPU `slot` of the machine with index `place`.
        Fault::Card { place, slot, error } => break_gpu(&cluster.machines[usize::from(place)], slot, error),
    }
}

fn break_gpu(machine: &Machine, slot: u8, error: GpuError) {
    let action = match error {
        GpuError::Hot => Action::Temperature(HOT_C),
        GpuError::Hung => Action::Hang,
        GpuError::Lost => Action::Lose,
        GpuError::Memory => Action::EccDouble(1),
    };
    machine.cards.act(machine.clock.boot_ms(), slot.into(), action);
    // Some hot GPUs also report an NVLink error (Xid 74), which makes them suspect at once.
    if matches!(error, GpuError::Hot) && !slot.is_multiple_of(2) {
        machine.cards.act(machine.clock.boot_ms(), slot.into(), Action::Xid(74));
    }
    // The driver contains half of the memory errors.
    if matches!(error, GpuError::Memory) && slot.is_multiple_of(2) {
        let contained = Action::Xid(holdfast_proto::telemetry::XID_CONTAINED);
        machine.cards.act(machine.clock.boot_ms(), slot.into(), contained);
    }
}

fn break_disk(cluster: &Cluster, index: usize, error: DiskError, span_ms: u64) {
    let disk = cluster.machines[index].disk.clone();
    disk.set_faults(match error {
        DiskError::Sync => Faults {
            fail_syncs: true,
            ..Faults::default()
        },
        DiskError::Full => Faults {
            capacity_bytes: Some(disk.used()),
            ..Faults::default()
        },
    });
    undo_after(span_ms, move || disk.clear_faults());
}

/// Powers a machine off and corrupts its newest snapshot. The damage permit is released once it restarts or is
/// replaced.
fn corrupt_snapshot(cluster: &Cluster, index: usize, down_ms: u64) {
    cluster.crash(index, true, down_ms);
    let machine = &cluster.machines[index];
    if machine.is_member() && cluster.try_acquire_damage_permit() && !machine.disk.damage_newest_snapshot() {
        cluster.release_damage_permit();
    }
}

fn suspend(cluster: &Cluster, index: usize, span_ms: u64) {
    let machine = &cluster.machines[index];
    let host = machine.host;
    cluster.judge.observe(&Observation::Suspended { node: machine.id });
    runtime::set_rate(host, STOPPED_RATE_PPM);
    runtime::pause(host, Duration::from_millis(span_ms));
    undo_after(span_ms, move || runtime::set_rate(host, TRUE_RATE_PPM));
}

/// Returns the links between `size` consecutive machines, starting at `first` and wrapping around, and the rest.
fn links_across_split(cluster: &Cluster, first: usize, size: u8) -> Vec<(Host, Host)> {
    let count = cluster.machines.len();
    let inside = |other: usize| (other + count - first) % count < usize::from(size);
    let pairs = (0..count).flat_map(|from| (0..count).map(move |to| (from, to)));
    let host = |index: usize| cluster.machines[index].host;
    let crossing = pairs.filter(|(from, to)| inside(*from) != inside(*to));
    crossing.map(|(from, to)| (host(from), host(to))).collect()
}

/// Returns a machine's links to or from all other machines, according to the direction.
fn links(cluster: &Cluster, index: usize, direction: Direction) -> Vec<(Host, Host)> {
    let host = cluster.machines[index].host;
    let mut links = Vec::new();
    for other in cluster
        .machines
        .iter()
        .map(|machine| machine.host)
        .filter(|other| *other != host)
    {
        if matches!(direction, Direction::Both | Direction::Outward) {
            links.push((host, other));
        }
        if matches!(direction, Direction::Both | Direction::Inward) {
            links.push((other, host));
        }
    }
    links
}

fn partition(cluster: &Cluster, links: Vec<(Host, Host)>, span_ms: u64) {
    links.iter().for_each(|(from, to)| cluster.network.cut(*from, *to));
    let network = cluster.network.clone();
    undo_after(span_ms, move || {
        links.iter().for_each(|(from, to)| network.heal(*from, *to))
    });
}

fn undo_after(after_ms: u64, undo: impl FnOnce() + Send + 'static) {
    runtime::spawn_on(Host::WORLD, async move {
        runtime::sleep(Duration::from_millis(after_ms)).await;
        undo();
    });
}
