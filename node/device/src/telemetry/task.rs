//! The sampling thread, and the telemetry that it shares with the reporting loop and the API.
//!
//! A probe may hang in a driver call, so it has a thread of its own.

use std::io;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use holdfast_base::env::Clock;
use holdfast_base::exposition::Exposition;
use holdfast_proto::device::Device;
use tokio::sync::{Notify, watch};

use super::{SAMPLE_PERIOD_MS, Telemetry};
use crate::DeviceProbe;

/// Sampling rounds between inventory refreshes.
const INVENTORY_INTERVAL_ROUNDS: u32 = 60;

/// A node's telemetry, shared by the sampling thread, the reporting task and the API.
#[derive(Clone)]
pub struct SharedTelemetry {
    telemetry: Arc<Mutex<Telemetry>>,
    clock: Arc<dyn Clock>,
    changed: Arc<Notify>,
}

impl SharedTelemetry {
    /// Creates telemetry with no GPUs.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            telemetry: Arc::default(),
            clock,
            changed: Arc::default(),
        }
    }

    /// Locks the telemetry. Hold the guard only briefly.
    pub fn lock(&self) -> MutexGuard<'_, Telemetry> {
        // Poisoning is harmless: at worst one round of samples is partially recorded.
        self.telemetry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the clock that samples are stamped with.
    pub fn now_ms(&self) -> u64 {
        self.clock.boot_ms()
    }

    /// Waits until a GPU's health may have changed.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Makes the reporting loop look for health changes now instead of at its next period.
    pub(crate) fn wake(&self) {
        self.changed.notify_one();
    }

    /// Writes the GPU series for `/metrics`.
    pub fn write_metrics(&self, hostname: &str, out: &mut Exposition) {
        let now_ms = self.clock.boot_ms();
        self.lock().write_metrics(now_ms, hostname, out);
    }
}

/// A handle to the sampling thread. Dropping it stops the thread after its current round.
pub struct Sampler {
    /// The latest device inventory.
    pub inventory: watch::Receiver<Vec<Device>>,
    _stop: mpsc::Sender<()>,
}

impl Sampler {
    /// Starts the thread. Takes the first inventory synchronously, so that a node never reports an empty one by
    /// mistake.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub fn start(mut probe: Box<dyn DeviceProbe>, shared: SharedTelemetry) -> io::Result<Self> {
        let first = probe.inventory(shared.clock.boot_ms());
        shared.lock().set_inventory(&first);
        let (updates, inventory) = watch::channel(first);
        let (stop, stopped) = mpsc::channel();
        std::thread::Builder::new()
            .name("devices".to_owned())
            .spawn(move || sample_until(&stopped, probe.as_mut(), &shared, &updates))?;
        Ok(Self { inventory, _stop: stop })
    }
}

fn sample_until(
    stopped: &mpsc::Receiver<()>,
    probe: &mut dyn DeviceProbe,
    shared: &SharedTelemetry,
    updates: &watch::Sender<Vec<Device>>,
) {
    let mut round = 0_u32;
    loop {
        round = round.wrapping_add(1);
        sample_once(probe, shared, updates, round);
        match stopped.recv_timeout(Duration::from_millis(SAMPLE_PERIOD_MS)) {
            Err(RecvTimeoutError::Timeout) => {}
            Ok(()) | Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// Runs one sampling round and publishes any change to the inventory.
pub fn sample_once(
    probe: &mut dyn DeviceProbe,
    shared: &SharedTelemetry,
    updates: &watch::Sender<Vec<Device>>,
    round: u32,
) {
    let now_ms = shared.clock.boot_ms();
    let samples = probe.sample(now_ms);
    let events = probe.events(now_ms);
    // An Xid may mean that a GPU is gone, so refresh the inventory immediately.
    if round.is_multiple_of(INVENTORY_INTERVAL_ROUNDS) || !events.is_empty() {
        let present = probe.inventory(now_ms);
        shared.lock().set_inventory(&present);
        updates.send_if_modified(|before| {
            let changed = *before != present;
            *before = present;
            changed
        });
    }
    shared.lock().observe(now_ms, samples, &events);
}

released_names!(telemetry::task);
