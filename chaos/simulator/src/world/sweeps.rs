//! Job array workload: a tenant with a small quota submits arrays and dependent leases, releases tasks and reruns
//! failed arrays. A gated lease is one that waits for admission, e.g. for its dependencies or quota.

use std::time::Duration;

use holdfast_proto::array::{ArraySpec, MatrixAxis, RerunTasks, TaskId};
use holdfast_proto::command::{Command, CreateLease};
use holdfast_proto::fields::Fields;
use holdfast_proto::gate::GateAction;
use holdfast_proto::id::{Digest, LeaseId, TokenId};
use holdfast_proto::lease::{EndReason, Plan};
use holdfast_proto::lease_token::LeaseToken;
use holdfast_proto::restart::Restart;
use holdfast_proto::setting::{Sealed, Setting};
use holdfast_proto::tenant::Quota;
use holdfast_proto::time::Span;
use holdfast_proto::version::RELEASE_0_4;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;

use super::clients;
use super::cluster::{Cluster, Machine};
use super::supervisors::SUCCEEDS;
use crate::mutant::Mutant;
use crate::random::Stream;
use crate::runtime;
use crate::workload::{client, setup};

const TENANT: &str = "sweeper";
/// The label of every array.
pub(super) const ARRAY: &str = "sweep";
const RUNS_PER_1000: u64 = 300;
/// Limits on the backlog, which the cluster must finish unaided once the faults end.
const GATED_MAX: usize = 4;
const TASKS_MAX: u64 = 6;
/// This client is slow to simulate, so it stops early in long runs.
const ACTIVE_NS: u64 = 12_000_000_000;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether this simulation run includes the tenant.
pub(super) fn is_enabled(cluster: &Cluster) -> bool {
    let sampled = || runtime::stream("with-task", &[]).chance(RUNS_PER_1000);
    cluster.mutant.map_or_else(sampled, Mutant::needs_sweeps)
}

pub(super) fn owns(lease: &Lease) -> bool {
    lease.requested.tenant.as_str() == TENANT
}

/// Submits commands based on a random replica's state, which may be stale.
pub(super) async fn run(cluster: Cluster) {
    let mut rng = runtime::stream("sweeper", &[]);
    // Mutants are found with fixed seeds, which these options would change.
    let mut options = cluster
        .mutant
        .is_none()
        .then(|| runtime::stream("sweeper-options", &[]));
    let end_ns = runtime::true_now_ns() + ACTIVE_NS;
    while !cluster.is_closed() && runtime::true_now_ns() < end_ns {
        let live = rng.pick(&cluster.machines[..]).and_then(Machine::live);
        if let Some(command) = live.and_then(|live| choose(&live.state(), &mut rng, options.as_mut())) {
            let origin = *rng.pick(&cluster.nodes()).expect("a cluster has a node");
            let envelope = setup::of_operator(origin, command);
            // Ignore the result: the next iteration reads the state again.
            let _ = runtime::timeout(RESPONSE_TIMEOUT, clients::propose_at_origin(&cluster, &envelope)).await;
        }
        runtime::sleep(Duration::from_millis(rng.between(10, 120))).await;
    }
}

fn choose(state: &State, rng: &mut Stream, options: Option<&mut Stream>) -> Option<Command> {
    let tenant = setup::name(TENANT);
    if !state.tenants.contains_key(&tenant) || rng.chance(30) {
        // Every request fits the smallest quota.
        let devices_max = rng.between(2, 6) as u32;
        let quota = Quota { devices_max };
        return Some(Command::SetTenant { tenant, quota });
    }
    let own = state.leases.values().filter(|lease| owns(lease));
    let own = Vec::from_iter(own.map(|lease| lease.id()));
    let gated = Vec::from_iter(state.gates().map(|(lease, _)| lease.id()));
    let recent = [&own[own.len().saturating_sub(4)..], &gated[..]].concat();
    let mut fields = Fields::default();
    match rng.below(100) {
        0..3 => return rng.pick(&recent).map(|&lease| Command::ReleaseLease { lease }),
        3..9 => {
            let task = TaskId::new(*rng.pick(&gated)?, rng.below(TASKS_MAX) as u32);
            let options = options.filter(|_| state.cluster.level >= RELEASE_0_4);
            let Some(last) = options.and_then(|rng| rng.chance(600).then(|| rng.between(0, 2 * TASKS_MAX))) else {
                return Some(GateAction::ReleaseTask(task).into());
            };
            let range = ArraySpec::parse(&format!("{}-{last}:{}", task.index, 1 + last % 2), Vec::new()).ok()?;
            let setting = Box::new(Setting::ReleaseTasks(task.array, Box::new(range)));
            return Some(Command::Set { setting });
        }
        _ if gated.len() >= GATED_MAX => return None,
        9..40 => fields.array = Some(Box::new(array(rng))),
        40..75 => {
            let arrays = state.arrays();
            let failed =
                Vec::from_iter(arrays.filter(|array| array.ended.is_some_and(|end| end.0 != EndReason::Completed)));
            let array = rng.pick(&failed)?;
            fields.array = Some(Box::new(array.spec().clone()));
            fields.rerun = rng.pick(&array.runs).copied();
        }
        _ => fields.wait_for_quota = rng.chance(700).then_some(true),
    }
    let per_1000 = if fields.array.is_some() { 150 } else { 450 };
    fields.after = dependencies(&recent, per_1000, rng);
    fields.after_any = dependencies(&recent, per_1000, rng);
    let mut lease = request(&fields, rng);
    if let Some(rng) = options.filter(|_| state.cluster.level >= RELEASE_0_4) {
        add_options(state, &mut lease, &mut fields, rng);
    }
    Some(Command::CreateLease(Box::new(lease)).with_fields(fields))
}

