//! A tenant with a small quota that submits arrays and chains of leases, releases tasks and reruns what failed.

use std::time::Duration;

use holdfast_proto::array::{ArraySpec, MatrixAxis, TaskId};
use holdfast_proto::command::Command;
use holdfast_proto::fields::Fields;
use holdfast_proto::gate::GateAction;
use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::{EndReason, Plan};
use holdfast_proto::tenant::Quota;
use holdfast_proto::time::Span;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Lease;

use super::cluster::{Cluster, Machine};
use super::people;
use super::supervisors::SUCCEEDS;
use crate::mutant::Mutant;
use crate::random::Stream;
use crate::runtime;
use crate::workload::{client, setup};

const TENANT: &str = "sweeper";
/// The label of every array.
pub(super) const ARRAY: &str = "sweep";
const WORLDS_PER_1000: u64 = 300;
/// These bound the backlog, which a healed cluster must finish by itself.
const GATED_MAX: usize = 4;
const TASKS_MAX: u64 = 6;
/// It makes a world slow, so it leaves a long one early.
const ACTIVE_NS: u64 = 12_000_000_000;
const RESPONSE_WAIT: Duration = Duration::from_secs(1);

/// Whether this world has the tenant.
pub(super) fn is_drawn(cluster: &Cluster) -> bool {
    let drawn = || runtime::stream("with-task", &[]).chance(WORLDS_PER_1000);
    cluster.mutant.map_or_else(drawn, Mutant::needs_sweeps)
}

pub(super) fn owns(lease: &Lease) -> bool {
    lease.requested.tenant.as_str() == TENANT
}

/// Acts on the state of any replica, however stale.
pub(super) async fn run(cluster: Cluster) {
    let mut draws = runtime::stream("sweeper", &[]);
    let end_ns = runtime::true_now_ns() + ACTIVE_NS;
    while !cluster.is_closed() && runtime::true_now_ns() < end_ns {
        let live = draws.pick(&cluster.machines[..]).and_then(Machine::live);
        if let Some(command) = live.and_then(|live| choose(&live.state(), &mut draws)) {
            let origin = *draws.pick(&cluster.nodes()).expect("a cluster has a node");
            let envelope = setup::of_operator(origin, command);
            // The outcome shows in the state.
            let _ = runtime::timeout(RESPONSE_WAIT, people::propose_there(&cluster, &envelope)).await;
        }
        runtime::sleep(Duration::from_millis(draws.between(10, 120))).await;
    }
}

fn choose(state: &State, draws: &mut Stream) -> Option<Command> {
    let tenant = setup::name(TENANT);
    if !state.tenants.contains_key(&tenant) || draws.chance(30) {
        // Every request fits the smallest quota.
        let devices_max = draws.between(2, 6) as u32;
        let quota = Quota { devices_max };
        return Some(Command::SetTenant { tenant, quota });
    }
    let own = state.leases.values().filter(|lease| owns(lease));
    let own = Vec::from_iter(own.map(|lease| lease.id()));
    let gated = Vec::from_iter(state.gates().map(|(lease, _)| lease.id()));
    let recent = [&own[own.len().saturating_sub(4)..], &gated[..]].concat();
    let mut fields = Fields::default();
    match draws.below(100) {
        0..3 => return draws.pick(&recent).map(|&lease| Command::ReleaseLease { lease }),
        3..9 => {
            let task = TaskId::new(*draws.pick(&gated)?, draws.below(TASKS_MAX) as u32);
            return Some(GateAction::ReleaseTask(task).into());
        }
        _ if gated.len() >= GATED_MAX => return None,
        9..40 => fields.array = Some(Box::new(array(draws))),
        40..75 => {
            let arrays = state.arrays();
            let failed =
                Vec::from_iter(arrays.filter(|array| array.ended.is_some_and(|end| end.0 != EndReason::Completed)));
            let array = draws.pick(&failed)?;
            fields.array = Some(Box::new(array.spec().clone()));
            fields.rerun = draws.pick(&array.runs).copied();
        }
        _ => fields.wait_for_quota = draws.chance(700).then_some(true),
    }
    let per_1000 = if fields.array.is_some() { 150 } else { 450 };
    fields.after = dependencies(&recent, per_1000, draws);
    fields.after_any = dependencies(&recent, per_1000, draws);
    Some(request(fields, draws))
}

fn dependencies(leases: &[LeaseId], per_1000: u64, draws: &mut Stream) -> Option<Vec<LeaseId>> {
    let count = draws.chance(per_1000).then(|| draws.between(1, 2))?;
    (0..count).map(|_| draws.pick(leases).copied()).collect()
}

fn array(draws: &mut Stream) -> ArraySpec {
    let (count, step) = (draws.between(1, TASKS_MAX), draws.between(1, 2));
    let values = Vec::from_iter((0..count).map(|_| draws.chance(600).to_string()));
    let spec = match draws.chance(600) {
        true => ArraySpec::parse("", vec![MatrixAxis::new(SUCCEEDS.to_owned(), values)]),
        false => ArraySpec::parse(&format!("1-{}:{step}", count * step), Vec::new()),
    };
    let mut spec = spec.expect("the array is within the limits");
    spec.running_max = draws.chance(600).then(|| draws.between(1, 3) as u32);
    spec
}

fn request(fields: Fields, draws: &mut Stream) -> Command {
    let devices = if draws.chance(200) { 2 } else { 1 };
    // A few run out of time.
    let work_ms = if draws.chance(50) {
        1_200
    } else {
        draws.between(20, 400)
    };
    let mut lease = client::lease(devices, work_ms, draws.chance(300).into(), false);
    (lease.tenant, lease.terms.duration) = (setup::name(TENANT), Span::seconds(1));
    lease.label = fields.array.is_some().then(|| setup::name(ARRAY));
    lease.terms.plan = if draws.chance(150) { Plan::Spot } else { Plan::OnDemand };
    // A GPU costs one micro for each millisecond. The small caps run out, and the large ones limit concurrency.
    let most = if draws.chance(600) { 1_000 } else { 8_000 };
    lease.terms.cap_micros = draws.chance(400).then(|| draws.between(100, most));
    Command::CreateLease(Box::new(lease)).with_fields(fields)
}
