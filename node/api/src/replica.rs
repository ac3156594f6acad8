//! `/v1/cluster/replicas`: the Raft status that each node reports of itself.

use axum::extract::{Query, State};
use axum::response::Response;
use holdfast_client::wire::cluster::LEADER_SILENT_MS;
use holdfast_client::wire::replica::{ReplicaList, ReplicaView};
use holdfast_proto::id::NodeId;
use serde::Deserialize;

use crate::problem::Failure;
use crate::read::read;
use crate::{Api, peer};

#[derive(Deserialize)]
pub(crate) struct ReplicaQuery {
    consistency: Option<String>,
}

/// Lists each replica's Raft role and progress. Needs no leader.
#[utoipa::path(get, path = "/v1/cluster/replicas", tag = "cluster",
    params(("consistency" = Option<String>, Query, description = "For the list of members: `stale` (default) or `linearizable`")),
    responses((status = 200, description = "Replicas", body = ReplicaList)))]
pub(crate) async fn list(State(api): State<Api>, Query(query): Query<ReplicaQuery>) -> Result<Response, Failure> {
    let reading = read(&api, query.consistency.as_deref().or(Some("stale"))).await?;
    let state = &reading.state;
    let nodes: Vec<NodeId> = state.present_nodes().map(|node| node.spec.node).collect();
    let replies = peer::latest(&api, &nodes).await;
    let report = |node: &NodeId| replies.get(node)?.report.as_deref();

    // A deposed leader may not know it yet, so the claim with the highest term wins.
    let own = api.parts().standing.leadership();
    let claims = nodes.iter().filter_map(|node| {
        let (leader, term, heard_ms_ago) = match report(node) {
            Some(report) => (report.leader, report.term, report.leader_heard_ms_ago),
            None => (own.leader, own.term, own.heard_ms_ago),
        };
        (leader == Some(*node) && heard_ms_ago? <= LEADER_SILENT_MS).then_some((term, *node))
    });
    let leader = claims.max().map(|(_, node)| node);

    let views = state.present_nodes().map(|node| {
        let (id, spec) = (node.spec.node, &node.spec);
        let role = match state.cluster.voters.contains(&id) {
            _ if leader == Some(id) => "leader",
            true => "voter",
            false => "learner",
        };
        ReplicaView {
            node: id,
            label: spec.label.clone(),
            zone: spec.zone.clone(),
            role: role.to_owned(),
            reachable: replies.contains_key(&id),
            term: report(&id).map(|report| report.term),
            applied: report(&id).map(|report| report.applied),
            leader_heard_ms_ago: report(&id).and_then(|report| report.leader_heard_ms_ago),
        }
    });
    let mut replicas: Vec<ReplicaView> = views.collect();
    replicas.sort_by_key(|replica| (replica.role == "learner", replica.label.clone()));
    Ok(reading.respond(&ReplicaList { replicas }))
}
