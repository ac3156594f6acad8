//! Client load for a real cluster: writes notes, sets and reads quotas, and subscribes to events during faults.
//!
//! Requests and responses are recorded as observations for the simulator's checkers. A command with an indeterminate
//! outcome is recorded as unknown, never as a success or a failure.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use holdfast_base::env::OsClock;
use holdfast_client::event::{Item, ReceivedEvent};
use holdfast_client::wire::cluster::{Applied, NoteOrder};
use holdfast_client::wire::token::{TenantList, TenantOrder};
use holdfast_client::{Client, ClientError};
use holdfast_proto::event::{EventRecord, RequestKey};
use holdfast_proto::id::{Cursor, NodeId, RequestId};
use reqwest::Method;
use serde::Serialize;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::connector::{ConnectError, Connector, Endpoint};
use crate::check::registers::{CallOutcome, Register};
use crate::check::{Observation, RequestOutcome};
use crate::trace::digest;

/// Number of tenant quotas, each of which the linearizability checker treats as a register.
const QUOTAS: u8 = 4;
/// Interval between quota reads on each node.
const READ_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before reconnecting a broken event stream.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// The load that clients generate.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    /// Number of clients that write notes.
    pub writers: usize,
    /// Delay between a client's writes.
    pub pause: Duration,
    /// Whether to also set and read the quotas of dedicated test tenants.
    pub quotas: bool,
}

/// A note that was acknowledged.
#[derive(Debug, Clone, Copy)]
pub struct Ack {
    /// Index of the writer.
    pub writer: usize,
    /// Boot time at which the request was sent.
    pub sent_ns: u64,
    /// Boot time at which the acknowledgement arrived.
    pub acked_ns: u64,
}

/// Time from a fault until writes were acknowledged again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecoveryTime {
    /// Until the first writer recovered.
    pub first_ns: u64,
    /// Until the last writer recovered.
    pub all_ns: u64,
}

/// Computes the recovery time from writes sent after `since_ns`, or `None` while any writer lacks an acknowledgement.
/// `acks` must be sorted by `acked_ns`.
pub fn recovery_time(acks: &[Ack], writers: usize, since_ns: u64) -> Option<RecoveryTime> {
    let from = acks.partition_point(|ack| ack.acked_ns <= since_ns);
    let mut first: Vec<Option<u64>> = vec![None; writers];
    for ack in acks[from..].iter().filter(|ack| ack.sent_ns > since_ns) {
        first[ack.writer].get_or_insert(ack.acked_ns - since_ns);
    }
    let first = first.into_iter().collect::<Option<Vec<u64>>>()?;
    Some(RecoveryTime {
        first_ns: *first.iter().min()?,
        all_ns: *first.iter().max()?,
    })
}

/// Totals over all clients.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Counts {
    /// Commands that were acknowledged.
    pub acknowledged: u64,
    /// Commands that were rejected, or that reached no node.
    pub refused: u64,
    /// Commands with an indeterminate outcome.
    pub unknown: u64,
    /// Successful linearizable reads.
    pub reads: u64,
    /// Events that subscribers received.
    pub events: u64,
}

/// The clients' requests and responses, in order.
#[derive(Debug, Default)]
pub struct History {
    /// Input for the checkers.
    pub observations: Vec<Observation>,
    /// Notes that were acknowledged.
    pub acks: Vec<Ack>,
    /// Totals.
    pub counts: Counts,
    /// Cursors at which a subscriber was notified that events had been compacted away.
    pub gone: Vec<Cursor>,
}

/// State shared by all client tasks.
struct Shared {
    history: Mutex<History>,
    /// Acknowledged notes so far.
    acked: watch::Sender<u64>,
    /// Each subscriber's cursor.
    positions: watch::Sender<Vec<Cursor>>,
    /// Cleared to stop clients from sending new requests.
    running: watch::Sender<bool>,
    calls: AtomicU64,
}

