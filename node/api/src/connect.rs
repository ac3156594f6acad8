//! `/v1/leases/{lease}/connect`: a WebSocket to a running workload, for `exec`, standard input, ports and copying files in.

mod outlook;
pub(crate) mod terminal;

use std::time::Duration;

use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::extract::{FromRequestParts, Path, Query, Request, State};
use axum::http::StatusCode;
use axum::http::header::{ACCEPT_ENCODING, CONNECTION, SEC_WEBSOCKET_ACCEPT, UPGRADE};
use axum::response::{IntoResponse, Response};
use futures_util::{SinkExt, StreamExt};
use holdfast_base::zeros;
use holdfast_client::wire::job::{Control, Frame, NOT_STARTED};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::rejection::status_name;
use holdfast_storage::machine::state::Lease;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use tokio::sync::mpsc;

use crate::account::notice::cause_suffix;
use crate::admission::Permit;
use crate::auth::Caller;
use crate::forward::{node_of, relay};
use crate::problem::Failure;
use crate::read::Reading;
use crate::revocation::Subject;
use crate::unauthenticated::ConnectionAuth;
use crate::{Api, revocation};

/// Time between two pings.
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// Largest message from a client.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Channel capacity in each direction, in messages.
const CHANNEL_CAPACITY: usize = 4;

#[derive(Debug, Deserialize)]
pub(crate) struct ConnectQuery {
    #[serde(default)]
    rank: u32,
}

fn check_running(state: &holdfast_storage::machine::State, lease: &Lease) -> Result<(), Failure> {
    let id = lease.id();
    let status = status_name(state.reported_status(lease, state.applied.stamp));
    let (code, detail) = match lease.status {
        LeaseStatus::Active => return Ok(()),
        LeaseStatus::Ending(_) | LeaseStatus::Ended(_)
            if let Some(workspace) = state
                .workspace_of(id)
                .filter(|workspace| workspace.status.writer == Some(id)) =>
        {
            (
                "lease-ended",
                format!(
                    "{} is stopped{}; start it with `holdfast workspace start {}`",
                    workspace.name,
                    cause_suffix(state, lease),
                    workspace.name.name
                ),
            )
        }
        LeaseStatus::Ending(_) | LeaseStatus::Ended(_) => (
            "lease-ended",
            format!("{id} has ended; `holdfast cp {id}:PATH .` still fetches its files"),
        ),
        _ => (
            NOT_STARTED,
            format!("{id} is {status}, not running; see `holdfast why {id}`"),
        ),
    };
    Err(Failure::new(StatusCode::CONFLICT, code, detail))
}

/// Opens a WebSocket to a running workload.
///
/// The client's first message is JSON text: `{"exec": {"command": […], "terminal": ["xterm", {"rows": 24, "columns": 80}]}}`,
/// `"stdin"`, `{"port": 8888}` or `{"put": "PATH"}`. A binary message is a stream number (0 input, 1 output, 2 errors) followed by
/// data; no data ends the stream. The client may send `{"resize": {…}}`. The server ends with `{"exit": 0}` or `{"error": "…"}`.
/// If the response has `Accept-Encoding: holdfast-zeros`, the number 3 and a little-endian u32 stand for up to 1 MiB of zeros as input.
#[utoipa::path(get, path = "/v1/leases/{lease}/connect", tag = "leases", operation_id = "connect",
    params(("lease" = String, Path, description = "Lease ID"),
        ("rank" = Option<u32>, Query, description = "Node rank (default 0)")),
    responses((status = 101, description = "Switched to WebSocket")))]
pub(crate) async fn connect(
    State(api): State<Api>,
    caller: Caller,
    reading: Reading,
    Path(id): Path<String>,
    Query(query): Query<ConnectQuery>,
    request: Request,
) -> Result<Response, Failure> {
    crate::array::require_workload(&reading.state, &caller, id.parse()?)?;
    let lease = caller.lease(&reading.state, &id)?;
    if reading.state.lease_of_token(caller.token).is_some() && !reading.state.may_control(caller.token, lease.id()) {
        return Err(Failure::not_allowed(
            "a workload's token enters only its owner's jobs, in its project",
        ));
    }
    check_running(&reading.state, lease)?;
    let (node, lease) = (node_of(lease, query.rank)?, lease.id());
    let slot = api.admit_stream(&api.party(&caller))?;
    if node != api.parts().node {
        let peer = relay(&api, node, lease, request.uri(), request.headers()).await?;
        return Ok(splice(api, caller, request, peer, slot));
    }
    let session_api = api.clone();
    let session = move |input, output| async move { terminal::serve(&session_api, lease, input, output).await };
    accept(api, caller, request, slot, session).await
}

