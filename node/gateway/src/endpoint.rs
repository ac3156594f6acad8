//! One service as this gateway sees it: its ready instances, its open requests, and its counters.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use holdfast_base::env::{Clock, OsClock};
use holdfast_client::history::wording;
use holdfast_proto::id::{LeaseId, NodeId, TokenId};
use holdfast_proto::service::{
    Access, KeyLimits, LATENCY_BOUNDS_MS, RequestCounts, Rollup, Service, ServiceName, latency_bucket,
};
use holdfast_proto::time::Timestamp;
use hyper::{Method, StatusCode};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::auth::Principal;
use crate::autoscale::{Load, Report, Timing};
use crate::balance::{Balancer, Prefixes, REQUEST_WORK};
use crate::error::Error;
use crate::key_limits::KeyMeter;
use crate::upstream::Local;
use crate::{anonymous, host_name, lock};

/// Anonymous requests are metered under this ID, and so count only in the totals.
const NO_KEY: TokenId = TokenId(0);

/// An instance that may get requests.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) lease: LeaseId,
    pub(crate) node: NodeId,
    pub(crate) local: Option<Arc<Local>>,
}

/// This gateway's requests on one instance.
#[derive(Debug, Default, Clone, Copy)]
struct Outstanding {
    requests: u32,
    work: u64,
    /// After a connection failure, the instance is avoided until this time.
    down_until_us: u64,
}

/// The result of looking for an instance.
pub(crate) enum Pick {
    Target(Target),
    /// Instances are ready, but all at their limit.
    Busy,
    /// Instances are ready, but all are avoided after a connection failure or an admission timeout.
    Unreachable,
    /// None is ready.
    Unavailable,
}

/// Requests and their latency.
#[derive(Debug, Clone, Default)]
pub(crate) struct Totals {
    pub(crate) counts: RequestCounts,
    pub(crate) latency: [u64; LATENCY_BOUNDS_MS.len() + 1],
    pub(crate) latency_sum_us: u64,
}

/// An endpoint's mutable state.
pub(crate) struct EndpointState {
    service: Arc<Service>,
    targets: Vec<Target>,
    /// Why no instance can start, while none runs.
    pub(crate) obstacle: Option<String>,
    outstanding: HashMap<LeaseId, Outstanding>,
    balancer: Balancer,
    pub(crate) open: u32,
    pub(crate) waiting: u32,
    /// The earliest time at which a request may ask for a first instance again.
    next_wake_ms: u64,
    /// The integral of `open` in request-microseconds, from `sampled_us` to `changed_us`.
    open_integral: u64,
    changed_us: u64,
    sampled_us: u64,
    /// Since the last sample: requests rejected for lack of capacity, and work that arrived or got its first byte.
    rejected: u32,
    arrived: u64,
    served: u64,
    timing: Timing,
    /// Requests on instances that have no first byte yet.
    pending: u32,
    /// Open responses of [`ResponseKind::Untimed`], now and at the last sample.
    untimed: u32,
    untimed_before: u32,
    /// Ends the open requests of a key or token when it is revoked.
    pub(crate) callers: HashMap<TokenId, CancellationToken>,
    /// The same for signed-in browsers and, under `None`, anonymous requests. A stricter access mode ends these too.
    visitors: HashMap<Option<TokenId>, CancellationToken>,
    /// The keys that have limits.
    meters: HashMap<TokenId, KeyMeter>,
    /// Since the last rollup.
    pub(crate) usage: HashMap<TokenId, RequestCounts>,
    pub(crate) latency: [u64; LATENCY_BOUNDS_MS.len() + 1],
    /// A proposed rollup whose outcome is unknown.
    pub(crate) unconfirmed: Option<Rollup>,
    pub(crate) serial: u64,
    /// Since this process started.
    pub(crate) totals: Totals,
}

impl EndpointState {
    /// Returns a token that is cancelled when the principal loses access.
    fn revocation(&mut self, principal: &Principal) -> CancellationToken {
        let of_key = principal
            .id()
            .map(|id| self.callers.entry(id).or_default().clone())
            .unwrap_or_default();
        if matches!(principal, Principal::Key(_)) {
            return of_key;
        }
        let revoked = self
            .visitors
            .entry(principal.id())
            .or_insert_with(|| of_key.child_token())
            .clone();
        // The mode may have changed while the body arrived.
        self.enforce_access();
        revoked
    }

