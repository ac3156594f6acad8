//! Connects the HTTP API to the replica, workload logs, the CA and metrics.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_api::backend::{Admit, AdmitError, LogChunk, LogError, LogRequest, Logs, MetricSource, Signing};
use holdfast_api::delivery::SigningSecret;
use holdfast_api::delivery::sender::HttpSender;
use holdfast_api::lane::LaneService;
use holdfast_api::source::IndexedSource;
use holdfast_api::{Api, Kill, Limits, Parts, dispatcher, forward};
use holdfast_base::env::Clock;
use holdfast_base::exposition::{Exposition, Kind};
use holdfast_base::identity::Identity;
use holdfast_base::identity::ca::ClusterCa;
use holdfast_base::identity::data_dir::DataDir;
use holdfast_base::join::{JoinRequest, JoinResponse, Peer};
use holdfast_client::wire::log::Stream;
use holdfast_consensus::{Outcome, Propose};
use holdfast_control::context::Shared;
use holdfast_executor::log_store;
use holdfast_executor::supervisor::output::{output_end, output_since, read_output};
use holdfast_executor::supervisor::setup::{STDERR_DIR, STDOUT_DIR};
use holdfast_net::egress::EgressPolicy;
use holdfast_net::tls::https_client;
use holdfast_proto::command::by_node;
use holdfast_proto::id::{Digest, Epoch, LeaseId, NodeId};
use holdfast_proto::node::NodeStatus;
use holdfast_storage::index::Index;
use holdfast_storage::machine::State;
use holdfast_storage::raft_log::RaftLog;
use holdfast_storage::source::ReadState;
use openraft_rt_tokio::TokioRuntime;
use rustix::process::{Resource, getrlimit};
use tokio::sync::watch;

use super::bootstrap::Beginning;
use super::checkpoints::Served;
use super::device::Devices;
use super::disk::DiskHere;
use super::gateway::NodeGateway;
use super::link::Link;
use super::metrics::{CertificateMetrics, DiskMetrics};
use super::storage::Storage;
use crate::cli::daemon::DaemonError;
use crate::config::Config;

/// How often a running workload's log is polled for new output.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Limits a long poll to 5 s.
const LOOKS_MAX: u32 = 100;

/// Serves the API over HTTPS and the QUIC client lane. Sending `true` on the returned channel, or dropping it, stops
/// the HTTPS server.
pub(super) fn start(
    config: &Config,
    beginning: &Beginning,
    shared: &Shared,
    storage: &Storage,
    devices: &Devices,
    link: &Link,
    (checkpoints, jobs): (Served, Arc<holdfast_job::Jobs>),
) -> Result<(watch::Sender<bool>, Arc<NodeGateway>), DaemonError> {
    let failed = |error: &dyn std::error::Error| DaemonError::failed(error);
    let sockets = &beginning.sockets;
    let tls = super::https::start(&beginning.identity, sockets.certificate.as_ref(), &sockets.address.host)?;
    let gateway = super::gateway::start(beginning, shared, link, tls.clone());
    let built = build(config, beginning, shared, storage, devices, gateway.clone())?
        .with_checkpoints(Arc::new(checkpoints))
        .with_jobs(jobs)
        .with_links(&config.gateway)
        .with_oidc(&config.oidc)
        .with_payments(&config.payments)
        .with_scratch_limit(config.workloads.scratch_mib)
        .with_tenant_limits(config.tenant_limits)
        .with_check_logs(devices.checks.logs.clone())
        .with_support(super::support::sources(config))
        .with_backups(storage.backups.clone());
    link.responder
        .connect(&built, shared.transport.clone(), devices.telemetry());
    link.router.register_client_service(Arc::new(LaneService::new(&built)));
    super::ssh::start(beginning, shared, link, &built);
    dispatcher::start(&built);
    holdfast_api::mail::start(&built, config.email.as_ref());
    holdfast_api::metrics::start(&built);
    let listener = beginning.sockets.https.try_clone().map_err(|error| failed(&error))?;
    let pages = holdfast_console::pages::router();
    let (stop, mut stopping) = watch::channel(false);
    let stopper = shared.stopper.clone();
    tokio::spawn(async move {
        let stopped = async move {
            // A dropped sender stops it too.
            let _ = stopping.wait_for(|stop| *stop).await;
        };
        if let Err(error) = holdfast_api::server::serve_with(&built, pages, listener, tls, stopped).await {
            stopper.stop(format!("HTTPS server stopped: {error}"));
        }
    });
    Ok((stop, gateway))
}

