//! NVIDIA GPUs through NVML.
//!
//! A driver call can hang uninterruptibly or crash, so only a child process loads the library (`probe`, `read`). In the
//! daemon, `monitor` runs that process, `tracker` turns its messages and its silence into a `View`, and the inventory,
//! the health checks and the executor follow that view.

pub(crate) mod child;
#[doc(hidden)]
pub mod owner;
mod probe;
#[doc(hidden)]
pub mod protocol;
mod read;
#[cfg(test)]
mod tests;
mod topology;
pub(crate) mod tracker;
mod uvm;
#[doc(hidden)]
pub mod view;

use std::sync::mpsc;
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};

pub use self::probe::main as probe_main;
use self::protocol::Fabric;
use self::tracker::Tracker;
use self::view::View;

/// The hidden subcommand that runs [`probe_main`].
pub const PROBE_COMMAND: &str = "nvml-probe";
/// How `View::problem` starts on a host without the library.
#[doc(hidden)]
pub const NOT_INSTALLED: &str = "no NVIDIA driver is installed";

/// How long a query waits for GPUs to register with a fabric manager that has just started.
const REGISTRATION_MS: u64 = 10_000;

/// Queries the driver once, without a daemon. Whatever has not responded by the deadline is named in `View::problem`.
#[doc(hidden)]
pub fn query(deadline: Duration) -> View {
    let deadline_ms = u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX);
    let mut tracker = Tracker::new(OsClock.boot_ms(), deadline_ms);
    let registration_deadline_ms = OsClock.boot_ms() + REGISTRATION_MS.min(deadline_ms / 2);
    let (sender, messages) = mpsc::channel();
    let mut probe = child::Probe::spawn(move |message| drop(sender.send(message)));
    probe.request(OsClock.boot_ms());
    loop {
        if let Ok(message) = messages.recv_timeout(Duration::from_millis(50)) {
            tracker.receive(OsClock.boot_ms(), message, |_, _| None);
        } else {
            probe.request(OsClock.boot_ms());
        }
        if let Some(view) = tracker.view(OsClock.boot_ms()) {
            let is_registering = view.devices.values().any(|found| found.fabric == Fabric::Unregistered);
            if !is_registering || OsClock.boot_ms() >= registration_deadline_ms {
                return view;
            }
        }
    }
}