    /// Returns a key's committed usage, and what the gateway on `node` has metered since.
    fn used(&self, key: TokenId, node: NodeId) -> RequestCounts {
        let traffic = &self.service.traffic;
        let proposed = self
            .unconfirmed
            .iter()
            .filter(|rollup| traffic.serials.get(&node) < Some(&rollup.serial));
        let proposed = proposed
            .flat_map(|rollup| &rollup.usage)
            .filter(|usage| usage.key == key);
        let mut used = traffic.by_key.get(&key).copied().unwrap_or_default();
        proposed
            .map(|usage| &usage.counts)
            .chain(self.usage.get(&key))
            .for_each(|counts| used.add(counts));
        used
    }

    fn enforce_access(&mut self) {
        self.visitors.retain(|token, revoked| {
            match (self.service.options.access, token) {
                (Some(Access::Public), _) | (Some(Access::SignedIn), Some(_)) => {}
                _ => revoked.cancel(),
            }
            !revoked.is_cancelled()
        });
    }

    fn end_pending(&mut self, kind: ResponseKind, latency_us: u64, work: u64, was_idle: bool) {
        self.pending -= 1;
        self.timing.record(latency_us, work, was_idle);
        if kind == ResponseKind::Stream {
            self.timing.streams.record(latency_us, was_idle);
        }
    }

    fn set_open(&mut self, open: u32, now_us: u64) {
        self.open_integral += u64::from(self.open) * now_us.saturating_sub(self.changed_us);
        (self.open, self.changed_us) = (open, now_us.max(self.changed_us));
    }
}

pub(crate) struct Endpoint {
    pub(crate) name: ServiceName,
    /// Distinguishes it from an earlier service of the same name.
    pub(crate) created: Timestamp,
    /// The first label of its host name.
    pub(crate) label: String,
    pub(crate) live: Mutex<EndpointState>,
    /// Wakes waiting requests when the instances change.
    pub(crate) changed: Notify,
}

impl Endpoint {
    /// Whether the service is at zero instances, and no request has asked for one within `every_ms`.
    pub(crate) fn claim_wake(&self, every_ms: u64) -> bool {
        let (mut live, now_ms) = (lock(&self.live), OsClock.boot_ms());
        let is_due = live.service.desired == 0 && now_ms >= live.next_wake_ms;
        if is_due {
            live.next_wake_ms = now_ms + every_ms;
        }
        is_due
    }

    pub(crate) fn new(name: ServiceName, service: Arc<Service>) -> Self {
        let (created, now_us) = (service.created, OsClock.boot_us());
        let live = EndpointState {
            service,
            targets: Vec::new(),
            obstacle: None,
            outstanding: HashMap::new(),
            balancer: Balancer::default(),
            open: 0,
            waiting: 0,
            next_wake_ms: 0,
            open_integral: 0,
            changed_us: now_us,
            sampled_us: now_us,
            rejected: 0,
            arrived: 0,
            served: 0,
            timing: Timing::default(),
            pending: 0,
            untimed: 0,
            untimed_before: 0,
            callers: HashMap::new(),
            visitors: HashMap::new(),
            meters: HashMap::new(),
            usage: HashMap::new(),
            latency: Default::default(),
            unconfirmed: None,
            serial: 0,
            totals: Totals::default(),
        };
        Self {
            label: host_name::service_label(&name, created),
            name,
            created,
            live: Mutex::new(live),
            changed: Notify::new(),
        }
    }

    pub(crate) fn service(&self) -> Arc<Service> {
        lock(&self.live).service.clone()
    }

    pub(crate) fn access(&self) -> Access {
        lock(&self.live).service.options.access.unwrap_or(Access::Private)
    }

    pub(crate) fn update(&self, service: Arc<Service>, targets: Vec<Target>) {
        let mut live = lock(&self.live);
        let is_new = !Arc::ptr_eq(&live.service, &service) || live.targets.len() != targets.len();
        live.outstanding
            .retain(|lease, load| load.requests > 0 || service.instances.contains_key(lease));
        (live.service, live.targets) = (service, targets);
        if is_new {
            live.enforce_access();
            self.changed.notify_waiters();
        }
    }

    /// Brings the meters of the keys that have limits up to the service's committed usage.
    pub(crate) fn limit_keys(&self, limits: &[(TokenId, KeyLimits)], node: NodeId) {
        let (mut live, now_ms) = (lock(&self.live), OsClock.boot_us() / 1_000);
        live.meters
            .retain(|key, _| limits.iter().any(|(limited, _)| limited == key));
        for &(key, limits) in limits {
            let used = live.used(key, node);
            let meter = live
                .meters
                .entry(key)
                .or_insert_with(|| KeyMeter::new(limits, &used, now_ms));
            meter.observe(&used, now_ms);
        }
    }

