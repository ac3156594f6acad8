//! `/metrics`: metrics in the Prometheus text format.
//!
//! HTTP and cluster state metrics are written here; the rest come from [`crate::backend::MetricSource`]s. Labels must
//! never contain secrets or free text.

mod accounts;
pub(crate) mod histograms;
#[doc(hidden)]
pub mod timings;

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use holdfast_base::exposition::{self, Exposition, Kind};
use holdfast_client::wire::cluster::LEADER_SILENT_MS;
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::rejection::status_name;
use holdfast_proto::subscription::SubscriptionKey;
use holdfast_storage::machine::state::State as Machine;

use crate::subscription::lag_entries;
use crate::{Api, account, read};

/// Response counts by method, path and status.
#[derive(Debug, Default)]
pub struct Requests(Mutex<BTreeMap<(String, String, u16), u64>>);

impl Requests {
    /// Counts one response. `path` is the route pattern, which bounds label cardinality.
    pub fn count(&self, method: &Method, path: &str, status: StatusCode) {
        self.add(method, path, status, 1);
    }

    /// Counts several responses with the same labels.
    pub fn add(&self, method: &Method, path: &str, status: StatusCode, responses: u64) {
        if responses == 0 {
            return;
        }
        let key = (method_label(method).to_owned(), path.to_owned(), status.as_u16());
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let count = counts.entry(key).or_default();
        *count = count.saturating_add(responses);
    }

    fn write(&self, out: &mut Exposition) {
        out.family(
            "holdfast_http_requests_total",
            Kind::Counter,
            "HTTP responses by endpoint and status.",
        );
        let counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for ((method, path, status), count) in counts.iter() {
            let labels = [
                ("method", method.as_str()),
                ("path", path),
                ("status", &status.to_string()),
            ];
            out.sample(&labels, *count);
        }
    }
}

/// Clients can invent methods, so only ours get a series.
fn method_label(method: &Method) -> &str {
    let known = [Method::GET, Method::POST, Method::PUT, Method::DELETE].contains(method);
    if known { method.as_str() } else { "other" }
}

/// Starts observing queue wait and failover time.
#[doc(hidden)]
pub fn start(api: &Api) {
    tokio::spawn(histograms::follow(api.clone()));
}

/// Returns this node's Prometheus metrics.
#[utoipa::path(get, path = "/metrics", tag = "about", responses((status = 200, description = "Series", body = String, content_type = "text/plain")))]
pub async fn metrics(State(api): State<Api>) -> Response {
    ([(CONTENT_TYPE, exposition::CONTENT_TYPE)], text(&api).await).into_response()
}

pub(crate) async fn text(api: &Api) -> String {
    let parts = api.parts();
    let mut out = Exposition::default();
    write_clock(&mut out, api);
    api.requests.write(&mut out);

    let busy = api.admission.requests.taken();
    out.gauge("holdfast_http_in_flight", "HTTP requests in flight.", busy);
    let open = api.admission.streams.taken();
    out.gauge("holdfast_http_streams", "Open event and log streams.", open);

    let metric = "holdfast_connections_without_token";
    out.gauge(metric, "Open unauthenticated connections.", api.unauthenticated.taken());

    // `standing` reports Raft leadership and cluster time.
    let leadership = parts.standing.leadership();
    out.gauge(
        "holdfast_raft_term",
        "Current Raft term of this replica.",
        leadership.term,
    );
    out.gauge(
        "holdfast_raft_is_leader",
        "1 if this node is the leader, otherwise 0.",
        u64::from(leadership.leader == Some(parts.node)),
    );
    let has_quorum = leadership.heard_ms_ago.is_some_and(|ms| ms <= LEADER_SILENT_MS);
    out.gauge(
        "holdfast_raft_leads_quorum",
        "1 if this node is the leader and a quorum responds to it, otherwise 0.",
        u64::from(leadership.leader == Some(parts.node) && has_quorum),
    );
    let reading = read::stale(api);
    write_state(&mut out, &reading.state);
    // Accounts exist only once the cluster version supports billing.
    let accounts = account::views(&reading.state, reading.now, &|_| true).unwrap_or_default();
    accounts::write(&mut out, &accounts);
    crate::fleet::write_metrics(&mut out, &reading.state);
    crate::mail::write_metrics(&mut out, &reading);
    if leadership.leader == Some(parts.node) {
        crate::gpu_hours::write_metrics(api, &reading, &mut out).await;
    }
    let mut out = out.into_text();
    api.histograms.write(&mut out);
    for source in &parts.metrics {
        source.write(&mut out);
    }
    out
}

fn write_clock(out: &mut Exposition, api: &Api) {
    let wall_ms = api.parts().clock.wall_ms() as f64;
    out.gauge(
        "holdfast_clock_seconds",
        "Unix time by this node's wall clock.",
        wall_ms / 1e3,
    );
    if let Some(time) = api.parts().standing.live_time() {
        let help = "This node's wall clock minus cluster time; absent until the daemon has had a leader.";
        out.gauge("holdfast_clock_offset_seconds", help, (wall_ms - time.0 as f64) / 1e3);
    }
}

