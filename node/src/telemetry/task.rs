//! Moves samples in and reports out: the thread that asks the probe, and the task that proposes what is due.
//!
//! `boot.rs` starts both. A probe may hang in a driver call, so it has a thread of its own, and the task counts its
//! silence. The rule kept here: a report goes through the log as any command does, and none is left out. An edge whose
//! outcome is not known is proposed again because the applied state does not show it. A minute of telemetry is proposed
//! again until it is known to be there, so it may be there twice, word for word; what is sampled meanwhile follows as one
//! rollup, whose span says how long that was.

use std::io;
use std::pin::pin;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use holdfast_proto::command::{Command, Envelope};
use holdfast_proto::device::{Device, Grade};
use holdfast_proto::id::{DeviceId, NodeId};
use holdfast_proto::tenant::Principal;
use holdfast_proto::time::Timestamp;
use openraft_rt::AsyncRuntime;
use tokio::sync::{Notify, watch};

use super::exposition::Exposition;
use super::{SAMPLE_PERIOD_MS, Telemetry};
use crate::consensus::{Outcome, Propose};
use crate::device::DeviceProbe;
use crate::env::Clock;

/// Samples between two looks at the inventory.
const INVENTORY_EVERY: u32 = 60;

/// A node's telemetry, shared by the sampling thread, the reporting task and the API.
#[derive(Clone)]
pub struct SharedTelemetry {
    telemetry: Arc<Mutex<Telemetry>>,
    clock: Arc<dyn Clock>,
    changed: Arc<Notify>,
}

impl SharedTelemetry {
    /// Telemetry that knows no cards yet.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            telemetry: Arc::default(),
            clock,
            changed: Arc::default(),
        }
    }

    /// The telemetry, for as long as the guard lives; keep it short.
    pub fn lock(&self) -> MutexGuard<'_, Telemetry> {
        // Telemetry is readings; a panicking holder leaves at worst a round half taken in.
        self.telemetry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes [`report`] look for health changes now instead of at its next period.
    pub(crate) fn wake(&self) {
        self.changed.notify_one();
    }

    /// Writes the cards' series for `/metrics`.
    pub fn write_metrics(&self, hostname: &str, out: &mut Exposition) {
        let now_ms = self.clock.boot_ms();
        self.lock().write_metrics(now_ms, hostname, out);
    }
}

/// The running sampling thread. It ends when this is dropped, after the driver call that it is in.
pub struct Sampler {
    /// The cards that are here, as the last look found them; the executor reports changes.
    pub inventory: watch::Receiver<Vec<Device>>,
    _stop: mpsc::Sender<()>,
}

impl Sampler {
    /// Starts the thread. The first inventory is taken before it returns, so a node never reports none by mistake.
    ///
    /// # Errors
    /// When no thread can be made.
    pub fn start(mut probe: Box<dyn DeviceProbe>, shared: SharedTelemetry) -> io::Result<Self> {
        let first = probe.inventory(shared.clock.boot_ms());
        shared.lock().set_inventory(&first);
        let (found, inventory) = watch::channel(first);
        let (stop, stopped) = mpsc::channel();
        std::thread::Builder::new()
            .name("devices".to_owned())
            .spawn(move || sample_until(&stopped, probe.as_mut(), &shared, &found))?;
        Ok(Self { inventory, _stop: stop })
    }
}

