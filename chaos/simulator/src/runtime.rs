//! A deterministic runtime for openraft: one thread, a seeded scheduler, virtual time and a clock per host.
//!
//! The same seed yields the same trace, even across processes. openraft is generic over its runtime, so the production
//! replica runs here unchanged. tokio's paused time is not enough: its watch channel wakes receivers in an order seeded
//! by the operating system.
//!
//! tokio's mpsc, oneshot and mutex are reused, because they are FIFO and need no tokio runtime.

mod clock;
mod executor;
mod timer;
pub mod watch;

use std::any::Any;
use std::fmt;
use std::future::Future;
use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use openraft_rt::{AsyncRuntime, OptionalSend};

pub use self::clock::{Instant, TRUE_RATE_PPM};
pub use self::executor::{Host, Panic, SimulationSummary};
pub use self::timer::{Elapsed, Sleep, Timeout};
pub use self::watch::OrderedWatch;
use crate::random::Stream;
use crate::trace::{Event, Kind, Trace};

/// The simulator's [`AsyncRuntime`], for openraft and runtime-generic production code.
#[derive(Debug, Clone)]
pub struct Simulated {
    seed: u64,
}

impl Simulated {
    /// Creates a runtime with the given seed.
    pub const fn seeded(seed: u64) -> Self {
        Self { seed }
    }

    /// Runs a future to completion. Returns its output and the simulation's trace and statistics.
    ///
    /// # Panics
    /// If the future panics, the simulation deadlocks, or this thread is already running a simulation.
    pub fn simulate<T>(&self, future: impl Future<Output = T>) -> (T, SimulationSummary) {
        executor::run(self.seed, Trace::default(), future)
    }

    /// Like [`Self::simulate`], but retains every event, to find where two runs diverge.
    pub fn simulate_complete<T>(&self, future: impl Future<Output = T>) -> (T, SimulationSummary) {
        executor::run(self.seed, Trace::complete(), future)
    }
}

/// Returns true (drift-free) virtual time in nanoseconds. Hosts see only their own clocks.
pub fn true_now_ns() -> u64 {
    executor::with(|sim| sim.now_ns())
}

/// Returns nanoseconds since the simulation began, the time base of the trace.
pub fn elapsed_ns() -> u64 {
    executor::with(|sim| sim.elapsed_ns())
}

/// Reads the current host's boot clock.
pub fn local_now() -> Instant {
    executor::with(|sim| sim.local_now(sim.host()))
}

/// Reads the given host's boot clock.
pub fn local_now_of(host: Host) -> Instant {
    executor::with(|sim| sim.local_now(host))
}

/// Returns the host of the running task.
pub fn current_host() -> Host {
    executor::with(|sim| sim.host())
}

/// Returns the current host and [`elapsed_ns`], or `None` outside a simulation.
pub fn log_context() -> Option<(Host, u64)> {
    executor::try_with(|sim| (sim.host(), sim.elapsed_ns()))
}

/// Waits on the current host's clock.
pub fn sleep(duration: Duration) -> Sleep {
    Sleep::from_duration(duration)
}

/// Waits until the current host's clock reaches `deadline`.
pub fn sleep_until(deadline: Instant) -> Sleep {
    Sleep::until(deadline)
}

/// Waits until the given host's boot clock reaches `boot_ms`, even if that host is paused or down.
pub fn sleep_until_of(host: Host, boot_ms: u64) -> Sleep {
    Sleep::of(host, Instant(boot_ms.saturating_mul(1_000_000)))
}

/// Gives a future a deadline on the current host's clock.
pub fn timeout<F: Future>(duration: Duration, future: F) -> Timeout<F> {
    Timeout::new(Sleep::from_duration(duration), future)
}

/// Starts a task on a host.
pub fn spawn_on<T: Send + 'static>(host: Host, future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let body = async move {
        let outcome = AssertUnwindSafe(future).catch_unwind().await.map_err(|panic| {
            executor::with(|sim| sim.record_panic(panic_text(panic.as_ref())));
            JoinError::Panicked
        });
        // The join handle may have been dropped.
        let _ = sender.send(outcome);
    };
    executor::with(|sim| sim.spawn(host, Box::pin(body)));
    JoinHandle(receiver)
}

fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(ToString::to_string);
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "non-string panic payload".to_owned())
}

/// Drops every task of a host at once, as `kill -9` does; returns how many there were.
pub fn kill(host: Host) -> usize {
    executor::with(|sim| sim.kill(host))
}

/// Pauses a host's tasks, as SIGSTOP does. Its clock keeps running.
pub fn pause(host: Host, duration: Duration) {
    executor::with(|sim| sim.pause(host, duration));
}

/// Sets how fast a host's clock runs, in parts per million of true time.
pub fn set_rate(host: Host, rate_ppm: u64) {
    executor::with(|sim| sim.set_rate(host, rate_ppm));
}

/// Derives a random stream from the simulation's seed, a name and numbers.
pub fn stream(name: &str, numbers: &[u64]) -> Stream {
    executor::with(|sim| sim.stream(name, numbers))
}

/// Records a trace event.
pub fn note(host: Host, kind: Kind, words: [u64; 3]) {
    executor::with(|sim| sim.note(host, kind, words));
}

/// The last events of the trace, oldest first.
pub fn recent_events() -> Vec<Event> {
    executor::with(|sim| sim.trace(|trace| trace.recent().copied().collect()))
}

/// Returns the number of trace events so far.
pub fn events() -> u64 {
    executor::with(|sim| sim.trace(|trace| trace.events()))
}

/// The tasks that have panicked so far.
pub fn panics() -> Vec<Panic> {
    executor::with(|sim| sim.panics())
}

/// Why a task has no output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// Its host was killed, or the simulation ended.
    #[error("task was cancelled")]
    Cancelled,
    /// It panicked.
    #[error("task panicked")]
    Panicked,
}

/// Waits for a task's output. Dropping the handle detaches the task.
pub struct JoinHandle<T>(tokio::sync::oneshot::Receiver<Result<T, JoinError>>);

impl<T> fmt::Debug for JoinHandle<T> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("JoinHandle")
    }
}

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0)
            .poll(context)
            .map(|received| received.unwrap_or(Err(JoinError::Cancelled)))
    }
}

impl openraft_rt::Instant for Instant {
    fn now() -> Self {
        local_now()
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration.as_nanos().try_into().ok()?).map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        self.0.checked_sub(duration.as_nanos().try_into().ok()?).map(Self)
    }
}

impl AsyncRuntime for Simulated {
    type JoinError = JoinError;
    type JoinHandle<T: OptionalSend + 'static> = JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = Instant;
    type TimeoutError = Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    type ThreadLocalRng = Stream;
    type Mpsc = openraft_rt_tokio::TokioMpsc;
    type Watch = OrderedWatch;
    type Oneshot = openraft_rt_tokio::TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = openraft_rt_tokio::TokioMutex<T>;

    fn spawn<T>(future: T) -> JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        spawn_on(current_host(), future)
    }

    fn sleep(duration: Duration) -> Sleep {
        sleep(duration)
    }

    fn sleep_until(deadline: Instant) -> Sleep {
        sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Timeout<F> {
        timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Instant, future: F) -> Timeout<F> {
        Timeout::new(Sleep::until(deadline), future)
    }

    fn is_panic(error: &JoinError) -> bool {
        *error == JoinError::Panicked
    }

    /// Returns a stream seeded from the current host's random stream.
    fn thread_rng() -> Stream {
        executor::with(|sim| Stream::seeded(sim.draw(sim.host())))
    }

    fn new(_threads: usize) -> Self {
        Self::seeded(0)
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.simulate(future).0
    }

    /// Runs inline, because a second thread would be nondeterministic.
    fn spawn_blocking<F, T>(body: F) -> impl Future<Output = Result<T, io::Error>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        std::future::ready(Ok(body()))
    }
}

released_names!(runtime);

#[cfg(test)]
mod tests;
