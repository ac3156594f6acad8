//! Checks that a joining machine can be reached at the address that it advertises, before it uses up a token.

use axum::http::{HeaderValue, StatusCode};
use holdfast_base::join::{JoinRequest, probe};
use holdfast_client::wire::cluster::ClusterWarning;
use holdfast_net::reach::unreachable;
use holdfast_proto::command::Command;
use holdfast_proto::port::Port;

use crate::Api;
use crate::problem::Failure;
use crate::read::fresh;

/// Probes the machine only if its join token is valid, so that nobody without one can make a node contact an address.
/// The state machine rejects invalid tokens later.
///
/// A port that only one feature needs gives a warning. `header` may name the SSH port, as `ssh=PORT`.
pub(super) async fn check(
    api: &Api,
    request: &JoinRequest,
    header: &HeaderValue,
) -> Result<Option<ClusterWarning>, Failure> {
    let Ok(Command::AdmitNode { token, secret, spec }) = request.command() else {
        return Ok(None);
    };
    let mut state = api.parts().committed.state();
    if !state.join_tokens.contains_key(&token) {
        state = fresh(api).await?.state;
    }
    let is_token_valid = state.join_tokens.get(&token).is_some_and(|join| {
        let fleet = state.fleet_token(token);
        let has_uses_left = fleet.map_or(join.used_by.is_none(), |(used, uses)| used < uses);
        join.token.secret == secret
            && !join.revoked
            && has_uses_left
            && join.token.expires > api.parts().standing.time()
    });
    if !is_token_valid {
        return Ok(None);
    }
    let ssh = header
        .to_str()
        .ok()
        .and_then(|text| text.strip_prefix("ssh=")?.parse().ok());
    // The machine tests the tunnel in both directions, once the other nodes know it.
    let (host, ports) = (&spec.address.host, Port::all(&spec, ssh, None));
    let closed = unreachable(host, &ports, Some(probe(spec.node).as_bytes())).await;
    let names = Vec::from_iter(closed.iter().map(Port::to_string)).join(", ");
    let message = format!("the cluster cannot reach this machine at {host} on {names}");
    if !closed.iter().any(|port| port.is_essential()) {
        let code = "ports-unreachable".to_owned();
        return Ok((!closed.is_empty()).then_some(ClusterWarning { code, message }));
    }
    Err(Failure::new(
        StatusCode::UNPROCESSABLE_ENTITY,
        "address-unreachable",
        format!(
            "{message}; open these ports, or advertise another address with --host, and join again with the same token"
        ),
    ))
}
