//! A single-threaded executor with virtual time and seeded random scheduling.
//!
//! Each task belongs to a host, which has a boot clock and can be paused or killed. Time advances only when no task is
//! runnable. Execution must depend on the seed alone, so every iterated collection is ordered, and a wakeup from
//! another thread aborts the run.

mod hosts;
mod task;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use self::hosts::HostState;
pub use self::task::Panic;
use self::task::{Body, Task};
use super::clock::Instant;
use crate::random::Stream;
use crate::trace::{Event, Kind, Trace};

/// True time at the start of a simulation. Nonzero, so that subtracting up to an hour cannot underflow.
const START_NS: u64 = 3_600_000_000_000;

/// This many polls without virtual time advancing count as a livelock.
const POLLS_PER_INSTANT_MAX: u64 = 2_000_000;

/// A simulated machine. Host 0 is the simulator itself, which is exempt from clock drift and faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Host(pub u64);

impl Host {
    /// The host of the fault injector, the checkers and other tasks that must never be killed.
    pub const WORLD: Self = Self(0);
}

/// Identifies a pending timer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TimerKey {
    at_ns: u64,
    serial: u64,
}

enum TimerAction {
    Wake(Host, Waker),
    Resume(Host),
}

/// One running simulation.
pub(crate) struct Simulation {
    serial: u64,
    root: Stream,
    now_ns: Cell<u64>,
    current: Cell<Host>,
    /// Set while killed tasks are being dropped.
    dropping: Cell<bool>,
    /// The next task or timer ID.
    serials: Cell<u64>,
    polls: Cell<u64>,
    schedule: RefCell<Stream>,
    ready: RefCell<Vec<Arc<Task>>>,
    timers: RefCell<BTreeMap<TimerKey, TimerAction>>,
    hosts: RefCell<BTreeMap<Host, HostState>>,
    trace: RefCell<Trace>,
    panics: RefCell<Vec<Panic>>,
    /// Set if a task was woken from another thread.
    foreign_wake: Arc<AtomicBool>,
}

thread_local! {
    static CURRENT: RefCell<Option<Rc<Simulation>>> = const { RefCell::new(None) };
    static STARTED: Cell<u64> = const { Cell::new(0) };
}

/// Calls `body` with this thread's simulation, if one is running.
pub(crate) fn try_with<T>(body: impl FnOnce(&Simulation) -> T) -> Option<T> {
    let current = CURRENT.try_with(|current| current.borrow().clone()).ok().flatten();
    current.map(|sim| body(&sim))
}

/// Calls `body` with this thread's simulation.
///
/// # Panics
/// If no simulation is running on this thread.
pub(crate) fn with<T>(body: impl FnOnce(&Simulation) -> T) -> T {
    try_with(body).expect("simulated time, tasks and streams exist only inside a running simulation")
}

/// The trace and statistics of a finished simulation.
#[derive(Debug, Clone)]
pub struct SimulationSummary {
    /// The event trace.
    pub trace: Trace,
    /// Tasks that panicked, in order.
    pub panics: Vec<Panic>,
    /// Elapsed virtual time.
    pub elapsed: Duration,
    /// Total task polls.
    pub polls: u64,
}

impl Simulation {
    fn new(seed: u64, trace: Trace) -> Self {
        let serial = STARTED.with(|started| started.replace(started.get() + 1));
        let root = Stream::seeded(seed);
        let schedule = RefCell::new(root.child("schedule"));
        Self {
            serial,
            root,
            now_ns: Cell::new(START_NS),
            current: Cell::new(Host::WORLD),
            dropping: Cell::new(false),
            serials: Cell::new(1),
            polls: Cell::new(0),
            schedule,
            ready: RefCell::default(),
            timers: RefCell::default(),
            hosts: RefCell::default(),
            trace: RefCell::new(trace),
            panics: RefCell::default(),
            foreign_wake: Arc::default(),
        }
    }

    pub(crate) fn host(&self) -> Host {
        self.current.get()
    }

    pub(crate) fn now_ns(&self) -> u64 {
        self.now_ns.get()
    }

    pub(crate) fn elapsed_ns(&self) -> u64 {
        self.now_ns() - START_NS
    }

    pub(crate) fn stream(&self, name: &str, numbers: &[u64]) -> Stream {
        self.root.numbered(name, numbers)
    }

    fn next_serial(&self) -> u64 {
        self.serials.replace(self.serials.get() + 1)
    }

    pub(crate) fn note(&self, host: Host, kind: Kind, words: [u64; 3]) {
        self.trace.borrow_mut().note(Event {
            at_ns: self.elapsed_ns(),
            host: host.0,
            kind,
            words,
        });
    }

    pub(crate) fn trace<T>(&self, read: impl FnOnce(&Trace) -> T) -> T {
        read(&self.trace.borrow())
    }

    pub(crate) fn panics(&self) -> Vec<Panic> {
        self.panics.borrow().clone()
    }

    pub(crate) fn record_panic(&self, text: String) {
        self.panics.borrow_mut().push(Panic {
            host: self.host(),
            text,
        });
    }

    pub(crate) fn set_timer(&self, host: Host, deadline: Instant, waker: Waker) -> TimerKey {
        let at_ns = self
            .with_host(host, |state| state.clock.true_at(deadline.0))
            .max(self.now_ns());
        let key = TimerKey {
            at_ns,
            serial: self.next_serial(),
        };
        self.timers.borrow_mut().insert(key, TimerAction::Wake(host, waker));
        key
    }

    pub(crate) fn cancel_timer(&self, key: TimerKey) {
        let cancelled = self.timers.borrow_mut().remove(&key);
        drop(cancelled);
    }

