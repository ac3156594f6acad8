//! Removes a node, first demoting it if it is a Raft voter. A node that is asked to remove itself forwards the request,
//! unless it is still a voter or the leader.

use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::response::Response;
use holdfast_proto::command::Command;
use holdfast_proto::id::{NodeId, RequestId};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::setting::Setting;
use holdfast_proto::version::RESILIENCE;
use holdfast_storage::machine::state::RequestName;
use tokio::time::{sleep, timeout};

use crate::auth::Caller;
use crate::body::IdempotencyKey;
use crate::command::{AppliedCommand, dry_run, issue_idempotent};
use crate::problem::Failure;
use crate::{Api, node, voter, worker};

/// Shorter than a client's request timeout.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Serves both routes that remove a node. `ACCEPTS_LOSS` selects `abandon`, which removes the node even if it has the
/// last replica of some data.
pub(crate) async fn remove<const ACCEPTS_LOSS: bool>(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(id): IdempotencyKey,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, Failure> {
    let parts = api.parts();
    // Catch up first, because the node may just have become a voter. If there is no leader, the proposal below reports
    // the error.
    let _ = timeout(parts.limits.read_timeout, parts.linearize.linearize()).await;
    let state = parts.committed.state();
    // Return a retry's stored outcome, because the removed node's name no longer resolves.
    if let Some(recorded) = state.requests.get(&RequestName::of(&caller.principal(), id)) {
        let (index, events) = (recorded.index, Vec::new());
        return match recorded.refused.as_deref().cloned() {
            Some(rejection) => Err(node::with_remedy(&state, Failure::rejected(rejection, Some(index)))),
            None => Ok(AppliedCommand {
                request: id,
                index,
                events,
            }
            .applied()),
        };
    }
    let node = node::find(&state, &name)?;
    if state.cluster.level >= RESILIENCE {
        let demoted = demote(&api, &caller, id, node, ACCEPTS_LOSS).await;
        demoted.map_err(|failure| node::with_remedy(&state, failure))?;
    }
    // The leader disconnects a removed node before it can respond to that node's proposal, so let another node propose.
    // `standing` is this node's Raft status.
    if node == parts.node && !voter::is_voter(&api) && parts.standing.leadership().leader != Some(node) {
        return worker::relay(&api, request).await;
    }
    let path = Path(node.to_string());
    match ACCEPTS_LOSS {
        true => node::abandon(State(api), caller, IdempotencyKey(id), path).await,
        false => node::remove(State(api), caller, IdempotencyKey(id), path).await,
    }
}

/// Returns once the node is not a voter. Nothing is recorded under the request's ID, which the removal itself needs.
async fn demote(
    api: &Api,
    caller: &Caller,
    id: RequestId,
    node: NodeId,
    accept_data_loss: bool,
) -> Result<(), Failure> {
    let state = || api.parts().committed.state();
    let is_voter = || state().cluster.voters.contains(&node);
    let steps = async {
        // The node may be replacing a departing voter, and already be a voter without the log recording it. Wait until
        // that is settled, because the quorum may depend on it.
        while state().may_inherit_vote(node) {
            sleep(POLL_INTERVAL).await;
        }
        if is_voter() {
            let setting = Box::new(Setting::Demote { node, accept_data_loss });
            let command = Command::Set { setting };
            // The dry run keeps a waiting client's rejected retries out of the log.
            dry_run(api, caller, &state(), command.clone())?;
            issue_idempotent(api, caller, id, command).await?;
        }
        while is_voter() {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    timeout(DEMOTION_TIMEOUT, steps).await.unwrap_or_else(|_| {
        // The message reads "node N still {holds}; {next}": the reason, then the advice. `Demote` cordons the node, so
        // an operator who gives up must uncordon it.
        let holds = "is needed for the quorum".to_owned();
        let next =
            "check in `holdfast node list` that the others are ready, then try again, or cancel with `holdfast node uncordon NODE`"
                .to_owned();
        Err(Failure::rejected(Rejection::NodeInUse { node, holds, next }, None))
    })
}
