//! Collects node-local data: GPU samples, health check output and Raft progress.
//!
//! Nodes query each other on demand over the control connection, with their own certificates. No user token is
//! forwarded, so one cached response serves every caller, and a worker never sees an operator's token.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_device::Sample;
use holdfast_device::telemetry::task::SharedTelemetry;
use holdfast_net::{Class, NetError, Refusal, Service, Transport};
use holdfast_proto::frame;
use holdfast_proto::id::{DeviceId, LeaseId, Name, NodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use crate::Api;
use crate::auth::grant;

/// Frame kind of requests and responses. The payload is JSON, so that fields can be added.
pub const KIND: u16 = frame::kind::NODE + 0xb0;

/// Minimum interval between queries to a node, equal to its sampling interval.
const REFRESH_MS: u64 = 1_000;
/// Maximum age at which a cached response is still used.
const RESPONSE_AGE_MS_MAX: u64 = 5_000;
/// How long an API request waits for a node. A late response is cached for the next request.
const WAIT_MS: u64 = 500;
/// Time after which a node counts as unreachable; enough for a handshake between continents.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Concurrent call limit. Responsive and unresponsive nodes have separate pools, so that dead nodes cannot delay live
/// ones.
const CALLS_MAX: usize = 32;

/// The request for a node's part of a support bundle, which comes back as gzipped JSON.
pub(crate) const SUPPORT_BUNDLE: &str = "support-bundle";

/// The inputs for this node's part of a support bundle.
pub(crate) struct Support {
    pub(crate) config: serde_json::Value,
    pub(crate) log: fn() -> String,
    pub(crate) runtime: tokio::runtime::Handle,
    pub(crate) respond: fn(Api) -> BoxFuture<'static, Result<Bytes, Refusal>>,
}

/// Utilization in thousandths, temperature in °C, power in milliwatts and memory in MiB.
pub(crate) type GpuMetrics = [Option<i64>; 4];

#[derive(Debug, Default, Serialize, Deserialize)]
struct Request {
    /// The GPUs whose samples of the last `span_ms` are wanted. Without any, the newest sample of every GPU.
    gpus: Vec<DeviceId>,
    span_ms: u64,
}

/// The request for the free bytes on a node's disk.
const FREE_DISK: &str = "free-disk";

/// A node's free disk space and its configured scratch limit per workload, in bytes.
pub(crate) type FreeDisk = (u64, Option<u64>);

fn own_free_disk(api: &Api) -> FreeDisk {
    let limit = api.peers.scratch_mib.get().copied().flatten();
    (
        api.parts().footprint.measure().free_bytes,
        limit.map(|mib| mib.saturating_mul(1 << 20)),
    )
}

/// Returns `None` if the node is unreachable, or too old to know the request.
pub(crate) async fn free_disk(api: &Api, node: NodeId) -> Option<FreeDisk> {
    if node == api.parts().node {
        let api = api.clone();
        return tokio::task::spawn_blocking(move || own_free_disk(&api)).await.ok();
    }
    let request = frame::encode_payload(KIND, &serde_json::to_vec(FREE_DISK).ok()?);
    let call = api.peers.transport.get()?.call(node, Class::Control, request);
    decode(&timeout(Duration::from_millis(WAIT_MS), call).await.ok()?.ok()?)
}

/// A request for the output of a check's last run.
#[derive(Serialize, Deserialize)]
pub(crate) struct CheckLog {
    pub(crate) gpu: DeviceId,
    pub(crate) check: Name,
}

impl CheckLog {
    /// Returns `None` if the node is unreachable or has no such output.
    pub(crate) async fn fetch(&self, api: &Api, node: NodeId) -> Option<Bytes> {
        if node == api.parts().node {
            return self.read(api).await;
        }
        let request = frame::encode_payload(KIND, &serde_json::to_vec(self).ok()?);
        let call = api.peers.transport.get()?.call(node, Class::Control, request);
        timeout(CALL_TIMEOUT, call).await.ok()?.ok()
    }

    async fn read(&self, api: &Api) -> Option<Bytes> {
        // A `Name` contains no slash, so the path stays inside the log directory.
        let path = api
            .peers
            .check_logs
            .get()?
            .join(format!("{}/{}.log", self.gpu, self.check));
        tokio::fs::read(path).await.ok().map(Bytes::from)
    }
}

/// A node's response.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) leader: Option<NodeId>,
    pub(crate) term: u64,
    pub(crate) leader_heard_ms_ago: Option<u64>,
    pub(crate) applied: u64,
    pub(crate) gpus: Vec<GpuReport>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GpuReport {
    pub(crate) gpu: DeviceId,
    /// The leases that hold the GPU according to its own node; the requesting replica may lag.
    pub(crate) leases: Vec<LeaseId>,
    /// Oldest first, each with its age in milliseconds, which needs no agreement between clocks.
    pub(crate) samples: Vec<(u64, GpuMetrics)>,
}

/// A reply from a node. Even without a report, it shows that the node is reachable.
#[derive(Debug, Clone)]
pub(crate) struct Reply {
    /// When it arrived, in cluster time.
    pub(crate) at_ms: u64,
    /// Absent if the node is starting, or too old to know the request.
    pub(crate) report: Option<Arc<Report>>,
}

#[derive(Debug, Default)]
struct Entry {
    /// When the last query started, on the boot clock.
    requested_ms: Option<u64>,
    is_pending: bool,
    has_failed: bool,
    /// The last reply, with its arrival time on the boot clock.
    reply: Option<(u64, Reply)>,
}

/// The latest response of each node.
pub(crate) struct Peers {
    pub(crate) transport: OnceLock<Arc<dyn Transport>>,
    pub(crate) telemetry: OnceLock<SharedTelemetry>,
    pub(crate) check_logs: OnceLock<PathBuf>,
    pub(crate) scratch_mib: OnceLock<Option<u64>>,
    pub(crate) support: OnceLock<Support>,
    entries: watch::Sender<BTreeMap<NodeId, Entry>>,
    /// Permits for calls, except for refreshes of nodes whose last call failed, which use `retries`.
    calls: Semaphore,
    retries: Semaphore,
}

impl Default for Peers {
    fn default() -> Self {
        Self {
            transport: OnceLock::new(),
            telemetry: OnceLock::new(),
            check_logs: OnceLock::new(),
            scratch_mib: OnceLock::new(),
            support: OnceLock::new(),
            entries: watch::Sender::default(),
            calls: Semaphore::new(CALLS_MAX),
            retries: Semaphore::new(CALLS_MAX),
        }
    }
}

/// Returns a recent reply of each of these nodes that is reachable.
pub(crate) async fn latest(api: &Api, nodes: &[NodeId]) -> BTreeMap<NodeId, Reply> {
    let (entries, clock) = (&api.peers.entries, &api.parts().clock);
    let now_ms = clock.boot_ms();
    // Starting a call need not wake any waiter.
    entries.send_if_modified(|entries| {
        for node in nodes {
            let entry = entries.entry(*node).or_default();
            if !entry.is_pending && entry.requested_ms.is_none_or(|at| now_ms >= at + REFRESH_MS) {
                (entry.is_pending, entry.requested_ms) = (true, Some(now_ms));
                tokio::spawn(refresh(api.clone(), *node, entry.has_failed));
            }
        }
        false
    });
    let is_awaited = |entry: &Entry| {
        entry.is_pending && !entry.has_failed && entry.requested_ms.is_some_and(|at| now_ms < at + WAIT_MS)
    };
    let mut changes = entries.subscribe();
    let settled = changes.wait_for(|entries| !nodes.iter().filter_map(|node| entries.get(node)).any(is_awaited));
    drop(timeout(Duration::from_millis(WAIT_MS), settled).await);
    let entries = entries.borrow();
    let recent = |node: &NodeId| {
        let (at, reply) = entries.get(node)?.reply.as_ref()?;
        (now_ms < at + RESPONSE_AGE_MS_MAX).then(|| (*node, reply.clone()))
    };
    nodes.iter().filter_map(recent).collect()
}

async fn refresh(api: Api, node: NodeId, has_failed: bool) {
    let peers = &api.peers;
    let _permit = if has_failed { &peers.retries } else { &peers.calls }.acquire().await;
    let reply = timeout(CALL_TIMEOUT, call(&api, node, Request::default())).await;
    let reply = reply.ok().flatten().map(|reply| (api.parts().clock.boot_ms(), reply));
    peers.entries.send_modify(|entries| {
        let entry = entries.entry(node).or_default();
        (entry.is_pending, entry.has_failed, entry.reply) = (false, reply.is_none(), reply);
    });
}

/// Fetches a node's samples of these GPUs from the last `span_ms`.
pub(crate) async fn samples(api: &Api, node: NodeId, gpus: Vec<DeviceId>, span_ms: u64) -> Option<Reply> {
    let fetch = async {
        let _permit = api.peers.calls.acquire().await;
        call(api, node, Request { gpus, span_ms }).await
    };
    timeout(Duration::from_millis(WAIT_MS), fetch).await.ok().flatten()
}

async fn call(api: &Api, node: NodeId, request: Request) -> Option<Reply> {
    let report = if node == api.parts().node {
        Some(report(api, &request))
    } else {
        let request = frame::encode_payload(KIND, &serde_json::to_vec(&request).ok()?);
        match api.peers.transport.get()?.call(node, Class::Control, request).await {
            Ok(response) => decode(&response),
            Err(NetError::Refused { .. }) => None,
            Err(_) => return None,
        }
    };
    Some(Reply {
        at_ms: cluster_ms(api),
        report: report.map(Arc::new),
    })
}

/// The cluster's time. Unlike that of a stale read, it keeps running without a leader.
pub(crate) fn cluster_ms(api: &Api) -> u64 {
    let parts = api.parts();
    // The consensus layer's (`standing`) time, but never before the last applied entry's timestamp.
    parts.standing.time().max(parts.committed.state().applied.stamp).0
}

fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    serde_json::from_slice(frame::open(bytes).ok()?.1).ok()
}