    /// Spawns a task on a host. Tasks spawned by the destructors of killed tasks are discarded.
    pub(crate) fn spawn(&self, host: Host, body: Body) {
        if self.dropping.get() {
            return;
        }
        let task = self.new_task(host, Some(body));
        self.with_host(host, |state| state.tasks.insert(task.id, task.clone()));
        task.wake();
    }

    fn new_task(&self, host: Host, body: Option<Body>) -> Arc<Task> {
        Arc::new(Task {
            simulation: self.serial,
            thread: std::thread::current().id(),
            id: self.next_serial(),
            host,
            queued: AtomicBool::new(false),
            dead: AtomicBool::new(false),
            foreign_wake: self.foreign_wake.clone(),
            body: Mutex::new(body),
        })
    }

    fn fire(&self, due: TimerAction) {
        match due {
            TimerAction::Wake(_, waker) => waker.wake(),
            TimerAction::Resume(host) => {
                let now_ns = self.now_ns();
                let resumed = self.with_host(host, |state| {
                    if state.paused_until_ns > now_ns {
                        Vec::new()
                    } else {
                        std::mem::take(&mut state.parked)
                    }
                });
                self.ready.borrow_mut().extend(resumed);
            }
        }
    }

    /// Dequeues a random runnable task.
    fn next_ready(&self) -> Option<Arc<Task>> {
        let mut ready = self.ready.borrow_mut();
        match ready.len() {
            0 => None,
            1 => ready.pop(),
            count => Some(ready.swap_remove(self.schedule.borrow_mut().below(count as u64) as usize)),
        }
    }

    /// Advances time to the next timer and fires all that are due. Returns false if no timer is pending.
    fn advance(&self) -> bool {
        let Some(at_ns) = self.timers.borrow().keys().next().map(|key| key.at_ns) else {
            return false;
        };
        self.now_ns.set(at_ns);
        loop {
            let due = {
                let mut timers = self.timers.borrow_mut();
                match timers.first_entry() {
                    Some(entry) if entry.key().at_ns == at_ns => entry.remove(),
                    _ => return true,
                }
            };
            if let TimerAction::Wake(host, _) = &due {
                self.note(*host, Kind::Timer, [self.local_now(*host).0, 0, 0]);
            }
            self.fire(due);
        }
    }

    fn poll(&self, task: &Arc<Task>) {
        if self.park_if_paused(task) {
            return;
        }
        task.queued.store(false, SeqCst);
        let Some(mut body) = task.take_body() else { return };
        self.current.set(task.host);
        self.polls.set(self.polls.get() + 1);
        self.note(task.host, Kind::Poll, [task.id, 0, 0]);
        let waker = Waker::from(task.clone());
        let done = body.as_mut().poll(&mut Context::from_waker(&waker)).is_ready();
        // A task may have killed its own host while it ran.
        if done || task.dead.load(SeqCst) {
            self.with_host(task.host, |state| state.tasks.remove(&task.id));
            task.dead.store(true, SeqCst);
            drop(body);
        } else {
            *task.body.lock().unwrap_or_else(PoisonError::into_inner) = Some(body);
        }
        self.current.set(Host::WORLD);
    }

    /// Runs until the root future completes.
    fn drive<T>(&self, root: impl Future<Output = T>) -> T {
        let mut root = pin!(root);
        let task = self.new_task(Host::WORLD, None);
        let waker = Waker::from(task.clone());
        task.wake_by_ref();
        let (mut instant_ns, mut polls_before) = (0, 0);
        loop {
            assert!(
                !self.foreign_wake.load(SeqCst),
                "a simulated task was woken from another thread"
            );
            if let Some(next) = self.next_ready() {
                if !Arc::ptr_eq(&next, &task) {
                    self.poll(&next);
                } else {
                    task.queued.store(false, SeqCst);
                    self.note(Host::WORLD, Kind::Poll, [task.id, 0, 0]);
                    if let Poll::Ready(output) = root.as_mut().poll(&mut Context::from_waker(&waker)) {
                        return output;
                    }
                }
            } else {
                assert!(self.advance(), "deadlock: no runnable task and no pending timer");
            }
            if self.now_ns() != instant_ns {
                (instant_ns, polls_before) = (self.now_ns(), self.polls.get());
            }
            let polls = self.polls.get() - polls_before;
            assert!(polls < POLLS_PER_INSTANT_MAX, "livelock: {polls} polls at one instant");
        }
    }
}

/// Tears a simulation down, even if its root future panics. Drops tasks first: their destructors may read virtual time.
struct TeardownGuard(Rc<Simulation>);

impl Drop for TeardownGuard {
    fn drop(&mut self) {
        self.0.tear_down();
        CURRENT.with(|current| current.borrow_mut().take());
        // Remaining queue entries are dropped outside the simulation.
        self.0.ready.borrow_mut().clear();
        self.0.timers.borrow_mut().clear();
    }
}

/// Runs a future to completion under a seed.
///
/// # Panics
/// If the future panics, the simulation deadlocks, or this thread is already running a simulation.
pub(crate) fn run<T>(seed: u64, trace: Trace, root: impl Future<Output = T>) -> (T, SimulationSummary) {
    let sim = Rc::new(Simulation::new(seed, trace));
    CURRENT.with(|current| {
        let mut current = current.borrow_mut();
        assert!(current.is_none(), "this thread is already running a simulation");
        *current = Some(sim.clone());
    });
    let guard = TeardownGuard(sim.clone());
    let output = sim.drive(root);
    let elapsed = Duration::from_nanos(sim.elapsed_ns());
    let finished = SimulationSummary {
        trace: sim.trace.take(),
        panics: sim.panics.take(),
        elapsed,
        polls: sim.polls.get(),
    };
    drop(guard);
    (output, finished)
}
