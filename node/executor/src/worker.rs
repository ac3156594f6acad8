//! The executor's thread, which runs a [`Reconciler`] in a loop.
//!
//! The loop is not an async task, because it blocks on fsync and on supervisors.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use holdfast_base::env::Clock;
use holdfast_proto::command::Command;
use holdfast_proto::event::NodeWork;
use holdfast_proto::id::{DeviceId, NodeId};
use holdfast_storage::machine::State;

use crate::assignment::{Assignments, RunKey};
use crate::core::{Core, Inputs, PrepareRequest, ReconcileOutput, RunPermit};
use crate::journal::JournalError;
use crate::processes::Processes;
use crate::run_time::{Reporter, measured};
use crate::runway::Runways;
use crate::supervised::SupervisedProcesses;

/// Maximum time between passes, which drive permit expiry, orphan scans and report retries.
const PASS_EVERY_MS: u16 = 200;
/// The maximum on a node without runs or assignments, where passes only scan for orphans.
const IDLE_PASS_EVERY_MS: u16 = 1_000;
/// Pause between passes while many launches are in progress, so that their results share a pass and its syncs.
const BATCH_PAUSE: Duration = Duration::from_millis(20);
/// How long a stopping daemon waits for its launches. One that has no supervisor by then is retried as a new attempt.
const DRAIN_MS: u64 = 2_000;

/// The executor's interface to the rest of the node.
pub trait WorkerContext: Send + 'static {
    /// Returns the node lease's time limits. Called before the assignments are read.
    fn authority(&mut self, now_ms: u64) -> RunPermit;

    /// Returns this node's assignments in the applied state. `runs` are the runs that have a directory here, sorted.
    fn duties(&mut self, runs: &[RunKey]) -> Arc<Assignments>;

    /// This node and the applied state, which says whose run times to report. Without them, none is reported.
    fn applied(&self) -> Option<(NodeId, Arc<State>)> {
        None
    }

    /// Tracks planned daemon restarts, which extend fencing deadlines. Called after each pass under a valid node lease.
    /// `shorten` caps all workloads' deadlines at a boot-clock time, and returns whether every supervisor confirmed it.
    #[doc(hidden)]
    fn follow_restarts(&mut self, _shorten: &mut dyn FnMut(u64) -> bool) {}

    /// The boot-clock time of a GPU's latest sample, if that sample shows a running kernel.
    fn computed_ms(&self, device: DeviceId) -> Option<u64>;

    /// Proposes a command without waiting for the result.
    fn propose(&mut self, command: Command);

    /// Prepares a run asynchronously: checks the node, fences off earlier attempts and fetches the checkpoint. The
    /// result goes to `done`, from any thread.
    fn prepare(&mut self, request: PrepareRequest, done: PrepareCallback);
}

/// Delivers the result of one preparation to the executor.
pub struct PrepareCallback {
    run: RunKey,
    results: Sender<(RunKey, Result<(), String>)>,
    waker: Waker,
}

impl PrepareCallback {
    /// Delivers the result. An error message is shown to the tenant.
    pub fn done(self, result: Result<(), String>) {
        // This fails only if the executor has stopped.
        let _ = self.results.send((self.run, result));
        self.waker.wake();
    }
}

/// Triggers an immediate pass, as after a renewal or a change in the applied state.
#[derive(Clone)]
pub struct Waker(Arc<dyn Fn() + Send + Sync>);

impl Waker {
    /// Wraps a callback, which must be cheap and never block.
    pub fn new(wake: impl Fn() + Send + Sync + 'static) -> Self {
        Self(Arc::new(wake))
    }

    /// Wakes the executor.
    pub fn wake(&self) {
        (self.0)();
    }
}

/// Connects the core to the node: gathers each pass's inputs and dispatches its outputs. It has no thread or clock, so
/// the simulator can drive it too.
pub struct Reconciler<P, S> {
    core: Core<P>,
    context: S,
    waker: Waker,
    results: Sender<(RunKey, Result<(), String>)>,
    prepared: Receiver<(RunKey, Result<(), String>)>,
    busy_devices: BusyDevices,
    reporter: Reporter,
    runways: Runways,
}

