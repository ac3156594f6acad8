//! Graceful shutdown: the gateway first turns new traffic away, and then finishes what is open.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::activity::{Activity, Open};

/// A gateway without a request for this long stops at once.
const RECENT_TRAFFIC_WINDOW: Duration = Duration::from_secs(10);
/// A health check this recent shows that there is a load balancer.
const RECENT_PROBE_WINDOW: Duration = Duration::from_secs(30);
/// Time for a load balancer to see `/healthz` fail. HAProxy's defaults take 6 s.
const SHUTDOWN_DELAY: Duration = Duration::from_secs(7);

#[derive(Default)]
pub(crate) struct Lifecycle {
    /// Requests for `/healthz`.
    pub(crate) probes: Activity,
    /// Clients' other requests, if they began before the stop.
    requests: Arc<Activity>,
    /// Other gateways' requests to instances on this node.
    relayed: Arc<Activity>,
    /// Clients' connections, which outlast a request until its response is flushed. WebSockets do not count.
    pub(crate) connections: Arc<Activity>,
    is_stopping: AtomicBool,
    /// Closes the listener, and each connection once it is idle.
    pub(crate) closing: CancellationToken,
}

impl Lifecycle {
    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::SeqCst)
    }

    /// Counts a client's request, unless the stop has begun.
    pub(crate) fn count_request(&self) -> Option<Open> {
        (!self.is_stopping()).then(|| self.requests.open())
    }

    /// Admits another gateway's request. Returns `None` during shutdown, so that the sender tries another instance,
    /// unless the service has none elsewhere (`is_last`) and the listener is still open.
    pub(crate) fn admit_relayed(&self, is_last: impl FnOnce() -> bool) -> Option<Open> {
        // Counted first, so that `stop` cannot miss an admitted request.
        let open = self.relayed.open();
        if !self.is_stopping() {
            return Some(open);
        }
        (!self.closing.is_cancelled() && is_last()).then(|| self.connections.open())
    }

    /// Returns once nothing is open, or after `limit`.
    pub(crate) async fn stop(&self, limit: Duration) {
        self.is_stopping.store(true, Ordering::SeqCst);
        let has_clients = !self.requests.is_idle(RECENT_TRAFFIC_WINDOW);
        if !has_clients && self.relayed.is_idle(Duration::ZERO) {
            return self.closing.cancel();
        }
        tracing::info!("finishing the gateway's open requests, for up to {limit:?}; signal again to skip this");
        let earlier = async {
            if has_clients && !self.probes.is_idle(RECENT_PROBE_WINDOW) {
                sleep(SHUTDOWN_DELAY).await;
            }
            self.requests.idle(Duration::ZERO).await;
            self.relayed.idle(Duration::ZERO).await;
        };
        let all = async {
            // The listener stays open meanwhile, or one endless stream would lock out clients that know no other gateway.
            // The last fifth of the time is for their requests.
            let _ = timeout(limit * 4 / 5, earlier).await;
            self.closing.cancel();
            self.connections.idle(Duration::ZERO).await;
            self.relayed.idle(Duration::ZERO).await;
        };
        if timeout(limit, all).await.is_err() {
            tracing::warn!("closing requests that are still open; see `stop_seconds_max` under [gateway]");
        }
    }
}
