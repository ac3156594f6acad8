//! `/v1/cluster`, notes and prices.

use axum::extract::State;
use axum::response::Response;
use holdfast_client::wire::cluster::{Applied, ClusterView, NoteOrder, PreemptionOrder, TariffView};
use holdfast_proto::command::Command;
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::preemption::Preemption;
use holdfast_proto::tariff::Tariff;
use holdfast_proto::time::Span;
use holdfast_storage::machine::state::State as Machine;

use crate::Api;
use crate::auth::Caller;
use crate::body::{Named, Posted};
use crate::command::issue;
use crate::problem::Failure;
use crate::read::Reading;

/// Returns the cluster status.
#[utoipa::path(get, path = "/v1/cluster", tag = "cluster",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Cluster status", body = ClusterView)))]
pub async fn status(State(api): State<Api>, reading: Reading) -> Result<Response, Failure> {
    Ok(reading.answer(&view(&api, &reading.state).await))
}

/// The cluster as clients see it. Who leads and what the disk holds is of now: the log does not say.
pub async fn view(api: &Api, state: &Machine) -> ClusterView {
    let leadership = api.parts().standing.leadership();
    let footprint = api.parts().footprint.clone();
    let disk = tokio::task::spawn_blocking(move || footprint.measure())
        .await
        .unwrap_or_default();
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let live = || state.leases.values().filter(|lease| !lease.status.is_ended());
    ClusterView {
        id: state.cluster.id,
        era: state.cluster.era.0,
        machine_level: state.cluster.level,
        leader: leadership.leader,
        term: leadership.term,
        leader_heard_ms_ago: leadership.heard_ms_ago,
        voters: state.cluster.voters.clone(),
        nodes: count(
            state
                .nodes
                .values()
                .filter(|node| node.status != NodeStatus::Removed)
                .count(),
        ),
        nodes_ready: count(
            state
                .nodes
                .values()
                .filter(|node| node.status == NodeStatus::Ready)
                .count(),
        ),
        devices: count(state.devices.len()),
        devices_free: count(
            state
                .present_nodes()
                .map(|node| state.heard_free(node.spec.node).count())
                .sum(),
        ),
        leases: count(live().count()),
        leases_pending: count(live().filter(|lease| lease.status == LeaseStatus::Pending).count()),
        applied: state.applied.index,
        time_ms: state.applied.stamp.0,
        cursor: state.cluster.cursor,
        preemption_run_ms: state.preemption.map(|terms| terms.run.0),
        currency: currency_of(state, state.cluster.tariff),
        served_by: api.parts().node,
        drills: api.parts().kill.is_some(),
        disk,
    }
}

/// Records a note in the event log.
#[utoipa::path(post, path = "/v1/notes", tag = "cluster", request_body = NoteOrder,
    params(("Holdfast-Request-Id" = Option<String>, Header, description = "Idempotency key; a retry does not write a second note")),
    responses((status = 200, description = "Note recorded", body = Applied)))]
pub async fn note(
    State(api): State<Api>,
    caller: Caller,
    Named(request): Named,
    Posted(order): Posted<NoteOrder>,
) -> Result<Response, Failure> {
    let command = Command::Annotate {
        subject: order.subject,
        text: order.text,
    };
    Ok(issue(&api, &caller, request, command).await?.applied())
}

/// Enables or disables priority preemption.
#[utoipa::path(put, path = "/v1/preemption", tag = "cluster", request_body = PreemptionOrder,
    responses((status = 200, description = "Preemption policy updated", body = Applied)))]
pub async fn set_preemption(
    State(api): State<Api>,
    caller: Caller,
    Named(request): Named,
    Posted(order): Posted<PreemptionOrder>,
) -> Result<Response, Failure> {
    let preemption = order.run_ms.map(|run| Preemption { run: Span(run) });
    let command = Command::SetPreemption { preemption };
    Ok(issue(&api, &caller, request, command).await?.applied())
}

/// Returns the current prices.
#[utoipa::path(get, path = "/v1/tariff", tag = "cluster",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Prices", body = TariffView)))]
pub async fn tariff(reading: Reading) -> Result<Response, Failure> {
    let present = reading.state.tariffs.get(&reading.state.cluster.tariff);
    let tariff = present.map(|tariff| Tariff::clone(tariff)).unwrap_or_else(|| Tariff {
        version: 0,
        currency: String::new(),
        prices: Vec::new(),
    });
    Ok(reading.answer(&TariffView { tariff }))
}

/// Sets the prices for new leases.
#[utoipa::path(put, path = "/v1/tariff", tag = "cluster", request_body = TariffView,
    responses((status = 200, description = "Prices updated", body = Applied)))]
pub async fn set_tariff(
    State(api): State<Api>,
    caller: Caller,
    Named(request): Named,
    Posted(order): Posted<TariffView>,
) -> Result<Response, Failure> {
    Ok(issue(&api, &caller, request, Command::SetTariff(order.tariff))
        .await?
        .applied())
}

/// The currency of a tariff; empty when there is none.
pub fn currency_of(state: &Machine, tariff: u32) -> String {
    let known = state
        .tariffs
        .get(&tariff)
        .or_else(|| state.tariffs.get(&state.cluster.tariff));
    known.map(|tariff| tariff.currency.clone()).unwrap_or_default()
}