impl<P: Processes, S: WorkerContext> Reconciler<P, S> {
    /// Creates a reconciler. `waker` must make the caller run another pass.
    pub fn new(core: Core<P>, context: S, waker: Waker) -> Self {
        let (results, prepared) = channel();
        Self {
            core,
            context,
            waker,
            results,
            prepared,
            busy_devices: BusyDevices::default(),
            reporter: Reporter::default(),
            runways: Runways::default(),
        }
    }

    /// The executor's core.
    pub fn core(&mut self) -> &mut Core<P> {
        &mut self.core
    }

    /// Runs one pass. Returns whether the node has any assignments or runs.
    ///
    /// # Errors
    /// A disk fault, after which the daemon must stop.
    pub fn reconcile(&mut self, now_ms: u64) -> Result<bool, JournalError> {
        // Read the permit first, so that the assignments include the commit index that its renewal carries.
        let mut permit = self.context.authority(now_ms);
        let runs: Vec<RunKey> = self.core.actual().keys().copied().collect();
        let assignments = self.context.duties(&runs);
        let applied = self.context.applied();
        if let Some((node, state)) = &applied {
            self.runways.shorten(&mut permit, state, *node, now_ms);
        }
        let prepared = self.prepared.try_iter().collect();
        let inputs = Inputs {
            now_ms,
            authority: &permit,
            duties: &assignments,
            prepared,
        };
        let ReconcileOutput {
            mut commands,
            prepare,
            notes: warnings,
        } = self.core.reconcile(inputs)?;
        let context = &self.context;
        let computed_ms = |device| context.computed_ms(device);
        let kill_warnings = self
            .core
            .kill_undrained_after(now_ms, &assignments, computed_ms, |lease| {
                let state = applied.as_ref().map(|(_, state)| state);
                let wait = state.and_then(|state| Some(state.failover_after(state.leases.get(&lease)?)));
                wait.map_or(0, |wait| wait.0)
            })?;
        for warning in warnings.into_iter().chain(kill_warnings) {
            tracing::warn!("{warning}");
        }
        self.busy_devices.set(self.core.busy_devices(&assignments));
        if let Some((node, state)) = applied {
            if permit.permit_until_ms.is_some_and(|until| now_ms < until) {
                commands.extend(self.reporter.requested(&mut self.core, &state, node, now_ms));
                let mut shortened = Ok(false);
                self.context.follow_restarts(&mut |until_ms| {
                    shortened = self.core.shorten(until_ms);
                    matches!(shortened, Ok(true))
                });
                shortened?;
            }
            let measure = |command| measured(command, self.core.processes(), &state, now_ms);
            commands = commands.into_iter().map(measure).collect();
        }
        for command in commands {
            self.context.propose(command);
        }
        for request in prepare {
            let done = PrepareCallback {
                run: request.run,
                results: self.results.clone(),
                waker: self.waker.clone(),
            };
            self.context.prepare(request, done);
        }
        Ok(!assignments.members.is_empty() || !self.core.actual().is_empty())
    }
}

/// The devices that have a running workload. Simulated GPUs derive their load from it.
#[derive(Debug, Clone, Default)]
pub struct BusyDevices(Arc<Mutex<BTreeSet<DeviceId>>>);

impl BusyDevices {
    /// Whether a workload is running on the device.
    pub fn has(&self, device: DeviceId) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).contains(&device)
    }

    fn set(&self, devices: BTreeSet<DeviceId>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = devices;
    }
}

/// The running executor.
pub struct Worker {
    waker: Waker,
    stopping: Arc<AtomicBool>,
    live_runs: Arc<Mutex<Vec<NodeWork>>>,
    busy_devices: BusyDevices,
    thread: Option<thread::JoinHandle<Result<(), JournalError>>>,
}

