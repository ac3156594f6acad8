//! Reports this gateway's load to the leader, and runs the autoscaler there.
//!
//! Load never goes into the log; decisions do. A new leader starts without history, and so holds each service's size for its
//! scale-down delay.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};
use holdfast_net::Class;
use holdfast_proto::service::{ScalingSignal, ServiceAction, ServiceName};
use holdfast_storage::machine::service::Phase;

use crate::auth::may_use_service;
use crate::autoscale::{Autoscaler, Fleet, LATENCY_GOAL_MS, Load, PERIOD_MS, Report, scheduled_minimum};
use crate::context::Context;
use crate::endpoint::Endpoint;
use crate::lock;

const PERIOD: Duration = Duration::from_millis(PERIOD_MS);
/// Older reports count as zero load, because idle gateways stop reporting.
const REPORT_AGE_MS_MAX: u64 = 3 * PERIOD_MS;

pub(crate) async fn run(context: Arc<Context>) {
    let (mut autoscalers, mut was_loaded) = (BTreeMap::new(), false);
    // `arranged` wakes on applied entries that may affect workloads.
    let mut arranged = context.parts.source.arranged();
    loop {
        let is_unused = context.routes().endpoints.is_empty() && context.parts.source.state().services.is_empty();
        if is_unused && !was_loaded && arranged.changed().await.is_none() {
            return;
        }
        tokio::time::sleep(PERIOD).await;
        end_revoked(&context);
        let (routes, leadership) = (context.routes(), context.parts.lead.leadership());
        let loads = routes
            .endpoints
            .values()
            .map(|endpoint| (endpoint.name.clone(), endpoint.sample()));
        let loads: Vec<_> = loads.filter(|(_, report)| report.load != Load::default()).collect();
        // Also report the first idle period, so that the leader sees the load drop to zero.
        let must_report = std::mem::replace(&mut was_loaded, !loads.is_empty()) || was_loaded;
        if leadership.own_term_applied {
            lock(&context.loads).insert(context.parts.node, (OsClock.boot_ms(), loads));
            decide(&context, &mut autoscalers);
            continue;
        }
        autoscalers.clear();
        if let Some(leader) = leadership
            .leader
            .filter(|leader| must_report && *leader != context.parts.node)
        {
            let report = serde_json::to_vec(&loads).unwrap_or_default();
            let call = context.parts.transport.call(leader, Class::Gateway, report.into());
            tokio::spawn(tokio::time::timeout(2 * PERIOD, call));
        }
    }
}

/// Has the leader start the first instance of a service now, rather than after this gateway's report and its own next
/// period. Those still do it if this message is lost.
pub(crate) async fn wake(context: &Context, endpoint: &Endpoint) {
    if !endpoint.claim_wake(PERIOD_MS) {
        return;
    }
    let asking = async {
        match context.parts.lead.leadership().leader {
            Some(leader) if leader != context.parts.node => {
                let name = serde_json::to_vec(&endpoint.name).unwrap_or_default();
                drop(context.parts.transport.call(leader, Class::Gateway, name.into()).await);
            }
            _ => scale_from_zero(context, &endpoint.name).await,
        }
    };
    let _ = tokio::time::timeout(PERIOD, asking).await;
}

/// On the leader, gives a service without instances its first.
pub(crate) async fn scale_from_zero(context: &Context, name: &ServiceName) {
    let service = context.parts.source.state().services.get(name).cloned();
    let is_asleep = service.is_some_and(|service| service.desired == 0 && service.serving().is_some());
    if is_asleep && context.parts.lead.leadership().own_term_applied {
        let reason = "a request arrived".to_owned();
        context.propose(name, ServiceAction::Scale { to: 1, reason }).await;
    }
}

/// Ends the open requests of keys and tokens that no longer work.
fn end_revoked(context: &Context) {
    let routes = context.routes();
    for endpoint in routes.endpoints.values() {
        lock(&endpoint.live).callers.retain(|key, revoked| {
            // Read the routes and state under the lock, so that they are at least as new as those that admitted any
            // listed caller.
            let is_valid = context.routes().key(*key).is_some()
                || may_use_service(&context.parts.source.state(), *key, &endpoint.name);
            if !is_valid {
                revoked.cancel();
            }
            is_valid
        });
    }
}

fn decide(context: &Arc<Context>, autoscalers: &mut BTreeMap<(ServiceName, u64), Autoscaler>) {
    let (state, now_ms) = (context.parts.source.state(), OsClock.boot_ms());
    let mut totals: BTreeMap<ServiceName, Report> = BTreeMap::new();
    let mut reports = lock(&context.loads);
    reports.retain(|_, (at_ms, _)| now_ms < *at_ms + REPORT_AGE_MS_MAX);
    for (name, load) in reports.values().flat_map(|(_, loads)| loads) {
        totals.entry(name.clone()).or_default().add(load);
    }
    drop(reports);
    let mut before = std::mem::take(autoscalers);
    for (name, service) in state.services.iter().filter(|(_, service)| service.serving().is_some()) {
        let key = (name.clone(), service.created.0);
        let autoscaler = autoscalers
            .entry(key.clone())
            .or_insert(before.remove(&key).unwrap_or_default());
        let count = |phase| {
            state
                .instances(service)
                .filter(|member| member.phase() == phase)
                .count() as u32
        };
        let fleet = Fleet {
            desired: service.desired,
            ready: count(Phase::Ready),
            starting: count(Phase::Starting),
        };
        let floor = scheduled_minimum(&service.settings.schedules, OsClock.wall_ms());
        let report = totals.get(name).copied().unwrap_or_default();
        let goal_ms = (service.options.scale_on == Some(ScalingSignal::Latency))
            .then(|| service.options.latency_goal_ms.unwrap_or(LATENCY_GOAL_MS));
        autoscaler.observe(now_ms, goal_ms, fleet, &report);
        if let Some((to, reason)) = autoscaler.decide(now_ms, &service.settings, floor, fleet, report.load) {
            let (context, name) = (context.clone(), name.clone());
            tokio::spawn(async move { context.propose(&name, ServiceAction::Scale { to, reason }).await });
        }
    }
}
