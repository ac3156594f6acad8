//! Returns freed memory to the operating system.

use std::cell::Cell;
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};

const RELEASE_INTERVAL_MS: u64 = 5_000;
/// A blocking thread releases its pages when it exits. Tokio wakes idle ones in turn, so with its default of 10 s, one task a
/// second would keep ten of them alive.
const BLOCKING_KEEP_ALIVE: Duration = Duration::from_millis(500);

/// Configures a runtime's threads to release their memory when idle.
pub(super) fn release_when_idle(runtime: &mut tokio::runtime::Builder) {
    runtime.on_thread_park(release).thread_keep_alive(BLOCKING_KEEP_ALIVE);
}

/// Releases the calling thread's empty pages, at most once per `RELEASE_INTERVAL_MS`.
///
/// By itself, mimalloc releases them only after 10,000 slow-path allocations on the same thread. A mostly idle thread
/// would therefore retain the buffers that it allocated in a burst and that another thread freed.
fn release() {
    thread_local!(static DUE_MS: Cell<u64> = const { Cell::new(0) });
    let now_ms = OsClock.boot_ms();
    if now_ms >= DUE_MS.get() {
        mimalloc::collect(true);
        DUE_MS.set(now_ms + RELEASE_INTERVAL_MS);
    }
}
