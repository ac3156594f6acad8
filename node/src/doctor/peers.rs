//! The ports of the other nodes, as this machine reaches them.

use std::path::Path;

use holdfast_job::diagnosis::{self, Reachability};
use holdfast_proto::port::TUNNEL_PORT;

use super::Check;

const FIX: &str = "open these ports between the nodes in both directions; see operations.md";

pub(crate) async fn checks(data: &Path) -> Vec<Check> {
    match diagnosis::peers(data) {
        Some((node, peers)) if !peers.is_empty() => evaluate(peers.len(), diagnosis::reach(node, &peers).await),
        _ => Vec::new(),
    }
}

fn evaluate(peers: usize, found: Reachability) -> Vec<Check> {
    let mut checks = Vec::from_iter(
        found
            .problems
            .into_iter()
            .map(|problem| Check::warning("peers", problem, FIX)),
    );
    if checks.is_empty() {
        let nodes = if peers == 1 { "node" } else { "nodes" };
        checks.push(Check::ok(
            "peers",
            format!("the ports of {peers} other {nodes} are reachable"),
        ));
    }
    let skipped = |why| Check::skipped("peers", format!("UDP {TUNNEL_PORT} was not tested: {why}"));
    checks.extend(found.tunnel_error.map(skipped));
    checks
}