fn build(
    config: &Config,
    beginning: &Beginning,
    shared: &Shared,
    storage: &Storage,
    devices: &Devices,
    gateway: Arc<NodeGateway>,
) -> Result<Api, DaemonError> {
    let identity = &beginning.identity;
    let failed = |error: &dyn std::error::Error| DaemonError::failed(error);
    let tls = https_client(identity.ca_certificate(), identity.cluster).map_err(|error| failed(&error))?;
    let peers = forward::peers(tls);
    let index = Index::new(&beginning.folder.part("index"), storage.events.clone());
    let metrics: Vec<Arc<dyn MetricSource>> = vec![
        Arc::new(DeviceMetrics {
            telemetry: devices.telemetry(),
            host: beginning.label.to_string(),
            state: shared.state.clone(),
        }),
        Arc::new(JournalMetrics {
            log: storage.log.clone(),
        }),
        Arc::new(storage.timings.clone()),
        Arc::new(DiskMetrics([
            ("data", beginning.folder.root().to_owned()),
            ("raft", beginning.folder.part("raft")),
        ])),
        Arc::new(CertificateMetrics {
            identity: identity.clone(),
            custom: beginning.sockets.certificate.clone(),
        }),
        storage.backups.clone(),
        gateway,
    ];
    Ok(Api::new(Parts {
        node: shared.me,
        authority: identity.ca_fingerprint().map_err(|error| failed(&error))?,
        propose: shared.replica.clone(),
        linearize: shared.replica.clone(),
        committed: IndexedSource::start(shared.source.clone(), index),
        standing: shared.replica.clone(),
        footprint: Arc::new(DiskHere {
            data: beginning.folder.root().to_owned(),
            log: storage.log.clone(),
            events: storage.events.clone(),
            snapshots: storage.snapshots.clone(),
        }),
        logs: Arc::new(LogsHere::new(&beginning.folder, shared.me, shared.state.clone())),
        admit: Arc::new(AdmitHere::new(beginning, shared)),
        signing: Arc::new(AuthorityHere::new(&beginning.folder, identity.clone())),
        outlet: Arc::new(HttpSender::new(EgressPolicy {
            networks: config.webhooks.networks.clone(),
        })),
        metrics,
        kill: config.node.drills.unwrap_or_default().then_some(Arc::new(kill) as Kill),
        peers: peers.map_err(|error| failed(&error))?,
        clock: shared.clock.clone(),
        entropy: shared.entropy.clone(),
        limits: within_files(config.limits()),
    }))
}

/// Caps unauthenticated connections at a quarter of `RLIMIT_NOFILE`, which leaves file descriptors for the Raft log,
/// devices and authenticated clients.
fn within_files(mut limits: Limits) -> Limits {
    let files = getrlimit(Resource::Nofile).current;
    let files = files
        .and_then(|files| usize::try_from(files).ok())
        .unwrap_or(usize::MAX);
    limits.strangers_max = limits.strangers_max.min(files / 4);
    limits
}

fn kill() {
    // SIGKILL ends the process before this returns.
    let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
}

/// Reads the workload logs stored on this node.
#[derive(Clone)]
pub(super) struct LogsHere {
    folder: PathBuf,
    me: NodeId,
    state: ReadState,
    /// `None` selects stdout and stderr merged.
    stream: Option<Stream>,
    /// The node whose copied logs are read instead of this node's own.
    origin: Option<NodeId>,
}

impl LogsHere {
    pub(super) fn new(data: &DataDir, me: NodeId, state: ReadState) -> Self {
        Self {
            folder: data.part("executor"),
            me,
            state,
            stream: None,
            origin: None,
        }
    }

    /// Calls `read` with the directories of a placement's attempts, oldest first. Retries if one moved during the read.
    fn with_folders<T>(&self, lease: LeaseId, epoch: Epoch, read: impl Fn(Vec<PathBuf>) -> T) -> T {
        let era = (self.state)().cluster.era;
        let list = || match self.origin {
            Some(origin) => log_store::copies::attempts(&self.folder, era, origin, lease, epoch),
            None => log_store::attempts(&self.folder, era, lease, epoch),
        };
        loop {
            let found = list();
            let result = read(self.streams(&found));
            if found.iter().all(|path| path.exists()) || list() == found {
                return result;
            }
        }
    }

    fn streams(&self, found: &[PathBuf]) -> Vec<PathBuf> {
        let name = match self.stream {
            Some(Stream::Stdout) => STDOUT_DIR,
            Some(Stream::Stderr) => STDERR_DIR,
            None => "",
        };
        found
            .iter()
            .map(|path| path.join(name))
            .filter(|path| path.exists())
            .collect()
    }