impl Worker {
    /// Starts the thread.
    pub fn start(
        mut core: Core<SupervisedProcesses>,
        clock: Arc<dyn Clock>,
        context: impl WorkerContext,
    ) -> std::io::Result<Self> {
        let (wake, woken) = UnixStream::pair()?;
        wake.set_nonblocking(true)?;
        woken.set_nonblocking(true)?;
        let wake = Arc::new(wake);
        core.processes().use_threads(Arc::clone(&wake));
        // If the socket is full, a wakeup is already pending.
        let waker = Waker::new(move || drop((&*wake).write(&[1])));
        let stopping = Arc::new(AtomicBool::new(false));
        let live_runs = Arc::new(Mutex::new(core.live_runs()));
        let reconciler = Reconciler::new(core, context, waker.clone());
        let busy_devices = reconciler.busy_devices.clone();
        let mut worker_loop = WorkerLoop {
            reconciler,
            clock,
            woken,
            stopping: Arc::clone(&stopping),
            live_runs: Arc::clone(&live_runs),
        };
        let thread = thread::Builder::new()
            .name("executor".into())
            .spawn(move || worker_loop.run())?;
        Ok(Self {
            waker,
            stopping,
            live_runs,
            busy_devices,
            thread: Some(thread),
        })
    }

    /// Returns a handle that wakes the executor.
    pub fn waker(&self) -> Waker {
        self.waker.clone()
    }

    /// The live runs and the time each has spent frozen, which a lost node reports when it returns.
    pub fn live_runs(&self) -> Vec<NodeWork> {
        self.live_runs.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The devices that had a running workload in the last pass.
    pub fn busy_devices(&self) -> BusyDevices {
        self.busy_devices.clone()
    }

    /// Whether the thread has exited unexpectedly, as after a disk fault. The daemon must then stop too.
    pub fn has_failed(&self) -> bool {
        self.thread.as_ref().is_some_and(thread::JoinHandle::is_finished) && !self.stopping.load(Ordering::Relaxed)
    }

    /// Stops the thread. Workloads keep running under their supervisors until their deadlines.
    pub fn stop(mut self) -> Result<(), JournalError> {
        self.stop_and_join()
    }

    fn stop_and_join(&mut self) -> Result<(), JournalError> {
        self.stopping.store(true, Ordering::Relaxed);
        self.waker.wake();
        match self.thread.take().map(thread::JoinHandle::join) {
            Some(Ok(result)) => result,
            Some(Err(panic)) => std::panic::resume_unwind(panic),
            None => Ok(()),
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        if !thread::panicking()
            && let Err(error) = self.stop_and_join()
        {
            tracing::error!(%error, "executor had already stopped");
        }
    }
}

struct WorkerLoop<S> {
    reconciler: Reconciler<SupervisedProcesses, S>,
    clock: Arc<dyn Clock>,
    woken: UnixStream,
    stopping: Arc<AtomicBool>,
    live_runs: Arc<Mutex<Vec<NodeWork>>>,
}

impl<S: WorkerContext> WorkerLoop<S> {
    fn run(&mut self) -> Result<(), JournalError> {
        while !self.stopping.load(Ordering::Relaxed) {
            let wait_ms = self.reconcile()?;
            self.wait(wait_ms);
        }
        let until_ms = self.clock.boot_ms() + DRAIN_MS;
        while self.reconciler.core().drain_launches() && self.clock.boot_ms() < until_ms {
            self.wait(PASS_EVERY_MS);
            self.reconcile()?;
        }
        Ok(())
    }

    /// Returns how long the next pass can wait.
    fn reconcile(&mut self) -> Result<u16, JournalError> {
        let result = self.reconciler.reconcile(self.clock.boot_ms());
        *self.live_runs.lock().unwrap_or_else(PoisonError::into_inner) = self.reconciler.core().live_runs();
        let has_work =
            result.inspect_err(|error| tracing::error!(%error, "executor stopping: cannot write its journal"))?;
        Ok(if has_work { PASS_EVERY_MS } else { IDLE_PASS_EVERY_MS })
    }

    fn wait(&mut self, timeout_ms: u16) {
        if self.reconciler.core().is_busy(self.clock.boot_ms()) {
            thread::sleep(BATCH_PAUSE);
        }
        self.reconciler.core().processes().wait(self.woken.as_fd(), timeout_ms);
        while matches!(self.woken.read(&mut [0; 64]), Ok(1..)) {}
    }
}

released_names!(worker);