    /// Holds a key to its limits. A [`Ticket`] must follow.
    pub(crate) fn admit_key(&self, key: TokenId, node: NodeId) -> Result<(), Error> {
        let mut live = lock(&self.live);
        let used = live.meters.contains_key(&key).then(|| live.used(key, node));
        let admit = |(meter, used): (&mut KeyMeter, _)| meter.admit(&used, OsClock.boot_us() / 1_000);
        live.meters.get_mut(&key).zip(used).map_or(Ok(()), admit)
    }

    /// Returns the load since the last call.
    pub(crate) fn sample(&self) -> Report {
        let (mut live, now_us) = (lock(&self.live), OsClock.boot_us());
        let open = live.open;
        live.set_open(open, now_us);
        let elapsed_us = now_us.saturating_sub(live.sampled_us).max(1) as f64;
        let load = Load {
            // A rejected request would have been open, had there been room.
            concurrency: live.open_integral as f64 / elapsed_us + f64::from(live.rejected),
            arrived: live.arrived as f64 * 1e6 / elapsed_us,
            served: live.served as f64 * 1e6 / elapsed_us,
        };
        (
            live.open_integral,
            live.rejected,
            live.arrived,
            live.served,
            live.sampled_us,
        ) = (0, 0, 0, 0, now_us);
        let timing = Some(Timing {
            pending: live.pending,
            // A burst of short responses does not last for two samples.
            untimed: live.untimed.min(live.untimed_before).into(),
            ..std::mem::take(&mut live.timing)
        });
        live.untimed_before = live.untimed;
        Report { load, timing }
    }
}

/// How a response's time to first byte relates to queueing.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ResponseKind {
    /// The first byte may come only after all processing.
    NonStreaming,
    /// The first byte marks the start of processing.
    Stream,
    /// Unrelated: requests can queue behind an open WebSocket or response to `GET`.
    Untimed,
}

/// One request, from the arrival of its whole body to the end of its response. Dropping it meters the request.
pub(crate) struct Ticket {
    endpoint: Arc<Endpoint>,
    pub(crate) principal: Principal,
    /// The instance that has the session of its browser.
    pub(crate) affinity: Option<LeaseId>,
    /// The prompt's estimated tokens.
    pub(crate) prompt: u64,
    began_us: u64,
    /// Its instance, and the load that it adds there.
    assigned: Option<(LeaseId, u64)>,
    /// Until its first byte: when it was assigned, and whether the instance was idle.
    pending: Option<(u64, bool)>,
    status: Option<StatusCode>,
    kind: ResponseKind,
    is_waiting: bool,
    has_responded: bool,
    pub(crate) revoked: CancellationToken,
    pub(crate) counts: RequestCounts,
}

impl Ticket {
    pub(crate) fn open(endpoint: Arc<Endpoint>, principal: Principal, prompt: u64) -> Self {
        let began_us = OsClock.boot_us();
        let revoked = {
            let mut live = lock(&endpoint.live);
            let open = live.open + 1;
            live.set_open(open, began_us);
            live.arrived += REQUEST_WORK + prompt;
            live.revocation(&principal)
        };
        let counts = RequestCounts {
            requests: 1,
            ..RequestCounts::default()
        };
        Self {
            endpoint,
            principal,
            affinity: None,
            prompt,
            began_us,
            assigned: None,
            pending: None,
            status: None,
            kind: ResponseKind::NonStreaming,
            is_waiting: false,
            has_responded: false,
            revoked,
            counts,
        }
    }

