//! Tasks and their wakers.
//!
//! Waking a task only enqueues it. A wakeup from another thread is a bug in the simulated code, because its timing does
//! not depend on the seed.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Wake;
use std::thread::ThreadId;

use super::{Host, try_with};

/// A caught panic. It ends only its task, but a cluster simulation reports it as a violation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Panic {
    /// The task's host.
    pub host: Host,
    /// The panic message.
    pub text: String,
}

pub(crate) type Body = Pin<Box<dyn Future<Output = ()> + Send>>;

pub(super) struct Task {
    pub(super) simulation: u64,
    pub(super) thread: ThreadId,
    pub(super) id: u64,
    pub(super) host: Host,
    pub(super) queued: AtomicBool,
    pub(super) dead: AtomicBool,
    pub(super) foreign_wake: Arc<AtomicBool>,
    /// None for the root task, whose future lives on the stack of `run`.
    pub(super) body: Mutex<Option<Body>>,
}

impl Task {
    pub(super) fn take_body(&self) -> Option<Body> {
        self.body.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        Self::wake_by_ref(&self);
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if std::thread::current().id() != self.thread {
            self.foreign_wake.store(true, SeqCst);
            return;
        }
        try_with(|sim| {
            // A waker that outlives its simulation does nothing.
            let alive = sim.serial == self.simulation && !self.dead.load(SeqCst);
            if alive && !self.queued.swap(true, SeqCst) {
                sim.ready.borrow_mut().push(self.clone());
            }
        });
    }
}