/// The running client tasks, which are aborted on drop.
pub struct Clients {
    shared: Arc<Shared>,
    writers: usize,
    requesters: JoinSet<()>,
    _subscribers: JoinSet<()>,
}

impl Clients {
    /// Starts the clients. Two subscribers read events strictly after `after`, one over HTTPS and one over the QUIC
    /// client lane.
    ///
    /// # Errors
    /// [`ConnectError`] when the credentials are invalid.
    pub fn start(
        connector: &Connector,
        endpoints: &[Endpoint],
        after: Cursor,
        load: Load,
    ) -> Result<Self, ConnectError> {
        let shared = Arc::new(Shared {
            history: Mutex::default(),
            acked: watch::Sender::new(0),
            positions: watch::Sender::new(vec![after; 2]),
            running: watch::Sender::new(true),
            calls: AtomicU64::new(0),
        });
        let (mut requesters, mut subscribers) = (JoinSet::new(), JoinSet::new());
        // Rotate the addresses so that clients start at different nodes.
        let addresses = |first: usize| {
            let from = endpoints.iter().cycle().skip(first % endpoints.len().max(1));
            from.take(endpoints.len())
                .map(|endpoint| endpoint.address.clone())
                .collect()
        };
        for writer in 0..load.writers {
            requesters.spawn(write_notes(
                connector.client(addresses(writer))?,
                writer,
                load.pause,
                shared.clone(),
            ));
        }
        if load.quotas {
            requesters.spawn(set_quotas(connector.client(addresses(0))?, load.pause, shared.clone()));
            for endpoint in endpoints {
                // Pin a reader to each node, to catch a partitioned node that serves stale reads.
                let client = connector.client(vec![endpoint.address.clone()])?.without_discovery();
                requesters.spawn(read_quotas(client, shared.clone()));
            }
        }
        let readers = [connector.client(addresses(1))?, connector.lane_client(addresses(2))?];
        for (subscriber, client) in readers.into_iter().enumerate() {
            subscribers.spawn(subscribe(client, subscriber, after, shared.clone()));
        }
        Ok(Self {
            shared,
            writers: load.writers,
            requesters,
            _subscribers: subscribers,
        })
    }

    /// Waits until every writer has had a note acknowledged that it sent after `since_ns`.
    pub async fn wait_for_recovery(&self, since_ns: u64, timeout: Duration) -> Option<RecoveryTime> {
        let mut acked = self.shared.acked.subscribe();
        let waiting = async {
            loop {
                acked.mark_unchanged();
                if let Some(recovery) = recovery_time(&self.shared.history().acks, self.writers, since_ns) {
                    return Some(recovery);
                }
                acked.changed().await.ok()?;
            }
        };
        tokio::time::timeout(timeout, waiting).await.ok().flatten()
    }

    /// Waits until `notes` notes are acknowledged, so that a fault has writes to lose. Returns false on timeout.
    pub async fn acknowledged(&self, notes: usize, timeout: Duration) -> bool {
        let mut acked = self.shared.acked.subscribe();
        let waiting = async {
            while self.shared.history().acks.len() < notes {
                acked.mark_unchanged();
                if self.shared.history().acks.len() < notes && acked.changed().await.is_err() {
                    return false;
                }
            }
            true
        };
        tokio::time::timeout(timeout, waiting).await.unwrap_or(false)
    }

    /// Stops new requests and waits for those in flight.
    pub async fn quiesce(&mut self) {
        self.shared.running.send_replace(false);
        while self.requesters.join_next().await.is_some() {}
    }

    /// Waits until every subscriber has reached `through`. Returns false on timeout.
    pub async fn wait_for_subscribers(&self, through: Cursor, timeout: Duration) -> bool {
        let mut positions = self.shared.positions.subscribe();
        let waiting = positions.wait_for(|positions| positions.iter().all(|at| *at >= through));
        tokio::time::timeout(timeout, waiting)
            .await
            .is_ok_and(|result| result.is_ok())
    }

