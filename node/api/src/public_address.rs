//! The addresses that customers are given: the storefront's host name where it leads to the nodes, which may know
//! themselves only by private addresses.

use holdfast_storage::machine::State as Machine;
use holdfast_storage::machine::state::Node;
use reqwest::Url;

fn host_and_port(state: &Machine) -> Option<(String, u16)> {
    let url = Url::parse(state.storefront()?.url.as_deref()?).ok()?;
    Some((url.host_str()?.to_owned(), url.port_or_known_default()?))
}

/// Returns the API's public `host:port`.
pub(crate) fn api(state: &Machine) -> Option<String> {
    host_and_port(state).map(|(host, port)| format!("{host}:{port}"))
}

/// Returns the public `host:port` of another port of a node.
///
/// A storefront URL whose port is not the node's names a load balancer, which may forward no other port.
pub(crate) fn of_port(state: &Machine, node: &Node, port: u16) -> Option<String> {
    let (host, api_port) = host_and_port(state)?;
    (api_port == node.spec.address.main_port).then(|| format!("{host}:{port}"))
}

/// Returns the public URL of a node's gateway, unless its configuration has set `reported`.
pub(crate) fn of_gateway(state: &Machine, node: &Node, reported: &str) -> Option<String> {
    let mut own = node.spec.address.clone();
    own.main_port = reported.rsplit_once(':')?.1.parse().ok()?;
    let public = of_port(state, node, own.main_port).filter(|_| reported == format!("https://{own}"))?;
    Some(format!("https://{public}"))
}
