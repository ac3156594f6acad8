//! Proposes API requests as Raft commands and maps their outcomes to responses.
//!
//! A proposal that times out may still commit, so it is never reported as rejected. It returns `outcome-unknown`, with
//! the request ID that makes a retry safe.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::problem::code;
use holdfast_client::wire::{INDEX, REQUEST_ID};
use holdfast_consensus::Outcome;
use holdfast_proto::billing::account::{Cause, Scope};
use holdfast_proto::billing::display;
use holdfast_proto::command::{Command, Envelope};
use holdfast_proto::customer::CustomerAction;
use holdfast_proto::event::Event;
use holdfast_proto::id::{LeaseId, RequestId};
use holdfast_proto::limits::COMMAND_BYTES_MAX;
use holdfast_proto::origin;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::setting::Setting;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::state::RequestName;
use holdfast_storage::machine::{Machine, State};
use serde::Serialize;

use crate::Api;
use crate::auth::Caller;
use crate::payment::top_up;
use crate::problem::Failure;

/// A command that took effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedCommand {
    /// The request ID.
    pub request: RequestId,
    /// Log index of its entry.
    pub index: u64,
    /// The events that the command produced.
    pub events: Vec<Event>,
}

/// Proposes `command` for `caller`.
pub async fn issue(
    api: &Api,
    caller: &Caller,
    request: RequestId,
    command: Command,
) -> Result<AppliedCommand, Failure> {
    let envelope = envelope(api, caller, Some(request), command)?;
    if envelope.encode().len() > COMMAND_BYTES_MAX {
        let detail = format!("command exceeds {COMMAND_BYTES_MAX} bytes");
        return Err(Failure::new(StatusCode::PAYLOAD_TOO_LARGE, code::TOO_LARGE, detail));
    }
    let result = propose(api, request, envelope).await;
    result.map_err(|failure| with_advice(api, failure, caller, &api.parts().committed.state()))
}

/// Adds the amounts and the next step to a rejection for insufficient funds or quota. Batches omit them, because
/// computing funds takes a pass over the running leases.
fn with_advice(api: &Api, failure: Failure, caller: &Caller, state: &State) -> Failure {
    let (tenant, funds) = match &failure.problem().rejection {
        Some(Rejection::AccountBlocked {
            tenant,
            cause: Cause::Funds,
        }) if caller.sees_common(tenant) => (tenant.clone(), state.funds_of(tenant, state.applied.stamp)),
        Some(Rejection::QuotaExceeded { tenant, asked, .. }) if caller.sees_common(tenant) => {
            let quota = state.tenants.get(tenant).map(|known| known.quota.devices_max);
            let Some(quota) = quota.filter(|quota| quota < asked) else {
                return failure;
            };
            return failure.replace_advice(&format!(
                "the entire quota is {quota}, so request less, or ask an operator for more"
            ));
        }
        _ => return failure,
    };
    let Some(gauge) = funds.gauges.iter().find(|gauge| gauge.scope == Scope::Funds) else {
        return failure;
    };
    let currency = state.currency(state.cluster.tariff);
    let held = Some(state.held_micros(&tenant, state.applied.stamp)).filter(|held| *held > 0);
    failure.append_detail(&format!(
        " (balance {}, {}{} available); {}",
        display::price(funds.balance_micros, currency),
        held.map(|held| format!("{} held, ", display::amount(held, currency)))
            .unwrap_or_default(),
        display::price(gauge.left_micros.max(0), currency),
        top_up::advice(api, state)
    ))
}

/// Validates a command against `state` without proposing it.
pub fn dry_run(api: &Api, caller: &Caller, state: &State, command: Command) -> Result<(), Failure> {
    simulate(api, caller, state, command).map(drop)
}

/// Applies a command to a copy of the state.
pub(crate) fn simulate(api: &Api, caller: &Caller, state: &State, command: Command) -> Result<Machine, Failure> {
    let mut envelope = envelope(api, caller, None, command)?;
    // Use the timestamp of the last applied entry.
    envelope.stamp = state.applied.stamp;
    let mut machine = Machine::new(state.clone());
    let rejected = machine
        .apply_without_response(state.applied.index + 1, &envelope)
        .outcome
        .err();
    let currency = state.currency(state.cluster.tariff);
    rejected.map_or(Ok(machine), |rejection| {
        let failure = Failure::rejected_in(currency, rejection, None);
        Err(with_advice(api, failure, caller, state))
    })
}

async fn propose(api: &Api, request: RequestId, envelope: Envelope) -> Result<AppliedCommand, Failure> {
    let parts = api.parts();
    match tokio::time::timeout(parts.limits.propose_timeout, parts.propose.propose(envelope)).await {
        Ok(outcome) => into_result(api, request, outcome),
        Err(_) => Err(Failure::unknown(request, TIMEOUT_REASON)),
    }
}

/// Proposes an idempotent command without its request ID. Frequent commands would otherwise evict other IDs from the
/// deduplication table.
pub async fn issue_idempotent(
    api: &Api,
    caller: &Caller,
    request: RequestId,
    command: Command,
) -> Result<AppliedCommand, Failure> {
    let envelope = envelope(api, caller, None, command)?;
    propose(api, request, envelope).await
}

