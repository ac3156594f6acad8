//! Clients of a real cluster: they write notes, set and read quotas, and follow the events, while things fail.
//!
//! What they ask and what they are told becomes the observations that the checkers of simulated worlds judge. The one
//! rule: a client that does not know what became of its command says so; nothing is guessed.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use holdfast_base::env::OsClock;
use holdfast_client::event::{Item, Told};
use holdfast_client::wire::cluster::{Applied, NoteOrder};
use holdfast_client::wire::token::{TenantList, TenantOrder};
use holdfast_client::{Client, ClientError};
use holdfast_proto::event::{EventRecord, RequestKey};
use holdfast_proto::id::{Cursor, NodeId, RequestId};
use reqwest::Method;
use serde::Serialize;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::door::{Door, DoorError, Seat};
use crate::check::registers::{Ended, Register};
use crate::check::{Knowledge, Observation};
use crate::trace::digest;

/// Tenants whose quotas are set and read, each a register of its own.
const QUOTAS: u8 = 4;
/// How often quotas are read through each node.
const READ_EVERY: Duration = Duration::from_millis(100);
/// Wait before a broken event stream is asked for again.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// How much clients ask.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    /// Clients that write notes.
    pub writers: usize,
    /// What each waits between two of them.
    pub pause: Duration,
    /// Quotas of tenants of their own are set and read too.
    pub quotas: bool,
}

/// A note that was acknowledged.
#[derive(Debug, Clone, Copy)]
pub struct Ack {
    /// Its writer.
    pub writer: usize,
    /// When it was sent.
    pub sent_ns: u64,
    /// When its writer knew.
    pub acked_ns: u64,
}

/// How long it took until writes were acknowledged again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Back {
    /// Until one writer's were.
    pub first_ns: u64,
    /// Until every writer's were.
    pub all_ns: u64,
}

/// Finds out when writes that were sent after `since_ns` were acknowledged, if every writer had one. `acks` are in order.
pub fn back(acks: &[Ack], writers: usize, since_ns: u64) -> Option<Back> {
    let from = acks.partition_point(|ack| ack.acked_ns <= since_ns);
    let mut first: Vec<Option<u64>> = vec![None; writers];
    for ack in acks[from..].iter().filter(|ack| ack.sent_ns > since_ns) {
        first[ack.writer].get_or_insert(ack.acked_ns - since_ns);
    }
    let first = first.into_iter().collect::<Option<Vec<u64>>>()?;
    Some(Back {
        first_ns: *first.iter().min()?,
        all_ns: *first.iter().max()?,
    })
}

/// How much clients were told.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Counts {
    /// Commands that were acknowledged.
    pub acknowledged: u64,
    /// Commands that were refused, or reached nobody.
    pub refused: u64,
    /// Commands whose fate their client does not know.
    pub unknown: u64,
    /// Fresh reads that were answered.
    pub reads: u64,
    /// Events that subscribers received.
    pub events: u64,
}

/// What clients asked and were told, in order.
#[derive(Debug, Default)]
pub struct History {
    /// For the checkers.
    pub observations: Vec<Observation>,
    /// Notes that were acknowledged.
    pub acks: Vec<Ack>,
    /// Sums.
    pub counts: Counts,
    /// Events that are gone, as a subscriber was told.
    pub gone: Vec<Cursor>,
}

/// What the tasks of all clients share.
struct Shared {
    history: Mutex<History>,
    /// Acknowledged notes so far.
    acked: watch::Sender<u64>,
    /// How far each subscriber is.
    positions: watch::Sender<Vec<Cursor>>,
    /// False once nobody is to ask anything new.
    asking: watch::Sender<bool>,
    calls: AtomicU64,
}

/// Clients at work. They end when this is dropped.
pub struct Clients {
    shared: Arc<Shared>,
    writers: usize,
    askers: JoinSet<()>,
    _subscribers: JoinSet<()>,
}

