//! An operator who drains and demotes a voter. Recovery uncordons it, so the voter set shrinks and grows again.

use std::sync::Arc;

use holdfast_control::departure::departures;
use holdfast_proto::command::Command;
use holdfast_proto::setting::Setting;
use holdfast_proto::time::Span;
use holdfast_storage::CommittedSource;

use super::assembly::SimulatedReplica;
use super::cluster::Cluster;
use super::replace::{leader_state_matches, propose_to_leader};
use crate::mutant::Mutant;
use crate::runtime;
use crate::workload::setup;

/// Share of runs with this operator.
const RUNS_PER_1000: u64 = 150;

/// Lets drains demote voters, in runs with this operator or with maintenance.
///
/// Clients drain so often that every cluster would otherwise shrink to one voter, which tests little of consensus.
pub(super) fn watch_departures(replica: &SimulatedReplica, source: Arc<dyn CommittedSource>, mutant: Option<Mutant>) {
    if is_enabled(mutant) {
        replica.follow_departures(move || departures(&source.state()));
    }
}

pub(super) fn is_enabled(mutant: Option<Mutant>) -> bool {
    mutant.is_none() && (runtime::stream("demotion", &[]).chance(RUNS_PER_1000) || setup::has_fleet_health())
}

pub(super) async fn run(cluster: &Cluster, span_ms: u64) {
    let mut rng = runtime::stream("demotion", &[]);
    if cluster.mutant.is_some() || !rng.chance(RUNS_PER_1000) {
        return;
    }
    let end_ns = runtime::true_now_ns() + span_ms * 1_000_000;
    let voters = Vec::from_iter(cluster.nodes().into_iter().filter(|node| !cluster.is_learner(*node)));
    let node = *rng.pick(&voters).expect("a cluster has a voter");
    // Clients uncordon nodes occasionally, which restarts the demotion.
    while runtime::true_now_ns() < end_ns {
        let command = if leader_state_matches(cluster, |state| state.drains.contains_key(&node)) {
            let accept_data_loss = true;
            let setting = Box::new(Setting::Demote { node, accept_data_loss });
            Command::Set { setting }
        } else {
            let (span, reason) = (Span(100), String::new());
            Command::DrainNode { node, span, reason }
        };
        propose_to_leader(cluster, |member| setup::of_operator(member, command.clone())).await;
    }
}
