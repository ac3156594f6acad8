//! Generates a gateway's commands: health reports, drains, rollups, and the leader's scaling decisions.
//!
//! Requests are not simulated, so the reports are random. They are based on this replica's state, which may be stale.

use std::sync::Arc;
use std::time::Duration;

use holdfast_consensus::Propose;
use holdfast_proto::command::by_node;
use holdfast_proto::id::{NodeId, TokenId};
use holdfast_proto::service::{Finding, KeyUsage, RequestCounts, Rollup, Service, ServiceAction};
use holdfast_proto::version::UNATTENDED;
use holdfast_storage::machine::State;
use holdfast_storage::machine::service::Phase;

use super::assembly::LiveReplica;
use crate::random::Stream;
use crate::runtime;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) async fn run(node: NodeId, live: LiveReplica, propose: Arc<dyn Propose>, mut rng: Stream) {
    loop {
        runtime::sleep(POLL_INTERVAL).await;
        let state = live.source.state();
        for (name, service) in state.services.iter() {
            for action in actions(node, &state, service, &mut rng) {
                propose.propose(by_node(node, action.on(name.clone()))).await;
            }
        }
    }
}

fn actions(node: NodeId, state: &State, service: &Service, rng: &mut Stream) -> Vec<ServiceAction> {
    let mut actions = Vec::new();
    let is_supported = state.cluster.level >= UNATTENDED;
    let is_on_probation = is_supported && service.fallback().is_some();
    // Runs are too short for the scheduler to rebalance often.
    let oldest = service
        .instances
        .keys()
        .next()
        .filter(|_| is_supported && rng.chance(10));
    actions.extend(oldest.copied().map(ServiceAction::Rebalance));
    for instance in state.instances(service) {
        let Some((_, fence)) = instance.running().filter(|(host, _)| *host == node) else {
            continue;
        };
        let finding = match instance.phase() {
            Phase::Draining if rng.chance(400) => Finding::Drained,
            Phase::Starting | Phase::Unhealthy if rng.chance(400) => Finding::Healthy,
            Phase::Starting | Phase::Ready if rng.chance(20) => {
                Finding::Unhealthy("the health check returned 503".to_owned())
            }
            Phase::Ready if is_on_probation && rng.chance(300) => Finding::Serving,
            Phase::Ready if is_on_probation && rng.chance(300) => Finding::Failing(5, 5),
            _ => continue,
        };
        actions.push(ServiceAction::Report {
            node,
            lease: instance.id,
            fence,
            finding,
        });
    }
    if rng.chance(50) {
        actions.push(ServiceAction::Scale {
            to: rng.below(6) as u32,
            reason: "drawn".to_owned(),
        });
    }
    if rng.chance(50) {
        let usage = vec![KeyUsage {
            key: TokenId(1),
            counts: RequestCounts {
                requests: 1,
                ..RequestCounts::default()
            },
        }];
        let rollup = ServiceAction::Meter(Rollup {
            node,
            serial: state.applied.index,
            usage,
            latency: Default::default(),
        });
        // Send it twice, to exercise deduplication.
        actions.extend([rollup.clone(), rollup]);
    }
    actions
}
