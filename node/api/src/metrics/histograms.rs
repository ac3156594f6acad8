//! Histograms of request latency, queue wait and failover time.
//!
//! Lease times come from the log, so every node reports the same ones, counted since it started.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::Method;
use holdfast_proto::id::{Epoch, LeaseId};
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::machine::state::{Lease, State};
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use crate::Api;
use crate::read::fresh;

const REQUEST_SECONDS: [f64; 11] = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0, 30.0];
const QUEUE_SECONDS: [f64; 11] = [
    0.1, 1.0, 10.0, 60.0, 300.0, 900.0, 3_600.0, 14_400.0, 43_200.0, 86_400.0, 604_800.0,
];
const FAILOVER_SECONDS: [f64; 11] = [1.0, 2.5, 5.0, 7.5, 10.0, 15.0, 30.0, 60.0, 120.0, 600.0, 3_600.0];

/// Delay between state comparisons, which batches the updates of a busy log.
const BATCH_DELAY: Duration = Duration::from_millis(100);

type Labelled<const N: usize> = Family<[(&'static str, String); N], Histogram, fn() -> Histogram>;

#[derive(Debug)]
pub(crate) struct Histograms {
    registry: Registry,
    request: Labelled<2>,
    queue_wait: Histogram,
    failover: Labelled<1>,
}

impl Default for Histograms {
    fn default() -> Self {
        let request = Labelled::new_with_constructor(|| Histogram::new(REQUEST_SECONDS));
        let queue_wait = Histogram::new(QUEUE_SECONDS);
        let failover = Labelled::new_with_constructor(|| Histogram::new(FAILOVER_SECONDS));
        // `rate()` misses the first observation of a series that did not start at zero.
        for node_lost in [true, false] {
            drop(failover.get_or_create(&cause(node_lost)));
        }
        let mut registry = Registry::default();
        let help = "Time until the headers of an HTTP response, by endpoint";
        registry.register("holdfast_http_request_duration_seconds", help, request.clone());
        let help = "Time from a lease's request to its first placement";
        registry.register("holdfast_queue_wait_seconds", help, queue_wait.clone());
        let help = "Time from the detected interruption of a running lease until it runs in a new placement";
        registry.register("holdfast_failover_seconds", help, failover.clone());
        Self {
            registry,
            request,
            queue_wait,
            failover,
        }
    }
}

fn cause(node_lost: bool) -> [(&'static str, String); 1] {
    [("cause", if node_lost { "node-lost" } else { "other" }.to_owned())]
}

fn seconds(span: Span) -> f64 {
    Duration::from_millis(span.0).as_secs_f64()
}

/// A lease whose workload was interrupted and has not resumed.
#[derive(Debug, Clone, Copy)]
struct Interruption {
    since: Timestamp,
    epoch: Epoch,
    node_lost: bool,
}

impl Histograms {
    pub(crate) fn observe_request(&self, method: &Method, path: &str, latency: Duration) {
        let labels = [
            ("method", super::method_label(method).to_owned()),
            ("path", path.to_owned()),
        ];
        self.request.get_or_create(&labels).observe(latency.as_secs_f64());
    }

    pub(super) fn write(&self, out: &mut String) {
        encode_registry(out, &self.registry).expect("writing to a string succeeds");
    }

    fn observe_leases(&self, before: &State, now: &State, interrupted: &mut BTreeMap<LeaseId, Interruption>) {
        for id in now.leases.changes(&before.leases) {
            let (old, Some(lease)) = (before.leases.get(id), now.leases.get(id)) else {
                interrupted.remove(id);
                continue;
            };
            // The state does not record when a gated lease entered the queue.
            if old.is_none_or(|old| old.epoch == Epoch(0))
                && !now.lease_fields(*id).is_gated()
                && let Some(first) = lease.earlier.first().or(lease.placement.as_ref())
            {
                let wait = first.granted.since(lease.requested_at);
                self.queue_wait.observe(seconds(wait));
            }
            let was_active = old.filter(|old| old.status == LeaseStatus::Active);
            let ongoing = interrupted
                .remove(id)
                .or_else(|| was_active.map(|old| interruption(old, lease)));
            match (ongoing, lease.status) {
                (Some(ongoing), LeaseStatus::Active) if lease.epoch > ongoing.epoch => {
                    let outage = seconds(lease.since.since(ongoing.since));
                    self.failover.get_or_create(&cause(ongoing.node_lost)).observe(outage);
                }
                (None, _) | (_, LeaseStatus::Active | LeaseStatus::Ending(_) | LeaseStatus::Ended(_)) => {}
                (Some(ongoing), _) => drop(interrupted.insert(*id, ongoing)),
            }
        }
    }
}

fn interruption(before: &Lease, now: &Lease) -> Interruption {
    Interruption {
        since: now.since,
        epoch: before.epoch,
        node_lost: now.status == LeaseStatus::Frozen,
    }
}

/// Observes leases for as long as the node runs.
pub(crate) async fn follow(api: Api) {
    // Skip the entries that the node replays at startup.
    while fresh(&api).await.is_err() {
        tokio::time::sleep(BATCH_DELAY).await;
    }
    let committed = &api.parts().committed;
    let (mut before, mut interrupted) = (committed.state(), BTreeMap::new());
    loop {
        committed.advanced(before.applied.index).await;
        let now = committed.state();
        api.histograms.observe_leases(&before, &now, &mut interrupted);
        before = now;
        tokio::time::sleep(BATCH_DELAY).await;
    }
}
