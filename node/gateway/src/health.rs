//! Watches one instance on this node, and reports to the log when its health changes or it has drained.

use std::sync::Arc;
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};
use holdfast_proto::service::{Finding, InstanceHealth, ServiceAction};
use holdfast_proto::version::UNATTENDED;
use holdfast_storage::machine::service::Phase;
use http_body_util::{BodyExt, Empty};
use hyper::Request;
use hyper::header::{HOST, USER_AGENT};

use crate::context::Context;
use crate::upstream::Local;

/// Longest polling interval until a health check passes, and the interval while an instance drains.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Requests may be waiting for an instance that starts, so its polling adds at most 2 % to the start, or this.
const START_POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// Time between two checks of a healthy instance.
const HEALTHY_INTERVAL_MS: u64 = 2_000;
/// A saturated engine responds slowly, and replacing it would make the overload worse.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// Failed checks in a row that make a healthy instance unhealthy.
const FAILURES_MAX: u32 = 3;
/// The cause of a failure goes into the log at most this often.
const PROBLEM_REPORT_INTERVAL_MS: u64 = 5_000;

pub(crate) async fn watch(context: Arc<Context>, local: Arc<Local>) {
    let began_ms = OsClock.boot_ms();
    let (mut failures, mut check_ms, mut problem_ms) = (0, 0, began_ms + 1_000);
    while let Some((phase, path, reported)) = instance_status(&context, &local) {
        local.sweep();
        let finding = if phase == Phase::Draining {
            // A gateway that still chooses this instance is rejected, and tries another.
            local.close().then_some(Finding::Drained)
        } else if OsClock.boot_ms() >= check_ms {
            let problem = tokio::time::timeout(CHECK_TIMEOUT, check(&local, path.as_deref())).await;
            let problem = problem
                .unwrap_or_else(|_| Err(format!("no response within {} s", CHECK_TIMEOUT.as_secs())))
                .err();
            let (now_ms, has_passed) = (
                OsClock.boot_ms(),
                reported.as_ref().is_some_and(|health| health.has_passed),
            );
            failures = if problem.is_some() { failures + 1 } else { 0 };
            check_ms = if has_passed { now_ms + HEALTHY_INTERVAL_MS } else { 0 };
            match problem {
                _ if reported.is_some_and(|health| health.problem == problem) => None,
                None => Some(Finding::Healthy),
                Some(problem) if failures >= FAILURES_MAX && now_ms >= problem_ms => {
                    problem_ms = now_ms + PROBLEM_REPORT_INTERVAL_MS;
                    Some(Finding::Unhealthy(problem))
                }
                Some(_) => None,
            }
        } else {
            None
        };
        if let Some(finding) = finding.or_else(|| probation(&context, &local)) {
            let (node, lease, fence) = (context.parts.node, local.lease, local.fence);
            context
                .propose(
                    &local.service,
                    ServiceAction::Report {
                        node,
                        lease,
                        fence,
                        finding,
                    },
                )
                .await;
        }
        let interval = match phase == Phase::Starting && failures > 0 {
            true => Duration::from_millis((OsClock.boot_ms() - began_ms) / 50),
            false => FAST_POLL_INTERVAL,
        };
        tokio::time::sleep(interval.clamp(START_POLL_INTERVAL_MIN, FAST_POLL_INTERVAL)).await;
    }
}

/// Returns the instance's phase, health path and last reported health; `None` once this run has left the routing table.
fn instance_status(context: &Context, local: &Arc<Local>) -> Option<(Phase, Option<String>, Option<InstanceHealth>)> {
    context
        .routes()
        .locals
        .get(&local.lease)
        .filter(|current| Arc::ptr_eq(current, local))?;
    let state = context.parts.source.state();
    let service = state.services.get(&local.service)?;
    let member = state.instances(service).find(|member| member.id == local.lease)?;
    let path = service.revision(member.instance.revision)?.template.health.path.clone();
    Some((member.phase(), path, member.health().cloned()))
}

/// Evaluates the recent requests of an instance whose revision is on probation, and so can still be rolled back.
/// Returns only new findings. It needs cluster version (`level`) `UNATTENDED`.
fn probation(context: &Context, local: &Local) -> Option<Finding> {
    let finding = crate::lock(&local.outcomes).evaluate(OsClock.boot_ms())?;
    let state = context.parts.source.state();
    let service = state
        .services
        .get(&local.service)
        .filter(|_| state.cluster.level >= UNATTENDED)?;
    let is_on_probation =
        service.fallback().and(service.serving())?.number == service.instances.get(&local.lease)?.revision;
    (is_on_probation && (finding != Finding::Serving || service.status.probation.since.is_none())).then_some(finding)
}

async fn check(local: &Local, path: Option<&str>) -> Result<(), String> {
    let mut sender = local
        .connect()
        .await
        .map_err(|error| format!("cannot connect to $PORT: {error}"))?;
    let Some(path) = path else { return Ok(()) };
    let request = Request::get(path)
        .header(HOST, "localhost")
        .header(USER_AGENT, "holdfast-health");
    let request = request.body(Empty::new().map_err(|never| match never {}).boxed_unsync());
    let response = sender
        .send_request(request.map_err(|error| format!("invalid health path: {error}"))?)
        .await;
    match response
        .map_err(|error| format!("the health check failed: {error}"))?
        .status()
    {
        status if status.as_u16() < 400 => Ok(()),
        status => Err(format!("the health check returned {status}")),
    }
}