    /// Stops all clients and returns their history.
    #[must_use]
    pub fn end(self) -> History {
        std::mem::take(&mut *self.shared.history())
    }
}

impl Shared {
    fn history(&self) -> MutexGuard<'_, History> {
        // Entries pushed before a panic are still valid.
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_running(&self) -> bool {
        *self.running.borrow()
    }

    fn record_call(&self, register: Register, write: Option<u64>) -> u64 {
        let call = self.calls.fetch_add(1, Ordering::Relaxed);
        let at_ns = OsClock.boot_ns();
        self.history().observations.push(Observation::Called {
            call,
            at_ns,
            register,
            write,
        });
        call
    }

    fn record_return(&self, call: u64, ended: CallOutcome) {
        let at_ns = OsClock.boot_ns();
        let returned = Observation::Returned { call, at_ns, ended };
        self.history().observations.push(returned);
    }

    fn record_outcome(&self, request: RequestId, outcome: RequestOutcome) {
        let mut history = self.history();
        let counts = &mut history.counts;
        match outcome {
            RequestOutcome::Acknowledged(_) => counts.acknowledged += 1,
            RequestOutcome::Refused => counts.refused += 1,
            RequestOutcome::Unknown => counts.unknown += 1,
        }
        let request = key(request);
        history.observations.push(Observation::Answered {
            request,
            knowledge: outcome,
        });
    }

    fn record_ack(&self, writer: usize, sent_ns: u64) {
        let mut history = self.history();
        // Read the clock under the lock to keep `acks` sorted.
        let acked_ns = OsClock.boot_ns();
        history.acks.push(Ack {
            writer,
            sent_ns,
            acked_ns,
        });
        drop(history);
        self.acked.send_modify(|acked| *acked += 1);
    }

    fn record_event(&self, subscriber: usize, record: &EventRecord) {
        let mut history = self.history();
        history.counts.events += 1;
        history.observations.push(received(subscriber, record));
        drop(history);
        self.set_position(subscriber, record.cursor);
    }

    fn set_position(&self, subscriber: usize, at: Cursor) {
        self.positions.send_modify(|positions| positions[subscriber] = at);
    }
}

/// Builds the observation that `subscriber` received an event.
pub fn received(subscriber: usize, record: &EventRecord) -> Observation {
    Observation::Received {
        subscriber: subscriber as u64,
        from: NodeId(0),
        cursor: record.cursor,
        content: digest(&record.encode()),
    }
}

/// Converts a delivered event to its log record. Subscribers do not see a request's principal, so it is always zero.
pub fn record(event: ReceivedEvent) -> EventRecord {
    EventRecord {
        cursor: event.id,
        at: event.at,
        request: event.request.map(key),
        event: event.data,
    }
}

fn key(id: RequestId) -> RequestKey {
    RequestKey { principal: 0, id }
}

/// Sends a command and records its outcome as the client sees it.
async fn issue(client: &Client, method: Method, path: &str, body: &impl Serialize, shared: &Shared) -> RequestOutcome {
    let request = client.new_request_id();
    let outcome = match client.command_as::<Applied>(request, method, path, body).await {
        Ok(response) => RequestOutcome::Acknowledged(response.body.index),
        // Definitely not applied: a node rejected it, or it was never sent.
        Err(ClientError::Refused { .. } | ClientError::Unreachable { .. }) => RequestOutcome::Refused,
        Err(_) => RequestOutcome::Unknown,
    };
    shared.record_outcome(request, outcome);
    outcome
}

async fn write_notes(client: Client, writer: usize, pause: Duration, shared: Arc<Shared>) {
    let mut count = 0_u64;
    while shared.is_running() {
        count += 1;
        let body = NoteOrder {
            subject: "chaos".parse().expect("valid name"),
            text: format!("writer {writer}, note {count}"),
        };
        let sent_ns = OsClock.boot_ns();
        let outcome = issue(&client, Method::POST, "/v1/notes", &body, &shared).await;
        if matches!(outcome, RequestOutcome::Acknowledged(_)) {
            shared.record_ack(writer, sent_ns);
        }
        tokio::time::sleep(pause).await;
    }
}