fn report(api: &Api, request: &Request) -> Report {
    let parts = api.parts();
    let (state, leadership) = (parts.committed.state(), parts.standing.leadership());
    let of_gpu = |gpu: DeviceId| {
        let shared = api.peers.telemetry.get()?;
        let (telemetry, now_ms) = (shared.lock(), shared.now_ms());
        let aged = |(at_ms, sample): (u64, &Sample)| (now_ms.saturating_sub(at_ms), gpu_metrics(sample));
        let samples = match request.gpus.is_empty() {
            true => vec![aged(telemetry.newest(gpu)?)],
            false if request.gpus.contains(&gpu) => {
                let all = telemetry.recent(gpu).map(aged);
                all.filter(|(age_ms, _)| *age_ms <= request.span_ms).collect()
            }
            false => return None,
        };
        let leases = state.holders(gpu).iter().map(|holder| holder.lease).collect();
        Some(GpuReport { gpu, leases, samples })
    };
    let own = state.devices_of(parts.node);
    Report {
        leader: leadership.leader,
        term: leadership.term,
        leader_heard_ms_ago: leadership.heard_ms_ago,
        applied: state.applied.index,
        gpus: own.filter_map(|slot| of_gpu(slot.device.id)).collect(),
    }
}

fn gpu_metrics(sample: &Sample) -> GpuMetrics {
    let number = |reading: &holdfast_device::Reading<u32>| reading.as_ref().ok().copied().map(i64::from);
    [
        number(&sample.utilisation_percent).map(|percent| percent.min(100) * 10),
        sample.temperature_c.as_ref().ok().copied().map(i64::from),
        number(&sample.power_mw),
        number(&sample.memory_used_mib),
    ]
}