impl Clients {
    /// Lets them begin. Subscribers read on strictly after `after`, one over HTTPS and one over the client lane.
    ///
    /// # Errors
    /// [`DoorError`] when the credentials are of no use.
    pub fn start(door: &Door, seats: &[Seat], after: Cursor, load: Load) -> Result<Self, DoorError> {
        let shared = Arc::new(Shared {
            history: Mutex::default(),
            acked: watch::Sender::new(0),
            positions: watch::Sender::new(vec![after; 2]),
            asking: watch::Sender::new(true),
            calls: AtomicU64::new(0),
        });
        let (mut askers, mut subscribers) = (JoinSet::new(), JoinSet::new());
        // Each begins at another node.
        let addresses = |first: usize| {
            let from = seats.iter().cycle().skip(first % seats.len().max(1));
            from.take(seats.len()).map(|seat| seat.address.clone()).collect()
        };
        for writer in 0..load.writers {
            askers.spawn(write_notes(
                door.client(addresses(writer))?,
                writer,
                load.pause,
                shared.clone(),
            ));
        }
        if load.quotas {
            askers.spawn(set_quotas(door.client(addresses(0))?, load.pause, shared.clone()));
            for seat in seats {
                // A node that is cut off must not answer with what it remembers.
                let client = door.client(vec![seat.address.clone()])?.with_these_alone();
                askers.spawn(read_quotas(client, shared.clone()));
            }
        }
        let readers = [door.client(addresses(1))?, door.lane_client(addresses(2))?];
        for (subscriber, client) in readers.into_iter().enumerate() {
            subscribers.spawn(subscribe(client, subscriber, after, shared.clone()));
        }
        Ok(Self {
            shared,
            writers: load.writers,
            askers,
            _subscribers: subscribers,
        })
    }

    /// Waits until every writer has had a note acknowledged that it sent after `since_ns`.
    pub async fn back(&self, since_ns: u64, within: Duration) -> Option<Back> {
        let mut acked = self.shared.acked.subscribe();
        let waiting = async {
            loop {
                acked.mark_unchanged();
                if let Some(back) = back(&self.shared.history().acks, self.writers, since_ns) {
                    return Some(back);
                }
                acked.changed().await.ok()?;
            }
        };
        tokio::time::timeout(within, waiting).await.ok().flatten()
    }

    /// Waits until so many notes were acknowledged: what a fault could lose.
    pub async fn acknowledged(&self, notes: usize, within: Duration) -> bool {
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
        tokio::time::timeout(within, waiting).await.unwrap_or(false)
    }

    /// Lets everybody finish what was asked, and ask nothing new.
    pub async fn hush(&mut self) {
        self.shared.asking.send_replace(false);
        while self.askers.join_next().await.is_some() {}
    }

    /// Waits until every subscriber has come to a position.
    pub async fn heard(&self, through: Cursor, within: Duration) -> bool {
        let mut positions = self.shared.positions.subscribe();
        let waiting = positions.wait_for(|positions| positions.iter().all(|at| *at >= through));
        tokio::time::timeout(within, waiting)
            .await
            .is_ok_and(|heard| heard.is_ok())
    }

    /// Ends everybody; gives what they were told.
    #[must_use]
    pub fn end(self) -> History {
        std::mem::take(&mut *self.shared.history())
    }
}

impl Shared {
    fn history(&self) -> MutexGuard<'_, History> {
        // What was pushed before a panic is whole.
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_asking(&self) -> bool {
        *self.asking.borrow()
    }