fn write_state(out: &mut Exposition, state: &Machine) {
    out.gauge(
        "holdfast_applied_index",
        "Index of the last log entry applied on this node.",
        state.applied.index,
    );

    let ttl = state.lease_timing().ttl_ms() as f64 / 1e3;
    out.gauge("holdfast_node_lease_duration_seconds", "Length of a node lease.", ttl);

    let mut leases: BTreeMap<&str, u64> = BTreeMap::new();
    for lease in state
        .leases
        .values()
        .filter(|lease| !lease.status.is_ended() && state.array(lease.id()).is_none())
    {
        let status = state.reported_status(lease, state.applied.stamp);
        *leases.entry(status_name(status)).or_default() += 1;
    }
    out.family("holdfast_leases", Kind::Gauge, "Live leases by status.");
    let all = [
        LeaseStatus::Pending,
        LeaseStatus::Placed,
        LeaseStatus::Starting,
        LeaseStatus::Active,
        LeaseStatus::Frozen,
        LeaseStatus::Migrating,
    ];
    for status in all.map(status_name).into_iter().chain(["ending"]) {
        out.sample(&[("status", status)], leases.get(status).copied().unwrap_or(0));
    }

    write_subscriptions(out, state);
    write_webhooks(out, state);
    write_replicas(out, state);
    write_launches(out, state);

    out.family(
        "holdfast_nodes",
        Kind::Gauge,
        "Nodes by status, excluding removed nodes.",
    );
    let statuses = [
        ("joined", NodeStatus::Joined),
        ("ready", NodeStatus::Ready),
        ("unreachable", NodeStatus::Unreachable),
        ("lost", NodeStatus::Lost),
    ];
    for (word, status) in statuses {
        let count = state.nodes.values().filter(|node| node.status == status).count();
        out.sample(&[("status", word)], count);
    }

    out.family(
        "holdfast_devices",
        Kind::Gauge,
        "GPUs of current nodes by model and availability.",
    );
    let mut devices: BTreeMap<(&str, bool), u64> = BTreeMap::new();
    for node in state.present_nodes() {
        let is_schedulable = node.is_schedulable();
        for slot in state.devices_of(node.spec.node) {
            let free = is_schedulable && state.is_free(slot);
            *devices.entry((slot.device.model.as_str(), free)).or_default() += 1;
        }
    }
    for ((model, free), count) in devices {
        out.sample(&[("model", model), ("free", &free.to_string())], count);
    }
}

fn write_launches(out: &mut Exposition, state: &Machine) {
    out.family(
        "holdfast_nodes_failing_launches",
        Kind::Gauge,
        "Nodes that have failed several launches in a row.",
    );
    let failing = state
        .present_nodes()
        .filter(|node| state.fails_launches(node.spec.node));
    out.sample(&[], failing.count());
}

fn write_replicas(out: &mut Exposition, state: &Machine) {
    let missing = holdfast_scheduler::replicas::missing(state);
    let help = "Leases with a checkpoint, upload or output that has too few reachable replicas, or none.";
    out.family("holdfast_under_replicated_leases", Kind::Gauge, help);
    out.sample(&[("status", "degraded")], missing.degraded.len());
    out.sample(&[("status", "unavailable")], missing.unavailable.len());
}

fn write_subscription_sample(out: &mut Exposition, key: &SubscriptionKey, value: u64) {
    let owner = key.tenant.as_ref().map(ToString::to_string).unwrap_or_default();
    out.sample(&[("owner", &owner), ("subscription", key.subscription.as_str())], value);
}

fn write_webhooks(out: &mut Exposition, state: &Machine) {
    let attempts_metric = "holdfast_webhook_failed_attempts";
    let help = "Failed attempts to deliver a webhook's next event; 0 while deliveries succeed.";
    out.family(attempts_metric, Kind::Gauge, help);
    for (key, hook) in &state.webhooks {
        let attempts = hook.failing.as_ref().map_or(0, |failing| failing.attempts);
        write_subscription_sample(out, key, attempts.into());
    }
    let dead_letters_metric = "holdfast_webhook_dead_letters";
    out.family(dead_letters_metric, Kind::Gauge, "Dead-lettered events of a webhook.");
    for (key, hook) in &state.webhooks {
        write_subscription_sample(out, key, hook.letters.len() as u64);
    }
}

fn write_subscriptions(out: &mut Exposition, state: &Machine) {
    let lag = "holdfast_subscription_lag_entries";
    let help =
        "Log entries after a durable subscription's acknowledged position, whether or not they match its filter.";
    out.family(lag, Kind::Gauge, help);
    for (key, subscription) in &state.subscriptions {
        write_subscription_sample(out, key, lag_entries(state, subscription));
    }
    let last = "holdfast_subscription_acknowledged_timestamp_seconds";
    let help = "Unix time of a durable subscription's last acknowledgement, in seconds.";
    out.family(last, Kind::Gauge, help);
    for (key, subscription) in &state.subscriptions {
        write_subscription_sample(out, key, subscription.acknowledged_at.0 / 1_000);
    }
}