    /// Whether the workload may still write output on this node. Also true if this replica has not applied the
    /// placement yet, because the caller's replica may be ahead.
    fn runs_here(&self, lease: LeaseId, epoch: Epoch) -> bool {
        let state = (self.state)();
        let placed = match state.leases.get(&lease) {
            Some(lease) => lease.epoch >= epoch,
            None => lease.index <= state.applied.index,
        };
        if !placed {
            return true;
        }
        let assignments = state.assignments(self.me);
        assignments
            .iter()
            .any(|assignment| assignment.lease.id() == lease && assignment.placement.epoch == epoch)
    }

    fn look(&self, request: &LogRequest) -> Result<LogChunk, LogError> {
        // Check before reading the files, so that the last output of an ended workload is not missed.
        let ended = self.origin.is_some() || !self.runs_here(request.lease, request.epoch);
        self.with_folders(request.lease, request.epoch, |folders| {
            Self::chunk(folders, request, ended)
        })
    }

    fn chunk(folders: Vec<PathBuf>, request: &LogRequest, ended: bool) -> Result<LogChunk, LogError> {
        let LogRequest {
            lease,
            after,
            bytes_max,
            ..
        } = *request;
        if folders.is_empty() && ended {
            return Err(LogError::Absent { lease });
        }
        let read = |error: io::Error| LogError::Read { lease, source: error };
        let (mut from, mut bytes, mut before) = (after, Vec::new(), 0_u64);
        for folder in folders {
            let end = before + output_end(&folder).map_err(read)?;
            if end > after && bytes.is_empty() {
                let chunk = read_output(&folder, after.saturating_sub(before), bytes_max).map_err(read)?;
                (from, bytes) = (before + chunk.offset, chunk.bytes);
            }
            before = end;
        }
        // An evicted log has a length but no bytes. A follower of a running workload sees the gap with its next output.
        if bytes.is_empty() && (ended || !request.wait) {
            from = from.max(before);
        }
        let behind = from + bytes.len() as u64 >= before;
        Ok(LogChunk {
            from,
            bytes: bytes.into(),
            ended: ended && behind,
        })
    }
}

impl Logs for LogsHere {
    fn copied_from(&self, origin: NodeId) -> Option<Arc<dyn Logs>> {
        Some(Arc::new(Self {
            origin: Some(origin),
            ..self.clone()
        }))
    }

    fn of_stream(&self, stream: Stream) -> Option<Arc<dyn Logs>> {
        Some(Arc::new(Self {
            stream: Some(stream),
            ..self.clone()
        }))
    }

    fn extent(&self, lease: LeaseId, epoch: Epoch, since_ms: Option<u64>) -> Result<Range<u64>, LogError> {
        let read = |source| LogError::Read { lease, source };
        self.with_folders(lease, epoch, |folders| {
            let (mut start, mut end) = (since_ms.is_none().then_some(0), 0);
            for folder in folders {
                let length = output_end(&folder).map_err(read)?;
                if let (None, Some(since_ms)) = (start, since_ms) {
                    // Before the end, so that the reader of an evicted log runs into its gap.
                    start = output_since(&folder, since_ms)
                        .map_err(read)?
                        .map(|offset| end + offset.min(length.saturating_sub(1)));
                }
                end += length;
            }
            Ok(start.unwrap_or(end)..end)
        })
    }

    fn read(&self, request: LogRequest) -> BoxFuture<'_, Result<LogChunk, LogError>> {
        Box::pin(async move {
            for _ in 0..LOOKS_MAX {
                let chunk = self.look(&request)?;
                if !chunk.bytes.is_empty() || chunk.ended || !request.wait {
                    return Ok(chunk);
                }
                tokio::time::sleep(LOOK_EVERY).await;
            }
            self.look(&request)
        })
    }
}

/// The cluster CA, on nodes that hold its key. The key is loaded on each use, because a voter may receive it after
/// startup.
pub(super) struct AuthorityHere {
    identity_folder: PathBuf,
    identity: Arc<Identity>,
}

impl AuthorityHere {
    pub(super) fn new(data: &DataDir, identity: Arc<Identity>) -> Self {
        Self {
            identity_folder: data.part("identity"),
            identity,
        }
    }

    fn load(&self) -> Result<ClusterCa, AdmitError> {
        let loaded = self.identity.load_ca(&self.identity_folder);
        let loaded = loaded.map_err(|error| AdmitError::Malformed {
            reason: error.to_string(),
        })?;
        loaded.ok_or(AdmitError::NotHere)
    }
}

