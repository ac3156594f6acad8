//! Prints the logs of simulated nodes, prefixed with virtual time and host.

use std::fmt;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

use crate::runtime;

/// Formats the milliseconds since the simulation began, as in reports and traces, and the current host.
struct SimulatedTime;

impl FormatTime for SimulatedTime {
    fn format_time(&self, out: &mut Writer<'_>) -> fmt::Result {
        match runtime::log_context() {
            Some((host, ns)) => write!(out, "{}.{:06} host {:x}", ns / 1_000_000, ns % 1_000_000, host.0),
            None => write!(out, "outside"),
        }
    }
}

/// Sends log lines that match `filter`, in `RUST_LOG` syntax, to stderr.
///
/// # Errors
/// If the filter is invalid.
pub fn init(filter: &str) -> Result<(), ParseError> {
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::try_new(filter)?)
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .with_timer(SimulatedTime);
    // Keep the existing subscriber, if there is one.
    let _ = subscriber.try_init();
    Ok(())
}

released_names!(logging);