    fn called(&self, register: Register, write: Option<u64>) -> u64 {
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

    fn returned(&self, call: u64, ended: Ended) {
        let at_ns = OsClock.boot_ns();
        let returned = Observation::Returned { call, at_ns, ended };
        self.history().observations.push(returned);
    }

    fn answered(&self, request: RequestId, knowledge: Knowledge) {
        let mut history = self.history();
        let counts = &mut history.counts;
        match knowledge {
            Knowledge::Acknowledged(_) => counts.acknowledged += 1,
            Knowledge::Refused => counts.refused += 1,
            Knowledge::Unknown => counts.unknown += 1,
        }
        let request = key(request);
        history.observations.push(Observation::Answered { request, knowledge });
    }

    fn note(&self, writer: usize, sent_ns: u64) {
        let mut history = self.history();
        // Under the lock, so that they are in order.
        let acked_ns = OsClock.boot_ns();
        history.acks.push(Ack {
            writer,
            sent_ns,
            acked_ns,
        });
        drop(history);
        self.acked.send_modify(|acked| *acked += 1);
    }

    fn received(&self, subscriber: usize, record: &EventRecord) {
        let mut history = self.history();
        history.counts.events += 1;
        history.observations.push(received(subscriber, record));
        drop(history);
        self.reached(subscriber, record.cursor);
    }

    fn reached(&self, subscriber: usize, at: Cursor) {
        self.positions.send_modify(|positions| positions[subscriber] = at);
    }
}

/// An event as somebody received it.
pub fn received(subscriber: usize, record: &EventRecord) -> Observation {
    Observation::Received {
        subscriber: subscriber as u64,
        from: NodeId(0),
        cursor: record.cursor,
        content: digest(&record.encode()),
    }
}

/// An event as the log has it. Subscribers are not told whose request it answers, so all have the same principal.
pub fn record(told: Told) -> EventRecord {
    EventRecord {
        cursor: told.id,
        at: told.at,
        request: told.request.map(key),
        event: told.data,
    }
}

fn key(id: RequestId) -> RequestKey {
    RequestKey { principal: 0, id }
}

/// Issues a command, and notes what its client knows of it in the end.
async fn issue(client: &Client, method: Method, path: &str, order: &impl Serialize, shared: &Shared) -> Knowledge {
    let request = client.draw_request();
    let knowledge = match client.command_as::<Applied>(request, method, path, order).await {
        Ok(answer) => Knowledge::Acknowledged(answer.body.index),
        // It never left, or a node said no.
        Err(ClientError::Refused { .. } | ClientError::Unreachable { .. }) => Knowledge::Refused,
        Err(_) => Knowledge::Unknown,
    };
    shared.answered(request, knowledge);
    knowledge
}

async fn write_notes(client: Client, writer: usize, pause: Duration, shared: Arc<Shared>) {
    let mut count = 0_u64;
    while shared.is_asking() {
        count += 1;
        let order = NoteOrder {
            subject: "chaos".parse().expect("it is a name"),
            text: format!("writer {writer}, note {count}"),
        };
        let sent_ns = OsClock.boot_ns();
        let knowledge = issue(&client, Method::POST, "/v1/notes", &order, &shared).await;
        if matches!(knowledge, Knowledge::Acknowledged(_)) {
            shared.note(writer, sent_ns);
        }
        tokio::time::sleep(pause).await;
    }
}

fn tenant(quota: u8) -> String {
    format!("chaos-{quota}")
}

async fn set_quotas(client: Client, pause: Duration, shared: Arc<Shared>) {
    let mut value = 0_u32;
    while shared.is_asking() {
        // Each value is written once, so that a read tells which write it saw.
        value += 1;
        let quota = (value % u32::from(QUOTAS)) as u8;
        let call = shared.called(Register::Quota(quota), Some(value.into()));
        let order = TenantOrder {
            trusted: Some(true),
            devices_max: Some(Some(value)),
        };
        let path = format!("/v1/tenants/{}", tenant(quota));
        match issue(&client, Method::PUT, &path, &order, &shared).await {
            Knowledge::Acknowledged(_) => shared.returned(call, Ended::Wrote),
            Knowledge::Refused => shared.returned(call, Ended::Nothing),
            Knowledge::Unknown => {}
        }
        tokio::time::sleep(pause).await;
    }
}

async fn read_quotas(client: Client, shared: Arc<Shared>) {
    while shared.is_asking() {
        let calls: Vec<u64> = (0..QUOTAS)
            .map(|quota| shared.called(Register::Quota(quota), None))
            .collect();
        let answer = client.get::<TenantList>("/v1/tenants").await;
        for (call, quota) in calls.into_iter().zip(0_u8..) {
            let ended = match &answer {
                Ok(answer) => {
                    let name = tenant(quota);
                    let found = answer.body.tenants.iter().find(|found| found.tenant.as_str() == name);
                    Ended::Read(found.and_then(|found| found.devices_max).unwrap_or_default().into())
                }
                Err(_) => Ended::Nothing,
            };
            shared.returned(call, ended);
        }
        shared.history().counts.reads += u64::from(answer.is_ok());
        tokio::time::sleep(READ_EVERY).await;
    }
}

async fn subscribe(client: Client, subscriber: usize, after: Cursor, shared: Arc<Shared>) {
    let mut stream = client.events("", Some(after));
    loop {
        match stream.next().await {
            Ok(Item::Event(told)) => shared.received(subscriber, &record(*told)),
            Ok(Item::Bookmark(at)) => shared.reached(subscriber, at),
            Ok(Item::Compacted(at)) => shared.history().gone.push(at),
            // It goes on where it was.
            Err(_) => tokio::time::sleep(RETRY_AFTER).await,
        }
    }
}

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
    fn writes_are_back_with_the_first_that_was_sent_after_the_fault() {
        // The second was on its way when it struck, at 100.
        let acks = [
            ack(0, 80, 90),
            ack(1, 95, 105),
            ack(0, 110, 900),
            ack(1, 120, 950),
            ack(0, 960, 970),
        ];
        let told = Back {
            first_ns: 800,
            all_ns: 850,
        };
        assert_eq!(back(&acks, 2, 100), Some(told));
    }

    #[test]
    fn writes_are_not_back_while_one_writer_waits() {
        let acks = [ack(0, 110, 900), ack(1, 95, 105), ack(0, 910, 920)];
        assert_eq!(back(&acks, 2, 100), None);
        assert_eq!(back(&[], 1, 100), None);
    }
}