/// Sets what a job from `sbatch` may have.
fn add_options(state: &State, lease: &mut CreateLease, fields: &mut Fields, rng: &mut Stream) {
    fields.begin = rng
        .chance(150)
        .then(|| state.applied.stamp.plus(Span(rng.between(1, 1_500))));
    fields.after_failure = fields.after_any.clone().filter(|_| rng.chance(400));
    fields.restart = rng
        .pick(&[None, Some(Restart::Requeue), Some(Restart::Never)])
        .copied()
        .flatten();
    if rng.chance(300) {
        let sealed = Sealed {
            key: "k".to_owned(),
            data: "d".to_owned(),
        };
        fields.token = Some(Box::new(LeaseToken::new(
            TokenId(rng.below(u64::MAX)),
            Digest([7; 32]),
            sealed,
        )));
    }
    if fields.rerun.is_some() && rng.chance(500) {
        let mut tasks = RerunTasks::default();
        tasks.failed = rng.chance(500);
        tasks.indexes = ArraySpec::parse("0-3", Vec::new()).ok().filter(|_| !tasks.failed);
        fields.rerun_tasks = Some(Box::new(tasks));
    }
    if fields.array.is_none() && lease.terms.plan == Plan::OnDemand && rng.chance(150) {
        let request = &mut lease.request;
        (request.devices_min, request.devices_max, request.single_node) = (0, 0, false);
        (
            request.cpu_milli_per_device,
            request.memory_mib_per_device,
            fields.nodes,
        ) = (1_000, 1_000, Some(2));
    }
}

fn dependencies(leases: &[LeaseId], per_1000: u64, rng: &mut Stream) -> Option<Vec<LeaseId>> {
    let count = rng.chance(per_1000).then(|| rng.between(1, 2))?;
    (0..count).map(|_| rng.pick(leases).copied()).collect()
}

fn array(rng: &mut Stream) -> ArraySpec {
    let (count, step) = (rng.between(1, TASKS_MAX), rng.between(1, 2));
    let values = Vec::from_iter((0..count).map(|_| rng.chance(600).to_string()));
    let spec = match rng.chance(600) {
        true => ArraySpec::parse("", vec![MatrixAxis::new(SUCCEEDS.to_owned(), values)]),
        false => ArraySpec::parse(&format!("1-{}:{step}", count * step), Vec::new()),
    };
    let mut spec = spec.expect("the array is within the limits");
    spec.running_max = rng.chance(600).then(|| rng.between(1, 3) as u32);
    spec
}

fn request(fields: &Fields, rng: &mut Stream) -> CreateLease {
    let devices = if rng.chance(200) { 2 } else { 1 };
    // A few workloads outlast their one-second lease.
    let work_ms = if rng.chance(50) { 1_200 } else { rng.between(20, 400) };
    let mut lease = client::lease(devices, work_ms, rng.chance(300).into(), false);
    (lease.tenant, lease.terms.duration) = (setup::name(TENANT), Span::seconds(1));
    lease.label = fields.array.is_some().then(|| setup::name(ARRAY));
    lease.terms.plan = if rng.chance(150) { Plan::Spot } else { Plan::OnDemand };
    // A GPU costs one micro for each millisecond. The small caps run out, and the large ones limit concurrency.
    let cap_max = if rng.chance(600) { 1_000 } else { 8_000 };
    lease.terms.cap_micros = rng.chance(400).then(|| rng.between(100, cap_max));
    lease
}
