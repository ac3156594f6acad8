//! Liveness checks at the end of a run, after all faults are healed.
//!
//! The cluster must release every lease, run one more across all its GPUs, and converge. This catches stuck scheduling
//! and leaked GPUs. Recovery uses only commands that a real operator has.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use holdfast_consensus::leadership::Lead as _;
use holdfast_proto::billing::account::Status;
use holdfast_proto::check::{CheckOutcome, CheckResult};
use holdfast_proto::command::Command;
use holdfast_proto::device::Grade;
use holdfast_proto::fields::Fields;
use holdfast_proto::fleet::FleetAction;
use holdfast_proto::id::{Cursor, LeaseId, NodeId};
use holdfast_proto::lease::{EndReason, LeaseKind, LeaseStatus};
use holdfast_proto::limits::{LEASE_DEVICES_MAX, NODE_QUIET_MS_MAX};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::service::ServiceAction;
use holdfast_proto::telemetry::HealthEdge;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::{Lease, Slot};

use super::assembly::LiveReplica;
use super::cluster::Cluster;
use super::{clients, mutation, renter, sweeps, workspaces};
use crate::check::{Observation, books};
use crate::report::{LEADER_CHANGES_MIN, LOSSY_CRASHES_MIN};
use crate::runtime::{self, Host};
use crate::workload::{billing, client, setup};

/// The longest that a run is extended to avoid being void.
const EXTENSION_SECS_MAX: u64 = 20;
/// Timeout for each recovery step, such as ending all leases or converging.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Extra time if a machine was destroyed. It may have just announced a restart, which delays declaring it lost.
const LOST_MACHINE_GRACE: Duration = Duration::from_millis(NODE_QUIET_MS_MAX + 10_000);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of the client that requests the final lease. Each retry uses the next number.
const FINAL_CLIENT: u64 = 99;
/// The run time of the final lease's workload.
const FINAL_WORKLOAD_MS: u64 = 50;

/// Extends the run until it is no longer void. Waits for more commands and, if `with_faults`, injects any missing lossy
/// crash or leader change. A plan can fall short, e.g. when a partition prevents the write that triggers a power loss.
pub(super) async fn reach_minimums(cluster: &Cluster, with_faults: bool) {
    for _ in 0..EXTENSION_SECS_MAX {
        let mut counts = cluster.judge.counts();
        if !with_faults {
            // Waiting alone produces neither, so treat both as met.
            (counts.lossy_crashes, counts.leader_changes) = (LOSSY_CRASHES_MIN, LEADER_CHANGES_MIN);
        }
        if counts.void_reason().is_none() {
            break;
        }
        if let Some(index) = cluster.leader().filter(|_| with_faults) {
            if counts.lossy_crashes < LOSSY_CRASHES_MIN {
                cluster.arm_power_loss(index, 0, true, 300);
            } else if counts.leader_changes < LEADER_CHANGES_MIN {
                cluster.crash(index, false, 500);
            }
        }
        runtime::sleep(Duration::from_secs(1)).await;
    }
    cluster.heal();
}