impl Signing for AuthorityHere {
    fn sign(&self, statement: &str) -> Option<Vec<u8>> {
        self.load().ok()?.sign(statement).ok()
    }

    fn secret(&self, salt: &Digest) -> Option<SigningSecret> {
        let authority = self.load().ok()?;
        Some(SigningSecret::new(
            authority.derive("holdfast 2026 secrets that webhooks are signed with", &salt.0),
        ))
    }
}

/// Admits joining nodes. Only a voter that holds the CA key can do so.
struct AdmitHere {
    me: NodeId,
    authority: AuthorityHere,
    identity: Arc<Identity>,
    state: ReadState,
    propose: Arc<dyn Propose>,
    clock: Arc<dyn Clock>,
}

impl AdmitHere {
    fn new(beginning: &Beginning, shared: &Shared) -> Self {
        Self {
            me: shared.me,
            authority: AuthorityHere::new(&beginning.folder, beginning.identity.clone()),
            identity: beginning.identity.clone(),
            state: shared.state.clone(),
            propose: shared.propose.clone(),
            clock: shared.clock.clone(),
        }
    }
}

impl Admit for AdmitHere {
    fn admit(&self, request: JoinRequest) -> BoxFuture<'_, Result<JoinResponse, AdmitError>> {
        Box::pin(async move {
            // A learner may hold the key, but only a voter's admission is accepted.
            if !(self.state)().cluster.voters.contains(&self.me) {
                return Err(AdmitError::NotHere);
            }
            let authority = self.authority.load()?;
            let command = request.command().map_err(|error| AdmitError::Malformed {
                reason: error.to_string(),
            })?;
            match self.propose.propose(by_node(self.me, command)).await {
                Outcome::Applied { .. } => {}
                Outcome::Refused { rejection, index } => return Err(AdmitError::Refused { rejection, index }),
                Outcome::Unknown { reason } => return Err(AdmitError::Unknown { reason }),
            }
            let state = (self.state)();
            let present = state.nodes.values().filter(|node| node.status != NodeStatus::Removed);
            let nodes = present
                .map(|node| Peer {
                    node: node.spec.node,
                    address: node.spec.address.clone(),
                })
                .collect();
            JoinResponse::sign(&request, &self.identity, &authority, nodes, self.clock.wall_ms()).map_err(|error| {
                AdmitError::Malformed {
                    reason: error.to_string(),
                }
            })
        })
    }
}

/// Exports GPU metrics.
struct DeviceMetrics {
    telemetry: holdfast_device::telemetry::task::SharedTelemetry,
    host: String,
    state: ReadState,
}

impl MetricSource for DeviceMetrics {
    fn write(&self, out: &mut String) {
        let mut text = Exposition::default();
        self.telemetry.write_metrics(&self.host, &mut text);
        let state = (self.state)();
        text.join_labels("DCGM_", "UUID", |uuid| holder_labels(&state, uuid));
        out.push_str(&text.into_text());
    }
}

/// The `tenant` and `lease` labels of a GPU in use. A shared GPU lists its holders with commas, so that sums count it once.
fn holder_labels(state: &State, uuid: &str) -> Vec<(String, String)> {
    let holders = uuid.parse().map(|device| state.holders(device)).unwrap_or_default();
    let leases = holders.iter().filter_map(|holder| state.leases.get(&holder.lease));
    let (tenants, ids): (BTreeSet<_>, BTreeSet<_>) = leases
        .map(|lease| (lease.requested.tenant.to_string(), lease.id().to_string()))
        .unzip();
    [("tenant", tenants), ("lease", ids)]
        .into_iter()
        .filter(|(_, values)| !values.is_empty())
        .map(|(name, values)| (name.to_owned(), Vec::from_iter(values).join(",")))
        .collect()
}

/// Exports the Raft log's fsync metrics.
struct JournalMetrics {
    log: RaftLog<TokioRuntime>,
}

impl MetricSource for JournalMetrics {
    fn write(&self, out: &mut String) {
        let stats = self.log.sync_stats();
        let mut text = Exposition::default();
        text.family(
            "holdfast_journal_syncs_total",
            Kind::Counter,
            "Syncs of the Raft log since the start.",
        );
        text.sample(&[], stats.syncs);
        text.family(
            "holdfast_journal_records_total",
            Kind::Counter,
            "Entries that those syncs made durable.",
        );
        text.sample(&[], stats.entries);
        out.push_str(&text.into_text());
    }
}
