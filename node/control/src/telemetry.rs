//! Proposes telemetry rollups and GPU health changes.
//!
//! Delivery is at least once. A health change is proposed until the applied state shows it. A rollup whose outcome is unknown is
//! proposed again unchanged, and what was sampled meanwhile follows as one rollup with a longer span.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use holdfast_base::env::Clock;
use holdfast_consensus::poll::aligned;
use holdfast_consensus::{Outcome, Propose};
use holdfast_device::condition::Condition;
use holdfast_device::nvml::owner::leftover;
use holdfast_device::sim::SimDevices;
use holdfast_device::telemetry::SAMPLE_PERIOD_MS;
use holdfast_device::telemetry::task::SharedTelemetry;
use holdfast_proto::command::{Command, by_node};
use holdfast_proto::device::Grade;
use holdfast_proto::id::{DeviceId, NodeId};
use holdfast_storage::source::ReadState;
use openraft_rt::AsyncRuntime;

/// Slots begin at the same wall-clock times on all nodes. Their length divides the period of rollups.
const SLOT_MS: u64 = 15_000;
const SLOTS_NODES_MIN: usize = 16;

/// Returns a GPU's health grade in the applied state; `None` if it is not recorded yet.
pub type AppliedGrade = Arc<dyn Fn(DeviceId) -> Option<Grade> + Send + Sync>;

/// Proposes rollups and health changes as they come due. Runs until it is dropped.
pub async fn report<RT: AsyncRuntime>(
    node: NodeId,
    shared: SharedTelemetry,
    applied: AppliedGrade,
    propose: Arc<dyn Propose>,
) {
    report_in_slots::<RT>(node, shared, applied, propose, || None).await;
}

/// Returns the offset of the slots from the boot clock, while the cluster is large enough to use them.
#[doc(hidden)]
pub fn slots(state: ReadState, clock: &dyn Clock) -> impl Fn() -> Option<u64> + use<> {
    let offset_ms = clock.wall_ms().saturating_sub(clock.boot_ms()) % SLOT_MS;
    move || (state().nodes.len() >= SLOTS_NODES_MIN).then_some(offset_ms)
}

/// As [`report`], but rollups close only at the start of a slot. Those of many nodes then share one append, which every replica
/// must receive and sync.
#[doc(hidden)]
pub async fn report_in_slots<RT: AsyncRuntime>(
    node: NodeId,
    shared: SharedTelemetry,
    applied: AppliedGrade,
    propose: Arc<dyn Propose>,
    offset_ms: impl Fn() -> Option<u64>,
) {
    let into_slot = move |now_ms: u64| offset_ms().map_or(0, |offset_ms| (now_ms + offset_ms) % SLOT_MS);
    let mut unconfirmed = None;
    loop {
        let now_ms = shared.now_ms();
        let slot_ms = now_ms.saturating_sub(into_slot(now_ms));
        for command in due(node, &shared, &applied, unconfirmed.take(), slot_ms) {
            let rollup = matches!(command, Command::ReportRollup { .. }).then(|| command.clone());
            let what = if rollup.is_some() { "rollup" } else { "health" };
            match propose.propose(by_node(node, command)).await {
                Outcome::Applied { .. } => {}
                Outcome::Refused { rejection, .. } => tracing::warn!(%rejection, what, "device report rejected"),
                Outcome::Unknown { reason } => {
                    tracing::debug!(reason, what, "retrying device report");
                    unconfirmed = rollup.or(unconfirmed);
                }
            }
        }
        let wait_ms = SAMPLE_PERIOD_MS - into_slot(shared.now_ms()) % SAMPLE_PERIOD_MS;
        let period = pin!(RT::sleep(Duration::from_millis(wait_ms)));
        // This `select` polls in a fixed order, as the deterministic simulator requires.
        futures_util::future::select(period, pin!(shared.changed())).await;
    }
}

/// Returns the commands to propose now. `unconfirmed` is a rollup whose outcome is unknown.
fn due(
    node: NodeId,
    shared: &SharedTelemetry,
    applied: &AppliedGrade,
    unconfirmed: Option<Command>,
    slot_ms: u64,
) -> Vec<Command> {
    let now_ms = shared.now_ms();
    let mut telemetry = shared.lock();
    telemetry.check_sample_timeout(now_ms);
    let transitions = telemetry.due_edges(now_ms, |device| applied(device));
    let health = (!transitions.is_empty()).then_some(Command::ReportHealth {
        node,
        edges: transitions,
    });
    let rollup = unconfirmed.or_else(|| {
        let rollups = telemetry.due_rollups(slot_ms)?;
        Some(Command::ReportRollup { node, rollups })
    });
    health.into_iter().chain(rollup).collect()
}

/// Reports the memory that a fault script leaks on a simulated GPU, like leftover memory on a real one.
pub async fn report_leaks(gpus: SimDevices, telemetry: SharedTelemetry, state: ReadState) {
    loop {
        tokio::time::sleep(aligned(Duration::from_millis(SAMPLE_PERIOD_MS))).await;
        let state = state();
        for (id, mib) in gpus.leaks() {
            let condition = leftover(mib).map(Condition::InUse);
            telemetry
                .lock()
                .set_condition(id, condition.as_ref(), state.devices.get(&id).map(Arc::as_ref));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::atomic::{AtomicU64, Ordering};

    use futures_util::future::BoxFuture;
    use holdfast_base::env::OsClock;
    use holdfast_base::exposition::Exposition;
    use holdfast_device::DeviceProbe;
    use holdfast_device::script::Action;
    use holdfast_device::sim::SimDevices;
    use holdfast_device::telemetry::task::Sampler;
    use holdfast_proto::command::Envelope;
    use openraft_rt_tokio::TokioRuntime;
    use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

    use super::*;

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

    /// Returns an unknown outcome for the given number of proposals.
    struct Leaderless(UnboundedSender<Envelope>, AtomicU64);

    impl Propose for Leaderless {
        fn propose(&self, envelope: Envelope) -> BoxFuture<'_, Outcome> {
            self.0.send(envelope).unwrap();
            let left = self
                .1
                .try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1));
            let outcome = match left {
                Ok(_) => Outcome::Unknown {
                    reason: "no leader".to_owned(),
                },
                Err(_) => Outcome::Applied {
                    index: 1,
                    events: Vec::new(),
                },
            };
            Box::pin(std::future::ready(outcome))
        }
    }

    /// Samples taken while there is no leader are reported afterwards, without a gap.
    #[tokio::test]
    async fn rollup_is_retried_until_applied_and_the_next_covers_the_gap() {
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
        // Retries are one second apart, which is 100 seconds on `FastClock`.
        let second = next().await;
        assert!(second[0].span.0 >= unknown * 100 * SAMPLE_PERIOD_MS, "{second:?}");
        task.abort();
    }

    async fn next_transition(proposed: &mut UnboundedReceiver<Envelope>) -> (NodeId, Grade) {
        loop {
            if let Command::ReportHealth { node, edges } = proposed.recv().await.unwrap().command {
                return (node, edges[0].grade);
            }
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn gpu_that_falls_off_the_bus_is_reported_and_leaves_the_inventory() {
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

        assert_eq!(next_transition(&mut proposed).await, (node, Grade::Missing));
        sampler.inventory.wait_for(|here| here.len() == 1).await.unwrap();
        let mut text = Exposition::default();
        shared.write_metrics("box", &mut text);
        assert!(text.into_text().contains("grade=\"missing\"} 1"));
        task.abort();
    }
}