/// Responds to other nodes. It is registered with the transport before the API exists.
#[derive(Default)]
pub struct Responder(OnceLock<Api>);

impl Responder {
    /// Starts responding, and lets `api` query other nodes. Only the first call has an effect.
    pub fn connect(&self, api: &Api, transport: Arc<dyn Transport>, telemetry: SharedTelemetry) {
        api.peers.transport.get_or_init(|| transport);
        api.peers.telemetry.get_or_init(|| telemetry);
        self.0.get_or_init(|| api.clone());
    }
}

impl Service for Responder {
    fn call(self: Arc<Self>, from: NodeId, request: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        if let (Some(api), Some(message)) = (self.0.get().cloned(), decode(&request)) {
            return Box::pin(async move {
                let secret = grant::respond(&api, from, message).await;
                secret.map(Bytes::from).ok_or_else(|| Refusal("no grant".to_owned()))
            });
        }
        if let (Some(api), Some(log)) = (self.0.get().cloned(), decode::<CheckLog>(&request)) {
            return Box::pin(async move { log.read(&api).await.ok_or_else(|| Refusal("no output".to_owned())) });
        }
        if let (Some(api), Some(SUPPORT_BUNDLE)) = (self.0.get(), decode::<String>(&request).as_deref())
            && let Some(support) = api.peers.support.get()
        {
            return (support.respond)(api.clone());
        }
        let respond = move || {
            let api = self.0.get().ok_or_else(|| Refusal("the node is starting".to_owned()))?;
            if decode::<String>(&request).as_deref() == Some(FREE_DISK) {
                let free = serde_json::json!(own_free_disk(api));
                return Ok(frame::encode_payload(KIND, free.to_string().as_bytes()));
            }
            let request = decode(&request).ok_or_else(|| Refusal("malformed request".to_owned()))?;
            let json = serde_json::to_vec(&report(api, &request)).map_err(|error| Refusal(error.to_string()))?;
            Ok(frame::encode_payload(KIND, &json))
        };
        // Control requests arrive on the Raft thread, which must not encode thousands of samples.
        Box::pin(async {
            let response = tokio::task::spawn_blocking(respond).await;
            response.map_err(|error| Refusal(error.to_string()))?
        })
    }
}
