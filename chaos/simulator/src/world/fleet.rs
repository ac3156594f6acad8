//! Stands in for a node's health monitor, download cache, shutdowns and maintenance commands, with random results.

use std::sync::Arc;
use std::time::Duration;

use holdfast_consensus::Propose;
use holdfast_proto::checkpoint::CheckpointChange;
use holdfast_proto::command::{Command, by_node};
use holdfast_proto::fleet::{FleetAction, NodeHealth, Risk, StepPhase};
use holdfast_proto::id::NodeId;
use holdfast_proto::setting::Setting;
use holdfast_proto::stall::QuietRanks;
use holdfast_proto::version;
use holdfast_storage::machine::State;

use super::assembly::LiveReplica;
use crate::random::Stream;
use crate::runtime;

const POLL_INTERVAL: Duration = Duration::from_millis(400);

/// Returns a command that migrates one of the node's leases. The cause changes every 64 log entries.
fn migration_command(state: &State, node: NodeId) -> Option<Command> {
    let (lease, fence) = state
        .live_leases()
        .filter(|lease| lease.requested.workload.checkpoints && lease.nodes().any(|member| member == node))
        .find_map(|lease| Some((lease.id(), lease.checkpoint_fence()?)))?;
    let change = Box::new(match state.applied.index / 64 % 3 {
        0 => CheckpointChange::Evacuate { fence },
        1 => CheckpointChange::Evict { fence },
        _ => CheckpointChange::FetchFailed { fence },
    });
    Some(Command::ChangeCheckpoints { lease, change })
}

/// Returns a stall report: the leases that show no activity on this node. All nodes pick the same ones, so that
/// gangs stall too.
fn quiet_ranks(state: &State, node: NodeId) -> Option<QuietRanks> {
    let period = state.applied.index / 64;
    let quiet = state
        .leases_on(node)
        .into_iter()
        .filter(|lease| (lease.index + period).is_multiple_of(3));
    // `level` is the cluster version, and `applied.stamp` is the cluster time of the last applied entry.
    let is_due = state.cluster.level >= version::ACCOUNTING && state.applied.index % 8 == 3;
    let incarnation = state.nodes.get(&node)?.incarnation.filter(|_| is_due)?;
    Some(QuietRanks::new(
        incarnation,
        quiet.map(|lease| (lease, state.applied.stamp)),
    ))
}

pub(super) async fn run(node: NodeId, live: LiveReplica, propose: Arc<dyn Propose>, mut rng: Stream) {
    loop {
        runtime::sleep(POLL_INTERVAL).await;
        let state = live.source.state();
        let running = state.maintenance().filter(|run| {
            run.steps
                .iter()
                .any(|step| step.node == node && step.phase == StepPhase::Running)
        });
        let action = match running {
            Some(run) => FleetAction::Finish(node, run.run, rng.chance(100).then(|| "the command failed".to_owned())),
            None if state.cluster.level >= version::FLEET_HEALTH
                && (state.health_of(node).is_none() || rng.chance(150)) =>
            {
                let risk = |device| Risk {
                    device,
                    score: 90,
                    warned: Some(state.applied.stamp),
                    evidence: vec!["drawn".to_owned()],
                };
                let risks = state
                    .devices_of(node)
                    .filter(|_| rng.chance(200))
                    .map(|slot| risk(slot.device.id))
                    .collect();
                let idle = state.leases_on(node).into_iter().filter(|_| rng.chance(300)).collect();
                FleetAction::Report(
                    node,
                    NodeHealth {
                        risks,
                        idle,
                        maintainable: true,
                    },
                )
            }
            None if state.cluster.level >= version::ACCOUNTING && state.applied.index.is_multiple_of(16) => {
                let cached = state
                    .leases_on(node)
                    .into_iter()
                    .map(|lease| (lease.to_string(), lease.index));
                let setting = Box::new(Setting::Downloads(node, cached.collect()));
                propose.propose(by_node(node, Command::Set { setting })).await;
                continue;
            }
            None if state.cluster.level >= version::ACCOUNTING && state.applied.index % 64 == 1 => {
                if let Some(command) = migration_command(&state, node) {
                    propose.propose(by_node(node, command)).await;
                }
                continue;
            }
            None if let Some(quiet) = quiet_ranks(&state, node) => FleetAction::ReportQuiet(node, quiet),
            None => continue,
        };
        propose.propose(by_node(node, action.into())).await;
    }
}
