//! Two groups of a lab, which borrow and reclaim each other's GPUs while the operator changes guarantees and the network.

pub(super) mod contest;
pub(super) mod shared;

use std::time::Duration;

use holdfast_proto::command::{Command, Envelope};
use holdfast_proto::fields::Fields;
use holdfast_proto::lease::{Plan, Spread};
use holdfast_proto::setting::Setting;
use holdfast_proto::time::Span;
use holdfast_proto::topology::Topology;
use holdfast_proto::version::RELEASE_0_4;
use holdfast_storage::machine::{State, invariant};

use super::cluster::Cluster;
use super::{clients, heal};
use crate::random::Stream;
use crate::runtime;
use crate::workload::{client, setup};

const GROUPS: [&str; 2] = ["physics", "biology"];
const LEVEL: &str = "leaf";
const LEASES_MAX: usize = 3;

/// Share of runs with guarantees, shared volumes and a network topology.
const LABS_PER_1000: u64 = 150;

pub(super) fn is_enabled(cluster: &Cluster) -> bool {
    cluster.mutant.is_none() && runtime::stream("labs", &[]).chance(LABS_PER_1000)
}

/// Ignores the result, because callers read the state again.
async fn send(cluster: &Cluster, envelope: &Envelope) {
    let _ = runtime::timeout(Duration::from_secs(3), clients::propose_at_origin(cluster, envelope)).await;
}

/// Sends an operator's command to the leader, if there is one.
async fn propose(cluster: &Cluster, command: Command) {
    if let Some((node, _)) = heal::leader(cluster) {
        send(cluster, &setup::of_operator(node, command)).await;
    }
}

pub(super) async fn run(cluster: Cluster) {
    let mut rng = runtime::stream("lab", &[]);
    while !cluster.is_closed() {
        let leader = heal::leader(&cluster).map(|(node, live)| (node, live.state()));
        if let Some((node, state)) = leader.filter(|(_, state)| state.cluster.level >= RELEASE_0_4) {
            if let Err(problem) = check(&state).and(shared::check(&state)) {
                return cluster.judge.violate("lab", problem);
            }
            if let Some(command) = next_command(&state, &mut rng) {
                propose(&cluster, command).await;
            }
            let tenant = setup::name(GROUPS[rng.below(2) as usize]);
            send(&cluster, &shared::next_command(&state, (node, &tenant), &mut rng)).await;
        }
        runtime::sleep(Duration::from_millis(rng.between(200, 1_500))).await;
    }
}

/// Checks that a group keeps no more GPUs from being reclaimed than it is guaranteed, and risks none while it has no more.
fn check(state: &State) -> Result<(), String> {
    if let Some(violation) = invariant::check(state).first() {
        return Err(violation.to_string());
    }
    for group in GROUPS.map(setup::name) {
        let guarantee: u32 = state.guarantees_of(&group).values().sum();
        let own = || {
            state
                .leases_of(Some(&group), None)
                .filter(|lease| lease.end_reason().is_none())
        };
        let (borrowing, safe): (Vec<_>, Vec<_>) = own()
            .filter(|lease| lease.keeps_placement())
            .partition(|lease| state.reclaimable_from(lease).is_some());
        let safe: u32 = safe.iter().map(|lease| lease.devices).sum();
        if safe > guarantee && state.lent_models().next().is_some() {
            return Err(format!(
                "{group} is guaranteed {guarantee} GPUs, but {safe} cannot be reclaimed"
            ));
        }
        if !borrowing.is_empty() && own().map(|lease| lease.requested.request.devices_max).sum::<u32>() <= guarantee {
            return Err(format!("{} borrows within the guarantee of {group}", borrowing[0].id()));
        }
    }
    Ok(())
}

fn next_command(state: &State, rng: &mut Stream) -> Option<Command> {
    let (tenant, mut fields) = (setup::name(rng.pick(&GROUPS)?), Fields::default());
    let own = state
        .leases_of(Some(&tenant), None)
        .filter(|lease| lease.end_reason().is_none());
    let leases = Vec::from_iter(own.map(|lease| lease.id()));
    let command = match rng.below(20) {
        number if number < 2 || !state.tenants.contains_key(&tenant) => {
            fields.guarantees = Some([(setup::name("h100"), rng.below(13) as u32)].into());
            fields.reclaim_wait_ms = Some(rng.below(5_000));
            fields.storage_bytes_max = Some(3 << 30);
            Command::SetTenant {
                tenant,
                quota: setup::QUOTA,
            }
        }
        number if number == 2 || state.levels().is_empty() => {
            let mut topology = Topology::default();
            topology.levels.push(setup::name(LEVEL));
            for node in state.present_nodes() {
                let domains = [(setup::name(LEVEL), rng.below(2).to_string())];
                topology.nodes.insert(node.spec.label.clone(), domains.into());
            }
            Command::Set {
                setting: Box::new(Setting::Topology(Box::new(topology))),
            }
        }
        3 => Command::ReleaseLease {
            lease: *rng.pick(&leases)?,
        },
        _ if leases.len() < LEASES_MAX => {
            let mut lease = client::lease(
                rng.between(1, 10) as u32,
                rng.between(2_000, 50_000),
                0,
                rng.chance(500),
            );
            fields.mounts = shared::mount(state, &tenant).filter(|_| rng.chance(400));
            (lease.tenant, lease.request.spread, lease.terms.plan) = (tenant, Spread::Pack, Plan::OnDemand);
            lease.terms.grace = Span::seconds(1);
            lease.request.devices_max += if rng.chance(200) { 3 } else { 0 };
            fields.no_borrow = rng.chance(200).then_some(true);
            fields.within = rng.chance(300).then(|| setup::name(LEVEL));
            Command::CreateLease(Box::new(lease))
        }
        _ => return None,
    };
    Some(command.with_fields(fields))
}