    /// Assigns the request to an instance that is not in `busy`.
    pub(crate) fn pick(&mut self, prefixes: &Prefixes, busy: &[LeaseId]) -> Pick {
        let mut guard = lock(&self.endpoint.live);
        let (live, now_us) = (&mut *guard, OsClock.boot_us());
        let (mut candidates, mut is_reachable) = (Vec::with_capacity(live.targets.len()), false);
        let limit = anonymous::limit(live.service.settings.concurrency_max, self.principal.is_anonymous());
        for target in &live.targets {
            let load = live.outstanding.get(&target.lease).copied().unwrap_or_default();
            is_reachable |= load.down_until_us <= now_us;
            if load.down_until_us <= now_us && load.requests < limit && !busy.contains(&target.lease) {
                candidates.push((target.lease, load.work));
            }
        }
        let chosen = match candidates[..] {
            [(only, _)] => Some(only),
            _ if candidates.iter().any(|(lease, _)| Some(*lease) == self.affinity) => self.affinity,
            _ => live.balancer.choose(&candidates, prefixes),
        };
        let Some(target) = live.targets.iter().find(|target| Some(target.lease) == chosen) else {
            return match is_reachable {
                true => Pick::Busy,
                false if live.targets.is_empty() => Pick::Unavailable,
                false => Pick::Unreachable,
            };
        };
        let (load, work) = (
            live.outstanding.entry(target.lease).or_default(),
            REQUEST_WORK + self.prompt,
        );
        live.pending += u32::from(self.pending.replace((now_us, load.requests == 0)).is_none());
        (load.requests, load.work) = (load.requests + 1, load.work + work);
        live.waiting -= u32::from(std::mem::take(&mut self.is_waiting));
        self.assigned = Some((target.lease, work));
        Pick::Target(target.clone())
    }

    pub(crate) fn instance(&self) -> Option<LeaseId> {
        self.assigned.map(|(lease, _)| lease)
    }

    /// Takes the request off its instance, which is then avoided for `avoid_us`.
    pub(crate) fn withdraw(&mut self, avoid_us: u64) {
        let mut live = lock(&self.endpoint.live);
        live.pending -= u32::from(self.pending.take().is_some());
        if let Some(load) = unassign(&mut live, self.assigned.take()) {
            load.down_until_us = load.down_until_us.max(OsClock.boot_us() + avoid_us);
        }
    }

    /// Joins the queue, unless the request is in it already, and checks that waiting can still help.
    pub(crate) fn wait(&mut self) -> Result<(), Error> {
        let mut live = lock(&self.endpoint.live);
        let service = &live.service;
        if service.serving().is_none() || service.settings.instances_max == 0 {
            let cause = match service.status.deleting {
                true => "it was deleted",
                false if service.settings.instances_max == 0 => "it is scaled to no instances",
                false => service.status.problem.as_deref().unwrap_or_default(),
            };
            return Err(Error::NotRunning(wording::reason(cause)));
        }
        if let Some(obstacle) = &live.obstacle {
            return Err(Error::NotRunning(obstacle.clone()));
        }
        if OsClock.boot_us().saturating_sub(self.began_us) / 1_000 >= service.settings.queue_timeout_ms {
            return Err(Error::QueueTimeout);
        }
        if !self.is_waiting
            && live.waiting >= anonymous::limit(service.settings.queue_max, self.principal.is_anonymous())
        {
            return Err(Error::QueueFull);
        }
        live.waiting += u32::from(!std::mem::replace(&mut self.is_waiting, true));
        Ok(())
    }

    /// Records an error response from the gateway itself.
    pub(crate) fn fail(&mut self, error: &Error) {
        self.counts.errors = u64::from(error.kind().0.is_server_error() || *error == Error::Overloaded);
        lock(&self.endpoint.live).rejected += u32::from(matches!(error, Error::Overloaded | Error::QueueFull));
    }

    /// The instance has sent the head of its response.
    pub(crate) fn set_status(&mut self, status: StatusCode, method: &Method, is_event_stream: bool) {
        self.status = Some(status);
        self.counts.errors = u64::from(status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS);
        if status == StatusCode::SWITCHING_PROTOCOLS || method == Method::GET {
            self.kind = ResponseKind::Untimed;
            lock(&self.endpoint.live).untimed += 1;
        } else if is_event_stream && status.is_success() {
            self.kind = ResponseKind::Stream;
        }
    }

    /// Records the first byte of the response, which shows that the instance has processed the prompt.
    pub(crate) fn respond(&mut self) {
        if std::mem::replace(&mut self.has_responded, true) {
            return;
        }
        let now_us = OsClock.boot_us();
        let latency_us = now_us.saturating_sub(self.began_us);
        let (mut live, bucket) = (lock(&self.endpoint.live), latency_bucket(latency_us));
        live.served += REQUEST_WORK + self.prompt;
        if let Some((assigned_us, was_idle)) = self.pending.take() {
            let is_served = self.counts.errors == 0;
            let work = if is_served { REQUEST_WORK + self.prompt } else { 0 };
            live.end_pending(
                self.kind,
                now_us.saturating_sub(assigned_us),
                work,
                was_idle && is_served,
            );
            live.timing.throttled += u32::from(self.status == Some(StatusCode::TOO_MANY_REQUESTS));
        }
        live.latency[bucket] += 1;
        live.totals.latency[bucket] += 1;
        live.totals.latency_sum_us += latency_us;
        if let Some((lease, work)) = &mut self.assigned
            && let Some(load) = live.outstanding.get_mut(lease)
        {
            load.work -= std::mem::replace(work, REQUEST_WORK) - REQUEST_WORK;
        }
    }
}