/// Keeps a connection counted after its upgrade.
fn connection_of(request: &Request) -> Option<ConnectionAuth> {
    request.extensions().get().cloned()
}

/// Upgrades a request, and has `session` exchange frames until it returns an exit code.
pub(crate) async fn accept<F: Future<Output = Result<u8, Failure>> + Send + 'static>(
    api: Api,
    caller: Caller,
    request: Request,
    slot: Permit,
    session: impl FnOnce(mpsc::Receiver<Frame>, mpsc::Sender<Frame>) -> F + Send + 'static,
) -> Result<Response, Failure> {
    let (subject, connection) = (Subject::of(&request), connection_of(&request));
    let upgrade = WebSocketUpgrade::from_request_parts(&mut request.into_parts().0, &api).await;
    let upgrade = upgrade.map_err(|rejection| Failure::bad_request(rejection.body_text()))?;
    let upgrade = upgrade
        .max_message_size(MESSAGE_BYTES_MAX)
        .max_frame_size(MESSAGE_BYTES_MAX);
    let response = upgrade.on_upgrade(move |socket| async move {
        serve(&api, &caller, &subject, socket, session).await;
        drop((slot, connection));
    });
    Ok(([(ACCEPT_ENCODING, zeros::CODING)], response).into_response())
}

/// Splices the client's connection to another node, which checks the caller's rights itself.
pub(crate) fn splice(api: Api, caller: Caller, request: Request, peer: reqwest::Response, slot: Permit) -> Response {
    let (subject, connection) = (Subject::of(&request), connection_of(&request));
    let client = hyper::upgrade::on(request);
    let mut response = peer.status().into_response();
    for name in [CONNECTION, UPGRADE, SEC_WEBSOCKET_ACCEPT, ACCEPT_ENCODING] {
        response
            .headers_mut()
            .extend(peer.headers().get(&name).map(|value| (name, value.clone())));
    }
    tokio::spawn(async move {
        if let (Ok(client), Ok(mut peer)) = tokio::join!(client, peer.upgrade()) {
            // Give the workload's node time to send the reason. It may be partitioned and miss the revocation, so close
            // anyway.
            let revoked = async {
                revocation::ended(&api, &caller, &subject).await;
                tokio::time::sleep(2 * revocation::CHECK_INTERVAL).await;
            };
            let mut client = TokioIo::new(client);
            tokio::select! {
                // Ignore errors: each end detects a broken connection itself.
                _ = tokio::io::copy_bidirectional(&mut client, &mut peer) => {}
                () = revoked => {}
            }
        }
        drop((slot, connection));
    });
    response
}

async fn serve<F: Future<Output = Result<u8, Failure>>>(
    api: &Api,
    caller: &Caller,
    subject: &Subject,
    socket: WebSocket,
    session: impl FnOnce(mpsc::Receiver<Frame>, mpsc::Sender<Frame>) -> F,
) {
    let (mut sink, mut source) = socket.split();
    let ((input, received), (output, mut outgoing)) =
        (mpsc::channel(CHANNEL_CAPACITY), mpsc::channel(CHANNEL_CAPACITY));
    let read = async {
        while let Some(Ok(message)) = source.next().await {
            let frame = match message {
                Message::Binary(data) => Frame::decode(data, false),
                Message::Text(text) => Frame::decode(text.into(), true),
                _ => continue,
            };
            let Some(frame) = frame else { return };
            // Input that the command no longer reads is dropped.
            let _ = input.send(frame).await;
        }
    };
    let session = async move {
        let running = session(received, output.clone());
        let last = tokio::select! {
            result = running => result.map_or_else(|failure| Control::Error(failure.problem().detail.clone()), Control::Exit),
            reason = revocation::ended(api, caller, subject) => Control::Error(reason.to_owned()),
        };
        let _ = output.send(Frame::Control(last)).await;
        // The client closes first. Closing with its data unread would reset the connection and lose the last message.
        tokio::time::sleep(api.limits().slow_after).await;
    };
    let write = async {
        loop {
            let message = match tokio::time::timeout(PING_INTERVAL, outgoing.recv()).await {
                Ok(Some(frame)) => frame.encode(),
                Ok(None) => return,
                Err(_) => Message::Ping(Default::default()),
            };
            if sink.send(message).await.is_err() {
                return;
            }
        }
    };
    // The reason for a revocation may never reach a client that has stopped reading.
    let revoked = async {
        revocation::ended(api, caller, subject).await;
        tokio::time::sleep(2 * revocation::CHECK_INTERVAL).await;
    };
    tokio::select! {
        () = revoked => {}
        () = read => {}
        () = write => {}
        () = async { session.await; std::future::pending().await } => {}
    }
}
