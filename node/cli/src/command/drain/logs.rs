//! Finds the leases whose logs would be lost with a node, because no drain has copied them.

use std::time::Duration;

use holdfast_client::Client;
use holdfast_client::wire::lease::LeaseList;
use holdfast_client::wire::node::{DrainView, NodeList};
use holdfast_proto::id::NodeId;
use holdfast_proto::limits::ENDED_LEASE_MS;
use holdfast_proto::node::NodeRole;
use serde_json::Value;

use crate::command::page;

/// Maximum time that a drain or node removal waits for the list.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
const NAMED_MAX: usize = 50;

/// Formats the leases with logs on `node`, noting if the list is incomplete. `None` if there are none.
pub(in crate::command) async fn leases_on(client: &Client, node: NodeId, now_ms: u64) -> Option<String> {
    let mut found = Vec::new();
    let searched = tokio::time::timeout(SEARCH_TIMEOUT, search(client, node, now_ms, &mut found)).await;
    match (matches!(searched, Ok(Some(true))), found.is_empty()) {
        (true, true) => None,
        (true, false) => Some(found.join(", ")),
        (false, true) => Some("any lease that ran there".to_owned()),
        (false, false) => Some(format!("{} and any other lease that ran there", found.join(", "))),
    }
}

/// Whether a node's role lets it hold copies of other nodes' logs. True if unknown.
pub(super) async fn may_hold_copies(client: &Client, node: NodeId) -> bool {
    let Ok(list) = client.get::<NodeList>("/v1/nodes?consistency=stale").await else {
        return true;
    };
    let role = list.body.nodes.iter().find(|one| one.id == node).map(|one| &one.role);
    !matches!(role, Some(NodeRole::Worker | NodeRole::Witness))
}

/// Returns whether all leases were checked.
async fn search(client: &Client, node: NodeId, now_ms: u64, found: &mut Vec<String>) -> Option<bool> {
    let path = format!("/v1/nodes/{node}/drain");
    let drain = client.get::<DrainView>(&path).await;
    if drain.is_ok_and(|drain| drain.body.logs_copied == Some(true)) {
        return Some(true);
    }
    let mut is_complete = true;
    for query in ["&tasks=true&ended=false", "&tasks=true&ended=true"] {
        let all = page::fetch(client, ("/v1/leases", query), 1_000, |list: &mut LeaseList| {
            &mut list.leases
        })
        .await
        .ok()?;
        is_complete &= all.total == Some(all.list.leases.len() as u64);
        for lease in &all.list.leases {
            let id = lease.id.to_string();
            if found.contains(&id) || (lease.status == "ended" && lease.since_ms + ENDED_LEASE_MS < now_ms) {
                continue;
            }
            let mut ran_there = lease.members.iter().any(|member| member.node == node);
            // `members` shows at most the latest placement. Look for earlier ones in the event log.
            if !ran_there && lease.epoch > u32::from(!lease.members.is_empty()) {
                let path = format!("/v1/events?from=start&limit=100&type=placement-committed&lease={id}");
                let placements: Value = client.get(&path).await.ok()?.body;
                ran_there = placements["events"]
                    .as_array()?
                    .iter()
                    .any(|event| event["data"].to_string().contains(&node.to_string()));
                is_complete &= ran_there || placements["end"] == true;
            }
            found.extend(ran_there.then_some(id));
            if found.len() == NAMED_MAX {
                return Some(false);
            }
        }
    }
    Some(is_complete)
}
