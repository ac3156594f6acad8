//! What simulated parts have to say: the product's own log lines, with simulated time and the host before each.

use std::fmt;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

use crate::runtime;

/// Milliseconds since the simulation began, as reports and traces count them, and whose task speaks.
struct SimulatedTime;

impl FormatTime for SimulatedTime {
    fn format_time(&self, out: &mut Writer<'_>) -> fmt::Result {
        match runtime::speaking() {
            Some((host, ns)) => write!(out, "{}.{:06} host {:x}", ns / 1_000_000, ns % 1_000_000, host.0),
            None => write!(out, "outside"),
        }
    }
}

/// Writes log lines that pass `filter` to the standard error; its words are those of `RUST_LOG`.
///
/// # Errors
/// The filter is none.
pub fn tell(filter: &str) -> Result<(), ParseError> {
    let told = tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::try_new(filter)?)
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .with_timer(SimulatedTime);
    // Whoever speaks already goes on.
    let _ = told.try_init();
    Ok(())
}