fn unassign(live: &mut EndpointState, assigned: Option<(LeaseId, u64)>) -> Option<&mut Outstanding> {
    let (lease, work) = assigned?;
    let load = live.outstanding.get_mut(&lease)?;
    (load.requests, load.work) = (load.requests - 1, load.work - work);
    Some(load)
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut live = lock(&self.endpoint.live);
        let open = live.open - 1;
        let now_us = OsClock.boot_us();
        live.set_open(open, now_us);
        live.untimed -= u32::from(self.kind == ResponseKind::Untimed);
        if let Some((assigned_us, was_idle)) = self.pending {
            // Clients that time out must not hide a queue.
            live.end_pending(self.kind, now_us.saturating_sub(assigned_us), 0, was_idle);
        }
        live.waiting -= u32::from(self.is_waiting);
        live.usage
            .entry(self.principal.id().unwrap_or(NO_KEY))
            .or_default()
            .add(&self.counts);
        if let Some(meter) = self.principal.id().and_then(|id| live.meters.get_mut(&id)) {
            meter.open = meter.open.saturating_sub(1);
        }
        live.totals.counts.add(&self.counts);
        if unassign(&mut live, self.assigned).is_some() && live.waiting > 0 {
            self.endpoint.changed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn endpoint() -> Arc<Endpoint> {
        let service = Service {
            project: None,
            created: Timestamp(0),
            settings: Default::default(),
            revisions: Arc::default(),
            status: Default::default(),
            desired: 1,
            decisions: Vec::new(),
            instances: [].into(),
            keys: [].into(),
            spent_micros: 0,
            traffic: Default::default(),
            options: Default::default(),
            vacancies: Default::default(),
        };
        Arc::new(Endpoint::new(
            ServiceName {
                tenant: "team".parse().unwrap(),
                name: "chat".parse().unwrap(),
            },
            Arc::new(service),
        ))
    }

    #[test]
    fn an_avoided_instance_is_not_a_cold_start() {
        let (endpoint, prefixes, lease) = (endpoint(), Prefixes::default(), LeaseId::from_index(1));
        let mut ticket = Ticket::open(endpoint.clone(), Principal::Key(TokenId(1)), 0);
        assert!(matches!(ticket.pick(&prefixes, &[]), Pick::Unavailable));
        endpoint.update(
            endpoint.service(),
            vec![Target {
                lease,
                node: NodeId(1),
                local: None,
            }],
        );
        assert!(matches!(ticket.pick(&prefixes, &[lease]), Pick::Busy));
        lock(&endpoint.live).outstanding.entry(lease).or_default().down_until_us = u64::MAX;
        assert!(matches!(ticket.pick(&prefixes, &[]), Pick::Unreachable));
    }

    #[test]
    fn open_responses_to_get_are_untimed_and_other_event_streams_are_timed_apart() {
        let endpoint = endpoint();
        for (method, status, is_event_stream, expected) in [
            (Method::GET, StatusCode::SWITCHING_PROTOCOLS, false, (1, 0)),
            (Method::GET, StatusCode::OK, true, (1, 0)),
            (Method::GET, StatusCode::OK, false, (1, 0)),
            (Method::POST, StatusCode::OK, true, (0, 1)),
            (Method::POST, StatusCode::OK, false, (0, 0)),
        ] {
            let mut ticket = Ticket::open(endpoint.clone(), Principal::Key(TokenId(1)), 0);
            (ticket.pending, lock(&endpoint.live).pending) = (Some((0, false)), 1);
            ticket.set_status(status, &method, is_event_stream);
            ticket.respond();
            let timing = endpoint.sample().timing.unwrap();
            assert_eq!(timing.untimed, 0.0);
            let lasting = endpoint.sample().timing.unwrap().untimed as u32;
            assert_eq!((lasting, timing.streams.responses), expected, "{method} {status}");
            drop(ticket);
            assert_eq!(endpoint.sample().timing.unwrap().untimed, 0.0);
        }
    }
}