/// Proposes a batch of commands and returns their results in order. `bytes` is the batch's approximate size, and
/// `events` is whether the caller needs the resulting events.
pub async fn issue_many(
    api: &Api,
    caller: &Caller,
    commands: Vec<(RequestId, Command)>,
    bytes: usize,
    events: bool,
) -> Vec<Result<AppliedCommand, Failure>> {
    let mut results = Vec::with_capacity(commands.len());
    let mut envelopes = Vec::with_capacity(commands.len());
    for (request, command) in commands {
        // Only the HTTP API pins images and checks them against the catalog.
        if command.split().1.job.is_some() {
            results.push(Err(Failure::bad_request(
                "a lease with `job` must be requested over HTTP",
            )));
            continue;
        }
        // A ciphertext could be a colleague's, and a token's ID another's.
        if command.split().1.sealed_environment.is_some() || command.split().1.token.is_some() {
            let detail = "a lease with a token or a secret environment must be requested over HTTP";
            results.push(Err(Failure::bad_request(detail)));
            continue;
        }
        if matches!(command.split().0, Command::Service { .. }) {
            results.push(Err(Failure::bad_request("a service must be changed over HTTP")));
            continue;
        }
        // Only the HTTP API measures snapshots and checks a workspace's image.
        if matches!(command.split().0, Command::Set { setting } if matches!(**setting, Setting::Volume(..))) {
            results.push(Err(Failure::bad_request(
                "a workspace or volume must be changed over HTTP",
            )));
            continue;
        }
        // A tenant that chose its token's ID could impersonate a node or a deleted token in the audit log.
        if matches!(command.split().0, Command::Set { setting } if creates_token(setting)) {
            results.push(Err(Failure::bad_request("a tenant's token must be created over HTTP")));
            continue;
        }
        results.push(match envelope(api, caller, Some(request), command) {
            Ok(envelope) => {
                envelopes.push(envelope);
                Ok(request)
            }
            Err(failure) => Err(failure),
        });
    }
    let parts = api.parts();
    let proposing = parts.propose.propose_many(envelopes, bytes, events);
    let outcomes = tokio::time::timeout(parts.limits.propose_timeout, proposing).await;
    let mut outcomes = outcomes.unwrap_or_default().into_iter();
    let mut next_result = |request| match outcomes.next() {
        Some(outcome) => into_result(api, request, outcome).map(|done| retain_visible_events(api, caller, done)),
        None => Err(Failure::unknown(request, TIMEOUT_REASON)),
    };
    results
        .into_iter()
        .map(|proposed| proposed.and_then(&mut next_result))
        .collect()
}

fn creates_token(setting: &Setting) -> bool {
    match setting {
        Setting::Customer(action) => matches!(**action, CustomerAction::MemberToken(..)),
        other => matches!(other, Setting::OwnToken(_)),
    }
}

/// An entry can also affect other leases. A member gets only the events of those that they may see.
fn retain_visible_events(api: &Api, caller: &Caller, mut done: AppliedCommand) -> AppliedCommand {
    if caller.is_member() {
        let state = api.parts().committed.state();
        // This replica may not have applied the entry yet.
        let is_visible = |id: LeaseId| id.index == done.index || caller.lease(&state, &id.to_string()).is_ok();
        done.events.retain(|event| event.lease().is_some_and(is_visible));
    }
    done
}

/// Why an outcome is unknown when the propose timeout has passed.
const TIMEOUT_REASON: &str = "timed out waiting for it to be applied";

/// Builds a command's envelope after checking permissions, queue limits and the cluster version.
fn envelope(api: &Api, caller: &Caller, request: Option<RequestId>, command: Command) -> Result<Envelope, Failure> {
    let envelope = Envelope {
        // The leader sets the timestamp when it proposes the entry.
        stamp: Timestamp(0),
        principal: caller.principal(),
        project: caller.project.clone(),
        origin: api.parts().node,
        request,
        command,
    };
    if !origin::permits(&envelope.command, &envelope.principal, envelope.origin, |_| false) {
        return Err(Failure::not_allowed("this token may not issue this command"));
    }
    if let Some(id) = request {
        let principal = caller.token.0;
        api.admit_lease(&api.party(caller), &RequestName { id, principal }, &envelope.command)?;
    }
    // Compare cluster versions (`level`): an older replica would halt at a command that it does not know.
    let (needed, present) = (envelope.command.level(), api.parts().committed.state().cluster.level);
    if needed > present {
        let detail =
            format!("requires cluster version {needed}, but the cluster is at {present}; upgrade every node first");
        return Err(Failure::new(StatusCode::CONFLICT, code::LEVEL_TOO_LOW, detail));
    }
    Ok(envelope)
}

fn into_result(api: &Api, request: RequestId, outcome: Outcome) -> Result<AppliedCommand, Failure> {
    match outcome {
        Outcome::Applied { index, events } => Ok(AppliedCommand { request, index, events }),
        Outcome::Refused { rejection, index } => {
            let state = api.parts().committed.state();
            let currency = state.currency(state.cluster.tariff);
            Err(Failure::rejected_in(currency, rejection, Some(index)))
        }
        Outcome::Unknown { reason } => Err(Failure::unknown(request, &reason)),
    }
}

impl AppliedCommand {
    /// Builds a response that contains only the log index.
    pub fn applied(&self) -> Response {
        self.respond(StatusCode::OK, &Applied { index: self.index })
    }

    /// Builds a response with `body`, and the log index and request ID as headers.
    pub fn respond(&self, status: StatusCode, body: &impl Serialize) -> Response {
        let headers = [(INDEX, self.index.to_string()), (REQUEST_ID, self.request.to_string())];
        (status, headers, Json(body)).into_response()
    }
}

released_names!(command);
