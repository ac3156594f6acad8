//! Counts open requests or connections, and notes when the last one ended.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};

/// Waiters poll, so that the end of a request wakes nobody.
const POLL_MIN: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(crate) struct Activity {
    open: AtomicUsize,
    /// Zero until one has ended.
    ended_ms: AtomicU64,
}

/// Counts as open until it is dropped.
pub(crate) struct Open(Arc<Activity>);

impl Activity {
    pub(crate) fn open(self: &Arc<Self>) -> Open {
        self.open.fetch_add(1, SeqCst);
        Open(self.clone())
    }

    /// Restarts the idle time.
    pub(crate) fn touch(&self) {
        self.ended_ms.store(OsClock.boot_ms(), SeqCst);
    }

    /// Returns whether nothing has been open for `span`.
    pub(crate) fn is_idle(&self, span: Duration) -> bool {
        self.idle_time().is_some_and(|time| time >= span)
    }

    /// Completes once nothing has been open for `span`.
    pub(crate) async fn idle(&self, span: Duration) {
        while !self.is_idle(span) {
            let left = span.saturating_sub(self.idle_time().unwrap_or_default());
            tokio::time::sleep(left.max(POLL_MIN)).await;
        }
    }

    fn idle_time(&self) -> Option<Duration> {
        (self.open.load(SeqCst) == 0).then(|| match self.ended_ms.load(SeqCst) {
            0 => Duration::MAX,
            ended_ms => Duration::from_millis(OsClock.boot_ms().saturating_sub(ended_ms)),
        })
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.touch();
        self.0.open.fetch_sub(1, SeqCst);
    }
}