fn sample_until(
    stopped: &mpsc::Receiver<()>,
    probe: &mut dyn DeviceProbe,
    shared: &SharedTelemetry,
    found: &watch::Sender<Vec<Device>>,
) {
    let mut round = 0_u32;
    loop {
        round = round.wrapping_add(1);
        look(probe, shared, found, round);
        match stopped.recv_timeout(Duration::from_millis(SAMPLE_PERIOD_MS)) {
            Err(RecvTimeoutError::Timeout) => {}
            Ok(()) | Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// Takes one round of samples, the one of this number; `found` hears of it when other cards are here than before.
pub fn look(probe: &mut dyn DeviceProbe, shared: &SharedTelemetry, found: &watch::Sender<Vec<Device>>, round: u32) {
    let now_ms = shared.clock.boot_ms();
    let samples = probe.sample(now_ms);
    let events = probe.events(now_ms);
    // A fault may have taken a card away, so a look follows it at once.
    if round.is_multiple_of(INVENTORY_EVERY) || !events.is_empty() {
        let here = probe.inventory(now_ms);
        shared.lock().set_inventory(&here);
        found.send_if_modified(|before| {
            let is_other = *before != here;
            *before = here;
            is_other
        });
    }
    shared.lock().observe(now_ms, samples, &events);
}

/// The grade of a card in this replica's applied state; `None` while it is not in it.
pub type AppliedGrade = Arc<dyn Fn(DeviceId) -> Option<Grade> + Send + Sync>;

/// Proposes rollups and edges as they come due. Runs until it is dropped.
pub async fn report<RT: AsyncRuntime>(
    node: NodeId,
    shared: SharedTelemetry,
    applied: AppliedGrade,
    propose: Arc<dyn Propose>,
) {
    let mut untold = None;
    loop {
        for command in due(node, &shared, &applied, untold.take()) {
            let rollup = matches!(command, Command::ReportRollup { .. }).then(|| command.clone());
            let what = if rollup.is_some() { "rollup" } else { "health" };
            match propose.propose(by_node(node, command)).await {
                Outcome::Applied { .. } => {}
                Outcome::Refused { rejection, .. } => tracing::warn!(%rejection, what, "a device report was refused"),
                Outcome::Unknown { reason } => {
                    tracing::debug!(reason, what, "a device report is proposed again");
                    untold = rollup.or(untold);
                }
            }
        }
        let period = pin!(RT::sleep(Duration::from_millis(SAMPLE_PERIOD_MS)));
        // This `select` polls in a fixed order, as the deterministic simulator requires.
        futures_util::future::select(period, pin!(shared.changed.notified())).await;
    }
}

/// What is to be proposed now; `untold` is the rollup whose outcome is not known.
fn due(node: NodeId, shared: &SharedTelemetry, applied: &AppliedGrade, untold: Option<Command>) -> Vec<Command> {
    let now_ms = shared.clock.boot_ms();
    let mut telemetry = shared.lock();
    telemetry.note_silence(now_ms);
    let edges = telemetry.due_edges(now_ms, |device| applied(device));
    let health = (!edges.is_empty()).then_some(Command::ReportHealth { node, edges });
    let rollup = untold.or_else(|| {
        let rollups = telemetry.due_rollups(now_ms)?;
        Some(Command::ReportRollup { node, rollups })
    });
    health.into_iter().chain(rollup).collect()
}

/// A duty of a node as a command: the leader stamps it, and its content makes it idempotent.
fn by_node(node: NodeId, command: Command) -> Envelope {
    Envelope {
        stamp: Timestamp(0),
        principal: Principal::Node(node),
        project: None,
        origin: node,
        request: None,
        command,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::atomic::{AtomicU64, Ordering};

    use futures_util::future::BoxFuture;
    use openraft_rt_tokio::TokioRuntime;
    use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

    use super::*;
    use crate::device::script::Action;
    use crate::device::sim::SimDevices;
    use crate::env::OsClock;

    struct Log(UnboundedSender<Envelope>);

    impl Propose for Log {
        fn propose(&self, envelope: Envelope) -> BoxFuture<'_, Outcome> {
            self.0.send(envelope).unwrap();
            Box::pin(std::future::ready(Outcome::Applied {
                index: 1,
                events: Vec::new(),
            }))
        }
    }

    /// A clock on which a second takes ten milliseconds.
    struct FastClock;

    impl Clock for FastClock {
        fn boot_ms(&self) -> u64 {
            OsClock.boot_ms() * 100
        }
        fn wall_ms(&self) -> u64 {
            OsClock.wall_ms()
        }
    }

    /// A cluster without a leader for so many proposals.
    struct Leaderless(UnboundedSender<Envelope>, AtomicU64);

    impl Propose for Leaderless {
        fn propose(&self, envelope: Envelope) -> BoxFuture<'_, Outcome> {
            self.0.send(envelope).unwrap();
            let left = self
                .1
                .fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1));
            let outcome = match left {
                Ok(_) => Outcome::Unknown {
                    reason: "nobody leads".to_owned(),
                },
                Err(_) => Outcome::Applied {
                    index: 1,
                    events: Vec::new(),
                },
            };
            Box::pin(std::future::ready(outcome))
        }
    }

    /// CASES 40: what was measured while nobody led is told when somebody does, and nothing is left out.
    #[tokio::test]
    async fn a_minute_is_told_until_the_log_has_it_and_the_next_span_reaches_back_to_it() {
        let shared = SharedTelemetry::new(Arc::new(FastClock));
        let mut devices = SimDevices::new(NodeId(7), &"1xa100".parse().unwrap(), "".parse().unwrap());
        shared.lock().set_inventory(&devices.inventory(0));
        shared.lock().observe(FastClock.boot_ms(), Vec::new(), &[]);
        let (log, mut proposed) = unbounded_channel();
        let unknown = 2;
        let propose = Arc::new(Leaderless(log, AtomicU64::new(unknown)));
        let task = tokio::spawn(report::<TokioRuntime>(NodeId(7), shared, Arc::new(|_| None), propose));
        let mut next = async || match proposed.recv().await.unwrap().command {
            Command::ReportRollup { rollups, .. } => rollups,
            other => panic!("{other:?}"),
        };
        let first = next().await;
        for _ in 0..unknown {
            assert_eq!(next().await, first);
        }
        // It is asked for once a second, and a second is a hundred here.
        let second = next().await;
        assert!(second[0].span.0 >= unknown * 100 * SAMPLE_PERIOD_MS, "{second:?}");
        task.abort();
    }

    async fn next_edge(proposed: &mut UnboundedReceiver<Envelope>) -> (NodeId, Grade) {
        loop {
            if let Command::ReportHealth { node, edges } = proposed.recv().await.unwrap().command {
                return (node, edges[0].grade);
            }
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_card_that_falls_off_the_bus_is_reported_and_leaves_the_inventory() {
        let node = NodeId(7);
        let devices = SimDevices::new(node, &"2xa100".parse().unwrap(), "".parse().unwrap());
        let shared = SharedTelemetry::new(Arc::new(OsClock));
        let mut sampler = Sampler::start(Box::new(devices.clone()), shared.clone()).unwrap();
        assert_eq!(sampler.inventory.borrow_and_update().len(), 2);
        let (log, mut proposed) = unbounded_channel();
        let applied: AppliedGrade = Arc::new(|_| Some(Grade::Healthy));
        let task = tokio::spawn(report::<TokioRuntime>(
            node,
            shared.clone(),
            applied,
            Arc::new(Log(log)),
        ));

        devices.act(OsClock.boot_ms(), 0, Action::Lose);

        assert_eq!(next_edge(&mut proposed).await, (node, Grade::Missing));
        sampler.inventory.wait_for(|here| here.len() == 1).await.unwrap();
        let mut text = Exposition::default();
        shared.write_metrics("box", &mut text);
        assert!(text.into_text().contains("grade=\"missing\"} 1"));
        task.abort();
    }
}
