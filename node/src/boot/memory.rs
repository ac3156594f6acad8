//! Returns freed memory to the operating system.

use std::cell::Cell;
use std::time::{Duration, Instant};

const RELEASE_EVERY: Duration = Duration::from_secs(5);

/// Releases the calling thread's empty pages, if that is due.
///
/// mimalloc does so only after 10,000 slow-path allocations on the same thread. A mostly idle thread would keep the buffers
/// of each burst that another thread has freed.
pub(super) fn release() {
    thread_local!(static RELEASED: Cell<Instant> = Cell::new(Instant::now()));
    if RELEASED.get().elapsed() >= RELEASE_EVERY {
        mimalloc::collect(true);
        RELEASED.set(Instant::now());
    }
}