/// Polls `condition` until it succeeds. On timeout, records a liveness violation and returns false.
async fn eventually(cluster: &Cluster, what: &str, mut condition: impl FnMut() -> Result<(), String>) -> bool {
    let timeout = if cluster.has_lost_machines() {
        RECOVERY_TIMEOUT + LOST_MACHINE_GRACE
    } else {
        RECOVERY_TIMEOUT
    };
    let deadline_ns = runtime::true_now_ns() + u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX);
    loop {
        match condition() {
            Ok(()) => return true,
            Err(why) if runtime::true_now_ns() > deadline_ns => {
                let text = format!("a healed cluster {what}: {why}");
                cluster.judge.violate("liveness", text);
                return false;
            }
            Err(_) => runtime::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Returns the leader, once it has applied an entry of its own term.
pub(super) fn leader(cluster: &Cluster) -> Option<(NodeId, LiveReplica)> {
    let machine = &cluster.machines[cluster.leader()?];
    let live = machine.live()?;
    live.replica.leadership().own_term_applied.then_some((machine.id, live))
}

/// Checks that all nodes become schedulable, released leases end, and a final lease runs on all GPUs, so none has
/// leaked.
pub(super) async fn check_recovery(cluster: &Cluster) {
    let cleanup_done = Arc::new(AtomicBool::new(false));
    runtime::spawn_on(Host::WORLD, operator(cluster.clone(), cleanup_done.clone()));
    let all_released = || {
        let (_, live) = leader(cluster).ok_or("no leader")?;
        let state = live.state();
        let live_lease = state.live_leases().find(|lease| !sweeps::owns(lease));
        if is_account_restricted(&state) {
            return Err("the tenant's account is still limited".to_owned());
        }
        if let Some(service) = state.services.keys().next().filter(|_| live_lease.is_none()) {
            return Err(format!("service {service} still exists"));
        }
        live_lease.map_or_else(|| check_settled(&state), |_| Ok(()))?;
        if state.maintenance().is_some_and(|run| run.is_active()) {
            return Err("maintenance has not ended".to_owned());
        }
        let mut nodes = state.nodes.values().filter(|node| node.status != NodeStatus::Removed);
        let unschedulable = nodes.find(|node| !node.is_schedulable());
        let unhealthy = state.devices.values().find(|slot| is_unhealthy(slot));
        let members: BTreeSet<NodeId> = cluster
            .nodes()
            .into_iter()
            .filter(|node| !cluster.is_learner(*node))
            .collect();
        let voters: BTreeSet<NodeId> = state.cluster.voters.iter().copied().collect();
        if voters != members {
            return Err(format!("voters are {voters:?}, expected {members:?}"));
        }
        match (live_lease, unschedulable, unhealthy) {
            (None, None, None) => Ok(()),
            (Some(lease), ..) => Err(describe(cluster, lease)),
            (_, Some(node), _) => Err(format!("{} is {:?} and unschedulable", node.spec.label, node.status)),
            (.., Some(slot)) => Err(format!("{} is {:?}", slot.device.id, slot.grade)),
        }
    };
    let released =
        eventually(cluster, "does not release all resources", all_released).await && finish_sweeps(cluster).await;
    cleanup_done.store(true, SeqCst);
    if !released {
        return;
    }
    renter::jump_and_rewind_clock(cluster).await;
    let devices = u32::from(setup::devices_per_node()) * u32::try_from(cluster.members().count()).unwrap_or(1);
    // Five large nodes have more devices than one lease may take.
    let lease = client::lease(devices.min(LEASE_DEVICES_MAX), FINAL_WORKLOAD_MS, 0, false);
    let Some(index) = submit_until_accepted(cluster, Command::CreateLease(Box::new(lease))).await else {
        let text = "a healed cluster does not accept a lease request".to_owned();
        return cluster.judge.violate("liveness", text);
    };
    let done = || {
        let (_, live) = leader(cluster).ok_or("no leader")?;
        let state = live.state();
        let lease = state.leases.get(&LeaseId::from_index(index)).ok_or("lease not found")?;
        match lease.status {
            LeaseStatus::Ended(EndReason::Completed) => Ok(()),
            status => Err(format!(
                "lease is {status:?}, {}",
                lease.reason.as_deref().unwrap_or("no reason given")
            )),
        }
    };
    if !eventually(cluster, "does not run a lease over all its devices", done).await {
        return;
    }
    super::lab::contest::run(cluster, devices).await;
    if release_late_leases(cluster, &cleanup_done).await {
        // Notify the checkers that the run is over and all leases are released.
        cluster.judge.observe(&Observation::GivenBack);
    }
}

/// Releases leases created by requests that were still in flight when their clients timed out.
async fn release_late_leases(cluster: &Cluster, cleanup_done: &AtomicBool) -> bool {
    let ended = || {
        let state = leader(cluster).ok_or("no leader")?.1.state();
        let live_lease = state.live_leases().next();
        live_lease.map_or(Ok(()), |lease| Err(describe(cluster, lease)))
    };
    cleanup_done.store(false, SeqCst);
    let has_ended = eventually(cluster, "does not end a late lease", ended).await;
    cleanup_done.store(true, SeqCst);
    has_ended
}

/// Checks that arrays and gated leases end without being released.
async fn finish_sweeps(cluster: &Cluster) -> bool {
    let finished = || {
        let state = leader(cluster).ok_or("no leader")?.1.state();
        let why = |lease: &Arc<Lease>| format!("{} ({:?})", describe(cluster, lease), lease.reason);
        let live_leases = Vec::from_iter(state.live_leases().map(why));
        match live_leases.is_empty() {
            true => check_settled(&state),
            false => Err(live_leases.join(", ")),
        }
    };
    eventually(cluster, "does not finish its gated leases", finished).await
}

/// Checks that every working copy is saved, including those on nodes that were declared lost.
pub(super) async fn save_volumes(cluster: &Cluster) {
    if cluster.has_volumes() && cluster.judge.violations() == 0 {
        let saved = || workspaces::check_saved(cluster, &leader(cluster).ok_or("no leader")?.1.state());
        eventually(cluster, "does not save its volumes", saved).await;
    }
}

/// Submits a command until it is accepted, and returns its log index, or `None` on timeout.
///
/// A reconnected node may report a GPU failure late, which leaves too little capacity until the operator clears it.
async fn submit_until_accepted(cluster: &Cluster, command: Command) -> Option<u64> {
    let deadline_ns = runtime::true_now_ns() + u64::try_from(RECOVERY_TIMEOUT.as_nanos()).unwrap_or(u64::MAX);
    for number in FINAL_CLIENT.. {
        let accepted = clients::submit_once(cluster.clone(), number, command.clone()).await;
        if accepted.is_some() || runtime::true_now_ns() > deadline_ns {
            return accepted;
        }
        runtime::sleep(POLL_INTERVAL).await;
    }
    None
}

/// Releases leases and uncordons nodes until `cleanup_done` is set, since a client's last request may arrive late.
/// Keeps returning repaired GPUs to service afterwards, since their faults may be reported late too.
async fn operator(cluster: Cluster, cleanup_done: Arc<AtomicBool>) {
    while !cluster.is_quiet() {
        runtime::sleep(POLL_INTERVAL).await;
        let Some((node, live)) = leader(&cluster) else { continue };
        let state = live.state();
        let leases = if cleanup_done.load(SeqCst) {
            Vec::new()
        } else {
            cleanup_commands(&state)
        };
        for command in repair_commands(&state).chain(raise_storage_quota(&state)).chain(leases) {
            let envelope = setup::of_operator(node, command);
            // The next iteration retries if the command had no effect.
            let _ = runtime::timeout(REQUEST_TIMEOUT, clients::propose_at_origin(&cluster, &envelope)).await;
        }
    }
}

/// Describes a lease's status according to both the log and the supervisors.
fn describe(cluster: &Cluster, lease: &Lease) -> String {
    let mut text = format!("{} is {:?} in epoch {}", lease.id(), lease.status, lease.epoch);
    let members = lease.placements().flat_map(|placement| {
        let (epoch, attempt) = (placement.epoch, placement.attempt);
        placement.members.iter().map(move |member| (epoch, attempt, member))
    });
    for (epoch, attempt, member) in members.filter(|(.., member)| !member.released) {
        let node = member.allocation.node;
        text.push_str(&format!(
            "; {node} has not released attempt {attempt} of epoch {epoch}, {:?}",
            member.run
        ));
    }
    for machine in cluster.machines.iter() {
        text.push_str(&machine.supervisors.describe(lease.id()));
    }
    text
}

/// Checks that all reservations are cancelled and all run times are reported.
fn check_settled(state: &State) -> Result<(), String> {
    let mut unreported = state.nodes.keys().flat_map(|node| state.requested_run_times(*node));
    match (state.reservations.keys().next(), unreported.next()) {
        (Some(reservation), _) => Err(format!("{reservation} is not cancelled")),
        (_, Some(run)) => Err(format!("the run time of {run:?} is not reported")),
        (None, None) => Ok(()),
    }
}

fn is_account_restricted(state: &State) -> bool {
    let account = state.books.account(&setup::name(setup::TENANT));
    account.is_limited() || account.status != Status::Active
}

fn cleanup_commands(state: &State) -> Vec<Command> {
    let cordoned = state.nodes.values().filter(|node| node.cordoned.is_some());
    let uncordon = cordoned.map(|node| Command::CordonNode {
        node: node.spec.node,
        cordoned: false,
        reason: String::new(),
    });
    // A service ends its own instances, and would replace one that was released.
    let services = state.services.iter().filter(|(_, service)| !service.status.deleting);
    let delete = services.map(|(name, _)| ServiceAction::Delete.on(name.clone()));
    let leases = state
        .live_leases()
        .filter(|lease| lease.requested.kind != LeaseKind::Service && !sweeps::owns(lease));
    let active = leases.filter(|lease| lease.end_reason().is_none());
    let release = active.map(|lease| Command::ReleaseLease { lease: lease.id() });
    let tenant = setup::name(setup::TENANT);
    let reopen = is_account_restricted(state).then(billing::reopen).into_iter().flatten();
    let changed_quota = state.tenants.get(&tenant).filter(|tenant| tenant.quota != setup::QUOTA);
    let quota = changed_quota.map(|_| Command::SetTenant {
        tenant,
        quota: setup::QUOTA,
    });
    let stop = state
        .maintenance()
        .filter(|run| run.stopped.is_none() && run.is_active())
        .map(|_| FleetAction::Stop.into());
    let unclaimed = state
        .reservations
        .keys()
        .filter(|id| state.claimants(**id).next().is_none());
    stop.into_iter()
        .chain(uncordon)
        .chain(delete)
        .chain(release)
        .chain(unclaimed.map(|id| Command::CancelReservation { reservation: *id }))
        .chain(quota)
        .chain(reopen)
        .collect()
}

/// A tenant over its storage quota starts no lease, so the operator lifts the small quota that clients set.
fn raise_storage_quota(state: &State) -> Option<Command> {
    let (tenant, quota) = (setup::name(setup::TENANT), setup::QUOTA);
    state.storage_quota(&tenant).filter(|bytes| *bytes < 1 << 30)?;
    let mut fields = Fields::default();
    fields.storage_bytes_max = Some(1 << 40);
    Some(Command::SetTenant { tenant, quota }.with_fields(fields))
}

fn repair_commands(state: &State) -> impl Iterator<Item = Command> {
    // A failed kernel check needs no operator: it is retried, and clears itself when it passes.
    let unhealthy = state.devices.values().filter(|slot| {
        let needs_clearing = |result: &CheckResult| !result.is_kernel() && result.outcome == CheckOutcome::Failed;
        state.passive_grade(slot) != Grade::Healthy || state.checks_of(slot.device.id).any(needs_clearing)
    });
    // Reset each GPU's health grade.
    unhealthy.map(|slot| Command::GradeDevice {
        node: slot.node,
        edge: HealthEdge {
            device: slot.device.id,
            grade: Grade::Healthy,
            xid: None,
            reason: "it was repaired".to_owned(),
        },
    })
}

fn is_unhealthy(slot: &Slot) -> bool {
    slot.grade != Grade::Healthy
}

/// Checks that all replicas reach the same applied index and have every event, then audits their ledgers
/// (`books`).
pub(super) async fn converge(cluster: &Cluster) {
    cluster.quiesce();
    let caught_up = || {
        let applied_index = cluster.judge.applied_index();
        let applied = |machine: &super::cluster::Machine| Some(machine.live()?.state().applied.index);
        let behind = cluster
            .members()
            .find(|machine| applied(machine) != Some(applied_index));
        behind.map_or(Ok(()), |machine| {
            Err(format!(
                "{} has applied {:?} of {applied_index}",
                machine.id,
                applied(machine)
            ))
        })
    };
    let has_all_events = || {
        let lacking = cluster.members().find_map(|machine| {
            let floor = machine.live()?.events.floor();
            (floor > Cursor::default()).then(|| format!("{} lacks events up to {floor}", machine.id))
        });
        lacking.map_or(Ok(()), Err)
    };
    if eventually(cluster, "does not converge", caught_up).await
        && eventually(cluster, "does not have every event on every replica", has_all_events).await
    {
        for live in cluster.members().filter_map(super::cluster::Machine::live) {
            let (state, tenant) = (live.state(), setup::name(renter::RENTER));
            let balance = mutation::balance(&state, &tenant, cluster.mutant);
            if let Err(error) = books::audit(&state).and_then(|()| books::check_balance(&state, &tenant, balance)) {
                cluster.judge.violate("books", error);
            }
        }
        // Let the subscribers catch up.
        runtime::sleep(Duration::from_secs(3)).await;
    }
}
