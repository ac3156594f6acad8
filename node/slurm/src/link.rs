//! What an `srun` or `salloc` outside a job exchanges with its agent.
//!
//! Their connection passes through daemons, which may restart. So each side numbers its items, and sends those that the other has
//! not consumed again on each new connection. Client and agent may be of different releases: append only.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use holdfast_client::wire::job::Size;
use serde::{Deserialize, Serialize};

use crate::environment::Variables;
use crate::launch::Stash;

/// How long an agent waits for its client. Workloads run as long without their daemon.
pub const DETACHED_MAX: Duration = Duration::from_secs(120);
/// A client sends an empty line this often, because a connection whose other end has vanished stays open.
pub const HEARTBEAT_EVERY: Duration = Duration::from_secs(5);
/// The most that one item carries of a stream.
pub const READ_BYTES: usize = 64 << 10;
/// Items that the other side has not consumed. It keeps them all, so that a slow reader never holds up an acknowledgement.
const WINDOW: usize = 32;

/// Bytes in Base64.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Data(String);

impl Data {
    pub fn new(bytes: &[u8]) -> Self {
        Self(BASE64_STANDARD.encode(bytes))
    }

    pub fn bytes(&self) -> Vec<u8> {
        BASE64_STANDARD.decode(&self.0).unwrap_or_default()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stream {
    Out,
    Error,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Item {
    /// Keeps an allocation until the client sends `Exited`, or hangs up. The response is `Granted`.
    Hold,
    Granted(Variables),
    /// Runs an `srun`, perhaps on a terminal. The response is any `Output`, and `Exited`.
    Enter(Box<Stash>, Option<Size>),
    /// Empty at the end.
    Input(Data),
    Resize(Size),
    Output(Stream, Data),
    Exited(u8),
}

#[derive(Serialize, Deserialize)]
enum Packet {
    Item(u64, Item),
    Consumed(u64),
    /// It overtakes items. The other side echoes it.
    HangUp,
}

impl Packet {
    fn line(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}

#[derive(Default)]
struct State {
    /// The lines of the items from number `acknowledged` on.
    outbox: VecDeque<String>,
    acknowledged: u64,
    /// The items from number `consumed` on.
    inbox: VecDeque<Item>,
    consumed: u64,
    /// Changes as a connection begins or ends.
    generation: u64,
    is_hung_up: bool,
}

/// One side of the exchange.
#[derive(Default)]
pub struct Link {
    state: Mutex<State>,
    changed: Condvar,
}

impl Link {
    /// Waits for a condition or a hang-up, and then makes a change.
    fn when<T>(&self, is_ready: impl Fn(&State) -> bool, change: impl FnOnce(&mut State) -> T) -> T {
        let waited = self
            .changed
            .wait_while(self.lock(), |state| !state.is_hung_up && !is_ready(state));
        let result = change(&mut waited.unwrap_or_else(PoisonError::into_inner));
        self.changed.notify_all();
        result
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        self.when(|_| true, change)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks while the window is full. Returns false after a hang-up.
    pub fn send(&self, item: Item) -> bool {
        let has_room = |state: &State| state.outbox.len() < WINDOW;
        self.when(has_room, |state| {
            let number = state.acknowledged + state.outbox.len() as u64;
            let line = (!state.is_hung_up).then(|| Packet::Item(number, item).line());
            state.outbox.extend(line);
            !state.is_hung_up
        })
    }

    /// Blocks for the next item. `None` after a hang-up.
    pub fn receive(&self) -> Option<Item> {
        self.when(|state| !state.inbox.is_empty(), |_| ());
        self.try_receive()
    }

    pub fn try_receive(&self) -> Option<Item> {
        self.change(|state| state.inbox.pop_front().inspect(|_| state.consumed += 1))
    }

    pub fn hang_up(&self) {
        self.change(|state| state.is_hung_up = true);
    }

    pub fn is_hung_up(&self) -> bool {
        self.lock().is_hung_up
    }

    pub fn await_hang_up(&self) {
        self.when(|_| false, |_| ());
    }

    /// Takes a line from the other side, without blocking. Returns false if that has hung up.
    pub fn accept(&self, line: &[u8]) -> std::io::Result<bool> {
        let packet = serde_json::from_slice(line)?;
        Ok(self.change(|state| {
            match packet {
                Packet::Item(number, item) if number == state.consumed + state.inbox.len() as u64 => {
                    state.inbox.push_back(item);
                }
                // It has arrived on an earlier connection.
                Packet::Item(..) => {}
                Packet::Consumed(count) => {
                    while state.acknowledged < count && state.outbox.pop_front().is_some() {
                        state.acknowledged += 1;
                    }
                }
                Packet::HangUp => {
                    state.is_hung_up = true;
                    return false;
                }
            }
            true
        }))
    }

    /// Begins a connection in place of any other, and returns the lines to write to it. They block, and end with it.
    pub fn connect(self: &Arc<Self>) -> (Connection, impl Iterator<Item = String> + Send + use<>) {
        let generation = self.change(|state| {
            state.generation += 1;
            state.generation
        });
        let (link, mut sent, mut reported, mut has_echoed) = (self.clone(), 0, 0, false);
        let lines = std::iter::from_fn(move || {
            let has_news = move |state: &State| {
                let items = state.acknowledged + state.outbox.len() as u64;
                state.generation != generation || reported < state.consumed || sent.max(state.acknowledged) < items
            };
            link.when(has_news, |state| {
                if state.generation != generation || has_echoed {
                    None
                } else if state.is_hung_up {
                    has_echoed = true;
                    Some(Packet::HangUp.line())
                } else if reported < state.consumed {
                    reported = state.consumed;
                    Some(Packet::Consumed(reported).line())
                } else {
                    sent = sent.max(state.acknowledged) + 1;
                    state.outbox.get((sent - 1 - state.acknowledged) as usize).cloned()
                }
            })
        });
        (Connection(self.clone(), generation), lines)
    }
}

/// A connection of a link, which ends when this is dropped.
pub struct Connection(Arc<Link>, u64);

impl Connection {
    /// Ends it, and hangs up unless another begins in time. Blocks.
    pub fn await_successor(self, limit: Duration) {
        let (link, ended) = (self.0.clone(), self.1 + 1);
        let is_last = link.lock().generation < ended;
        drop(self);
        let is_detached = |state: &mut State| is_last && state.generation == ended && !state.is_hung_up;
        let waited = link.changed.wait_timeout_while(link.lock(), limit, is_detached);
        let is_late = waited.is_ok_and(|(_, result)| result.timed_out());
        if is_late {
            link.hang_up();
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.0
            .change(|state| state.generation += u64::from(state.generation == self.1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Passes lines on a new connection, which is then lost.
    fn carry(from: &Arc<Link>, to: &Link, count: usize) {
        let (_connection, lines) = from.connect();
        for line in lines.take(count) {
            to.accept(line.as_bytes()).unwrap();
        }
    }

    fn codes(link: &Link) -> Vec<u8> {
        let code = |item| if let Item::Exited(code) = item { code } else { panic!() };
        std::iter::from_fn(|| link.try_receive()).map(code).collect()
    }

    #[test]
    fn each_item_arrives_once_whatever_connections_lose() {
        let (one, other) = <(Arc<Link>, Arc<Link>)>::default();
        assert!((0..5).all(|code| one.send(Item::Exited(code))));
        carry(&one, &other, 2);
        assert_eq!(codes(&other), [0, 1]);
        carry(&one, &other, 3);
        carry(&other, &one, 1);
        assert_eq!(one.lock().outbox.len(), 3);
        carry(&one, &other, 3);
        assert_eq!(codes(&other), [2, 3, 4]);
    }

    #[test]
    fn a_hang_up_overtakes_a_full_window() {
        let (one, other) = <(Arc<Link>, Arc<Link>)>::default();
        assert!((0..WINDOW).all(|_| one.send(Item::Exited(0))));
        one.hang_up();
        assert!(!one.send(Item::Exited(0)));
        carry(&one, &other, usize::MAX);
        assert!(other.receive().is_none());
    }

    #[test]
    fn only_the_last_connections_end_hangs_up() {
        let link = Arc::<Link>::default();
        let (first, second) = (link.connect().0, link.connect().0);
        first.await_successor(Duration::ZERO);
        assert!(link.send(Item::Hold));
        second.await_successor(Duration::ZERO);
        assert!(!link.send(Item::Hold));
    }
}
