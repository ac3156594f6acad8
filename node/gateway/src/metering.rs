//! Commits this gateway's counters to the log as rollups, and exposes them to Prometheus.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};
use holdfast_base::exposition::{Exposition, Kind};
use holdfast_proto::service::{KeyUsage, LATENCY_BOUNDS_MS, Rollup, ServiceAction, ServiceName};
use holdfast_storage::machine::service::Phase;

use crate::context::Context;
use crate::endpoint::{Endpoint, Totals};
use crate::lock;

/// Bounds the usage that a crash of this node can leave unmetered.
const ROLLUP_INTERVAL: Duration = Duration::from_secs(10);
/// Keys in one rollup, so that it fits in a command. The rest go into the next.
const KEYS_MAX: usize = 1_000;

pub(crate) async fn run(context: Arc<Context>) {
    loop {
        tokio::time::sleep(ROLLUP_INTERVAL).await;
        commit(&context).await;
        // Keys' limits need the committed usage, and a rollup wakes no watcher.
        context.refresh();
    }
}

pub(crate) async fn commit(context: &Context) {
    let routes = context.routes();
    let commits = routes.endpoints.values().map(|endpoint| async move {
        let Some(rollup) = next_rollup(context, endpoint) else {
            return;
        };
        let serial = rollup.serial;
        if context.propose(&endpoint.name, ServiceAction::Meter(rollup)).await {
            lock(&endpoint.live)
                .unconfirmed
                .take_if(|rollup| rollup.serial == serial);
        }
    });
    futures_util::future::join_all(commits).await;
}

/// Returns the rollup to propose. One with an unknown outcome is resent unchanged; the state machine deduplicates by
/// serial.
fn next_rollup(context: &Context, endpoint: &Endpoint) -> Option<Rollup> {
    let node = context.parts.node;
    let committed = endpoint.service().traffic.serials.get(&node).copied().unwrap_or(0);
    let mut live = lock(&endpoint.live);
    if live.unconfirmed.is_none() && !live.usage.is_empty() {
        // The wall clock keeps serials increasing after a restart with a lagging replica.
        live.serial = OsClock.wall_ms().max(live.serial.max(committed) + 1);
        let usage = live
            .usage
            .extract_if(|_, _| true)
            .take(KEYS_MAX)
            .map(|(key, counts)| KeyUsage { key, counts })
            .collect();
        let (serial, latency) = (live.serial, std::mem::take(&mut live.latency));
        live.unconfirmed = Some(Rollup {
            node,
            serial,
            usage,
            latency,
        });
    }
    live.unconfirmed.clone()
}

fn labels(name: &ServiceName) -> [(&str, &str); 2] {
    [("tenant", name.tenant.as_str()), ("service", name.name.as_str())]
}

type Series<T> = (&'static str, Kind, &'static str, fn(&T) -> u64);

#[rustfmt::skip]
const OF_GATEWAY: [Series<(Totals, u32, u32)>; 6] = [
    ("holdfast_gateway_requests_total", Kind::Counter, "Requests to a service through this gateway.", |(totals, ..)| totals.counts.requests),
    ("holdfast_gateway_errors_total", Kind::Counter, "Requests that got 429 or 5xx, or were cut off.", |(totals, ..)| totals.counts.errors),
    ("holdfast_gateway_input_tokens_total", Kind::Counter, "Prompt tokens of the requests to a service.", |(totals, ..)| totals.counts.input_tokens),
    ("holdfast_gateway_output_tokens_total", Kind::Counter, "Tokens generated for the requests to a service.", |(totals, ..)| totals.counts.output_tokens),
    ("holdfast_gateway_open_requests", Kind::Gauge, "Requests that are being served or wait.", |(_, open, _)| u64::from(*open)),
    ("holdfast_gateway_waiting_requests", Kind::Gauge, "Requests that wait for an instance.", |(.., waiting)| u64::from(*waiting)),
];

#[rustfmt::skip]
const OF_SERVICE: [Series<[u64; 5]>; 5] = [
    ("holdfast_service_instances_desired", Kind::Gauge, "Instances that a service should have.", |figures| figures[0]),
    ("holdfast_service_instances_ready", Kind::Gauge, "Instances that get requests.", |figures| figures[1]),
    ("holdfast_service_halted", Kind::Gauge, "1 if the last revision of a service was abandoned.", |figures| figures[2]),
    ("holdfast_service_cost_micros", Kind::Gauge, "What the instances of a service have cost, in micro-units of the currency.", |figures| figures[3]),
    ("holdfast_service_cost_micros_per_hour", Kind::Gauge, "What the instances of a service cost per hour now.", |figures| figures[4]),
];

fn write_families<T>(text: &mut Exposition, families: &[Series<T>], rows: &[(&ServiceName, T)]) {
    for (name, kind, help, value) in families.iter().filter(|_| !rows.is_empty()) {
        text.family(name, *kind, help);
        rows.iter()
            .for_each(|(service, row)| text.sample(&labels(service), value(row)));
    }
}

pub(crate) fn write_metrics(context: &Context, out: &mut String) {
    let (routes, state, mut text) = (context.routes(), context.parts.source.state(), Exposition::default());
    let gateway = Vec::from_iter(routes.endpoints.values().map(|endpoint| {
        let live = lock(&endpoint.live);
        (&endpoint.name, (live.totals.clone(), live.open, live.waiting))
    }));
    let services = Vec::from_iter(state.services.iter().map(|(name, service)| {
        let ready = state
            .instances(service)
            .filter(|member| member.phase() == Phase::Ready)
            .count();
        let (cost, rate) = state.service_cost(service, state.applied.stamp);
        (
            name,
            [
                service.desired.into(),
                ready as u64,
                service.status.halted.into(),
                cost,
                rate,
            ],
        )
    }));
    write_families(&mut text, &OF_GATEWAY, &gateway);
    write_families(&mut text, &OF_SERVICE, &services);
    out.push_str(&text.into_text());
    const NAME: &str = "holdfast_gateway_first_byte_seconds";
    if !gateway.is_empty() {
        let _ = writeln!(
            out,
            "# HELP {NAME} Time from a whole request to the first byte of its response body.\n# TYPE {NAME} histogram"
        );
    }
    for (service, (totals, ..)) in &gateway {
        // Names contain no quotes or backslashes.
        let (labels, mut count) = (format!("tenant=\"{}\",service=\"{}\"", service.tenant, service.name), 0);
        let bounds = LATENCY_BOUNDS_MS
            .iter()
            .map(|ms| format!("{:?}", *ms as f64 / 1e3))
            .chain(["+Inf".to_owned()]);
        for (bound, requests) in bounds.zip(totals.latency) {
            count += requests;
            let _ = writeln!(out, "{NAME}_bucket{{{labels},le=\"{bound}\"}} {count}");
        }
        let _ = writeln!(
            out,
            "{NAME}_sum{{{labels}}} {}\n{NAME}_count{{{labels}}} {count}",
            totals.latency_sum_us as f64 / 1e6
        );
    }
}