fn tenant(quota: u8) -> String {
    format!("chaos-{quota}")
}

async fn set_quotas(client: Client, pause: Duration, shared: Arc<Shared>) {
    let mut value = 0_u32;
    while shared.is_running() {
        // Values are unique, so that each read identifies the write that it saw.
        value += 1;
        let quota = (value % u32::from(QUOTAS)) as u8;
        let call = shared.record_call(Register::Quota(quota), Some(value.into()));
        let body = TenantOrder {
            trusted: Some(true),
            devices_max: Some(Some(value)),
        };
        let path = format!("/v1/tenants/{}", tenant(quota));
        match issue(&client, Method::PUT, &path, &body, &shared).await {
            RequestOutcome::Acknowledged(_) => shared.record_return(call, CallOutcome::Wrote),
            RequestOutcome::Refused => shared.record_return(call, CallOutcome::Nothing),
            // The call stays open, because the write may still take effect at any time.
            RequestOutcome::Unknown => {}
        }
        tokio::time::sleep(pause).await;
    }
}

async fn read_quotas(client: Client, shared: Arc<Shared>) {
    while shared.is_running() {
        let calls: Vec<u64> = (0..QUOTAS)
            .map(|quota| shared.record_call(Register::Quota(quota), None))
            .collect();
        let response = client.get::<TenantList>("/v1/tenants").await;
        for (call, quota) in calls.into_iter().zip(0_u8..) {
            let outcome = match &response {
                Ok(response) => {
                    let name = tenant(quota);
                    let found = response.body.tenants.iter().find(|found| found.tenant.as_str() == name);
                    CallOutcome::Read(found.and_then(|found| found.devices_max).unwrap_or_default().into())
                }
                Err(_) => CallOutcome::Nothing,
            };
            shared.record_return(call, outcome);
        }
        shared.history().counts.reads += u64::from(response.is_ok());
        tokio::time::sleep(READ_INTERVAL).await;
    }
}

async fn subscribe(client: Client, subscriber: usize, after: Cursor, shared: Arc<Shared>) {
    let mut stream = client.events("", Some(after));
    loop {
        match stream.next().await {
            Ok(Item::Event(event)) => shared.record_event(subscriber, &record(*event)),
            Ok(Item::Bookmark(at)) => shared.set_position(subscriber, at),
            Ok(Item::Compacted(at)) => shared.history().gone.push(at),
            // The stream resumes from its last cursor.
            Err(_) => tokio::time::sleep(RETRY_AFTER).await,
        }
    }
}

released_names!(real::clients);

#[cfg(test)]
mod tests {
    use super::*;

    fn ack(writer: usize, sent_ns: u64, acked_ns: u64) -> Ack {
        Ack {
            writer,
            sent_ns,
            acked_ns,
        }
    }

    #[test]
    fn recovery_counts_only_writes_sent_after_the_fault() {
        // The second write was in flight when the fault hit at 100.
        let acks = [
            ack(0, 80, 90),
            ack(1, 95, 105),
            ack(0, 110, 900),
            ack(1, 120, 950),
            ack(0, 960, 970),
        ];
        let expected = RecoveryTime {
            first_ns: 800,
            all_ns: 850,
        };
        assert_eq!(recovery_time(&acks, 2, 100), Some(expected));
    }

    #[test]
    fn recovery_requires_every_writer() {
        let acks = [ack(0, 110, 900), ack(1, 95, 105), ack(0, 910, 920)];
        assert_eq!(recovery_time(&acks, 2, 100), None);
        assert_eq!(recovery_time(&[], 1, 100), None);
    }
}
